"""One run: the shop, the users, and two replicas that are killed in turn. A user whose replica dies asks the other."""

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from tests.chaos.conversations.judge import Transcript, faults_of, faults_of_permits, waste_of
from tests.chaos.conversations.model import MAIL_TOOLS, WISHES
from tests.chaos.conversations.shop import Shop
from tests.support.processes.verbs import ROOT, environment

FRAMEWORKS = ("langgraph", "pydantic-ai", "openai-agents")
INGREDIENTS = (
    "resource",
    "durable before",
    "last undo",
    "restoring",
    "exclusive undo",
    "holds",
    "after_turn",
    "exclusive run",
)
_NEIGHBOURS = 4
"""So many conversations share a shelf, and a permit."""
_FEW, _MANY, _ROUND_TRIP_S = 40, 250, 0.35
_MAX_STRAGGLERS, _STRAGGLING_S = 10, 180
_TOGETHER = 2
_ANSWER_S = 240
_TRIES = 100
"""More than the kills of a full run, because each of them may interrupt one slow turn."""
_QUIET = {"LANGSMITH_TRACING": "false", "PYDANTIC_AI_NO_BANNER": "1"}


@dataclass(frozen=True)
class Plan:
    """`log`: the variables that name the log, or none for a file. `without`: one of INGREDIENTS."""

    frameworks: tuple[str, ...]
    conversations: int
    seed: int = 1
    log: dict[str, str] = field(default_factory=dict)
    without: str | None = None
    timeout_s: float = 3
    in_doubt: str = "finish"
    """The option of the tools that send mails. All other tools are undone in doubt."""
    kill_every: int = 60
    """A replica is killed each time that so many more turns have begun."""
    edit_share: float = 0
    """The share of the conversations whose user edits the second message."""
    overlap_share: float = 0
    """The share of the conversations whose first message is sent twice. Every other one has exclusive runs."""
    late_start_share: float = 0
    """The share of the runs that the log delays so long that they may miss their start, and need another run."""


@dataclass
class Result:
    """`wrong`: the faults of each wrong conversation. `errors`: exceptions in replicas, and calls without an end."""

    wrong: dict[str, list[str]] = field(default_factory=dict)
    errors: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)


def has_room(ages_s: list[float], round_trip_s: float) -> bool:
    """Whether the machine bears more conversations, given the ages of those under way.

    In an overloaded replica, no call would meet its deadline. And a turn that needs longer to resume than a replica
    lives starts over after each kill, so such turns would pile up. New turns trigger the kills, so a pause ends that.
    """
    if sum(age_s > _STRAGGLING_S for age_s in ages_s) > _MAX_STRAGGLERS:
        return False
    return len(ages_s) < _FEW or (len(ages_s) < _MANY and round_trip_s < _ROUND_TRIP_S)


class _Link:
    """The socket of a replica."""

    def __init__(self, process: int, writer: asyncio.StreamWriter) -> None:
        self.process, self.writer = process, writer
        self.waiting: dict[int, asyncio.Future] = {}
        self.is_killed = False


