"""What a gateway's user sees, whatever the log is. As in tests/support/contract/planner.py."""

import asyncio
import inspect
from typing import Any

import pytest

from epochfence.clients.call_ids import mint
from epochfence.clients.connections.interface import Connection
from epochfence.clients.function_runner import NoEffect, ToolFunction, ToolRun
from epochfence.clients.gateway import ToolGateway
from epochfence.clients.journal.file import MemoryJournal
from epochfence.clients.outcomes import Committed, Compensating, Failed, Permit
from epochfence.clients.planner import Planner, Terms
from epochfence.errors import UsageError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import EventType, Outcome, Policy, Reason, Verdict
from tests.support.contract.dispatch_loops import own, until_it_crashes
from tests.support.contract.planner import LONG_MS, Scenario, decisions_of, planning
from tests.support.waiting import eventually


class Tool:
    """A tool that remembers its runs. With a gate, each run waits until it is open."""

    def __init__(self, gate: asyncio.Event | None = None, answer: bytes = b"yours") -> None:
        self.runs: list[ToolRun] = []
        self.ended = 0
        self._gate = gate
        self._answer = answer

    async def __call__(self, run: ToolRun) -> bytes:
        self.runs.append(run)
        if self._gate is not None:
            await self._gate.wait()
        self.ended += 1
        return self._answer


def gateway(
    connection: Connection, runner: str, tool: ToolFunction, *, journal: MemoryJournal | None = None, **options: Any
) -> ToolGateway:
    return ToolGateway(connection, {"reserve": tool}, journal=journal or MemoryJournal(), runner=runner, **options)


async def opened(planner: Planner, runner: str, **options: Any) -> Permit:
    """A call that a gateway is to run."""
    permit = await planner.open("reserve", runner=runner, **{"timeout_ms": LONG_MS, **options})
    assert isinstance(permit, Permit)
    return permit


def results(decisions: list[Decision]) -> list[tuple[Outcome | None, Verdict, Reason]]:
    """What was said by results, and what became of that."""
    return [(d.outcome, d.verdict, d.reason) for d in decisions if d.event is EventType.RESULT]


async def results_of(
    connection: Connection, permit: Permit, count: int
) -> list[tuple[Outcome | None, Verdict, Reason]]:
    return results(await decisions_of(connection, permit.call_id, lambda found: len(results(found)) == count))


# ---- a run --------------------------------------------------------------------------------------------------------


async def a_tool_runs_and_its_answer_commits(connection: Connection) -> None:
    runner, tool = own("runner"), Tool()
    async with planning(connection) as planner, gateway(connection, runner, tool):
        outcome = await planner.call("reserve", b"seat 12", runner=runner, timeout_ms=LONG_MS)
        assert isinstance(outcome, Committed)
        assert outcome.payload == b"yours"
        (run,) = tool.runs
        assert (run.call_id, run.tool, run.arguments, run.attempt) == (outcome.call_id, "reserve", b"seat 12", 1)
        assert run.token == (outcome.incarnation, 1)
        assert run.idempotency_key == f"{outcome.call_id}@{outcome.incarnation}"
        loop_s = asyncio.get_running_loop().time()
        assert loop_s < run.deadline_s <= loop_s + LONG_MS / 1000
        decisions = await decisions_of(connection, outcome.call_id, lambda found: bool(results(found)))
        assert decisions[-1].execution_id == run.execution_id


async def a_plain_function_runs_in_a_thread(connection: Connection) -> None:
    def reserve(run: ToolRun) -> str:
        return "yours"

    runner = own("runner")
    async with planning(connection) as planner, gateway(connection, runner, reserve):
        assert isinstance(await planner.call("reserve", runner=runner, timeout_ms=LONG_MS), Committed)


async def a_tool_that_says_no_effect_fails_and_any_other_error_is_unknown(connection: Connection) -> None:
    async def sold_out_or_broken(run: ToolRun) -> bytes:
        if run.arguments == b"sold out":
            raise NoEffect("sold out")
        raise OSError("the connection broke after the request was sent")

    runner = own("runner")
    async with planning(connection) as planner, gateway(connection, runner, sold_out_or_broken):
        failed = await planner.call("reserve", b"sold out", runner=runner, timeout_ms=LONG_MS)
        assert isinstance(failed, Failed)
        assert failed.payload == b"sold out"
        unknown = await planner.call("reserve", b"broken", runner=runner, timeout_ms=LONG_MS)
        assert isinstance(unknown, Compensating)


