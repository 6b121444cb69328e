"""A call that a planner opened is run once, or it ends without harm: whatever is cancelled, away or dead meanwhile."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from epochfence.clients import CompensationRun, Compensator, MemoryJournal, Planner, Terms, ToolRun
from epochfence.clients.outcomes import CallOutcome, Committed, Compensated, Compensating, Failed, Permit, Unknown
from epochfence.clients.planner_call import ABANDONED_START_RIGHTS
from epochfence.protocol.vocabulary import Outcome, Policy
from epochfence.system import threads
from epochfence.testing import MemoryCluster, run
from tests.support.waiting import eventually

AWAY_S = 600


class Tool:
    """Counts its runs, each of which takes a second."""

    def __init__(self) -> None:
        self.runs: list[ToolRun] = []
        self.undone: list[str] = []

    async def book(self, tool_run: ToolRun) -> str:
        self.runs.append(tool_run)
        await asyncio.sleep(1)
        return "seat 12"

    async def free(self, undo: CompensationRun) -> None:
        self.undone.append(undo.call_id)

    async def ask(self, planner: Planner, timeout_ms: int = 5_000) -> CallOutcome:
        return await planner.run(self.book, {"seat": 12}, call_id="7", timeout_ms=timeout_ms)


@asynccontextmanager
async def a_process(cluster: MemoryCluster, name: str = "agent") -> AsyncIterator[Planner]:
    """Another process of the same agent: it remembers nothing of what others have sent."""
    ABANDONED_START_RIGHTS.clear()
    async with cluster.connect() as connection, Planner(connection, name) as planner:
        yield planner


async def cancelled(asked: "asyncio.Task[CallOutcome]") -> None:
    asked.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asked


@pytest.mark.parametrize("steps", range(12))
def test_a_request_that_is_cancelled_at_any_step_and_made_again_runs_the_tool_once(steps: int) -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with a_process(cluster) as planner:
            asked = asyncio.create_task(tool.ask(planner))
            for _ in range(steps):
                await asyncio.sleep(0)
            await cancelled(asked)
            assert isinstance(await tool.ask(planner), Committed)
        assert len(tool.runs) == 1
        assert cluster.prove().holds

    run(scene())


@pytest.mark.parametrize("steps", range(12))
def test_the_second_request_may_come_to_another_process(steps: int) -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with a_process(cluster) as planner, a_process(cluster) as other:
            asked = asyncio.create_task(tool.ask(planner))
            for _ in range(steps):
                await asyncio.sleep(0)
            await cancelled(asked)
            assert isinstance(await tool.ask(other), Committed)
        assert len(tool.runs) == 1

    run(scene())


def test_requests_at_the_same_moment_run_the_tool_once() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with a_process(cluster) as planner, a_process(cluster) as other:
            outcomes = await asyncio.gather(*(tool.ask(each) for each in (planner, planner, other, other)))
        assert [type(outcome) for outcome in outcomes] == [Committed] * 4
        assert len(tool.runs) == 1

    run(scene())


@pytest.mark.parametrize("again", ["before", "after"])
@pytest.mark.parametrize("where", ["the same planner", "the same process", "another process"])
def test_a_processor_that_was_away_costs_no_call(where: str, again: str) -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with a_process(cluster) as planner:
            cluster.stop_processor()
            assert isinstance(await tool.ask(planner), Unknown)
            if again == "after":
                cluster.start_processor()
            else:
                asyncio.get_running_loop().call_later(1, cluster.start_processor)
            if where == "the same planner":
                assert isinstance(await tool.ask(planner), Committed)
            elif where == "the same process":
                async with cluster.connect() as connection, Planner(connection, "agent") as other:
                    assert isinstance(await tool.ask(other), Committed)
            else:
                async with a_process(cluster) as other:
                    assert isinstance(await tool.ask(other), Committed)
        assert len(tool.runs) == 1
        assert cluster.prove().holds

    run(scene())


def test_those_that_wait_for_a_processor_together_run_the_tool_once() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with a_process(cluster) as planner, a_process(cluster) as other:
            cluster.stop_processor()
            assert isinstance(await tool.ask(planner), Unknown)
            asyncio.get_running_loop().call_later(5, cluster.start_processor)
            outcomes = await asyncio.gather(*(tool.ask(each) for each in (planner, planner, other, other)))
        assert [type(outcome) for outcome in outcomes] == [Committed] * 4
        assert len(tool.runs) == 1

    run(scene())


def test_a_request_that_was_cancelled_while_the_processor_was_away_is_made_again() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with a_process(cluster) as planner:
            cluster.stop_processor()
            asked = asyncio.create_task(tool.ask(planner))
            await asyncio.sleep(5)
            await cancelled(asked)
            await asyncio.sleep(AWAY_S)
            cluster.start_processor()
            assert isinstance(await tool.ask(planner), Committed)
        assert len(tool.runs) == 1

    run(scene())


def test_a_call_whose_request_was_cancelled_is_fenced_at_its_own_deadline() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with a_process(cluster) as planner:
            asked = asyncio.create_task(tool.ask(planner, timeout_ms=500))
            while not tool.runs:
                await asyncio.sleep(0)
            await cancelled(asked)
            await asyncio.sleep(2)
            fenced = await planner.resume("7")
        assert isinstance(fenced, Compensating)
        assert fenced.reason == "deadline"  # and not "the watchdog asked", half a minute later
        assert cluster.prove().holds

    run(scene())


def test_a_call_that_nobody_asks_for_again_ends_without_an_effect() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with a_process(cluster) as planner:
            cluster.stop_processor()
            assert isinstance(await tool.ask(planner), Unknown)
            cluster.start_processor()
            async with Compensator(planner._connection, tool.free, journal=MemoryJournal(), settle_ms=None):
                await asyncio.sleep(AWAY_S)
            late = await tool.ask(planner)
        assert isinstance(late, Compensated)
        assert late.reason == "deadline: the watchdog asked"
        assert (tool.runs, tool.undone) == ([], ["7"])

    run(scene())


def test_a_call_started_by_a_dead_process_is_not_started_again() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with cluster.connect() as connection:
            dead = Planner(connection, "agent")
            asked = asyncio.create_task(tool.ask(dead))
            while not tool.runs:
                await asyncio.sleep(0)
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()  # the tool is gone, and says nothing
                connection.close()
            with pytest.raises(asyncio.CancelledError):
                await asked
        async with a_process(cluster) as planner:
            fenced = await tool.ask(planner)
        assert isinstance(fenced, Compensating)
        assert fenced.reason == "deadline"
        assert len(tool.runs) == 1

    run(scene())


def test_a_planner_that_is_closed_sees_the_calls_through_that_are_opening() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with cluster.connect() as connection:
            async with Planner(connection, "agent") as planner:
                asked = asyncio.create_task(tool.ask(planner))
                await asyncio.sleep(0)
                await asyncio.sleep(0)
                await cancelled(asked)
            async with Planner(connection, "agent") as planner:
                assert isinstance(await planner.resume("7"), Committed)
        assert len(tool.runs) == 1

    run(scene())


def test_a_call_that_was_cancelled_while_it_opened_is_not_begun() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with a_process(cluster) as planner:
            cluster.stop_processor()
            asked = asyncio.create_task(tool.ask(planner))
            await asyncio.sleep(0.1)
            ended = asyncio.create_task(planner.cancel("7"))
            await asyncio.sleep(0.1)
            cluster.start_processor()
            fenced = await asked
            assert isinstance(fenced, Compensating)
            assert fenced.reason == "cancelled"
            assert await ended == fenced
        assert tool.runs == []

    run(scene())


def test_a_planner_of_another_name_leaves_the_tool_alone() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with a_process(cluster) as planner, a_process(cluster, "other") as other:
            cluster.stop_processor()
            assert isinstance(await tool.ask(planner), Unknown)
            cluster.start_processor()
            assert isinstance(await tool.ask(other), Compensating)
        assert tool.runs == []

    run(scene())


# ---- a person cancels ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("replays", range(4))
def test_cancel_ends_the_live_epoch_whichever_it_is(replays: int) -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with a_process(cluster) as planner:
            terms = Terms(policy=Policy.REPLAY)
            answer = await planner.open("book", call_id="7", idempotency_key="order-42", timeout_ms=60_000, terms=terms)
            for _ in range(replays):
                assert isinstance(answer, Permit)
                answer = await planner.timeout(answer)
            assert isinstance(answer, Permit)
            ended = await planner.cancel("7")
            assert isinstance(ended, Compensating)
            assert (ended.epoch, ended.reason) == (replays + 2, "cancelled")
            late = await planner.complete(answer, "seat 12")
            assert isinstance(late, Compensating)
            assert late.reason == "cancelled"

    run(scene())


# ---- what else gets in the way ---------------------------------------------------------------------------------------


def test_a_planner_that_could_not_read_for_a_while_runs_the_tool_when_it_is_asked_again() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with a_process(cluster) as planner:
            connection = planner._connection
            cluster._connections.pop(connection, None)
            assert isinstance(await tool.ask(planner), Unknown)
            assert [found.decision.verdict for found in cluster.decisions("7")] == ["OPEN"]
            cluster._connections[connection] = None
            assert isinstance(await tool.ask(planner), Committed)
        assert len(tool.runs) == 1

    run(scene())


def test_a_plain_tool_that_waited_for_a_thread_until_its_deadline_is_not_begun(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begun: list[str] = []
    may_end = threading.Event()
    monkeypatch.setattr(threads, "MAX_THREADS_PER_TOOL", 1)

    def slow(tool_run: ToolRun) -> None:
        begun.append(tool_run.call_id)
        may_end.wait(60)

    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection:
            async with Planner(connection, "agent") as planner:
                first = asyncio.create_task(planner.run(slow, call_id="1", timeout_ms=60_000))
                await eventually(lambda: begun)
                second = await planner.run(slow, call_id="2", timeout_ms=200)
                may_end.set()
                assert isinstance(await first, Committed)
                assert isinstance(second, Failed | Compensating)  # its answer and its fence leave at the deadline
            (said,) = [found.decision for found in cluster.decisions("2") if found.decision.outcome is not None]
        assert begun == ["1"]
        assert (said.outcome, said.orphaned_effect) == (Outcome.FAILURE, False)

    asyncio.run(scene())


def test_a_tool_may_close_its_planner() -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection:
            planner = Planner(connection, "agent")

            async def leaves(tool_run: ToolRun) -> str:
                await planner.close()
                return "closed"

            assert isinstance(await planner.run(leaves, timeout_ms=60_000), Committed)
            assert asyncio.get_running_loop().time() < 1

    run(scene())
