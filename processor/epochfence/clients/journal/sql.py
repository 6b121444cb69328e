"""The journal in a PostgreSQL database that several machines share. Needs `epochfence[sql]` and a driver.

On one machine, use `epochfence.clients.journal.file`.

The entries must survive a failover. A standby with asynchronous replication lacks the last transactions when it takes
over. If the start of a tool is among them, the tool would run twice. So each transaction

1. waits for the disk, and for the standbys in `synchronous_standby_names`;
2. asks for the server's system identifier and timeline. Every failover changes the timeline. The journal stores the
   last server. If the server has changed, and the last one had no synchronous standby, starts may be lost.
   `statements.py` says what happens then.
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
"""Set for each transaction, because the database's default may be to answer before the commit is durable."""
_DURABLE_AND_WHERE = f"""{_DURABLE},
    (SELECT system_identifier FROM pg_control_system()),
    CASE WHEN NOT pg_is_in_recovery() THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint END,
    (current_setting('synchronous_standby_names') <> '')::int"""
_ASYNCHRONOUS_STANDBYS = """SELECT count(*) FROM pg_stat_replication
    WHERE current_setting('synchronous_standby_names') = '' AND pid NOT IN
        (SELECT active_pid FROM pg_replication_slots WHERE slot_type = 'logical' AND active_pid IS NOT NULL)"""


class _DatabaseServer(NamedTuple):
    """The server that has the journal. The same numbers are stored in the journal."""

    system: int
    timeline: int
    is_synchronous: int

    def may_lose_writes_to(self, successor: "_DatabaseServer") -> bool:
        """Whether another server has taken over, and this one did not wait for a standby at its commits."""
        is_same = (self.system, self.timeline) == (successor.system, successor.timeline)
        return not is_same and not self.is_synchronous


class _OtherServerError(Exception):
    """The journal is on another server than before."""

    def __init__(self, server: _DatabaseServer) -> None:
        super().__init__(server)
        self.server = server


class SqlJournal:
    """A journal of gateways and compensators in PostgreSQL. Threads may share it. It uses the engine's pool.

    The tables (`epochfence_journal_*`) are created if they are missing, in the first schema of the search path.
    `asynchronous_standby`: what to do if the server has standbys and waits for none of them. Raises UsageError in this
    case with "refuse", and for another kind of database.

    If the database does not answer, every method waits up to 30 s and then raises JournalError. It also does so if the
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
        """The journal of one gateway. From now on, an earlier process with the same owner is fenced."""
        return SqlStartJournal(self, topic_id, runner, owner)

    def done_keys(self, topic_id: str, name: str) -> SqlDoneJournal:
        """The journal of one compensator."""
        return SqlDoneJournal(self, topic_id, name)

    def run(self, work: Callable[[Execute], Value]) -> Value:
        """Run `work` in a transaction, and return its result when the commit is durable. Raises JournalError.

        If another server has the journal now, that server is recorded first, and then `work` runs.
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
                    self._server = other.server  # set last, because other threads go on when they see it
        except SQLAlchemyError as error:
            raise _journal_error(error) from None

    @contextmanager
    def transaction(self) -> Iterator[Execute]:
        """A transaction of the journal's database, for programs written for release 0.1.0. Raises JournalError.

        `run` also repeats it after a failover.
        """
        try:
            with self._engine.begin() as connection:
                connection.execute(text(_DURABLE))
                yield partial(_execute, connection)
        except SQLAlchemyError as error:
            raise _journal_error(error) from None

    def _work(self, work: Callable[[Execute], Value], connection: Connection) -> Value:
        """Make the transaction durable and run `work` in it. Raises _OtherServerError if the server has changed."""
        execute = partial(_execute, connection)
        if not self._knows_server:
            execute(_DURABLE, {})
            return work(execute)
        ((_, *server_facts),) = execute(_DURABLE_AND_WHERE, {}).fetchall()
        if None not in server_facts and _DatabaseServer(*server_facts) != self._server:
            raise _OtherServerError(_DatabaseServer(*server_facts))
        return work(execute)

    def _record_server(self, server: _DatabaseServer, connection: Connection) -> int:
        """Store this server in place of the last one. Returns the time before which starts may be lost."""
        execute = partial(_execute, connection)
        execute("SELECT pg_advisory_xact_lock(:lock)", {"lock": _SETUP_LOCK})
        stored = self._last_server.read(execute)
        *last_facts, in_doubt_before_ms = (stored.get(number, 0) for number in range(4))
        last_server = _DatabaseServer(*last_facts)
        if last_server.system and last_server.may_lose_writes_to(server):
            in_doubt_before_ms = wall_clock_ms()
            log.warning("another database server has taken over, and may lack the newest starts of the journal")
        self._last_server.write(execute, dict(enumerate((*server, in_doubt_before_ms))))
        return in_doubt_before_ms


def _knows_server(connection: Connection) -> bool:
    """Whether the server can say which server it is. Some databases with PostgreSQL's protocol lack the functions."""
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
    """Run a statement with named values on a connection of SQLAlchemy."""
    return connection.execute(text(statement), dict(values))


def _journal_error(error: SQLAlchemyError) -> JournalError:
    """The JournalError for an error of SQLAlchemy, without the values of the statement."""
    # Only the first line. The others contain the statement's values, and so would the cause in a traceback.
    return JournalError(f"the journal's database: {str(error).splitlines()[0]}")
