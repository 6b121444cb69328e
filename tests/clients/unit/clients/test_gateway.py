"""Tool gateways on the cluster in memory: the contract, and what only virtual time and a cluster away can show."""

import asyncio
import threading
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial

import pytest

from epochfence.clients.connections.interface import Batch
from epochfence.clients.function_runner import ToolRun
from epochfence.clients.journal.file import MemoryJournal
from epochfence.clients.journal.interfaces import Entry, Start
from epochfence.clients.journal.statements import SqlStartJournal
from epochfence.clients.open_dispatches import OpenDispatches
from epochfence.clients.outcomes import Committed, Compensating, Permit
from epochfence.clients.planner import Planner
from epochfence.errors import ClusterError, FencedError, LogError
from epochfence.protocol.vocabulary import Outcome, Reason, Verdict
from epochfence.testing import MemoryCluster, run
from tests.support.contract.dispatch_loops import until_it_crashes
from tests.support.contract.gateway import SCENARIOS, Tool, gateway, opened, results
from tests.support.contract.planner import Scenario, decisions_of
from tests.support.waiting import eventually


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_contract(scenario: Scenario) -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection:
            await scenario(connection)
        assert cluster.prove().contradiction is None

    run(scene())


def test_an_answer_that_was_not_sent_before_a_crash_is_sent_by_the_next_life_with_the_same_ids() -> None:
    async def scene() -> None:
        cluster, journal, tool = MemoryCluster(), MemoryJournal(), Tool()
        topic_id = cluster.facts.decisions_topic_id

        async def reserve(tool_run: ToolRun) -> bytes:
            cluster.disconnect()
            return await tool(tool_run)

        def recorded() -> bool:
            (entry,) = journal.starts(topic_id, "gateway", "observer").begin([Start(permit.call_id, permit.token, "-")])
            return entry is not None and entry.answer is not None

        async with cluster.connect() as connection, Planner(connection) as planner:
            permit = await opened(planner, "gateway")
            async with until_it_crashes(gateway(connection, "gateway", reserve, journal=journal)):
                await eventually(lambda: tool.ended == 1)
                await eventually(recorded)
            cluster.reconnect()
            ((start, _, answer),) = journal.starts(topic_id, "gateway", "gateway").unsettled()
            assert answer is not None
            async with gateway(connection, "gateway", tool, journal=journal):
                assert isinstance(await planner.wait(permit), Committed)
            (commit,) = (d for d, *_ in cluster.decisions(permit.call_id) if d.verdict is Verdict.COMMIT)
            assert (commit.input.event_id, commit.execution_id) == (answer.event_id, start.execution_id)
        assert len(tool.runs) == 1
        assert journal.starts(topic_id, "gateway", "gateway").unsettled() == []

    run(scene())


def test_two_processes_under_one_name_fence_each_other() -> None:
    async def scene() -> None:
        cluster, journal, gate = MemoryCluster(), MemoryJournal(), asyncio.Event()
        first, second = Tool(gate), Tool()
        async with cluster.connect() as connection, Planner(connection) as planner:
            life = asyncio.ensure_future(gateway(connection, "gateway", first, journal=journal).run())
            permit = await opened(planner, "gateway")
            await eventually(lambda: len(first.runs) == 1)
            async with gateway(connection, "gateway", second, journal=journal):
                assert isinstance(await planner.wait(permit), Compensating)
                gate.set()
                with pytest.raises(FencedError):
                    await life
                assert isinstance(await planner.call("reserve", timeout_ms=60_000), Committed)
        assert len(second.runs) == 1

    run(scene())


def test_an_answer_that_finds_the_cluster_away_is_sent_when_it_is_back() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()

        async def reserve(tool_run: ToolRun) -> bytes:
            cluster.disconnect()
            asyncio.get_running_loop().call_later(600, cluster.reconnect)
            return await tool(tool_run)

        async with (
            cluster.connect() as connection,
            Planner(connection) as planner,
            gateway(connection, "gateway", reserve),
        ):
            permit = await opened(planner, "gateway", timeout_ms=3_600_000)
            assert isinstance(await planner.settled(permit.call_id, 3_600_000), Committed)
        assert len(tool.runs) == 1

    run(scene())


def test_a_reading_that_fails_for_a_while_is_taken_up_where_it_was() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with cluster.connect() as connection, Planner(connection) as planner:
            begun: list[dict[int, int]] = []
            read = connection.read

            async def flaky(start: Mapping[int, int]) -> AsyncIterator[Batch]:
                begun.append(dict(start))
                async for batch in read(start):
                    if len(begun) < 3 and batch.decisions:
                        yield batch
                        raise ClusterError("no answer")
                    yield batch

            connection.read = flaky  # type: ignore[method-assign]
            async with gateway(connection, "gateway", tool):
                for _ in range(3):
                    assert isinstance(await planner.call("reserve", timeout_ms=60_000), Committed)
        assert len(tool.runs) == 3
        assert len(begun) == 3
        assert sum(begun[2].values()) > sum(begun[1].values()) > 0

    run(scene())


