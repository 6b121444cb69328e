"""What a compensator's user sees, whatever the log is. As in tests/support/contract/planner.py."""

import asyncio
import inspect
from typing import Any

from epochfence.clients.compensator import CompensationFunction, CompensationRun, Compensator, NotCompensated
from epochfence.clients.connections.interface import Connection
from epochfence.clients.function_runner import ToolRun
from epochfence.clients.journal.file import MemoryJournal
from epochfence.clients.outcomes import Compensated, Compensating, Permit
from epochfence.clients.planner import Planner
from epochfence.clients.round_trip import new_id
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause, EventType, Outcome, Reason, Verdict
from tests.support.contract.dispatch_loops import own, until_it_crashes
from tests.support.contract.planner import LONG_MS, SHORT_MS, Scenario, decisions_of, planning
from tests.support.waiting import eventually


class Undo:
    """A compensation that remembers its runs. With a gate, each run waits until it is open."""

    def __init__(self, gate: asyncio.Event | None = None, answer: bytes | None = None) -> None:
        self.runs: list[CompensationRun] = []
        self.running = 0
        self.most_at_once = 0
        self._gate = gate
        self._answer = answer

    async def __call__(self, run: CompensationRun) -> bytes | None:
        self.runs.append(run)
        self.running += 1
        self.most_at_once = max(self.most_at_once, self.running)
        try:
            if self._gate is not None:
                await self._gate.wait()
        finally:
            self.running -= 1
        return self._answer


def compensator(
    connection: Connection,
    tool: str,
    undo: CompensationFunction,
    *,
    journal: MemoryJournal | None = None,
    retry_first_ms: int = 1,
    **options: Any,
) -> Compensator:
    journal = journal or MemoryJournal()
    options.setdefault("settle_ms", None)  # test_landing_window.py has the default
    return Compensator(connection, {tool: undo}, journal=journal, retry_first_ms=retry_first_ms, **options)


async def fenced(planner: Planner, tool: str, arguments: bytes | None = None) -> Permit:
    """A call whose epoch 1 is fenced, so that it waits for its compensator in epoch 2."""
    permit = await planner.open(tool, arguments, timeout_ms=LONG_MS)
    assert isinstance(permit, Permit)
    assert await planner.timeout(permit) == Compensating(permit.call_id, permit.incarnation, 2)
    return permit


async def end_epoch(connection: Connection, permit: Permit, epoch: int) -> None:
    """A watchdog has lost its patience."""
    await connection.append(Timeout(new_id(), permit.call_id, epoch, permit.incarnation, Cause.WATCHDOG, "test", 0))


def answers(decisions: list[Decision]) -> list[tuple[int | None, Outcome | None, Verdict, Reason]]:
    """What compensators have said, and what became of that."""
    return [(d.epoch, d.outcome, d.verdict, d.reason) for d in decisions if d.event is EventType.COMPENSATION]


async def a_fenced_call_is_compensated(connection: Connection) -> None:
    tool, undo = own("reserve"), Undo()
    async with planning(connection) as planner, compensator(connection, tool, undo):
        permit = await fenced(planner, tool, b"seat 12")
        assert await planner.settled(permit.call_id, LONG_MS) == Compensated(permit.call_id, permit.incarnation, 2)
        (run,) = undo.runs
        assert (run.call_id, run.tool, run.arguments, run.evidence) == (permit.call_id, tool, b"seat 12", None)
        assert (run.token, run.attempt) == ((permit.incarnation, 2), 1)
        assert run.call_idempotency_key == permit.idempotency_key
        assert run.idempotency_key == f"{permit.call_id}@{permit.incarnation}:compensate"
        loop_s = asyncio.get_running_loop().time()
        assert loop_s < run.deadline_s <= loop_s + LONG_MS / 1000


async def one_function_may_undo_all_tools(connection: Connection) -> None:
    tool, runs = own("reserve"), []

    def undo(run: CompensationRun) -> None:
        runs.append(run)
        if run.tool != tool:
            raise NotCompensated("of another scenario")

    async with planning(connection) as planner:
        permit = await fenced(planner, tool)
        # It is not left in order: it would go on trying to undo the other scenarios' calls.
        async with until_it_crashes(Compensator(connection, undo, journal=MemoryJournal(), settle_ms=None)):
            assert isinstance(await planner.settled(permit.call_id, LONG_MS), Compensated)


