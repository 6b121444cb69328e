"""A journal in a PostgreSQL database shared by several machines. Requires `epochfence[sql]` and a driver.

A journal records tool starts so that no tool runs twice. An asynchronous standby can lose the newest of them in a
failover, so each transaction of `SqlJournal.run`:
1. Waits for the disk and for the standbys in `synchronous_standby_names`.
2. Compares the server's system identifier and timeline, which every failover changes, with the last known ones.
   Without the system functions for that (`_probe_system_functions`), neither failovers nor standbys are detected.

If the server changed, `losses` is incremented and `in_doubt_before_ms` records the time. `statements.py` uses both to
recover. That holds even with a synchronous standby: another one may have taken over, and a commit whose wait was
cancelled succeeds without its copy. On a single machine, use `FileJournal`.
"""

import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any, Literal, NamedTuple

from epochfence.clients import sql_transaction
from epochfence.clients.journal.file import JournalError
from epochfence.clients.journal.statements import (
    FORMAT_VERSION,
    SCHEMA_STATEMENTS,
    Execute,
    OffsetStore,
    SqlDoneJournal,
    SqlStartJournal,
    StatementResult,
    Value,
)
from epochfence.clients.option_rules import check_options
from epochfence.clients.sql_transaction import SqlTransactions
from epochfence.errors import UsageError, extra
from epochfence.logger import Logger
from epochfence.system.clock import wall_clock_ms

with extra("sql"):
    from sqlalchemy import Connection, Engine, text
    from sqlalchemy.exc import DBAPIError, SQLAlchemyError

log = Logger()

_SETUP_LOCK = 0x65706F6368  # "epoch": an advisory lock for creating the tables and for recording the server

_ENABLE_SYNC_COMMIT = "SELECT set_config('synchronous_commit', 'on', true)"
"""Set per transaction, because the database may default to acknowledging commits before they are durable."""
_SYNC_COMMIT_AND_IDENTIFY = f"""{_ENABLE_SYNC_COMMIT},
    (SELECT system_identifier FROM pg_control_system()),
    CASE WHEN NOT pg_is_in_recovery() THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint END
"""
_COUNT_ASYNC_STANDBYS = r"""SELECT count(*) FROM pg_stat_replication
    WHERE coalesce(sync_state = 'async', NOT ARRAY['*', lower(coalesce(nullif(application_name, ''), '*'))] &&
        regexp_split_to_array(lower(current_setting('synchronous_standby_names')), '[\s,()"]+'))
    AND application_name NOT IN ('pg_basebackup', 'pg_receivewal') AND pid NOT IN
        (SELECT active_pid FROM pg_replication_slots WHERE slot_type = 'logical' AND active_pid IS NOT NULL)"""
"""A backup and a logical subscriber also use replication connections, but cannot take over.

Only a role with pg_read_all_stats sees `sync_state`. For any other, the standby's name must be in the setting.
"""
_COMMIT_MARGIN_S = 5.0


class _DatabaseServer(NamedTuple):
    """The identity of a server, as integers so that an `OffsetStore` can hold them."""

    system_id: int
    timeline: int


class _ServerChangedError(Exception):
    def __init__(self, server: _DatabaseServer) -> None:
        super().__init__(server)
        self.server = server


