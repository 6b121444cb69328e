"""Calls in doubt on two replicas, in both modes. `python -m tests.support.replicas.finishing` explores all of them.

A scene is a backend, the fates of its first requests, and what the conversation does. The first replica crashes or
pauses before each of its requests, and the second repeats its step. The judge sees only the backend, the texts that the
model has read, and the alarms.
"""

import argparse
import asyncio
import logging
import random
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import product
from typing import NamedTuple

import httpx
import structlog

from epochfence.agents import Fence, FenceAwayError, NotDone, fenced, is_refusal, this_call
from epochfence.calls import UnknownConversationError
from epochfence.calls.advice.texts import FLAGGED
from epochfence.protocol.ledgers import parse_ledger_response
from epochfence.testing import MemoryCluster
from tests.support.logs.http_errors import raise_status
from tests.support.replicas.machines import SECONDS, Machine, MachinesLoop, RightsOfEachMachine, outside
from tests.support.replicas.snapshots import snapshot_faults
from tests.support.simulation import isolated_runner

TIMEOUT_S, SETTLE_S, LAG_S = 3, 8, 3
_LANDS_S = 5
"""A lost request lands this late. With the search's lag and a pause of 2 s it stays within timeout + settle."""
_TURNS, _BETWEEN_TURNS_S, _REST_S = 8, 15, 300
STOPS = {"crash": None, "pause": 2.0}

MEANS = ("keys", "search", "keys and search", "neither")
FATES = {
    "in time": (),
    "slow": ("slow",),
    "very slow": ("very slow",),
    "answer lost": ("answer lost",),
    "request lost": ("request lost",),
    "lost, then refused": ("answer lost", "refused"),
    "lost, then refused for long": ("answer lost", *["refused"] * 16),
    "lost twice": ("request lost", "answer lost"),
    "invalid": ("422",),
    "invalid, and late": ("late 422",),
    "rate limit": ("429", "429"),
    "lost, then in use": ("answer lost", "409", "409"),
    "lost, then invalid": ("answer lost", "422"),
    "second request invalid": ("write, then 422",),
}
_RETRY_AFTER_S = 4
PLOTS = ("obeys", "insists", "rolls back at 1", "rolls back at 13", "rolls back at 25")
"""A model that calls again only when it is allowed to, one that calls again at once, and a user who cancels."""


class Scene(NamedTuple):
    mode: str
    means: str
    has_undo: bool
    fate: str
    plot: str

    def __str__(self):
        return f"{self.mode}, {self.means}, {'undo' if self.has_undo else 'no undo'}, {self.fate}, {self.plot}"


def scenes(modes=("finish", "undo")):
    """A model that ignores the texts can double a call in the mode `undo`, so it plays only in the other."""
    every = (Scene(*parts) for parts in product(modes, MEANS, (True, False), FATES, PLOTS))
    return [scene for scene in every if scene.plot != "insists" or scene.mode == "finish"]


class RefusedError(Exception):
    pass


class Backend:
    """It forgets the key of an effect that was undone. So a late request with that key has an effect again."""

    def __init__(self, scene):
        self._fates = list(FATES[scene.fate])
        self._takes_keys = "keys" in scene.means
        self.rows = []
        """The key and the time of each effect that stands."""
        self.made = 0
        self.sent_s = []

    async def send(self, key):
        fate = self._fates.pop(0) if self._fates else "quick"
        self.sent_s.append(_now())
        if fate == "refused":
            raise RefusedError
        if fate[-3:].isdigit():
            await self._refuse(key, fate)
        if fate != "request lost":
            outside(self._land(key, 0 if fate == "quick" else _LANDS_S))
        if fate.endswith("lost"):
            raise ConnectionError
        await asyncio.sleep({"quick": 0.01, "slow": _LANDS_S + 1, "very slow": 30}[fate])
        return "done"

    async def _refuse(self, key, fate):
        if fate.startswith("late"):
            await asyncio.sleep(TIMEOUT_S + 1)
        if fate.startswith("write"):
            await self._land(key, 0)
        raise_status(int(fate[-3:]), retry_after=_RETRY_AFTER_S if fate == "429" else None)

    async def _land(self, key, after_s):
        await asyncio.sleep(after_s)
        if not (self._takes_keys and any(key == other for other, _ in self.rows)):
            self.rows.append((key, _now()))
            self.made += 1

    async def find(self, key):
        return "done" if any(key == other and at + LAG_S <= _now() for other, at in self.rows) else None

    async def remove(self, key):
        self.rows = [row for row in self.rows if row[0] != key]


def _now():
    return asyncio.get_running_loop().time()


def _tool(scene, machine, backend):
    async def remove(undo):
        await machine.request("backend: undo", lambda: backend.remove(undo.key))

    async def find(call):
        return await machine.request("backend: search", lambda: backend.find(call.key))

    @fenced(
        undo=remove if scene.has_undo else None,
        key=None,
        lookup=find if "search" in scene.means else None,
        idempotent="keys" in scene.means,
        in_doubt=scene.mode,
        timeout=TIMEOUT_S,
        settle=SETTLE_S,
        deferred=True,
        no_effect=RefusedError if scene.fate == "second request invalid" else (RefusedError, is_refusal),
    )
    async def send(order: int) -> str:
        key = this_call().idempotency_key
        return await machine.request("backend: send", lambda: backend.send(key))

    return send