async def a_function_that_comes_late_undoes_what_waited_for_it(connection: Connection) -> None:
    tool, undo = own("reserve"), Undo()
    async with planning(connection) as planner, compensator(connection, own("other"), Undo()) as undoes:
        before = await fenced(planner, tool)
        # It has read of that one when it has undone a later one.
        marker = own("marker")
        undoes.register(marker, Undo())
        await planner.settled((await fenced(planner, marker)).call_id, LONG_MS)
        assert undo.runs == []
        undoes.register(tool, undo)
        after = await fenced(planner, tool)
        for permit in (before, after):
            assert isinstance(await planner.settled(permit.call_id, LONG_MS), Compensated)
        assert sorted(run.call_id for run in undo.runs) == sorted((before.call_id, after.call_id))


async def a_compensation_that_fails_is_tried_again_under_the_same_key(connection: Connection) -> None:
    tool, runs = own("reserve"), []

    async def third_time_lucky(run: CompensationRun) -> None:
        runs.append(run)
        if run.attempt == 1:
            raise NotCompensated("the seat is locked")
        if run.attempt == 2:
            raise OSError("the connection broke")

    async with planning(connection) as planner, compensator(connection, tool, third_time_lucky):
        permit = await fenced(planner, tool)
        assert await planner.settled(permit.call_id, LONG_MS) == Compensated(permit.call_id, permit.incarnation, 4)
        assert [(run.token.epoch, run.attempt) for run in runs] == [(2, 1), (3, 2), (4, 3)]
        assert len({run.idempotency_key for run in runs}) == 1
        assert len({run.execution_id for run in runs}) == 3
        decisions = await decisions_of(connection, permit.call_id, lambda found: len(answers(found)) == 3)
        assert answers(decisions) == [
            (2, Outcome.FAILED, Verdict.FENCE, Reason.COMPENSATION_FAILED),
            (3, Outcome.UNKNOWN, Verdict.FENCE, Reason.COMPENSATION_FAILED),
            (4, Outcome.OK, Verdict.COMMIT, Reason.NONE),
        ]


async def a_key_that_is_done_is_not_run_again_and_keeps_its_execution(connection: Connection) -> None:
    tool, gate = own("reserve"), asyncio.Event()
    undo = Undo(gate)
    async with planning(connection) as planner, compensator(connection, tool, undo):
        permit = await fenced(planner, tool)
        await eventually(lambda: len(undo.runs) == 1)
        await end_epoch(connection, permit, 2)
        await decisions_of(connection, permit.call_id, lambda found: found[-1].live_epoch == 3)
        gate.set()
        assert await planner.settled(permit.call_id, LONG_MS) == Compensated(permit.call_id, permit.incarnation, 3)
        decisions = await decisions_of(connection, permit.call_id, lambda found: len(answers(found)) == 2)
        assert answers(decisions) == [
            (2, Outcome.OK, Verdict.REJECT, Reason.STALE_EPOCH),
            (3, Outcome.OK, Verdict.COMMIT, Reason.NONE),
        ]
        said = [d.execution_id for d in decisions if d.event is EventType.COMPENSATION]
        assert said == [undo.runs[0].execution_id] * 2
        assert len(undo.runs) == 1


async def of_one_call_one_compensation_runs_at_a_time(connection: Connection) -> None:
    tool, gate = own("reserve"), asyncio.Event()
    undo = Undo(gate)
    async with planning(connection) as planner, compensator(connection, tool, undo):
        permit = await fenced(planner, tool)
        await eventually(lambda: len(undo.runs) == 1)
        for epoch in (2, 3, 4):
            await end_epoch(connection, permit, epoch)
        await decisions_of(connection, permit.call_id, lambda found: found[-1].live_epoch == 5)
        # A call that is fenced later is begun, so the compensator has read of the others.
        await fenced(planner, tool)
        await eventually(lambda: len(undo.runs) == 2)
        assert [run.token.epoch for run in undo.runs] == [2, 2]
        gate.set()
        assert await planner.settled(permit.call_id, LONG_MS) == Compensated(permit.call_id, permit.incarnation, 5)


async def what_is_fenced_while_it_waits_for_its_turn_is_not_started(connection: Connection) -> None:
    tool, tokens = own("reserve"), []
    first_may_end = asyncio.Event()

    async def fails_at_first(run: CompensationRun) -> None:
        tokens.append(run.token.epoch)
        if run.token.epoch == 2:
            await first_may_end.wait()
            raise NotCompensated

    async with planning(connection) as planner, compensator(connection, tool, fails_at_first) as undoes:
        permit = await fenced(planner, tool)
        await eventually(lambda: tokens == [2])
        for epoch in (2, 3, 4):
            await end_epoch(connection, permit, epoch)
        await decisions_of(connection, permit.call_id, lambda found: found[-1].live_epoch == 5)
        await undoes.until_current()
        first_may_end.set()
        assert await planner.settled(permit.call_id, LONG_MS) == Compensated(permit.call_id, permit.incarnation, 5)
        # Epochs 3 and 4 may have begun to wait, one after the other, while the first ran.
        assert tokens == [2, 5]