async def calls_of_another_runner_are_left_alone(connection: Connection) -> None:
    runner, tool = own("runner"), Tool()
    async with planning(connection) as planner:
        other = await opened(planner, own("other"))
        async with gateway(connection, runner, tool):
            await planner.call("reserve", runner=runner, timeout_ms=LONG_MS)
        assert [run.call_id for run in tool.runs if run.call_id == other.call_id] == []


async def a_late_answer_is_sent_and_on_record(connection: Connection) -> None:
    runner, gate = own("runner"), asyncio.Event()
    tool = Tool(gate)
    async with planning(connection) as planner, gateway(connection, runner, tool):
        permit = await opened(planner, runner)
        await eventually(lambda: len(tool.runs) == 1)
        await planner.timeout(permit)
        gate.set()
        assert await results_of(connection, permit, 1) == [
            (Outcome.SUCCESS, Verdict.REJECT, Reason.STALE_EPOCH),
        ]


async def a_replay_runs_under_the_next_token_though_the_first_still_runs(connection: Connection) -> None:
    runs: list[ToolRun] = []

    async def slow_once(run: ToolRun) -> bytes:
        runs.append(run)
        if run.attempt == 1:
            await asyncio.Event().wait()
        return b"yours"

    runner = own("runner")
    async with planning(connection) as planner:
        at_work = gateway(connection, runner, slow_once)
        async with until_it_crashes(at_work):
            permit = await opened(planner, runner, idempotency_key=mint(), terms=Terms(policy=Policy.REPLAY))
            await eventually(lambda: len(runs) == 1)
            await planner.timeout(permit)
            outcome = await planner.wait(permit)
        assert isinstance(outcome, Committed)
        assert [(run.token.epoch, run.attempt) for run in runs] == [(1, 1), (2, 2)]
        assert runs[0].execution_id != runs[1].execution_id


async def what_is_more_than_the_processor_admits_is_unknown(connection: Connection) -> None:
    runner, tool = own("runner"), Tool(answer=b"x" * 300_000)
    async with planning(connection) as planner, gateway(connection, runner, tool):
        permit = await opened(planner, runner)
        assert isinstance(await planner.wait(permit), Compensating)
        assert await results_of(connection, permit, 2) == [
            (Outcome.SUCCESS, Verdict.REJECT, Reason.OVERSIZED),
            (Outcome.UNKNOWN, Verdict.FENCE, Reason.OUTCOME_UNKNOWN),
        ]


async def what_is_more_than_the_topic_takes_is_unknown(connection: Connection) -> None:
    runner, tool = own("runner"), Tool(answer=b"x" * 3_000_000)
    async with planning(connection) as planner, gateway(connection, runner, tool):
        permit = await opened(planner, runner)
        assert isinstance(await planner.wait(permit), Compensating)
        assert await results_of(connection, permit, 1) == [
            (Outcome.UNKNOWN, Verdict.FENCE, Reason.OUTCOME_UNKNOWN),
        ]


# ---- what is not started ------------------------------------------------------------------------------------------


async def what_was_fenced_before_the_gateway_came_is_not_started(connection: Connection) -> None:
    runner, tool = own("runner"), Tool()
    async with planning(connection) as planner:
        fenced = await opened(planner, runner)
        await planner.timeout(fenced)
        live = await opened(planner, runner)
        async with gateway(connection, runner, tool):
            assert isinstance(await planner.wait(live), Committed)
        assert [run.call_id for run in tool.runs] == [live.call_id]


async def what_is_fenced_while_it_waits_for_its_turn_is_not_started(connection: Connection) -> None:
    runner, gate = own("runner"), asyncio.Event()
    tool = Tool(gate)
    async with planning(connection) as planner, gateway(connection, runner, tool, concurrency=1) as at_work:
        first = await opened(planner, runner)
        await eventually(lambda: len(tool.runs) == 1)
        fenced, last = await opened(planner, runner), await opened(planner, runner)
        await planner.timeout(fenced)
        await at_work.until_current()
        gate.set()
        assert isinstance(await planner.wait(first), Committed)
        assert isinstance(await planner.wait(last), Committed)
        assert sorted(run.call_id for run in tool.runs) == sorted([first.call_id, last.call_id])


