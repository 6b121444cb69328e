"""The fence at the resource, in SQLite: the contract, asyncio, and the ways in which SQLite begins transactions."""

import asyncio
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy import Engine, create_engine, create_mock_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from epochfence.clients.fence_guard import FencedOffError, FenceGuard
from epochfence.clients.token import FenceToken
from epochfence.errors import UsageError
from tests.support.contract import fence_guard as contract
from tests.support.contract.fence_guard import Scenario, guarded, interleaved


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path}/resource.db", connect_args={"timeout": 60})
    yield engine
    engine.dispose()


def name_of(scenario: Scenario) -> str:
    return scenario.__name__


@pytest.mark.parametrize("scenario", contract.SCENARIOS, ids=name_of)
def test_contract(scenario: Scenario, engine: Engine) -> None:
    scenario(engine)


# The engine of that advice has no AUTOCOMMIT to refuse.
@pytest.mark.parametrize(
    "scenario", [each for each in contract.SCENARIOS if each is not contract.autocommit_is_refused], ids=name_of
)
def test_contract_with_transactions_that_begin_at_once(scenario: Scenario, engine: Engine) -> None:
    """As SQLAlchemy's page on SQLite advises: the driver begins nothing, and BEGIN is said by the engine."""

    @event.listens_for(engine, "connect")
    def no_begin(connection: object, _record: object) -> None:
        connection.isolation_level = None  # type: ignore[attr-defined]

    @event.listens_for(engine, "begin")
    def begin(connection: object) -> None:
        connection.exec_driver_sql("BEGIN IMMEDIATE")  # type: ignore[attr-defined]

    scenario(engine)


tokens = st.builds(FenceToken, st.integers(1, 3), st.integers(1, 4))
histories = st.lists(st.lists(st.tuples(tokens, st.booleans()), max_size=5), min_size=2, max_size=3)


@settings(max_examples=40, deadline=None)
@given(histories)
def test_however_transactions_interleave_what_is_committed_never_goes_back(
    threads: list[list[tuple[FenceToken, bool]]],
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        engine = create_engine(f"sqlite:///{directory}/resource.db", connect_args={"timeout": 60})
        with engine.begin() as connection:
            connection.execute(text("PRAGMA synchronous = OFF"))
        interleaved(engine, guarded(engine), threads)
        engine.dispose()


def test_asyncio(tmp_path: Path) -> None:
    async def scene() -> None:
        engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/resource.db")
        guard = FenceGuard()
        async with engine.begin() as connection:
            await connection.run_sync(guard.create)
        async with engine.begin() as connection:
            await guard.check_async(connection, "call", FenceToken(7, 2))
        async with engine.begin() as connection:
            with pytest.raises(UsageError, match="await check_async"):
                guard.check(connection, "call", FenceToken(7, 2))  # type: ignore[arg-type]
        async with AsyncSession(engine) as session:
            with pytest.raises(FencedOffError):
                await guard.check_async(session, "call", FenceToken(7, 1))
        async with engine.begin() as connection:
            assert await guard.forget_async(connection, 3_600_000) == 0
        autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
        async with autocommit.connect() as connection:
            with pytest.raises(UsageError, match="AUTOCOMMIT"):
                await guard.check_async(connection, "call", FenceToken(7, 2))
        await engine.dispose()

    asyncio.run(scene())


def test_another_kind_of_database_is_refused(engine: Engine) -> None:
    with engine.connect() as connection:
        connection.dialect = create_mock_engine("mssql+pyodbc://", lambda *_: None).dialect
        with pytest.raises(UsageError, match="mssql"):
            FenceGuard().check(connection, "call", FenceToken(7, 1))
