"""One seed, one whole run: faults, then none, then rest, and then what must be so."""

import asyncio
import hashlib
import logging
import random
import uuid
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from unittest import mock

import structlog

from epochfence.audit.verification.findings import FindingKind
from epochfence.clients import dispatch_loop
from epochfence.clients.compensator import Compensator
from epochfence.clients.gateway import ToolGateway
from epochfence.clients.journal.file import MemoryJournal
from epochfence.errors import EpochfenceError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import CommittedBy, Outcome, Status
from tests.support.independent.checker import check_log
from tests.support.seeded.auditor import Auditor
from tests.support.seeded.backend import Plan, World
from tests.support.seeded.chance import Chance
from tests.support.seeded.cluster import SeededCluster
from tests.support.seeded.coordinators import REQUEST_COMES
from tests.support.seeded.ledger_writers import LedgerWriters
from tests.support.seeded.planners import Person, draw_plans
from tests.support.seeded.processes import LeftInProcesses, Process, SeededLoop
from tests.support.simulation import isolated_runner

REST_S = 60.0
"""Quiet for so long, longer than any watchdog, retry, standstill or open transaction lasts, is rest."""
BOUND_S = 1_800.0
"""So long after the last fault every call must have ended."""
_RESTART_MEAN_S = 1.0
_JUDGED_TWICE = 40


@dataclass(frozen=True)
class Run:
    """What one seed did. `digest` is over every byte of the log and everything that happened."""

    seed: int
    digest: str
    happened: list[str]
    problems: list[str]
    counts: Counter[str]


def run_seed(seed: int, kind: type[SeededCluster] = SeededCluster, ledgers: bool = False) -> Run:
    """The same for the same seed, whenever and wherever it is run. `ledgers` adds processes that use ledgers.

    The independent checker reads the log of one seed in forty: with the official avro it takes longer than the rest.
    """
    chance = Chance(seed)
    ids = random.Random(f"ids of {seed}")

    def draw() -> uuid.UUID:
        return uuid.UUID(int=ids.getrandbits(128))

    with (
        _silence(),
        mock.patch.object(uuid, "uuid4", draw),
        mock.patch.object(dispatch_loop, "SAVE_INTERVAL_S", chance.dice.choice((2.0, 10.0))),
        isolated_runner(lambda: SeededLoop(chance), ids, LeftInProcesses()) as runner,
    ):
        cluster = runner.run(_Scene(chance, kind, judged_twice=seed % _JUDGED_TWICE == 0, ledgers=ledgers).play())
    digest = hashlib.sha256("\n".join(chance.happened).encode())
    for log in cluster.logs:
        for name, records in sorted(log.as_checked().items()):
            digest.update(repr((name, records)).encode())
    return Run(seed, digest.hexdigest(), chance.happened, chance.problems, chance.counts)


@contextmanager
def _silence() -> Iterator[None]:
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    try:
        yield
    finally:
        structlog.configure(**before)


