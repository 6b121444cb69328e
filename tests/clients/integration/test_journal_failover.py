"""A standby takes the journal over, and lacks the last starts: a tool runs once all the same."""

import asyncio
import logging
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine

from epochfence.clients import Committed, Compensating, Planner, ToolGateway, ToolRun
from epochfence.clients.journal.file import JournalError
from epochfence.clients.journal.sql import SqlJournal
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from tests.support.servers import postgres as postgres_server
from tests.support.servers.postgres import Postgres, Standby
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration

LONG_MS = 60_000


@pytest.fixture(autouse=True)
def real_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock of the cluster in memory is that of the machine, as a broker's is."""
    monkeypatch.setattr("epochfence.testing.memory._CLOCK_START_MS", int((time.time() - time.monotonic()) * 1000))


@pytest.fixture
def primary() -> Iterator[Postgres]:
    with postgres_server.provide() as primary:
        yield primary


@pytest.fixture
def standby(primary: Postgres) -> Iterator[Standby]:
    SqlJournal(create_engine(url(primary.port)))  # the tables are there when the copy is made
    with postgres_server.standby_of(primary) as standby:
        yield standby


def url(*ports: int) -> str:
    """Whichever of them takes writes."""
    hosts = "&".join(f"host=127.0.0.1:{port}" for port in ports)
    return f"postgresql+psycopg://tester@/postgres?{hosts}&target_session_attrs=read-write"


class Tool:
    """Runs until it may end, but for the calls that say "quick"."""

    def __init__(self) -> None:
        self.runs: list[bytes | None] = []
        self.may_end = asyncio.Event()

    async def __call__(self, run: ToolRun) -> str:
        self.runs.append(run.arguments)
        if run.arguments != b"quick":
            await self.may_end.wait()
        return "paid"


def test_a_start_that_the_standby_lacks_is_not_made_again_by_the_next_life(primary: Postgres, standby: Standby) -> None:
    async def scene() -> None:
        tool, where = Tool(), url(primary.port, standby.port)
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:

            def gateway(**options: object) -> ToolGateway:
                journal = SqlJournal(create_engine(where), asynchronous_standby="accept")
                return ToolGateway(connection, {"pay": tool, "look": tool}, journal=journal, idempotent=["look"])

            former = asyncio.ensure_future(gateway().run())
            paid = asyncio.ensure_future(planner.call("pay", b"seat 7", timeout_ms=LONG_MS))
            looked = asyncio.ensure_future(planner.call("look", b"seat 8", timeout_ms=LONG_MS))
            await eventually(lambda: len(tool.runs) == 2)
            former.cancel()
            await asyncio.wait([former])
            await asyncio.to_thread(primary.crash)
            with standby.take_over():
                async with gateway():
                    assert isinstance(await paid, Compensating)
                    await eventually(lambda: len(tool.runs) == 3)
                    tool.may_end.set()
                    assert isinstance(await looked, Committed)
                    assert isinstance(await planner.call("pay", b"quick", timeout_ms=LONG_MS), Committed)
                assert sorted(map(str, tool.runs)) == ["b'quick'", "b'seat 7'", "b'seat 8'", "b'seat 8'"]

    asyncio.run(scene())


def test_a_gateway_that_lives_goes_on_and_records_again_what_it_has_started(
    primary: Postgres, standby: Standby
) -> None:
    async def scene() -> None:
        tool, where = Tool(), url(primary.port, standby.port)
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            journal = SqlJournal(create_engine(where), asynchronous_standby="accept")
            # It ends after the gateway.
            with ExitStack() as servers:
                async with ToolGateway(connection, {"pay": tool}, journal=journal):
                    paid = asyncio.ensure_future(planner.call("pay", b"seat 7", timeout_ms=LONG_MS))
                    await eventually(lambda: tool.runs)
                    await asyncio.to_thread(primary.crash)
                    meanwhile = asyncio.ensure_future(planner.call("pay", b"quick", timeout_ms=LONG_MS))
                    promoted = servers.enter_context(standby.take_over())
                    assert isinstance(await meanwhile, Committed)
                    with promoted.connect() as onlooker:
                        recorded = onlooker.execute("SELECT count(*) FROM epochfence_journal_starts").fetchone()
                    assert recorded == (2,)
                    tool.may_end.set()
                    assert isinstance(await paid, Committed)
        assert tool.runs == [b"seat 7", b"quick"]

    asyncio.run(scene())