class SqlJournal:
    """A journal of gateways and compensators in PostgreSQL. Threads may share it. It uses the engine's pool.

    The tables (`epochfence_journal_*`) are created if they are missing, in the first schema of the search path.
    Raises UsageError for a database other than PostgreSQL, if one of the server's standbys is asynchronous, or if the
    role cannot call the system functions that reveal them. `asynchronous_standby="accept"` allows the last two.

    If the database does not respond, every method waits up to 35 s and then raises JournalError. It also does so if the
    database does not confirm a commit, as while its synchronous standby is down.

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

    def __init__(self, engine: Engine, *, asynchronous_standby: Literal["refuse", "accept"] = "refuse") -> None:
        check_options(asynchronous_standby=asynchronous_standby)
        if engine.dialect.name != "postgresql":
            raise UsageError(f"SqlJournal needs PostgreSQL, not {engine.dialect.name}. On one machine, use FileJournal")
        # With READ COMMITTED, a statement sees the starts that other gateways have just committed. It also overrides
        # an engine's AUTOCOMMIT.
        self._engine = engine.execution_options(isolation_level="READ COMMITTED")
        self._transactions = SqlTransactions(self._engine)
        self._server: _DatabaseServer | None = None
        self._stored_server = OffsetStore("", "server")
        self.losses = self.in_doubt_before_ms = 0
        try:
            probe_error = self._run_with_limit(_probe_system_functions, retry_timeout_s=0)
            self._can_identify_server = probe_error is None
            version, async_standby_count = self._run_with_limit(self._create_tables, retry_timeout_s=0)
        except SQLAlchemyError as error:
            raise _to_journal_error(error) from None
        if version != FORMAT_VERSION:
            raise UsageError(
                f"the journal in the database has format {version}, but this release supports {FORMAT_VERSION}. "
                "Use the release that wrote it"
            )
        if probe_error is not None and asynchronous_standby == "refuse":
            raise UsageError(
                "the journal cannot detect a failover or an asynchronous standby, so after a failover a tool may run "
                "twice. Let its role call PostgreSQL's system functions, or pass asynchronous_standby='accept' if no "
                f"asynchronous standby ever takes over. The error was: {probe_error}"
            )
        if async_standby_count and asynchronous_standby == "refuse":
            raise UsageError(
                "the journal's database has a standby and does not wait for it: after a failover a tool may run twice. "
                "Add it to synchronous_standby_names, or pass asynchronous_standby='accept' if it never takes over"
            )
        self.run(lambda execute: None)  # stores this server in the journal

    def _create_tables(self, connection: Connection) -> tuple[int, int]:
        """Create the tables if they are missing. Returns their format, and the number of asynchronous standbys."""
        execute = partial(_execute, connection)
        execute("SELECT pg_advisory_xact_lock(:lock)", {"lock": _SETUP_LOCK})
        ((has_tables,),) = execute("SELECT to_regclass('epochfence_journal_format') IS NOT NULL", {}).fetchall()
        if not has_tables:
            for statement in SCHEMA_STATEMENTS:
                execute(statement, {})
        ((version,),) = execute("SELECT version FROM epochfence_journal_format", {}).fetchall()
        if not self._can_identify_server:
            return version, 0
        ((async_standby_count,),) = execute(_COUNT_ASYNC_STANDBYS, {}).fetchall()
        return version, async_standby_count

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
                    return self._run_with_limit(partial(self._run_durably, work))
                except _ServerChangedError as change:
                    self.in_doubt_before_ms = self._run_with_limit(partial(self._record_server, change.server))
                    if self._server not in (None, change.server):
                        self.losses += 1
                    # Assign this last: other threads proceed as soon as they see the new server.
                    self._server = change.server
        except SQLAlchemyError as error:
            raise _to_journal_error(error) from None

    def _run_with_limit(self, work: Callable[[Connection], Value], retry_timeout_s: float | None = None) -> Value:
        """PostgreSQL waits for a standby without a limit, and no driver can stop waiting for it. So leave it a thread.

        If that commit succeeds later, the journal has a start whose tool never ran, which is safe.
        """
        outcome = Future[Value]()

        def run() -> None:
            try:
                outcome.set_result(self._transactions.run(work, retry_timeout_s=retry_timeout_s))
            except BaseException as error:  # noqa: BLE001 - the caller raises it
                outcome.set_exception(error)

        try:
            threading.Thread(target=copy_context().run, args=(run,), name="epochfence journal", daemon=True).start()
        except RuntimeError:  # the interpreter is shutting down
            run()
        limit_s = sql_transaction.RETRY_TIMEOUT_S + _COMMIT_MARGIN_S
        if not wait([outcome], limit_s).done:
            raise JournalError(
                f"the journal's database has not confirmed a transaction in {limit_s:.0f} s: check the server, and "
                "its synchronous standby"
            )
        return outcome.result()

    @contextmanager
    def transaction(self) -> Iterator[Execute]:
        """Open a transaction, as in release 0.1.0. Raises JournalError. Prefer `run`, which retries on failover."""
        try:
            with self._engine.begin() as connection:
                connection.execute(text(_ENABLE_SYNC_COMMIT))
                yield partial(_execute, connection)
        except SQLAlchemyError as error:
            raise _to_journal_error(error) from None

    def _run_durably(self, work: Callable[[Execute], Value], connection: Connection) -> Value:
        """Run `work` with synchronous commit enabled. Raises _ServerChangedError after a failover."""
        execute = partial(_execute, connection)
        if not self._can_identify_server:
            execute(_ENABLE_SYNC_COMMIT, {})
            return work(execute)
        ((_, *server_fields),) = execute(_SYNC_COMMIT_AND_IDENTIFY, {}).fetchall()
        # A server that is still a standby reports no timeline.
        if None not in server_fields and _DatabaseServer(*server_fields) != self._server:
            raise _ServerChangedError(_DatabaseServer(*server_fields))
        return work(execute)

    def _record_server(self, server: _DatabaseServer, connection: Connection) -> int:
        """Store the current server, and return the time before which recorded starts may have been lost."""
        execute = partial(_execute, connection)
        execute("SELECT pg_advisory_xact_lock(:lock)", {"lock": _SETUP_LOCK})
        # Keys 0 and 1 hold the fields of `_DatabaseServer`, and key 3 holds `in_doubt_before_ms`. Key 2 is unused.
        stored = self._stored_server.read(execute)
        *last_fields, _, in_doubt_before_ms = (stored.get(index, 0) for index in range(4))
        last_server = _DatabaseServer(*last_fields)
        if last_server.system_id and last_server != server:
            in_doubt_before_ms = wall_clock_ms()
            log.warning("another database server has taken over, and may lack the newest starts of the journal")
        self._stored_server.write(execute, dict(enumerate((*server, 0, in_doubt_before_ms))))
        return in_doubt_before_ms


def _probe_system_functions(connection: Connection) -> str | None:
    """Return why the system functions used here fail, or None. A database may lack them, or deny them to the role."""
    try:
        with connection.begin_nested():
            connection.execute(text(_SYNC_COMMIT_AND_IDENTIFY))
            connection.execute(text(_COUNT_ASYNC_STANDBYS))
    except DBAPIError as error:
        if error.connection_invalidated:
            raise
        return str(_to_journal_error(error))
    return None


def _execute(connection: Connection, statement: str, params: Mapping[str, Any]) -> StatementResult:
    return connection.execute(text(statement), dict(params))


def _to_journal_error(error: SQLAlchemyError) -> JournalError:
    # Later lines would leak the statement's parameters. Callers raise this `from None` for the same reason.
    return JournalError(f"the journal's database: {str(error).splitlines()[0]}")