class _Scene:
    def __init__(self, chance: Chance, kind: type[SeededCluster], judged_twice: bool, ledgers: bool) -> None:
        self._chance = chance
        self._judged_twice = judged_twice
        self._auditor = Auditor(chance)
        self._plans = draw_plans(chance)
        self._world = World(chance, self._auditor, self._plans)
        self._cluster = kind(chance, self._auditor, chance.dice.randint(1, 3))
        self._scribe_names = ["scribe-0", "scribe-1", "scribe-2"] if ledgers else []
        self._scribes = LedgerWriters(chance, self._cluster, self._scribe_names)
        self._processes: dict[str, Process] = {}
        self._planner_of: dict[str, str] = {}
        self._works: dict[str, Callable[[], Coroutine[Any, Any, None]]] = {}

    async def play(self) -> SeededCluster:
        """All of it."""
        dice = self._chance.dice
        for _ in range(dice.randint(1, 3)):
            self._cluster.start_slot()
        self._cast()
        for name in self._works:
            self._begin(name)
        sender = None
        if self._chance.sender_dice is not None and type(self._cluster) is SeededCluster:
            sender = asyncio.create_task(self._cluster.keep_transactions_open(self._chance.sender_dice))
        await self._trouble(until_s=dice.uniform(20, 60) if self._chance.is_long else dice.uniform(5, 15))
        self._chance.faults = False
        self._chance.note("the faults end")
        at_rest = await self._come_to_rest()
        self._cluster.is_at_rest = True
        if sender is not None:
            await sender
            if self._cluster.clocks_agree:
                self._auditor.check_timely_answers(found.decision for found in self._cluster.decisions())
        if at_rest and self._cluster.void_decisions:
            await self._cluster.restart_all()
        if at_rest:
            self._judge()
        if at_rest and self._scribe_names:
            await self._scribes.judge()
        return self._cluster

    # ---- processes --------------------------------------------------------------------------------------------------

    def _cast(self) -> None:
        journal, world, dice = MemoryJournal(), self._world, self._chance.dice
        tools = {"once": world.tool, "idempotent": world.tool}

        async def gateway(name: str) -> None:
            async with self._cluster.connect() as connection:
                await ToolGateway(connection, tools, journal=journal, name=name, idempotent=["idempotent"]).run()

        async def compensator(name: str) -> None:
            async with self._cluster.connect() as connection:
                await Compensator(connection, world.undo, journal=journal, name=name).run()

        for number in range(dice.randint(1, 2)):
            self._works[f"gateway-{number}"] = lambda name=f"gateway-{number}": gateway(name)  # type: ignore[misc]
        for number in range(dice.randint(1, 2)):
            name = f"compensator-{number}"
            self._works[name] = lambda name=name: compensator(name)  # type: ignore[misc]
        for name in self._scribe_names:
            self._works[name] = lambda name=name: self._scribes.run(name)  # type: ignore[misc]
        count = dice.randint(1, 3)
        for number in range(count):
            name, plans, ended = f"planner-{number}", self._plans[number::count], set[str]()
            self._planner_of |= dict.fromkeys((plan.call_id for plan in plans), name)
            self._works[name] = lambda name=name, plans=plans, ended=ended: Person(  # type: ignore[misc]
                name, self._cluster, world, self._auditor, plans, ended
            ).run()
            # Another process of the same agent is asked for the same: by a load balancer, or by a person in a hurry.
            again = [plan for plan in plans if plan.way == "run" and dice.random() < 0.5]
            self._works[f"{name}, again"] = lambda name=name, plans=again, ended=set(): Person(  # type: ignore[misc]
                name, self._cluster, world, self._auditor, plans, ended
            ).run()

    def _begin(self, name: str) -> None:
        process = self._processes[name] = Process(name)
        process.start(self._watched(name, process))

    async def _watched(self, name: str, process: Process) -> None:
        try:
            await self._works[name]()
        except EpochfenceError as error:
            if process.alive:
                self._chance.problem(f"{name} ended: {type(error).__name__}: {error}")

    async def _trouble(self, until_s: float) -> None:
        """Processes die and come again, leaders move, the cluster goes away."""
        loop, dice, chance = asyncio.get_running_loop(), self._chance.dice, self._chance
        while loop.time() < until_s:
            await asyncio.sleep(dice.expovariate(1 / 2.0))
            name = dice.choice(list(self._works))
            if self._processes[name].alive and chance.strikes("process dies", 0.5, name):
                self._processes[name].kill()
                if name.startswith("planner") and chance.strikes("planner never comes back", 0.1, name):
                    continue
                loop.call_later(dice.expovariate(1 / _RESTART_MEAN_S), self._begin, name)
            if chance.strikes("a slot joins", 0.06):
                self._cluster.start_slot()
            if chance.strikes("a slot leaves", 0.06):
                self._cluster.retire_slot()
            if chance.strikes("leader moves", 0.2):
                self._cluster.move_a_leader()
            if chance.strikes("cluster goes away", 0.03):
                self._cluster.reachable = False
                await asyncio.sleep(dice.uniform(0, 15))
                self._cluster.reachable = True
                chance.note("the cluster is back")

    # ---- the end ----------------------------------------------------------------------------------------------------

    async def _come_to_rest(self) -> bool:
        """Liveness: every call ends or is escalated, and nothing is left in motion."""
        loop = asyncio.get_running_loop()
        bound_s, quiet_since_s = loop.time() + BOUND_S, loop.time()
        while loop.time() - quiet_since_s < REST_S:
            await asyncio.sleep(3)
            open_calls = [plan.call_id for plan in self._plans if self._is_open(plan)]
            if open_calls or self._world.at_work or self._scribes.at_work:
                quiet_since_s = loop.time()
            if loop.time() > bound_s:
                self._chance.problem(f"no end within {BOUND_S:.0f} s: {', '.join(open_calls) or 'something runs'}")
                return False
        return True

    def _is_open(self, plan: Plan) -> bool:
        last = self._auditor.last(plan.call_id)
        if last is None:  # its planner may have died for ever before it asked
            return self._processes[self._planner_of[plan.call_id]].alive
        if last.status in (Status.INFLIGHT, Status.COMPENSATING):
            return True
        # A clean-up without an epoch left waits for a person.
        return last.status is Status.COMMITTED and last.unsettled and last.live_epoch < plan.terms.max_epochs

    def _judge(self) -> None:
        """At rest the log proves itself, and the world is as it says."""
        for log in self._cluster.logs:
            if log.was_table_cut:
                log.repair_table()
        proof = self._cluster.prove()
        void = sum(void.decisions for void in proof.void)
        if void != self._cluster.void_decisions:
            self._chance.problem(f"the audit names {void} void decisions, and there are {self._cluster.void_decisions}")
        if void and not self._chance.counts[REQUEST_COMES]:
            self._chance.problem(f"{void} decisions are void, and no request came late")
        self._chance.counts["decisions that a late request has made void"] += void
        found = proof.findings
        if not self._cluster.clocks_agree:
            # It compares two brokers' times. Who acts before the commit is the auditor's to see.
            found = [finding for finding in found if finding.kind is not FindingKind.ANSWERED_EARLY]
        if found:
            self._chance.problem(f"the audit finds {found[:3]}")
        report = check_log(self._cluster.as_checked()) if self._judged_twice else None
        if report is not None and not report.ok:
            self._chance.problem(f"the independent checker finds {[str(one) for one in report.findings[:3]]}")
        for plan in self._plans:
            last = self._auditor.last(plan.call_id)
            if last is None:
                continue
            self._chance.counts[f"ended: {_ending(last)}"] += 1
            if last.status is Status.ESCALATED or last.unsettled:
                continue
            should_have = last.committed_by is CommittedBy.RESULT and last.committed_outcome is Outcome.SUCCESS
            if self._world.has(plan) != should_have:
                self._chance.problem(
                    f"{plan.call_id} is {_ending(last)}, and its effect is {'not ' * should_have}in the world"
                )


def _ending(last: Decision) -> str:
    commit = f" by {last.committed_by} {last.committed_outcome}" if last.committed_by is not None else ""
    return f"{last.status}{commit}{', unsettled' * last.unsettled}"
