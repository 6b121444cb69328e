"""Decisions on the cluster in memory, applied to a SQLite file: each once, whatever happens in between."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from sqlalchemy import Connection, Engine, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from epochfence.clients.outcomes import Permit
from epochfence.clients.planner import Planner
from epochfence.clients.reading.decision_filter import DecisionFilter
from epochfence.clients.reading.decision_reader import Decisions
from epochfence.errors import LogError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.vocabulary import EventType, Reason, Status, Verdict
from epochfence.testing import MemoryCluster, run


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path}/view.db", connect_args={"timeout": 60})
    with engine.begin() as connection:
        # Nothing that would hide a decision that is applied twice.
        connection.execute(text("CREATE TABLE orders (place VARCHAR(40), verdict VARCHAR(20))"))
    yield engine
    engine.dispose()


def insert(connection: Connection, found: CommittedDecision) -> None:
    values = {"place": f"{found.partition}/{found.decision.seq}", "verdict": str(found.decision.verdict)}
    connection.execute(text("INSERT INTO orders VALUES (:place, :verdict)"), values)


def places(engine: Engine) -> list[str]:
    with engine.connect() as connection:
        return [place for (place,) in connection.execute(text("SELECT place FROM orders ORDER BY rowid"))]


async def commit_calls(planner: Planner, *call_ids: str) -> None:
    """Two decisions a call: OPEN and COMMIT."""
    for call_id in call_ids:
        permit = await planner.open("reserve", call_id=call_id)
        assert isinstance(permit, Permit)
        await planner.complete(permit, b"seat 7")


CALLS = tuple(f"call-{number}" for number in range(20))


async def everything(decisions: Decisions) -> list[CommittedDecision]:
    return [found async for found in decisions.read(follow=False)]


def test_it_reads_what_is_wanted() -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            await commit_calls(planner, "one", "two")
            permit = await planner.open("charge", call_id="late")
            assert isinstance(permit, Permit)
            await planner.timeout(permit)
            await planner.complete(permit, b"too late")

            async def wanted(**named: object) -> list[tuple[str, Verdict]]:
                decisions = Decisions(connection, DecisionFilter(**named))  # type: ignore[arg-type]
                found = [each.decision for each in await everything(decisions)]
                return sorted((decision.call_id, decision.verdict) for decision in found)

            late = [("late", Verdict.FENCE), ("late", Verdict.OPEN), ("late", Verdict.REJECT)]
            assert len(await wanted()) == 7
            assert await wanted(call_ids={"late"}) == late
            assert await wanted(verdicts={Verdict.COMMIT}) == [("one", Verdict.COMMIT), ("two", Verdict.COMMIT)]
            assert await wanted(reasons={Reason.STALE_EPOCH}) == [("late", Verdict.REJECT)]
            assert await wanted(events={EventType.TIMEOUT}) == [("late", Verdict.FENCE)]
            assert await wanted(statuses={Status.COMPENSATING}) == [late[0], late[2]]
            # The late success is an effect that nobody owns: it is compensated, in the decision that rejects it.
            assert await wanted(dispatched_tools={"charge"}) == late
            assert await wanted(dispatched_tools={"reserve"}) == [("one", Verdict.OPEN), ("two", Verdict.OPEN)]
            assert await wanted(orphaned_effect=True) == [("late", Verdict.REJECT)]
            assert len(await wanted(orphaned_effect=False)) == 6
            assert await wanted(unsettled=True) == [("late", Verdict.REJECT)]
            assert await wanted(call_ids={"one"}, verdicts={Verdict.COMMIT}) == [("one", Verdict.COMMIT)]

    run(scene())


def test_it_follows() -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            await commit_calls(planner, "one")
            seen = []
            async for found in Decisions(connection).read():
                seen.append((found.decision.call_id, found.decision.verdict))
                if len(seen) == 2:
                    await commit_calls(planner, "two")
                if len(seen) == 4:
                    break
            assert seen[2:] == [("two", Verdict.OPEN), ("two", Verdict.COMMIT)]

    run(scene())


def test_each_decision_is_applied_once_however_often_it_is_asked_for(engine: Engine) -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            decisions = Decisions(connection)
            await commit_calls(planner, *CALLS[:10])
            for _ in range(2):
                await decisions.apply(engine, insert, view="orders", follow=False)
            await commit_calls(planner, *CALLS[10:])
            await decisions.apply(engine, insert, view="orders", follow=False)
            expected = [f"{found.partition}/{found.decision.seq}" for found in await everything(decisions)]
            assert len(expected) == 40
            assert sorted(places(engine)) == sorted(expected)

    run(scene())


def test_unwanted_decisions_are_skipped_and_views_are_separate(engine: Engine) -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            await commit_calls(planner, *CALLS)
            commits = Decisions(connection, DecisionFilter(verdicts={Verdict.COMMIT}))
            for _ in range(2):
                await commits.apply(engine, insert, view="commits", follow=False)
            assert len(places(engine)) == 20
            await Decisions(connection).apply(engine, insert, view="all", follow=False)
            assert len(places(engine)) == 60

    run(scene())


def test_a_handler_that_fails_undoes_its_transaction_and_the_next_try_begins_there(engine: Engine) -> None:
    async def scene() -> None:
        async with MemoryCluster(partitions=1).connect() as connection, Planner(connection) as planner:
            await commit_calls(planner, *CALLS)
            applied = 0

            def fails_on_the_thirteenth(over: Connection, found: CommittedDecision) -> None:
                nonlocal applied
                insert(over, found)
                applied += 1
                if applied == 13:
                    raise ZeroDivisionError

            decisions = Decisions(connection)
            with pytest.raises(ZeroDivisionError):
                await decisions.apply(engine, fails_on_the_thirteenth, view="orders", follow=False)
            assert places(engine) == []
            await decisions.apply(engine, insert, view="orders", follow=False)
            assert places(engine) == [f"0/{seq}" for seq in range(1, 41)]

    run(scene())


def test_many_decisions_are_several_transactions(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("epochfence.clients.reading.decision_reader.MAX_BATCH_SIZE", 7)

    async def scene() -> None:
        async with MemoryCluster(partitions=1).connect() as connection, Planner(connection) as planner:
            await commit_calls(planner, *CALLS)

            def fails_on_the_thirtieth(over: Connection, found: CommittedDecision) -> None:
                insert(over, found)
                if found.decision.seq == 30:
                    raise ZeroDivisionError

            decisions = Decisions(connection)
            with pytest.raises(ZeroDivisionError):
                await decisions.apply(engine, fails_on_the_thirtieth, view="orders", follow=False)
            assert places(engine) == [f"0/{seq}" for seq in range(1, 29)]
            await decisions.apply(engine, insert, view="orders", follow=False)
            assert places(engine) == [f"0/{seq}" for seq in range(1, 41)]

    run(scene())


def test_two_that_apply_at_once_apply_each_decision_once(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("epochfence.clients.reading.decision_reader.MAX_BATCH_SIZE", 3)

    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            await commit_calls(planner, *CALLS)
            decisions = Decisions(connection)
            async with asyncio.TaskGroup() as group:
                for _ in range(2):
                    group.create_task(decisions.apply(engine, insert, view="orders", follow=False))
            expected = [f"{found.partition}/{found.decision.seq}" for found in await everything(decisions)]
            assert sorted(places(engine)) == sorted(expected)

    run(scene())


def test_cancelled_it_ends_with_the_transaction_that_is_under_way(engine: Engine) -> None:
    async def scene() -> None:
        async with MemoryCluster(partitions=1).connect() as connection, Planner(connection) as planner:
            await commit_calls(planner, *CALLS)
            loop, task = asyncio.get_running_loop(), None

            def cancels(over: Connection, found: CommittedDecision) -> None:
                if found.decision.seq == 5:
                    assert task is not None
                    loop.call_soon_threadsafe(task.cancel)
                insert(over, found)

            task = loop.create_task(Decisions(connection).apply(engine, cancels, view="orders"))
            with pytest.raises(asyncio.CancelledError):
                await task
            assert places(engine) == [f"0/{seq}" for seq in range(1, 41)]

    run(scene())


def test_decisions_that_are_gone_are_missed(engine: Engine) -> None:
    async def scene() -> None:
        async with MemoryCluster(partitions=1).connect() as connection, Planner(connection) as planner:
            await commit_calls(planner, *CALLS)
            await Decisions(connection).apply(engine, insert, view="orders", follow=False)
            with engine.begin() as over:
                over.execute(text("UPDATE epochfence_positions SET seq = seq - 3"))
            await commit_calls(planner, "another")
            with pytest.raises(LogError, match=r"test\.decisions\[0\]@\d+ has seq 41, but view 'orders' needs 38 next"):
                await Decisions(connection).apply(engine, insert, view="orders", follow=False)
            assert len(places(engine)) == 40

    run(scene())


def test_a_topic_that_was_made_anew_is_refused(engine: Engine) -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            await commit_calls(planner, "one")
            await Decisions(connection).apply(engine, insert, view="orders", follow=False)
            with engine.begin() as over:
                over.execute(text("UPDATE epochfence_positions SET topic_id = 'another'"))
            with pytest.raises(LogError, match=r"'orders' is at test\.decisions\[\d\]@\d+, .* created again since"):
                await Decisions(connection).apply(engine, insert, view="orders", follow=False)

    run(scene())


def commits(over: Connection, found: CommittedDecision) -> None:
    over.commit()


def test_a_use_that_cannot_be_exactly_once_is_refused(engine: Engine) -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            await commit_calls(planner, "one")
            decisions = Decisions(connection)
            autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
            with pytest.raises(UsageError, match="AUTOCOMMIT"):
                await decisions.apply(autocommit, insert, view="orders", follow=False)
            for asyncios in (create_async_engine("sqlite+aiosqlite://"), create_engine("sqlite+aiosqlite://")):
                with pytest.raises(UsageError, match="aiosqlite, which needs an event loop"):
                    await decisions.apply(asyncios, insert, view="orders", follow=False)  # type: ignore[arg-type]
            with pytest.raises(UsageError, match="must not"):
                await decisions.apply(engine, commits, view="other", follow=False)
            for name in ("", "x" * 201, "a\0b"):
                with pytest.raises(UsageError, match="name of a view must have 1 to 200 characters"):
                    await decisions.apply(engine, insert, view=name, follow=False)
            with pytest.raises(UsageError, match="needs follow=True"):
                await decisions.apply(engine, insert, view="orders", follow=False, shared=True)
            assert places(engine) == []

    run(scene())


def inserts_and_commits(connection: Connection, found: CommittedDecision) -> None:
    insert(connection, found)
    connection.commit()


@pytest.mark.parametrize("has_position", [False, True])
@pytest.mark.parametrize(("level", "handler"), [("AUTOCOMMIT", insert), ("SERIALIZABLE", inserts_and_commits)])
def test_a_corrected_program_gets_the_batch_that_was_refused(engine: Engine, level, handler, has_position) -> None:
    async def scene() -> None:
        async with MemoryCluster(partitions=1).connect() as connection, Planner(connection) as planner:
            apply = partial(Decisions(connection).apply, view="orders", follow=False)
            await commit_calls(planner, "one")
            if has_position:
                await apply(engine, insert)
            await commit_calls(planner, "two")
            with pytest.raises(UsageError, match=r"AUTOCOMMIT|must not commit"):
                await apply(engine.execution_options(isolation_level=level), handler)
            await apply(engine, insert)
            assert places(engine) == ["0/1", "0/2", "0/3", "0/4"]

    run(scene())


def test_reading_decisions_needs_no_sqlalchemy() -> None:
    code = "import sys; sys.modules['sqlalchemy'] = None; import epochfence.clients; epochfence.clients.Decisions"
    subprocess.run([sys.executable, "-c", code], check=True)


async def insert_async(connection: Connection, found: CommittedDecision) -> None:
    insert(connection, found)


def insert_lazily(connection: Connection, found: CommittedDecision) -> Iterator[None]:
    yield insert(connection, found)


@pytest.mark.parametrize("handler", [insert_async, lambda *args: insert_async(*args), insert_lazily])
def test_a_handler_whose_body_does_not_run_loses_no_decision(engine: Engine, handler) -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            await commit_calls(planner, "one")
            with pytest.raises(UsageError, match="without `async` or `yield`"):
                await Decisions(connection).apply(engine, handler, view="orders", follow=False)
            await Decisions(connection).apply(engine, insert, view="orders", follow=False)
            assert len(places(engine)) == 2

    run(scene())