class Director:
    def __init__(self, plan: Plan, folder: Path) -> None:
        self._plan, self._folder = plan, folder
        self._shop, self._chance, self._result = Shop(plan.seed), random.Random(plan.seed), Result()
        self._links: dict[int, _Link] = {}
        self._has_link = asyncio.Event()
        self._numbers = count()
        self._told_a_person: list[dict] = []
        self._rivals: dict[str, asyncio.Task] = {}
        self._asked: dict[str, asyncio.Future] = {}
        self._kill_is_due = asyncio.Event()

    async def run(self) -> Result:
        """Hold all conversations, wait for the last undo, and judge. The folder keeps the evidence."""
        shop = await asyncio.start_server(self._shop.serve, "127.0.0.1", backlog=1024)
        director = await asyncio.start_server(self._hear, "127.0.0.1", limit=1 << 24)
        self._nursery = self._start_nursery(*(server.sockets[0].getsockname()[1] for server in (shop, director)))
        killing = asyncio.create_task(self._kill_in_turn())
        try:
            await self._until_both_live()
            transcripts = await self._converse_all()
            await asyncio.gather(*self._rivals.values())
            killing.cancel()
            await self._until_all_is_undone()
            await asyncio.gather(*map(self._ask_for_news, range(len(transcripts)), transcripts))
        finally:
            killing.cancel()
            os.killpg(self._nursery.pid, signal.SIGKILL)
            self._nursery.communicate()
            for link in self._links.values():
                link.is_killed = True
            shop.close()
            director.close()
        return self._judged(transcripts)

    def _judged(self, transcripts: list[Transcript]) -> Result:
        result, shop = self._result, self._shop
        with_a_person = {story["labels"]["item"] for story in self._told_a_person if "item" in story["labels"]}
        for transcript in transcripts:
            if faults := faults_of(transcript, shop.rows, with_a_person):
                result.wrong[transcript.name] = faults
        result.wrong |= faults_of_permits(shop.rows, with_a_person)
        result.counts["permits"] = sum(row.startswith("permit") for row in shop.rows)
        result.counts.update(shop.fates)
        result.counts.update(waste_of(transcripts, shop.rows, shop.writes))
        reasons = {story["call_id"]: story["cause"].rpartition(": ")[2] for story in self._told_a_person}
        result.counts.update(f"a person was told: {reason}" for reason in reasons.values())
        result.counts.update({"conversations": len(transcripts), "items with a person": len(with_a_person)})
        result.counts["items in the shop"] = sum(map(len, shop.rows.values()))
        evidence = {"writes": shop.writes, "people": self._told_a_person, "transcripts": list(map(vars, transcripts))}
        (self._folder / "evidence.json").write_text(json.dumps(evidence))
        return result

    # ---- the users ---------------------------------------------------------------------------------------------------

    async def _converse_all(self) -> list[Transcript]:
        begun: dict[asyncio.Task[Transcript], float] = {}
        while len(begun) < self._plan.conversations:
            asked_s = time.monotonic()
            with suppress(ConnectionError):
                await self._order(do="round_trip")
            now_s = time.monotonic()
            ages_s = [now_s - began_s for task, began_s in begun.items() if not task.done()]
            if has_room(ages_s, round_trip_s=now_s - asked_s):
                numbers = range(len(begun), min(len(begun) + _TOGETHER, self._plan.conversations))
                begun |= {asyncio.create_task(self._converse(number)): now_s for number in numbers}
            else:
                await asyncio.sleep(_ROUND_TRIP_S)
        return await asyncio.gather(*begun)

    async def _converse(self, number: int) -> Transcript:
        transcript, chance = (
            Transcript(f"c{number}"),
            random.Random(f"{self._plan.seed} {number}"),
        )
        framework, items = self._plan.frameworks[number % len(self._plan.frameworks)], count(1)

        def wish() -> tuple[str, str, str]:
            (tool,) = chance.choices(["add", "add_kit", "add_bundle", "add_trip", *MAIL_TOOLS], [10, 1, 1, 4, 3, 3, 3])
            item, is_shared = f"{transcript.name}-{next(items)}", tool == "add" and chance.random() < 0.25
            row = f"shelf {number // _NEIGHBOURS}" if is_shared else f"cart {number}"
            if tool == "add_trip":
                return tool, f"permit {number // _NEIGHBOURS}", item
            return tool, f"box {item}" if tool == "add_bundle" else row, item

        overlaps = random.Random(f"{self._plan.seed} overlap {number}").random() < self._plan.overlap_share
        transcript.is_exclusive = overlaps and number % 2 == 1
        await self._turn(framework, transcript, [wish(), wish()], chance, is_sent_twice=overlaps)
        if random.Random(f"{self._plan.seed} edit {number}").random() < self._plan.edit_share:
            await self._send_and_discard(framework, transcript, [wish(), wish()])
            await self._turn(framework, transcript, [wish()], chance)
        is_rolled_back = chance.random() < 0.2
        if is_rolled_back:
            await self._roll_back(transcript)
        if is_rolled_back or chance.random() < 0.1:
            await self._turn(framework, transcript, [wish()], chance)
        return transcript

    async def _ask_for_news(self, number: int, transcript: Transcript) -> None:
        """A model that has read of a call under way learns its end only at another turn."""
        if any("still under way" in text for text in transcript.read):
            self._result.counts["conversations with a call under way"] += 1
            framework = self._plan.frameworks[number % len(self._plan.frameworks)]
            await self._turn(framework, transcript, [], random.Random(number))

    async def _send_and_discard(self, framework: str, transcript: Transcript, wishes: list) -> None:
        """The Edit button. The user presses it when the turn has ended, or when its replica has died."""
        history = self._folder / transcript.name
        kept = history.read_bytes()
        try:
            await self._order(tries=0, **self._next_turn(framework, transcript, wishes))
        except ConnectionError:
            self._result.counts.update(["interrupted turns", "edits of interrupted turns"])
        self._result.counts["edits"] += 1
        await self._until_rolled_back(transcript, after_turn=transcript.stored_turn)
        transcript.discarded += [item for _, _, item in wishes]
        for sqlite_file in self._folder.glob(f"{transcript.name}-*"):
            sqlite_file.unlink()
        history.write_bytes(kept)

    def _next_turn(self, framework: str, transcript: Transcript, wishes: list) -> dict:
        """Count a turn, and return its order."""
        self._result.counts["turns"] += 1
        if self._result.counts["turns"] % self._plan.kill_every == 0:
            self._kill_is_due.set()
        transcript.turns += 1
        ids = {"turn": transcript.turns, "after": transcript.stored_turn}
        if transcript.is_exclusive and self._plan.without != "exclusive run":
            ids["exclusive"] = True
        order = {"do": "turn", "framework": framework, "conversation": transcript.name, "ids": ids}
        return order | {"said": WISHES + json.dumps(wishes), "seed": str(self._plan.seed)}

    async def _turn(
        self,
        framework: str,
        transcript: Transcript,
        wishes: list,
        chance: random.Random,
        *,
        is_sent_twice: bool = False,
    ) -> None:
        transcript.mails += [item for tool, _, item in wishes if tool in MAIL_TOOLS]
        order = self._next_turn(framework, transcript, wishes)
        if is_sent_twice:
            await self._start_rival(order)
        for tries in range(_TRIES):
            with suppress(ConnectionError):
                transcript.read = await self._order(tries=tries, **order)
                transcript.stored_turn = transcript.turns
                return
            self._result.counts["interrupted turns"] += 1
            if chance.random() < 0.15:  # the dead replica's requests may still be on their way
                if is_sent_twice:
                    # This submit may have died before it superseded the first, and the judge cannot date its calls.
                    await self._rivals[transcript.name]
                await self._roll_back(transcript)
                transcript.turns += 1  # a turn cannot be resumed after a rollback
                order["ids"] = order["ids"] | {"turn": transcript.turns}
        raise AssertionError(f"{transcript.name} never ends: {self._result.errors[-1:]}")

    async def _start_rival(self, order: dict) -> None:
        """The first of two submits. Returns when its model is asked. Its run goes on, and its reply is dropped."""
        ids = order["ids"] | {"turn": "rival"} if self._plan.without == "exclusive run" else order["ids"]

        async def run() -> None:
            with suppress(ConnectionError):
                is_superseded = await self._order(**order | {"do": "rival_turn", "ids": ids})
                self._result.counts["superseded runs"] += is_superseded

        asked = self._asked[order["conversation"]] = asyncio.get_running_loop().create_future()
        rival = self._rivals[order["conversation"]] = asyncio.create_task(run())
        await asyncio.wait([asked, rival], return_when=asyncio.FIRST_COMPLETED)
        self._result.counts["double submits"] += 1

    async def _roll_back(self, transcript: Transcript) -> None:
        self._result.counts["rollbacks"] += 1
        await self._until_rolled_back(transcript)
        transcript.rolled_back_to = self._shop.tickets
        transcript.mails.clear()

    async def _until_rolled_back(self, transcript: Transcript, **options: object) -> None:
        for _ in range(_TRIES):
            with suppress(ConnectionError):
                await self._order(do="rollback", conversation=transcript.name, **options)
                return
        raise AssertionError(f"the rollback of {transcript.name} never ends: {self._result.errors[-1:]}")

    async def _until_all_is_undone(self) -> None:
        await self._until_both_live()
        until_s = time.monotonic() + _ANSWER_S / 2
        while True:
            left = [call for link in list(self._links.values()) for call in await self._order(link, do="unfinished")]
            if not left and not self._shop.requests:
                return
            if time.monotonic() > until_s:
                self._result.errors.append(f"calls that never end: {left}")
                return
            await asyncio.sleep(0.2)

    # ---- the replicas ------------------------------------------------------------------------------------------------

    def _start_nursery(self, shop: int, director: int) -> subprocess.Popen:
        plan, log = self._plan, self._plan.log or {"EPOCHFENCE_LOG": f"file:{self._folder}/log"}
        setup = {"shop": shop, "director": director, "folder": str(self._folder), "is_kafka": bool(plan.log)}
        setup |= {"frameworks": plan.frameworks, "without": plan.without, "timeout_s": plan.timeout_s}
        setup |= {"in_doubt": plan.in_doubt, "late_start_share": plan.late_start_share}
        command = [sys.executable, "-m", "tests.chaos.conversations.replica", json.dumps(setup)]
        with (self._folder / "replicas.txt").open("wb") as output:
            options = {"stdin": subprocess.PIPE, "stdout": output, "stderr": output, "bufsize": 0, "cwd": ROOT}
            nursery = subprocess.Popen(command, env=environment() | _QUIET | log, start_new_session=True, **options)
        nursery.stdin.write(b"0\n1\n")
        return nursery

    async def _until_both_live(self) -> None:
        until_s = time.monotonic() + _ANSWER_S
        while len(self._links) < 2 or any(link.is_killed for link in self._links.values()):
            if time.monotonic() > until_s or self._nursery.poll() is not None:
                raise AssertionError(
                    f"a replica does not start:\n{(self._folder / 'replicas.txt').read_text()[-3000:]}"
                )
            await asyncio.sleep(0.05)

    async def _kill_in_turn(self) -> None:
        for kills in count():
            await self._kill_is_due.wait()
            await self._until_both_live()
            await asyncio.sleep(self._chance.random())
            self._kill_is_due.clear()
            link = self._links[kills % 2]
            link.is_killed = True
            os.kill(link.process, signal.SIGKILL)
            self._result.counts["kills"] += 1

    async def _hear(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        link = slot = None
        with suppress(ConnectionError, asyncio.CancelledError):
            while (line := await reader.readline()).endswith(b"\n"):
                message = json.loads(line)
                if "person" in message:
                    self._told_a_person.append(message["person"])
                elif "count" in message:
                    self._result.counts[message["count"]] += 1
                elif "asked" in message:
                    self._asked.pop(message["asked"]).set_result(None)
                elif "slot" in message:
                    slot, link = message["slot"], _Link(message["process"], writer)
                    self._links[slot] = link
                    self._has_link.set()
                else:
                    link.waiting.pop(message["number"]).set_result(message)
        writer.close()
        if link is None or self._nursery.returncode is not None:
            return
        del self._links[slot]
        if not link.is_killed:
            self._result.errors.append("a replica has ended by itself: see replicas.txt")
        self._nursery.stdin.write(f"{slot}\n".encode())
        for waiting in link.waiting.values():
            waiting.set_result({})

    async def _order(self, link: _Link | None = None, **order: object) -> object:
        """Let a replica do something. Raises ConnectionError if it dies or fails."""
        while not self._links:
            self._has_link.clear()
            await self._has_link.wait()
        link, number = link or self._chance.choice(list(self._links.values())), next(self._numbers)
        link.waiting[number] = asyncio.get_running_loop().create_future()
        link.writer.write(json.dumps({"number": number, **order}).encode() + b"\n")
        done, _ = await asyncio.wait([link.waiting[number]], timeout=_ANSWER_S)
        assert done, f"no answer within {_ANSWER_S} s to {order}"
        message = done.pop().result()
        if "error" in message:
            self._result.errors.append(message["error"])
        if "answer" not in message:
            raise ConnectionError
        return message["answer"]


def act(plan: Plan, folder: Path) -> Result:
    """Run the plan in an empty folder."""
    return asyncio.run(Director(plan, folder).run())
