"""A journal in a PostgreSQL database shared by several machines. Requires `epochfence[sql]` and a driver.

A journal records tool starts so that no tool runs twice. An asynchronous standby can lose the newest of them in a
failover, so each transaction:
1. Waits for the disk and for the standbys in `synchronous_standby_names`.
2. Compares the server's system identifier and timeline, which every failover changes, with the last known ones.

If the server changed and the old one had no synchronous standby, `losses` is incremented and `in_doubt_before_ms`
records the time. `statements.py` uses both to recover. On a single machine, use `FileJournal`.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal, NamedTuple

from epochfence.clients.journal.file import JournalError
from epochfence.clients.journal.statements import (
    FORMAT,
    TABLES,
    Execute,
    Numbers,
    SqlDoneJournal,
    SqlStartJournal,
    StatementResult,
    Value,
)
from epochfence.clients.sql_transaction import SqlTransactions
from epochfence.errors import UsageError, extra
from epochfence.logger import Log
from epochfence.system.clock import wall_clock_ms

with extra("sql"):
    from sqlalchemy import Connection, Engine, text
    from sqlalchemy.exc import DBAPIError, SQLAlchemyError

log = Log()

_SETUP_LOCK = 0x65706F6368  # "epoch"
"""An advisory lock, so that only one process at a time creates the tables."""

_DURABLE = "SELECT set_config('synchronous_commit', 'on', true)"
"""Set per transaction, because the database may default to acknowledging commits before they are durable."""
_DURABLE_AND_WHERE = f"""{_DURABLE},
    (SELECT system_identifier FROM pg_control_system()),
    CASE WHEN NOT pg_is_in_recovery() THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint END,
    (current_setting('synchronous_standby_names') <> '')::int"""
_ASYNCHRONOUS_STANDBYS = """SELECT count(*) FROM pg_stat_replication
    WHERE current_setting('synchronous_standby_names') = '' AND pid NOT IN
        (SELECT active_pid FROM pg_replication_slots WHERE slot_type = 'logical' AND active_pid IS NOT NULL)"""


class _DatabaseServer(NamedTuple):
    """The identity and replication mode of a server, as integers so that an `OffsetStore` can hold them."""

    system: int
    timeline: int
    is_synchronous: int

    def may_lose_writes_to(self, successor: "_DatabaseServer") -> bool:
        """Return whether `successor` is a different server and this one committed without waiting for a standby."""
        is_same = (self.system, self.timeline) == (successor.system, successor.timeline)
        return not is_same and not self.is_synchronous


class _OtherServerError(Exception):
    def __init__(self, server: _DatabaseServer) -> None:
        super().__init__(server)
        self.server = server


class SqlJournal:
    """A journal of gateways and compensators in PostgreSQL. Threads may share it. It uses the engine's pool.

    The tables (`epochfence_journal_*`) are created if they are missing, in the first schema of the search path.
    `asynchronous_standby`: what to do if all of the server's standbys are asynchronous. "refuse" raises UsageError, as
    does a database other than PostgreSQL.

    If the database does not respond, every method waits up to 30 s and then raises JournalError. It also does so if the
    database does not confirm a commit.

    Example:

        import asyncio
        import os
        from sqlalchemy import create_engine
        from epochfence.clients import Planner, SqlJournal, ToolGateway, connect

        async def main(journal):
            async with connect() as connection, Planner(connection) as planner:
                async with ToolGateway(connection, {"reserve": lambda run: "seat 12"}, journal=journal):
                    assert (await planner.call("reserve")).payload == b"seat 12"

        engine = create_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
        asyncio.run(main(SqlJournal(engine)))
        engine.dispose()
    """

    def __init__(self, engine: Engine, *, asynchronous_standby: Literal["warn", "refuse", "accept"] = "warn") -> None:
        if engine.dialect.name != "postgresql":
            raise UsageError(f"SqlJournal needs PostgreSQL, not {engine.dialect.name}. On one machine, use FileJournal")
        # With READ COMMITTED, a statement sees the starts that other gateways have just committed. It also excludes
        # AUTOCOMMIT.
        self._engine = engine.execution_options(isolation_level="READ COMMITTED")
        self._transactions = SqlTransactions(self._engine)
        self._server: _DatabaseServer | None = None
        self._last_server = Numbers("", "server")
        self.losses = self.in_doubt_before_ms = 0
        try:
            self._knows_server = self._transactions.run(_knows_server, patience_s=0)
            version, asynchronous_standbys = self._transactions.run(self._create_tables, patience_s=0)
        except SQLAlchemyError as error:
            raise _journal_error(error) from None
        if version != FORMAT:
            raise UsageError(f"the journal in the database has format {version}; this program knows {FORMAT}")
        if asynchronous_standbys and asynchronous_standby != "accept":
            warning = (
                "the journal's database has a standby and does not wait for it: after a failover a tool may run twice. "
                "Set synchronous_standby_names, or asynchronous_standby='accept' if the standby never takes over"
            )
            if asynchronous_standby == "refuse":
                raise UsageError(warning)
            log.warning(warning)
        self.run(lambda execute: None)  # stores this server in the journal

    def _create_tables(self, connection: Connection) -> tuple[int, int]:
        """Create the tables if they are missing. Returns their format, and the number of asynchronous standbys."""
        execute = partial(_execute, connection)
        execute("SELECT pg_advisory_xact_lock(:lock)", {"lock": _SETUP_LOCK})
        ((has_tables,),) = execute("SELECT to_regclass('epochfence_journal_format') IS NOT NULL", {}).fetchall()
        if not has_tables:
            for statement in TABLES:
                execute(statement, {})
        ((version,),) = execute("SELECT version FROM epochfence_journal_format", {}).fetchall()
        if not self._knows_server:
            return version, 0
        ((asynchronous_standbys,),) = execute(_ASYNCHRONOUS_STANDBYS, {}).fetchall()
        return version, asynchronous_standbys

    def starts(self, topic_id: str, runner: str, owner: str) -> SqlStartJournal:
        """Open a gateway's journal, fencing any earlier process with the same `owner`."""
        return SqlStartJournal(self, topic_id, runner, owner)

    def done_keys(self, topic_id: str, name: str) -> SqlDoneJournal:
        """Open a compensator's journal."""
        return SqlDoneJournal(self, topic_id, name)

    def run(self, work: Callable[[Execute], Value]) -> Value:
        """Run `work` in a transaction, and return its result once the commit is durable. Raises JournalError.

        After a failover, the new server is recorded before `work` runs.
        """
        try:
            while True:
                try:
                    return self._transactions.run(partial(self._work, work))
                except _OtherServerError as other:
                    self.in_doubt_before_ms = self._transactions.run(partial(self._record_server, other.server))
                    before = self._server
                    if before is not None and before.may_lose_writes_to(other.server):
                        self.losses += 1
                    # Assign this last: other threads proceed as soon as they see the new server.
                    self._server = other.server
        except SQLAlchemyError as error:
            raise _journal_error(error) from None

    @contextmanager
    def transaction(self) -> Iterator[Execute]:
        """Open a transaction. Raises JournalError.

        Kept for compatibility with release 0.1.0. Prefer `run`, which retries after a failover.
        """
        try:
            with self._engine.begin() as connection:
                connection.execute(text(_DURABLE))
                yield partial(_execute, connection)
        except SQLAlchemyError as error:
            raise _journal_error(error) from None

    def _work(self, work: Callable[[Execute], Value], connection: Connection) -> Value:
        """Run `work` with synchronous commit enabled. Raises _ServerChangedError after a failover."""
        execute = partial(_execute, connection)
        if not self._knows_server:
            execute(_DURABLE, {})
            return work(execute)
        ((_, *server_facts),) = execute(_DURABLE_AND_WHERE, {}).fetchall()
        if None not in server_facts and _DatabaseServer(*server_facts) != self._server:
            raise _OtherServerError(_DatabaseServer(*server_facts))
        return work(execute)

    def _record_server(self, server: _DatabaseServer, connection: Connection) -> int:
        """Store the current server, and return the time before which recorded starts may have been lost."""
        execute = partial(_execute, connection)
        execute("SELECT pg_advisory_xact_lock(:lock)", {"lock": _SETUP_LOCK})
        # Keys 0 to 2 hold the fields of `_DatabaseServer`, and key 3 holds `in_doubt_before_ms`.
        stored = self._last_server.read(execute)
        *last_facts, in_doubt_before_ms = (stored.get(number, 0) for number in range(4))
        last_server = _DatabaseServer(*last_facts)
        if last_server.system and last_server.may_lose_writes_to(server):
            in_doubt_before_ms = wall_clock_ms()
            log.warning("another database server has taken over, and may lack the newest starts of the journal")
        self._last_server.write(execute, dict(enumerate((*server, in_doubt_before_ms))))
        return in_doubt_before_ms


def _knows_server(connection: Connection) -> bool:
    """Probe for the system functions used here, which some PostgreSQL-compatible databases do not have."""
    try:
        with connection.begin_nested():
            connection.execute(text(_DURABLE_AND_WHERE))
            connection.execute(text(_ASYNCHRONOUS_STANDBYS))
    except DBAPIError as error:
        if error.connection_invalidated:
            raise
        return False
    return True


def _execute(connection: Connection, statement: str, values: Mapping[str, Any]) -> StatementResult:
    return connection.execute(text(statement), dict(values))


def _journal_error(error: SQLAlchemyError) -> JournalError:
    # Later lines would leak the statement's parameters. Callers raise this `from None` for the same reason.
    return JournalError(f"the journal's database: {str(error).splitlines()[0]}")