def test_a_server_that_does_not_take_writes_yet_is_waited_for(
    standby: Standby, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    with standby.follow() as server, ThreadPoolExecutor(1) as thread:
        journal = SqlJournal(create_engine(url(server.port).partition("&target")[0]))
        owner = thread.submit(journal.starts, "topic", "gateway", "one")
        while "25006" not in caplog.text:
            assert not owner.done(), owner.exception()
            time.sleep(0.01)
        with server.connect(autocommit=True) as connection:
            connection.execute("SELECT pg_promote()")
        assert owner.result(30).unsettled() == []


def test_a_standby_that_no_commit_waits_for_is_refused(primary: Postgres, standby: Standby) -> None:
    engine = create_engine(url(primary.port))
    with standby.follow():
        with primary.connect(autocommit=True) as connection:  # a standby answers before it has reached its primary
            asyncio.run(eventually(lambda: connection.execute("SELECT pid FROM pg_stat_replication").fetchall()))
        SqlJournal(engine, asynchronous_standby="accept")
        with pytest.raises(UsageError, match="synchronous_standby_names"):
            SqlJournal(engine)
        with primary.connect(autocommit=True) as connection:
            connection.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
            connection.execute("SELECT pg_reload_conf()")
            while connection.execute("SHOW synchronous_standby_names").fetchone() != ("*",):
                time.sleep(0.01)
        engine.dispose()  # its connections may not have heard
        SqlJournal(engine)
    engine.dispose()


def test_a_backup_is_no_standby(primary: Postgres) -> None:
    address = f"host=127.0.0.1 port={primary.port} user=tester replication=true application_name=pg_basebackup"
    engine = create_engine(url(primary.port))
    with psycopg.connect(address, autocommit=True), primary.connect() as connection:
        assert connection.execute("SELECT count(*) FROM pg_stat_replication").fetchone() == (1,)
        SqlJournal(engine)
    engine.dispose()


def test_a_role_that_cannot_detect_a_failover_is_refused(primary: Postgres) -> None:
    with primary.connect(autocommit=True) as connection:
        connection.execute("CREATE ROLE gateway LOGIN")
        connection.execute("GRANT CREATE ON SCHEMA public TO gateway")
        connection.execute("REVOKE EXECUTE ON FUNCTION pg_control_system() FROM PUBLIC")
    engine = create_engine(url(primary.port).replace("tester", "gateway"))
    with pytest.raises(UsageError, match=r"asynchronous_standby='accept'.*permission denied for function pg_control"):
        SqlJournal(engine)
    SqlJournal(engine, asynchronous_standby="accept")

    with primary.connect(autocommit=True) as connection:
        connection.execute("GRANT EXECUTE ON FUNCTION pg_control_system() TO gateway")
    SqlJournal(engine)
    engine.dispose()


def set_standby_names(primary: Postgres, names: str) -> None:
    with primary.connect(autocommit=True) as connection:
        connection.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        connection.execute("SELECT pg_reload_conf()")
        while connection.execute("SHOW synchronous_standby_names").fetchone() != (names,):
            time.sleep(0.01)


@pytest.mark.parametrize("role", ["tester", "gateway"])
def test_a_standby_beside_the_synchronous_one_is_refused(primary: Postgres, standby: Standby, role: str) -> None:
    with primary.connect(autocommit=True) as connection, standby.follow():
        connection.execute("CREATE ROLE gateway LOGIN")  # it cannot see `sync_state`
        connection.execute("GRANT SELECT ON epochfence_journal_format TO gateway")
        asyncio.run(eventually(lambda: connection.execute("SELECT pid FROM pg_stat_replication").fetchall()))
        set_standby_names(primary, "FIRST 1 (near)")
        engine = create_engine(url(primary.port).replace("tester", role))
        with pytest.raises(UsageError, match="synchronous_standby_names"):
            SqlJournal(engine)
        engine.dispose()


def test_a_commit_that_waits_for_a_missing_standby_fails(primary: Postgres, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = create_engine(url(primary.port), poolclass=NullPool)
    journal = SqlJournal(engine)
    monkeypatch.setattr("epochfence.clients.sql_transaction.RETRY_TIMEOUT_S", 0)
    monkeypatch.setattr("epochfence.clients.journal.sql._COMMIT_MARGIN_S", 1)
    set_standby_names(primary, "gone")

    def is_refused() -> bool:  # the server waits only once its checkpointer has read the setting
        try:
            journal.starts("log", "runner", "one")
        except JournalError as error:
            return "synchronous standby" in str(error)
        return False

    asyncio.run(eventually(is_refused))
    set_standby_names(primary, "")