def test_nothing_is_started_before_everything_that_is_committed_was_read() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(partitions=1), Tool()
        async with cluster.connect() as connection, Planner(connection) as planner:
            fenced = await opened(planner, "gateway")
            await planner.timeout(fenced)
            live = await opened(planner, "gateway")
            read = connection.read

            async def slow(start: Mapping[int, int]) -> AsyncIterator[Batch]:
                async for batch in read(start):
                    for found in batch.decisions:
                        await asyncio.sleep(1)
                        last = found is batch.decisions[-1]
                        yield Batch([found], {found.partition: found.offset + 1}, caught_up=last)

            connection.read = slow  # type: ignore[method-assign]
            async with gateway(connection, "gateway", tool):
                assert isinstance(await planner.wait(live), Committed)
        assert [tool_run.call_id for tool_run in tool.runs] == [live.call_id]

    run(scene())


def test_where_the_log_contradicts_itself_it_ends_with_that() -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection:

            async def broken(start: Mapping[int, int]) -> AsyncIterator[Batch]:
                yield Batch([], {}, False)
                raise LogError("records were deleted")

            connection.read = broken  # type: ignore[method-assign]
            with pytest.raises(LogError, match="records were deleted"):
                await gateway(connection, "gateway", Tool()).run()

    run(scene())


def test_where_a_start_cannot_be_recorded_nothing_is_started_and_it_ends() -> None:
    class Full(MemoryJournal):
        def starts(self, topic_id: str, runner: str, owner: str) -> SqlStartJournal:
            journal = super().starts(topic_id, runner, owner)

            def begin(starts: Sequence[Start]) -> list[Entry | None]:
                raise OSError("no space left on device")

            journal.begin = begin  # type: ignore[method-assign]
            return journal

    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with cluster.connect() as connection, Planner(connection) as planner:
            await opened(planner, "gateway")
            with pytest.raises(OSError, match="no space left"):
                await gateway(connection, "gateway", tool, journal=Full()).run()
        assert tool.runs == []

    run(scene())


def test_a_call_fenced_while_its_start_is_recorded_is_not_run_and_had_no_effect() -> None:
    fence_it = threading.Event()
    fenced = threading.Event()

    class Slow(MemoryJournal):
        def starts(self, topic_id: str, runner: str, owner: str) -> SqlStartJournal:
            journal = super().starts(topic_id, runner, owner)
            begin = journal.begin

            def slow(starts: Sequence[Start]) -> list[Entry | None]:
                fence_it.set()
                assert fenced.wait(30)
                return begin(starts)

            journal.begin = slow  # type: ignore[method-assign]
            return journal

    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with (
            cluster.connect() as connection,
            Planner(connection) as planner,
            gateway(connection, "gateway", tool, journal=Slow()),
        ):
            permit = await opened(planner, "gateway")
            await asyncio.to_thread(fence_it.wait, 30)
            await planner.timeout(permit)
            fenced.set()
            said = await decisions_of(connection, permit.call_id, lambda found: bool(results(found)))
        assert tool.runs == []
        assert results(said) == [(Outcome.FAILURE, Verdict.REJECT, Reason.STALE_EPOCH)]
        assert not said[-1].orphaned_effect

    run(scene())


def test_a_token_of_a_topic_that_was_made_anew_is_another_token() -> None:
    async def scene() -> None:
        journal, tool = MemoryJournal(), Tool()
        for prefix in ("before.", "after."):
            cluster = MemoryCluster(prefix=prefix)
            async with (
                cluster.connect() as connection,
                Planner(connection) as planner,
                gateway(connection, "gateway", tool, journal=journal),
            ):
                outcome = await planner.call("reserve", call_id="7", timeout_ms=60_000)
                assert outcome == Committed("7", 0, 1, b"yours")
        assert len(tool.runs) == 2

    run(scene())


def test_the_deadline_counts_from_the_decision() -> None:
    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with cluster.connect() as connection, Planner(connection) as planner:
            permit = await opened(planner, "gateway", timeout_ms=60_000)
            await asyncio.sleep(20)
            async with gateway(connection, "gateway", tool):
                await planner.wait(permit)
            assert tool.runs[0].deadline_s == pytest.approx(60, abs=1)

    run(scene())


def test_arguments_that_are_too_much_to_hold_are_read_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "epochfence.clients.dispatch_loop.OpenDispatches", partial(OpenDispatches, max_cached_bytes=100)
    )

    async def scene() -> None:
        cluster, tool = MemoryCluster(), Tool()
        async with cluster.connect() as connection, Planner(connection) as planner:
            permits = [await planner.open("reserve", b"%03d" % number * 20, timeout_ms=600_000) for number in range(20)]
            async with gateway(connection, "gateway", tool):
                for permit in permits:
                    assert isinstance(permit, Permit)
                    assert isinstance(await planner.wait(permit), Committed)
        assert sorted(tool_run.arguments or b"" for tool_run in tool.runs) == [b"%03d" % n * 20 for n in range(20)]

    run(scene())


def test_hundreds_of_calls_wait_for_their_turn() -> None:
    async def scene() -> None:
        cluster, running, most = MemoryCluster(), 0, 0

        async def reserve(tool_run: ToolRun) -> bytes:
            nonlocal running, most
            running += 1
            most = max(most, running)
            await asyncio.sleep(1)
            running -= 1
            return b"yours"

        async with (
            cluster.connect() as connection,
            Planner(connection) as planner,
            gateway(connection, "gateway", reserve, concurrency=50),
        ):
            calls = (planner.call("reserve", timeout_ms=600_000) for _ in range(500))
            outcomes = await asyncio.gather(*calls)
        assert all(isinstance(outcome, Committed) for outcome in outcomes)
        assert most == 50
        assert cluster.prove().holds

    run(scene())