@dataclass
class Conversation:
    """What a framework stores, so that another replica can go on."""

    turn: int = 0
    bookmark: str | None = None
    texts: list = field(default_factory=list)
    is_cancelled: bool = False

    def has_answer(self, tool_call_id, _tool):
        """A call's id is the number of its turn. After a cancellation, a turn that crashed stays unanswered."""
        return int(tool_call_id) < self.turn

    @property
    def belief(self):
        """`done`, `absent` or `open`, by the last text."""
        texts = [text for text in self.texts if "Go by the answer of the later call" not in text]
        last = texts[-1] if texts else "refused"
        if "taken back" in last:
            return "absent" if "has been undone" in last else "open"
        if last == "done" or "is done now" in last:
            return "done"
        is_not_done = " was not done: " in last or "no effect of it stands" in last or "did nothing" in last
        return "absent" if is_not_done or last == "refused" else "open"


@dataclass
class Played:
    scene: Scene
    stop: str | None
    at: int | None
    requests: list
    wrong: list
    made_twice: bool
    left_undone: bool
    alarms: int
    texts: list

    def __str__(self):
        before = "nothing" if self.at is None else self.requests[self.at]
        return f"{self.scene} | {self.stop} {self.at} (before {before}): {'; '.join(self.wrong)} | {self.texts}"


class _Run:
    def __init__(self, scene, stop, at, second):
        self._is_new = second == "new"
        self._scene, self._stop, self._at = scene, stop, at
        self.cluster = MemoryCluster(2, snapshot_interval=1 if self._is_new else 1_000)
        self._backend = Backend(scene)
        self._conversation = Conversation()
        self._first, self._second = Machine("first", at, STOPS.get(stop)), Machine("second", lags=second == "lagging")
        self._errors, self._alarms = [], set()
        self._rolled_back_s = None
        self._entries_before_request = None
        self._ends = asyncio.Event()

    async def play(self):
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, said: self._errors.append(f"{said['message']}: {said.get('exception')!r}"))
        mine = await self._open(self._first)
        starts_later = self._is_new and not self._scene.plot.startswith("rolls back")
        other = None if starts_later else await self._open(self._second)
        waits = [self._first.start(self._converse(*mine))]
        if self._scene.plot.startswith("rolls back"):
            waits.append(self._second.start(self._roll_back(other[0])))
        if self._stop == "crash":
            await asyncio.wait([waits[0], outside(self._first.stopped.wait())], return_when=asyncio.FIRST_COMPLETED)
            if not waits[0].done():
                await asyncio.sleep(1)
                other = other or await self._open(self._second)
                waits[0] = self._second.start(self._converse(*other))
        _, waiting = await asyncio.wait(waits, timeout=10 * _REST_S)
        other = other or await self._open(self._second)
        await asyncio.sleep(_REST_S)
        await self._second.start(self._read_news(other[0]))
        played = self._judged(len(waiting))
        loop.set_exception_handler(lambda *_: None)
        self._first.go_on()
        self._ends.set()
        return played

    async def _open(self, machine):
        opened, send = asyncio.get_running_loop().create_future(), _tool(self._scene, machine, self._backend)

        async def alarm(story):
            self._alarms.add(story.call_id)

        async def live():
            async with (
                machine.connect(self.cluster) as connection,
                Fence.open([send], connection=connection, on_attention=alarm, tenant=None) as fence,
            ):
                opened.set_result(fence)
                await self._ends.wait()

        machine.start(live())
        return await opened, send

    async def _converse(self, fence, send):
        """The model wants one effect. A turn that a crash has cut off is repeated with the same ids."""
        conversation = self._conversation
        try:
            while conversation.turn < _TURNS and conversation.belief != "done" and not conversation.is_cancelled:
                is_under_way = bool(conversation.texts) and "still under way" in conversation.texts[-1]
                if conversation.belief == "absent" or (is_under_way and self._scene.plot == "insists"):
                    self._entries_before_request = self._count_entries()
                    conversation.texts.append(await _ask(fence, send, conversation.turn))
                else:
                    await asyncio.sleep(_BETWEEN_TURNS_S)
                    await self._read_news(fence)
                conversation.turn += 1
        except FenceAwayError:
            assert self._stop is not None, "the log is there"

    async def _read_news(self, fence):
        conversation = self._conversation
        missed = await fence.missed("chat", bookmark=conversation.bookmark, is_known=conversation.has_answer)
        conversation.texts += [call.answer if call.error is None else str(call.error) for call in missed.calls]
        conversation.texts += missed.notes
        conversation.bookmark = missed.bookmark

    def _count_entries(self):
        decisions = (one.decision for one in self.cluster.decisions("~ledger/conversation/chat", ledgers=True))
        return sum(parse_ledger_response(decision).body is not None for decision in decisions)

    async def _roll_back(self, fence):
        await asyncio.sleep(float(self._scene.plot.rpartition(" ")[2]))
        self._conversation.is_cancelled = True
        # A rollback ends at its own entry. A paused request that has yet to write one is a later call.
        is_request_later = self._stop == "pause" and self._count_entries() == self._entries_before_request
        with suppress(UnknownConversationError):
            report = await fence.rollback("chat")
            if not report.not_undone and report.undone and not is_request_later:
                self._rolled_back_s = _now()
                self._errors += ["the rollback has ended, and the effect stands"] * len(self._backend.rows)

    def _judged(self, waiting):
        scene, backend, conversation = self._scene, self._backend, self._conversation
        records = self.cluster.records()
        with_a_person = any(record.may_stand for record in records)
        stand, belief = len(backend.rows), conversation.belief
        can_finish = scene.mode == "finish" and scene.means != "neither" and not conversation.is_cancelled
        # A key helps only a caller that waits. This model does not ask again after its caller has left.
        if (scene.means, scene.fate, scene.plot, self._stop) == ("keys", "very slow", "obeys", "crash"):
            can_finish = False
        # A refusal ends the tries. After a write, only a search could still finish the call.
        if scene.fate == "second request invalid" or (scene.means, scene.fate) == ("keys", "lost, then invalid"):
            can_finish = False
        is_rolled_back = self._rolled_back_s is not None
        checks = {
            "the effect stands twice": stand <= 1,
            "the model knows an effect that is not there": stand or belief != "done",
            "the model takes an effect for absent": not (stand and conversation.texts and belief == "absent"),
            "the model never learns the end": belief != "open" or with_a_person or conversation.is_cancelled,
            "an effect stands that nobody knows of": not stand or belief == "done" or with_a_person,
            "a person has no alarm": self._alarms or not (with_a_person or FLAGGED in str(conversation.texts)),
            "the effect stands after its rollback": not (is_rolled_back and stand),
            "a request follows the rollback": not is_rolled_back
            or max(backend.sent_s, default=0) < self._rolled_back_s,
            "a finishing call was made twice": not can_finish or backend.made <= 1,
            "a finishing call was left undone": not can_finish or (belief, stand) == ("done", 1),
            "a finishing call has raised an alarm": not can_finish or not self._alarms,
            "a caller still waits": not waiting,
        }
        wrong = [fault for fault, holds in checks.items() if not holds]
        wrong += [f"{record.call_id} is not over" for record in records if not record.closed and not record.may_stand]
        wrong += [*self._errors, *map(str, self.cluster.prove().findings if self._stop != "pause" else ())]
        wrong += snapshot_faults(self.cluster) if self._is_new else []
        is_wanted = not conversation.is_cancelled
        counts = is_wanted and backend.made > 1, is_wanted and belief != "done", len(self._alarms)
        return Played(scene, self._stop, self._at, list(self._first.requests), wrong, *counts, conversation.texts)