async def a_tool_that_is_not_here_is_left_to_others(connection: Connection) -> None:
    runner = own("runner")
    async with planning(connection) as planner, gateway(connection, runner, Tool()):
        left = await planner.open("refund", runner=runner, timeout_ms=LONG_MS)
        assert isinstance(left, Permit)
        assert isinstance(await planner.call("reserve", runner=runner, timeout_ms=LONG_MS), Committed)
        assert isinstance(await planner.resume(left.call_id), Permit)


async def or_answered_as_a_failure(connection: Connection) -> None:
    runner = own("runner")
    async with planning(connection) as planner, gateway(connection, runner, Tool(), unknown_tools="fail"):
        outcome = await planner.call("refund", runner=runner, timeout_ms=LONG_MS)
        assert isinstance(outcome, Failed)
        assert outcome.payload == b"no such tool: refund"


async def a_declaration_that_fits_no_tool_is_refused(connection: Connection) -> None:
    with pytest.raises(UsageError, match="refund"):
        gateway(connection, "runner", Tool(), idempotent=["refund"])


async def gateways_that_share_a_journal_start_a_token_once(connection: Connection) -> None:
    runner, tool, journal = own("runner"), Tool(), MemoryJournal()
    async with (
        planning(connection) as planner,
        gateway(connection, runner, tool, journal=journal, name="one"),
        gateway(connection, runner, tool, journal=journal, name="two"),
    ):
        calls = [planner.call("reserve", runner=runner, timeout_ms=LONG_MS) for _ in range(20)]
        outcomes = await asyncio.gather(*calls)
        assert all(isinstance(outcome, Committed) for outcome in outcomes)
        assert len(tool.runs) == 20


# ---- the next life ------------------------------------------------------------------------------------------------


async def a_start_that_was_never_answered_is_unknown_and_not_run_again(connection: Connection) -> None:
    runner, journal = own("runner"), MemoryJournal()
    forever, tool = Tool(asyncio.Event()), Tool()
    async with planning(connection) as planner:
        permit = await opened(planner, runner)
        async with until_it_crashes(gateway(connection, runner, forever, journal=journal)):
            await eventually(lambda: len(forever.runs) == 1)
        async with gateway(connection, runner, tool, journal=journal):
            assert isinstance(await planner.wait(permit), Compensating)
            assert await results_of(connection, permit, 1) == [
                (Outcome.UNKNOWN, Verdict.FENCE, Reason.OUTCOME_UNKNOWN),
            ]
        assert tool.runs == []


async def a_start_that_was_fenced_before_its_crash_is_unknown_too(connection: Connection) -> None:
    # Nobody knows whether it had its effect after the compensation.
    runner, journal = own("runner"), MemoryJournal()
    forever, tool = Tool(asyncio.Event()), Tool()
    async with planning(connection) as planner:
        permit = await opened(planner, runner)
        async with until_it_crashes(gateway(connection, runner, forever, journal=journal)):
            await eventually(lambda: len(forever.runs) == 1)
            await planner.timeout(permit)
        async with gateway(connection, runner, tool, journal=journal):
            assert await results_of(connection, permit, 1) == [
                (Outcome.UNKNOWN, Verdict.REJECT, Reason.STALE_EPOCH),
            ]
        assert tool.runs == []


async def an_idempotent_tool_is_run_again_under_the_same_token(connection: Connection) -> None:
    runner, journal = own("runner"), MemoryJournal()
    forever, tool = Tool(asyncio.Event()), Tool()
    async with planning(connection) as planner:
        permit = await opened(planner, runner)
        async with until_it_crashes(gateway(connection, runner, forever, journal=journal)):
            await eventually(lambda: len(forever.runs) == 1)
        async with gateway(connection, runner, tool, journal=journal, idempotent=["reserve"]):
            assert isinstance(await planner.wait(permit), Committed)
        (run,) = tool.runs
        assert (run.token, run.idempotency_key) == (forever.runs[0].token, forever.runs[0].idempotency_key)
        assert run.execution_id != forever.runs[0].execution_id


