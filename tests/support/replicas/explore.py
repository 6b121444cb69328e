"""Plays a scene once for each request of the first replica, and judges the shop against what the callers were told."""

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

import structlog

from epochfence.agents import FenceAwayError
from epochfence.clients.ledgers import Ledgers
from epochfence.protocol.admission import Parameters
from epochfence.protocol.ledgers import parse_ledger_response
from epochfence.protocol.vocabulary import Verdict
from epochfence.testing import MemoryCluster
from tests.support.replicas.agent import Agent
from tests.support.replicas.machines import Machine, MachinesLoop, RightsOfEachMachine, outside
from tests.support.replicas.on_call import OnCall
from tests.support.replicas.scenes import SCENES, Told
from tests.support.replicas.shop import Shop
from tests.support.replicas.snapshots import snapshot_faults
from tests.support.simulation import isolated_runner

STOPS = {"crash": None, "pause": 2.0, "long pause": 90.0}
"""A pause of 2 s lets every request land within timeout + settle. A long pause breaks that condition of the promise."""
OPERATOR = "operator"
"""In place of a stop, an operator resolves all open calls. Nothing may start for them afterwards."""
_RETRY_AFTER_S = 1.0
_REST_S = 300
_LONGEST_S = 30 * 3_600


@dataclass
class Played:
    """One run. `wrong`: the differences between the shop and the callers. `alarms`: the calls that need a person."""

    scene: str
    stop: str | None
    at: int | None
    requests: list
    wrong: list
    alarms: list
    story: list

    @property
    def before(self):
        return "nothing" if self.at is None else self.requests[self.at]

    @property
    def verdict(self):
        if self.wrong:
            return "wrong, with an alarm" if self.alarms else "wrong"
        return "right, with an alarm" if self.alarms else "right"

    @property
    def keeps_the_promise(self):
        """After a long pause a person may be asked. If the pause holds a write to the shop, nothing is promised."""
        if self.stop == OPERATOR:
            # A kept effect bars the undos of earlier calls on its resource, which are escalated.
            return all(self.alarms and fault.startswith("the shop has") for fault in self.wrong)
        if self.stop != "long pause":
            return self.verdict == "right"
        return self.verdict != "wrong" or self.before.startswith(("shop: add", "shop: undo"))

    def __str__(self):
        said = "; ".join([*self.wrong, *(f"alarm for {call_id}" for call_id in self.alarms)])
        return f"{self.scene} --stop '{self.stop}' --at {self.at} (before {self.before}): {self.verdict}: {said}"


def explore(name, stops=tuple(STOPS), every=1, second="current", first=0) -> Iterator[Played]:
    """The run without a fault, then one for each kind of stop before each request, or each `every`-th from `first`."""
    yield (calm := play(name, second=second))
    for number, stop in enumerate(stops, first):
        for at in range(number % every, len(calm.requests), every):
            yield play(name, stop, at, second)


def play(name, stop=None, at=None, second="current") -> Played:
    """The same for the same arguments."""
    logs = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    try:
        with isolated_runner(MachinesLoop, random.Random(name), RightsOfEachMachine()) as runner:
            return runner.run(_Run(name, stop, at, second).play())
    finally:
        structlog.configure(**logs)


