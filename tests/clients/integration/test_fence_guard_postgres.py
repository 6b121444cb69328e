"""The fence at the resource, in a real PostgreSQL: the contract, locks that can be seen, and isolation levels."""

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import create_async_engine

from epochfence.clients.fence_guard import FencedOffError, FenceGuard
from epochfence.clients.token import FenceToken
from epochfence.errors import UsageError
from tests.support.contract import fence_guard as contract
from tests.support.contract.fence_guard import Scenario, fail_and_go_on, guarded, interleaved, seats, write
from tests.support.servers.postgres import DRIVERS, engine_of

pytestmark = pytest.mark.integration

OLD, NEW = FenceToken(7, 1), FenceToken(7, 2)


@pytest.fixture
def engine(database: str) -> Iterator[Engine]:
    engine = create_engine(database)
    yield engine
    engine.dispose()


@pytest.mark.rotating(one_in=3, each="scenario")
@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("scenario", contract.SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_contract(scenario: Scenario, driver: str, database: str) -> None:
    engine = engine_of(database, driver)
    scenario(engine)
    engine.dispose()


def wait_until_blocked(engine: Engine, backend_pid: int, write: "Future[None]") -> None:
    """Until the server says that this session waits for another's lock."""
    deadline = time.monotonic() + 60
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        while not connection.execute(text("SELECT pg_blocking_pids(:pid)"), {"pid": backend_pid}).scalar_one():
            assert not write.done(), "it did not wait"
            assert time.monotonic() < deadline
            time.sleep(0.01)


@pytest.mark.parametrize("known", [False, True], ids=["first-seen", "seen-before"])
@pytest.mark.parametrize("ends", ["commit", "rollback"])
def test_a_late_write_waits_for_the_row_and_is_compared_then(ends: str, known: bool, engine: Engine) -> None:
    guard = guarded(engine)
    if known:
        with engine.begin() as connection:
            guard.check(connection, "call", FenceToken(6, 1))
    with ThreadPoolExecutor(1) as thread, engine.connect() as fencing, engine.connect() as late:
        late_pid = late.execute(text("SELECT pg_backend_pid()")).scalar_one()
        write(fencing, guard, NEW)
        written = thread.submit(write, late, guard, OLD)
        wait_until_blocked(engine, late_pid, written)
        getattr(fencing, ends)()
        if ends == "rollback":
            written.result(30)
            late.commit()
        else:
            with pytest.raises(FencedOffError):
                written.result(30)
    assert seats(engine) == (["7-2"] if ends == "commit" else ["7-1"])


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_at_stricter_levels_the_late_write_fails_to_be_put_in_order_and_then_is_refused(
    level: str, engine: Engine
) -> None:
    guard = guarded(engine)
    strict = engine.execution_options(isolation_level=level)
    with strict.connect() as late:
        assert guard.highest(late, "call") is None  # its snapshot is taken
        with engine.begin() as fencing:
            write(fencing, guard, NEW)
        with pytest.raises(OperationalError) as failed:
            write(late, guard, OLD)
        assert getattr(failed.value.orig, "sqlstate", None) == "40001"
        late.rollback()
        with pytest.raises(FencedOffError):
            write(late, guard, OLD)
    assert seats(engine) == ["7-2"]


tokens = st.builds(FenceToken, st.integers(1, 3), st.integers(1, 4))
histories = st.lists(st.lists(st.tuples(tokens, st.booleans()), max_size=6), min_size=2, max_size=4)


def test_however_transactions_interleave_what_is_committed_never_goes_back(engine: Engine) -> None:
    guard = guarded(engine)

    @settings(max_examples=40, deadline=None)
    @given(histories)
    def whatever(threads: list[list[tuple[FenceToken, bool]]]) -> None:
        with engine.begin() as connection:
            connection.execute(text(f"TRUNCATE seats, {guard.table.name}"))
        interleaved(engine, guard, threads)

    whatever()


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_asyncio(driver: str, database: str) -> None:
    async def scene() -> None:
        engine = create_async_engine(database) if driver == "psycopg" else engine_of(database, driver)
        guard = FenceGuard()
        async with engine.begin() as connection:
            await connection.run_sync(guard.create)
            await guard.check_async(connection, "call", NEW)
        async with engine.connect() as connection:
            with pytest.raises(FencedOffError):
                await guard.check_async(connection, "call", OLD)
        autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
        async with autocommit.connect() as connection:
            with pytest.raises(UsageError, match="AUTOCOMMIT"):
                await guard.check_async(connection, "call", NEW)
        async with engine.connect() as connection:
            await guard.check_async(connection, "other", NEW)
            await connection.run_sync(fail_and_go_on)
            with pytest.raises(UsageError, match="begin_nested"):
                await connection.commit()
        await engine.dispose()

    asyncio.run(scene())
