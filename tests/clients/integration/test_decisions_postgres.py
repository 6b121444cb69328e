"""Decisions applied to PostgreSQL with the drivers that people use, and what handlers, locks and servers do to that.

The cluster is in memory: tests/clients/integration/test_decisions_apply.py has a real one, with processes that are
killed.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import nullcontext, suppress
from typing import Any

import pytest
from sqlalchemy import Column, Connection, Engine, Integer, MetaData, Table, create_engine, text
from sqlalchemy import insert as sql_insert
from sqlalchemy.exc import DBAPIError, IntegrityError

from epochfence.clients.outcomes import Permit
from epochfence.clients.planner import Planner
from epochfence.clients.reading.decision_reader import Decisions
from epochfence.errors import UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.testing import MemoryCluster
from tests.support.servers.postgres import DRIVERS, Postgres, engine_of, losing_answers

pytestmark = pytest.mark.integration

SEQS = range(1, 11)


@pytest.fixture(params=DRIVERS)
def engine(request: pytest.FixtureRequest, database: str) -> Iterator[Engine]:
    engine = engine_of(database, request.param)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders (seq INT PRIMARY KEY)"))
    yield engine
    engine.dispose()


def insert(connection: Connection, found: CommittedDecision) -> None:
    connection.execute(text("INSERT INTO orders VALUES (:seq)"), {"seq": found.decision.seq})


def orders(engine: Engine) -> list[int]:
    with engine.connect() as connection:
        return list(connection.execute(text("SELECT seq FROM orders ORDER BY seq")).scalars())


def decided(scene: Callable[[Decisions, Planner], Coroutine[Any, Any, None]]) -> None:
    """Run it with a partition in which ten decisions stand."""

    async def whole() -> None:
        async with MemoryCluster(partitions=1).connect() as connection, Planner(connection) as planner:
            await open_calls(planner, len(SEQS))
            await scene(Decisions(connection), planner)

    asyncio.run(asyncio.wait_for(whole(), 60))


async def open_calls(planner: Planner, count: int) -> None:
    for _ in range(count):
        assert isinstance(await planner.open("reserve"), Permit)


def catches(connection: Connection, found: CommittedDecision) -> None:
    with suppress(IntegrityError):
        insert(connection, found)


def catches_outside_of_a_savepoint(connection: Connection, found: CommittedDecision) -> None:
    with suppress(IntegrityError), connection.begin_nested():
        insert(connection, found)


def catches_inside_and_outside(connection: Connection, found: CommittedDecision) -> None:
    with connection.begin_nested():
        catches(connection, found)
    catches_outside_of_a_savepoint(connection, found)
    catches(connection, found)


def catches_and_goes_on(connection: Connection, found: CommittedDecision) -> None:
    catches(connection, found)
    connection.execute(text("INSERT INTO seen VALUES (:seq)"), {"seq": found.decision.seq})


def wraps_what_it_does_not_expect(connection: Connection, found: CommittedDecision) -> None:
    try:
        catches(connection, found)
    except DBAPIError as error:
        raise RuntimeError("the order cannot be written") from error


CATCHING = (
    catches,
    catches_outside_of_a_savepoint,
    catches_inside_and_outside,
    catches_and_goes_on,
    wraps_what_it_does_not_expect,
)


def test_an_error_that_a_handler_catches_undoes_its_own_statement_alone(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE seen (seq INT)"))

    async def scene(decisions: Decisions, planner: Planner) -> None:
        for handler in CATCHING:
            for there in ((1, 3, 4), (10,), SEQS):
                with engine.begin() as connection:
                    connection.execute(text("TRUNCATE orders, seen"))
                    connection.execute(text("INSERT INTO orders VALUES (:seq)"), [{"seq": seq} for seq in there])
                await decisions.apply(engine, handler, view=f"{handler.__name__} {there}", follow=False)
                assert orders(engine) == list(SEQS), (handler, there)
                with engine.connect() as connection:
                    seen = connection.execute(text("SELECT seq FROM seen ORDER BY seq")).scalars().all()
                assert seen == (list(SEQS) if handler is catches_and_goes_on else []), (handler, there)

    decided(scene)


def test_only_the_first_batch_with_a_caught_error_is_handled_twice(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("epochfence.clients.reading.decision_reader.MAX_BATCH_SIZE", 2)
    called = []

    def counted(connection: Connection, found: CommittedDecision) -> None:
        called.append(found.decision.seq)
        catches(connection, found)
        catches(connection, found)  # it is there

    async def scene(decisions: Decisions, planner: Planner) -> None:
        await decisions.apply(engine, counted, view="orders", follow=False)

    decided(scene)
    assert orders(engine) == list(SEQS)
    assert called == [1, 1, 2, *SEQS[2:]] or called == [1, 2, 1, 2, *SEQS[2:]]


def test_an_insert_of_many_rows_is_undone_as_a_whole(engine: Engine) -> None:
    rows = Table("orders", MetaData(), Column("seq", Integer))
    in_parts = sql_insert(rows).returning(rows.c.seq).execution_options(insertmanyvalues_page_size=2)

    def many(connection: Connection, found: CommittedDecision) -> None:
        first = 10 * found.decision.seq
        for repeated in (first, first + 5):  # the last of six rows is there already, then none
            with suppress(IntegrityError):
                connection.execute(in_parts, [{"seq": seq} for seq in (*range(first, first + 5), repeated)])

    async def scene(decisions: Decisions, planner: Planner) -> None:
        await decisions.apply(engine, many, view="orders", follow=False)

    decided(scene)
    assert orders(engine) == [10 * seq + row for seq in SEQS for row in range(6)]


def fails_over_the_driver(connection: Connection, found: CommittedDecision) -> None:
    insert(connection, found)
    with suppress(Exception):
        connection.connection.cursor().execute("DELETE FROM nowhere")


def fails_while_it_reads(connection: Connection, found: CommittedDecision) -> None:
    """A late row of an earlier statement fails: the insert cannot stay when that statement is undone."""
    late = {"stream_results": True, "max_row_buffer": 1}
    rows = connection.execute(text("SELECT 1 / (3 - n) FROM generate_series(1, 9) n"), execution_options=late)
    with suppress(DBAPIError):
        for row in rows:
            if row[0] == 0:
                insert(connection, found)


@pytest.mark.parametrize("handler", [fails_over_the_driver, fails_while_it_reads])
def test_a_handler_that_cannot_be_rolled_back_alone_is_refused_and_nothing_is_lost(
    engine: Engine, handler: Callable[[Connection, CommittedDecision], None]
) -> None:
    async def scene(decisions: Decisions, planner: Planner) -> None:
        with pytest.raises(UsageError, match="begin_nested"):
            await decisions.apply(engine, handler, view="orders", follow=False)
        assert orders(engine) == []
        await decisions.apply(engine, insert, view="orders", follow=False)
        assert orders(engine) == list(SEQS)

    decided(scene)


@pytest.mark.parametrize("swallows", [False, True])
def test_two_views_that_get_into_each_others_way_apply_everything(engine: Engine, swallows: bool) -> None:
    together = threading.Barrier(2)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE counts (id INT PRIMARY KEY, count INT)"))
        connection.execute(text("INSERT INTO counts VALUES (1, 0), (2, 0)"))

    def counting(*ids: int) -> Callable[[Connection, CommittedDecision], None]:
        def count(connection: Connection, found: CommittedDecision) -> None:
            if swallows:
                with suppress(DBAPIError):
                    connection.execute(text("DELETE FROM nowhere"))
                connection.execute(text("SELECT 1"))  # here the first run ends: the deadlock comes in the second
            for number in ids:
                with suppress(DBAPIError) if swallows else nullcontext():
                    connection.execute(text("UPDATE counts SET count = count + 1 WHERE id = :id"), {"id": number})
                if found.decision.seq == 1 and number == ids[0]:
                    with suppress(threading.BrokenBarrierError):  # each holds a row that the other wants next
                        together.wait(5)
                        together.abort()

        return count

    async def scene(decisions: Decisions, planner: Planner) -> None:
        async with asyncio.TaskGroup() as group:
            for view, ids in (("up", (1, 2)), ("down", (2, 1))):
                group.create_task(decisions.apply(engine, counting(*ids), view=view, follow=False))
        with engine.connect() as connection:
            counts = connection.execute(text("SELECT count FROM counts")).scalars().all()
        assert counts == [2 * len(SEQS)] * 2

    decided(scene)


def test_a_view_outlives_the_connections_that_it_had(engine: Engine, database: str, postgres: Postgres) -> None:
    onlooker = create_engine(database, pool_pre_ping=True)

    async def scene(decisions: Decisions, planner: Planner) -> None:
        applying = asyncio.ensure_future(decisions.apply(engine, insert, view="orders"))
        for round_number in (1, 2, 3):
            while len(orders(onlooker)) < round_number * len(SEQS):
                assert not applying.done(), applying.exception()
                await asyncio.sleep(0.01)
            postgres.close_connections()
            await open_calls(planner, len(SEQS))
        applying.cancel()
        await asyncio.wait([applying])

    decided(scene)
    onlooker.dispose()


def test_a_commit_whose_answer_is_lost_is_not_made_twice(database: str) -> None:
    engine = losing_answers(database, every=3)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders (seq INT)"))  # nothing that would hide a second time

    async def scene(decisions: Decisions, planner: Planner) -> None:
        await decisions.apply(engine, insert, view="orders", follow=False)
        assert orders(engine) == list(SEQS)

    decided(scene)
    engine.dispose()