class _Run:
    def __init__(self, name, stop, at, second):
        self._is_new = second == "new"
        interval = 1 if self._is_new else 1_000
        self._name, self._stop, self._at, self._scene = name, stop, at, SCENES[name]
        self._cluster = MemoryCluster(2, parameters=Parameters(self._scene.retention_ms), snapshot_interval=interval)
        self._shop, self._told = Shop(self._scene.moods, self._scene.undo_s), Told()
        self._on_call = OnCall(self._cluster, self._shop.has, self._shop.note)
        stops_for_s = 0 if stop == OPERATOR else STOPS.get(stop)
        self._first, self._second = Machine("first", at, stops_for_s), Machine("second", lags=second == "lagging")
        self._errors, self._story = [], []
        self._ends = asyncio.Event()

    async def play(self):
        first, second, loop = self._first, self._second, asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, said: self._errors.append(f"{said['message']}: {said.get('exception')!r}"))
        async with self._cluster.connect() as connection:
            clock = outside(self._move_stream_time(Ledgers(connection, "clock")))
            mine = await self._open(first)
            other = None if self._is_new and self._scene.beside is None else await self._open(second)
            callers = [first.start(self._call(self._scene.first, mine, first))]
            if self._scene.beside is not None:
                callers.append(second.start(self._call(self._scene.beside, other, second)))
            stopped = outside(first.stopped.wait())
            await asyncio.wait([callers[0], stopped], timeout=_LONGEST_S, return_when=asyncio.FIRST_COMPLETED)
            if self._stop == OPERATOR:
                callers.append(outside(self._operate()))
            if is_cut_off := not callers[0].done() and self._stop != OPERATOR:
                await asyncio.sleep(_RETRY_AFTER_S)
            if self._is_new:
                second = Machine("new")
                other = await self._open(second)
            if is_cut_off:
                callers.append(second.start(self._call(self._scene.first, other, second)))
            _, waiting = await asyncio.wait(callers[self._stop == "crash" :] or callers, timeout=self._patience_s())
            await asyncio.sleep(_REST_S)
            played = self._judged(len(waiting))
            clock.cancel()
            loop.set_exception_handler(lambda *_: None)
            first.go_on()
            self._ends.set()
            return played

    async def _operate(self):
        await self._first.stopped.wait()
        try:
            await asyncio.gather(*map(self._on_call.resolve, self._on_call.open_calls()))
            await self._on_call.follow_up()
        except Exception as error:  # noqa: BLE001 - no operator expects it
            self._errors.append(f"the operator got {error!r}")

    def _patience_s(self):
        return _LONGEST_S if self._name.startswith("forgotten") else 3 * _REST_S

    async def _move_stream_time(self, ledgers):
        """Other traffic, so that each partition forgets on time."""
        while True:
            await asyncio.sleep(1_000)
            for name in "abcd":
                await ledgers.head(name)

    async def _open(self, machine):
        opened = asyncio.get_running_loop().create_future()

        async def live():
            async with Agent(machine, self._shop, self._on_call).open(self._cluster) as agent:
                opened.set_result(agent)
                await self._ends.wait()

        living = machine.start(live())
        await asyncio.wait([opened, living], return_when=asyncio.FIRST_COMPLETED)
        return opened.result() if opened.done() else living.result()

    async def _call(self, caller, agent, machine):
        try:
            await caller(agent, self._told)
        except FenceAwayError:
            assert machine is self._first, "the log is there"
        except Exception as error:  # noqa: BLE001 - no caller expects it
            self._errors.append(f"a caller on the {machine.name} replica got {error!r}")
        known = sorted(self._told.effects)
        self._story.append(f"{asyncio.get_running_loop().time():.3f} a caller on the {machine.name} ends: {known}")

    def _judged(self, waiting):
        told = self._told
        # The operator answers for these. A request may land after that word, and this shop's undo writes whole rows.
        resolved = {self._shop.items_of_calls.get(call_id) for call_id in self._on_call.resolved}
        world = {effect for effect in self._shop.effects if effect[0] not in resolved}
        known = {effect for effect in told.effects if effect[0] not in told.taken_back | resolved}
        reported = {self._shop.items_of_calls.get(call_id) for call_id in told.not_undone}
        known |= {effect for effect in told.effects if effect[0] in reported - resolved}
        items = Counter(item for item, _ in world)
        # A report names an overwrite that was escalated during a long pause. Its late answer then lets it be undone.
        decisions = [found.decision for found in self._cluster.decisions()] if self._stop == "long pause" else []
        asked = {one.call_id for one in decisions if one.verdict is Verdict.ESCALATE}
        wrong = [
            *(f"the shop has {effect}, and no caller knows it" for effect in sorted(world - known)),
            *(f"a caller was told {effect}, and the shop lacks it" for effect in sorted(known - world)),
            *(f"{item} has {items[item]} effects" for item in self._scene.once if items[item] > 1),
            *["a caller still waits"] * waiting,
            *self._errors,
            *(f"{call_id} was not undone" for call_id in told.not_undone if not resolved and call_id not in asked),
            *(f"{start} started after it was resolved" for start in self._on_call.late_starts),
            *(snapshot_faults(self._cluster) if self._is_new else ()),
            *map(str, self._cluster.prove().findings if self._stop in (None, "crash") else ()),
        ]
        records = self._cluster.records()
        alarms = [record.call_id for record in records if record.may_stand]
        wrong += [f"{record.call_id} is not over" for record in records if not record.closed and not record.may_stand]
        story = sorted([*self._shop.story, *self._story, *self._decided()], key=lambda line: float(line.split()[0]))
        return Played(self._name, self._stop, self._at, list(self._first.requests), wrong, alarms, story)

    def _decided(self):
        begin_ms = self._cluster.now_ms() - int(asyncio.get_running_loop().time() * 1000)
        for found in self._cluster.decisions(ledgers=True):
            one, answer = found.decision, parse_ledger_response(found.decision)
            at = f"{(found.timestamp_ms - begin_ms) / 1000:.3f}"
            if answer is not None and answer.verdict != "READ":
                yield f"{at}   {answer.name}: {answer.verdict} {(answer.body or b'').decode()}"
            elif answer is None and not one.is_question:
                yield f"{at} {one.call_id}: {one.event} {one.outcome or one.cause or ''} -> {one.verdict} {one.reason}"