async def a_late_success_is_undone_under_the_next_key(connection: Connection) -> None:
    tool, undo = own("reserve"), Undo()
    async with planning(connection) as planner, compensator(connection, tool, undo):
        permit = await fenced(planner, tool)
        await planner.settled(permit.call_id, LONG_MS)
        await planner.complete(permit, b"late")
        settled = await planner.settled(permit.call_id, LONG_MS)
        assert settled == Compensated(permit.call_id, permit.incarnation, 2)
        assert [run.idempotency_key.rpartition("@")[2] for run in undo.runs] == [
            f"{permit.incarnation}:compensate",
            f"{permit.incarnation}:compensate:2",
        ]
        assert [run.evidence for run in undo.runs] == [None, b"late"]


async def a_try_that_was_not_ended_is_made_again_in_the_next_life(connection: Connection) -> None:
    tool, journal = own("reserve"), MemoryJournal()
    forever, undo = Undo(asyncio.Event()), Undo()
    async with planning(connection) as planner:
        permit = await fenced(planner, tool)
        async with until_it_crashes(compensator(connection, tool, forever, journal=journal)):
            await eventually(lambda: len(forever.runs) == 1)
        async with compensator(connection, tool, undo, journal=journal):
            settled = await planner.settled(permit.call_id, LONG_MS)
            assert settled == Compensated(permit.call_id, permit.incarnation, 2)
        assert undo.runs[0].idempotency_key == forever.runs[0].idempotency_key


async def a_tool_that_is_not_here_is_left_to_others(connection: Connection) -> None:
    tool, undo = own("reserve"), Undo()
    async with planning(connection) as planner, compensator(connection, tool, undo):
        left = await fenced(planner, own("other"))
        permit = await fenced(planner, tool)
        assert isinstance(await planner.settled(permit.call_id, LONG_MS), Compensated)
        assert isinstance(await planner.resume(left.call_id), Compensating)
        assert len(undo.runs) == 1


async def an_ok_with_too_much_to_say_is_an_ok(connection: Connection) -> None:
    # The first is more than the processor admits, the second more than the topic takes.
    for size in (300_000, 3_000_000):
        tool, undo = own("reserve"), Undo(answer=b"x" * size)
        async with planning(connection) as planner, compensator(connection, tool, undo):
            permit = await fenced(planner, tool)
            settled = await planner.settled(permit.call_id, LONG_MS)
            assert settled == Compensated(permit.call_id, permit.incarnation, 2), size
            assert len(undo.runs) == 1


async def a_late_answer_is_undone_before_it_is_left(connection: Connection) -> None:
    tool, undo = own("reserve"), Undo()

    async def slow(run: ToolRun) -> str:
        await asyncio.sleep(5 * SHORT_MS / 1000)
        return "late"

    async with compensator(connection, tool, undo, retry_first_ms=500), planning(connection) as planner:
        outcome = await planner.run(slow, tool=tool, timeout_ms=SHORT_MS)
        assert isinstance(outcome, Compensating)
    assert [run.evidence for run in undo.runs] == [None, b"late"]
    decisions = await decisions_of(connection, outcome.call_id, lambda found: found[-1].verdict is Verdict.SETTLE)
    assert not decisions[-1].unsettled


async def what_a_tool_did_that_its_planner_ended_is_undone(connection: Connection) -> None:
    tool, undo, effects = own("reserve"), Undo(), []

    async def endless(run: ToolRun) -> None:
        await eventually(lambda: len(undo.runs) == 1)
        effects.append(run.idempotency_key)
        await asyncio.Event().wait()

    async with compensator(connection, tool, undo):
        planner = Planner(connection, "agent", answer_timeout_ms=LONG_MS)
        outcome = await planner.run(endless, tool=tool, timeout_ms=SHORT_MS)
        assert isinstance(outcome, Compensating)
        await eventually(lambda: bool(effects))
        await planner.close(grace_ms=0)
    assert [run.call_idempotency_key for run in undo.runs] == effects * 2


async def what_was_released_is_undone_before_it_is_left(connection: Connection) -> None:
    tool, runs = own("reserve"), []

    async def second_time_lucky(run: CompensationRun) -> None:
        runs.append(run)
        if run.attempt == 1:
            raise NotCompensated

    async with planning(connection) as planner:
        async with compensator(connection, tool, second_time_lucky, retry_first_ms=500):
            permit = await fenced(planner, tool)
        assert await planner.resume(permit.call_id) == Compensated(permit.call_id, permit.incarnation, 3)
        assert len(runs) == 2


SCENARIOS: list[Scenario] = [
    value
    for name, value in list(globals().items())
    if inspect.iscoroutinefunction(value) and value.__module__ == __name__ and name not in ("fenced", "end_epoch")
]
