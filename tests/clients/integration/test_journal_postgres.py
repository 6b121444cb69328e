"""The journal in PostgreSQL: the contract, and what several processes and a broken connection do to it."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from sqlalchemy import Engine, create_engine, text

from epochfence.clients import Committed, Planner, ToolGateway, ToolRun
from epochfence.clients.journal.file import JournalError
from epochfence.clients.journal.interfaces import Entry
from epochfence.clients.journal.sql import SqlJournal
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from tests.support.contract import journal as contract
from tests.support.contract.journal import TOPIC, Scenario, answer, start
from tests.support.servers.postgres import DRIVERS, Postgres, engine_of, losing_answers, pooled

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[3]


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
    scenario(SqlJournal(engine))
    engine.dispose()


@pytest.mark.parametrize("driver", DRIVERS)
def test_connections_that_were_closed_while_they_were_idle_end_nothing(
    driver: str, database: str, postgres: Postgres
) -> None:
    may_end, engine = asyncio.Event(), engine_of(database, driver)

    async def pay(run: ToolRun) -> str:
        if run.arguments == b"slow":
            await may_end.wait()
        return "paid"

    async def scene() -> None:
        async with (
            MemoryCluster().connect() as connection,
            Planner(connection) as planner,
            ToolGateway(connection, {"pay": pay}, journal=SqlJournal(engine)),
        ):
            slow = asyncio.ensure_future(planner.call("pay", b"slow", timeout_ms=60_000))
            for _ in range(3):
                assert isinstance(await planner.call("pay", timeout_ms=60_000), Committed)
                postgres.close_connections()
            may_end.set()
            assert isinstance(await slow, Committed)

    asyncio.run(scene())
    engine.dispose()


def test_a_forked_process_has_connections_of_its_own(engine: Engine) -> None:
    journal = SqlJournal(engine)
    owner = journal.starts(TOPIC, "gateway", "parent")
    if (child := os.fork()) == 0:
        with suppress(BaseException):
            own = journal.starts(TOPIC, "gateway", "child")
            os._exit(0 if [own.begin([start(f"child-{call}")]) for call in range(100)] == [[None]] * 100 else 1)
        os._exit(2)
    assert [owner.begin([start(f"parent-{call}")]) for call in range(100)] == [[None]] * 100
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_a_pooler_that_keeps_no_prepared_statements_is_no_hindrance(postgres: Postgres) -> None:
    with pooled(postgres.database()) as database:
        engine = create_engine(database, pool_size=8)
        journal = SqlJournal(engine)

        def starts(number: int) -> int:
            owner = journal.starts(TOPIC, "gateway", f"gateway-{number}")
            for call in range(20):
                assert owner.begin([start(f"call-{number}-{call}")]) == [None]
            return len(owner.unsettled())

        with ThreadPoolExecutor(8) as threads:
            assert list(threads.map(starts, range(8))) == [20] * 8
        engine.dispose()


def test_a_start_whose_commit_was_not_answered_is_begun(database: str) -> None:
    engine = losing_answers(database, every=4)
    owner = SqlJournal(engine).starts(TOPIC, "gateway", "one")
    for number in range(8):
        assert owner.begin([start(f"call-{number}")]) == [None]
        assert owner.begin([start(f"call-{number}", execution_id="x2")]) == [
            Entry(start(f"call-{number}"), "one", None)
        ]
    engine.dispose()


def test_the_engines_own_isolation_level_is_not_used(database: str) -> None:
    for level in ("AUTOCOMMIT", "SERIALIZABLE"):
        engine = create_engine(database, isolation_level=level)
        journal = SqlJournal(engine)
        owner = journal.starts(TOPIC, f"runner-{level}", "one")
        owner.begin([start()])
        with pytest.raises(UsageError, match="not started here"):
            owner.answer([(start(), answer()), (start("nobodys"), answer())])
        assert owner.unsettled() == [Entry(start(), "one", None)]
        engine.dispose()


def test_many_that_come_at_once_make_the_tables_once(engine: Engine) -> None:
    together = threading.Barrier(4)

    def come(_number: int) -> SqlJournal:
        together.wait()
        return SqlJournal(engine)

    with ThreadPoolExecutor(4) as threads:
        assert len(list(threads.map(come, range(4)))) == 4
    with engine.connect() as connection:
        assert connection.execute(text("SELECT count(*) FROM epochfence_journal_format")).scalar_one() == 1


def test_another_format_is_refused(engine: Engine) -> None:
    SqlJournal(engine)
    with engine.begin() as connection:
        connection.execute(text("UPDATE epochfence_journal_format SET version = 2"))
    with pytest.raises(UsageError, match="format 2"):
        SqlJournal(engine)


def test_another_kind_of_database_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="FileJournal"):
        SqlJournal(create_engine(f"sqlite:///{tmp_path}/journal"))


KILLED = """
import os, signal, sys
from sqlalchemy import create_engine
from epochfence.clients.journal.sql import SqlJournal
from tests.support.contract.journal import TOPIC, start

journal = SqlJournal(create_engine(sys.argv[1]))
one = journal.starts(TOPIC, "gateway", "one")
one.begin([start()])

def half(execute):
    one._lock_owner(execute)
    one._insert(execute, start("half"))
    print("in the middle", flush=True)
    sys.stdin.readline()

journal.run(half)
"""


def test_a_process_that_is_killed_leaves_what_it_had_recorded_and_no_lock(database: str, engine: Engine) -> None:
    process = subprocess.Popen(
        [sys.executable, "-c", KILLED, database],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "in the middle\n"
    process.send_signal(signal.SIGKILL)
    process.communicate()
    present = SqlJournal(engine).starts(TOPIC, "gateway", "one")
    assert present.unsettled() == [Entry(start(), "one", None)]
    assert present.begin([start("half", execution_id="x2")]) == [None]


def test_a_database_that_stays_away_is_told_in_one_line_without_what_was_written(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("epochfence.clients.sql_transaction.RETRY_TIMEOUT_S", 0.1)
    database = postgres.database()
    engine = create_engine(database)
    owner = SqlJournal(engine).starts(TOPIC, "gateway", "one")
    owner.begin([start()])
    postgres.drop(database)
    for _ in range(2):  # the connection that it had is broken, and no other comes
        with pytest.raises(JournalError) as told:
            owner.answer([(start(), answer(b"secret"))])
        assert "\n" not in str(told.value)
        assert "secret" not in str(told.value)
    assert "does not exist" in str(told.value)
    engine.dispose()