async def an_idempotent_tool_that_is_fenced_before_it_runs_again_is_unknown(connection: Connection) -> None:
    runner, journal, gate = own("runner"), MemoryJournal(), asyncio.Event()
    forever, tool = Tool(asyncio.Event()), Tool(gate)
    async with planning(connection) as planner:
        permits = [await opened(planner, runner) for _ in range(2)]
        async with until_it_crashes(gateway(connection, runner, forever, journal=journal)):
            await eventually(lambda: len(forever.runs) == 2)
        async with gateway(connection, runner, tool, journal=journal, idempotent=["reserve"], concurrency=1):
            await eventually(lambda: len(tool.runs) == 1)
            (waits,) = [permit for permit in permits if permit.call_id != tool.runs[0].call_id]
            await planner.timeout(waits)
            assert await results_of(connection, waits, 1) == [
                (Outcome.UNKNOWN, Verdict.REJECT, Reason.STALE_EPOCH),
            ]
            gate.set()
        assert len(tool.runs) == 1


async def a_stop_waits_for_what_runs_and_starts_nothing(connection: Connection) -> None:
    runner, journal, gate = own("runner"), MemoryJournal(), asyncio.Event()
    tool, next_tool = Tool(gate), Tool()
    async with planning(connection) as planner:
        at_work = gateway(connection, runner, tool, journal=journal)
        life = asyncio.ensure_future(at_work.run())
        running = await opened(planner, runner)
        await eventually(lambda: len(tool.runs) == 1)
        at_work.stop()
        waits = await opened(planner, runner)
        gate.set()
        await life
        assert tool.ended == 1
        assert isinstance(await planner.resume(running.call_id), Committed)
        assert isinstance(await planner.resume(waits.call_id), Permit)
        async with gateway(connection, runner, next_tool, journal=journal):
            assert isinstance(await planner.wait(waits), Committed)


async def what_runs_longer_than_the_grace_is_left_to_the_next_life(connection: Connection) -> None:
    runner, journal = own("runner"), MemoryJournal()
    forever, tool = Tool(asyncio.Event()), Tool()
    async with planning(connection) as planner:
        at_work = gateway(connection, runner, forever, journal=journal)
        life = asyncio.ensure_future(at_work.run())
        permit = await opened(planner, runner)
        await eventually(lambda: len(forever.runs) == 1)
        at_work.stop(grace_ms=100)
        await life
        async with gateway(connection, runner, tool, journal=journal):
            assert isinstance(await planner.wait(permit), Compensating)
        assert tool.runs == []


async def the_next_life_reads_on_from_what_is_still_open(connection: Connection) -> None:
    runner, journal, gate = own("runner"), MemoryJournal(), asyncio.Event()
    tool = Tool(gate)
    async with planning(connection) as planner:
        before = await planner.call("refund", runner=own("nobody"), timeout_ms=1)
        assert isinstance(before, Compensating)
        permit = await opened(planner, runner)
        mine = journal.starts(connection.decisions_topic_id, runner, runner)
        async with gateway(connection, runner, tool, journal=journal):
            await eventually(lambda: len(tool.runs) == 1)
            await eventually(lambda: bool(mine.positions()))
            held = mine.positions()
            gate.set()
            assert isinstance(await planner.wait(permit), Committed)
            decisions = await decisions_of(connection, permit.call_id, lambda found: True)
            partition = decisions[0].input.partition
            # Its own reader may be behind the planner's: what it has not read it has not settled.
            await eventually(lambda: mine.positions()[partition] > held.get(partition, 0))
        assert journal.starts(connection.decisions_topic_id, runner, runner).unsettled() == []
        moved = {number: offset for number, offset in mine.positions().items() if offset != held.get(number, 0)}
        assert moved
        assert all(offset > held.get(number, 0) for number, offset in moved.items())


SCENARIOS: list[Scenario] = [
    value
    for name, value in list(globals().items())
    if inspect.iscoroutinefunction(value) and value.__module__ == __name__ and name not in ("opened", "results_of")
]