async def _ask(fence, send, turn):
    with fence.step("chat", step=turn, tool_call_id=str(turn)):
        try:
            return await send(7)
        except NotDone as error:
            return "refused" if error.is_without_effect else str(error)
        except (RefusedError, httpx.HTTPStatusError):
            return "refused"


def play(scene, stop=None, at=None, second="current") -> Played:
    """The same for the same arguments."""
    logs = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    try:
        with isolated_runner(MachinesLoop, random.Random(0), RightsOfEachMachine()) as runner:
            return runner.run(_Run(scene, stop, at, second).play())
    finally:
        structlog.configure(**logs)


def explore(some_scenes, every=1, second="current") -> Iterator[Played]:
    """Each scene without a stop, and with each stop before each `every`-th request. The scenes take turns."""
    number = 0
    for scene in some_scenes:
        yield (calm := play(scene, second=second))
        for at, stop in product(range(len(calm.requests)), STOPS):
            number += 1
            if number % every == 0:
                yield play(scene, stop, at, second)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", help="only scenes whose names have all these words")
    parser.add_argument("--every", type=int, default=1, help="take only every n-th stop; an odd number")
    parser.add_argument("--second", choices=SECONDS, default="current", help="the kind of the second replica")
    options = parser.parse_args()
    table = {}
    for played in explore(
        [one for one in scenes() if all(word in str(one) for word in options.words)], options.every, options.second
    ):
        row = table.setdefault((played.scene.mode, played.scene.means), Counter())
        row.update(runs=1, wrong=bool(played.wrong), twice=played.made_twice, undone=played.left_undone)
        row.update(alarms=bool(played.alarms) and not played.scene.plot.startswith("rolls back"))
        if played.wrong:
            print(played, flush=True)
    print("| in_doubt | backend | runs | wrong | made twice | left undone | alarms without a rollback |")
    print("|---|---|---|---|---|---|---|")
    for (mode, means), row in table.items():
        counts = " | ".join(f"{row[name]:,}" for name in ("runs", "wrong", "twice", "undone", "alarms"))
        print(f"| {mode} | {means} | {counts} |")
    return int(any(row["wrong"] for row in table.values()))


if __name__ == "__main__":
    sys.exit(main())
