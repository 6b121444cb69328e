"""Transactions in a user's SQL database, with retries. Needs `epochfence[sql]`.

The user's engine may have any driver and options: it may lack `pool_pre_ping`, be behind a pooler, or hold connections
that a firewall has closed. So a transaction is a function, which runs again if that can help.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

from epochfence.errors import UsageError, extra
from epochfence.logger import Log
from epochfence.system.backoff import backoff

with extra("sql"):
    from sqlalchemy import Connection, Engine, event
    from sqlalchemy.exc import DBAPIError, InterfaceError, OperationalError

log = Log()

Value = TypeVar("Value")

PATIENCE_S = 30.0
"""Time to wait for a database that does not answer. A restart or a failover takes seconds."""
_TRIES = 10
_PAUSE_S = 0.01
_MAX_PAUSE_S = 1.0

_CONFLICTS = frozenset({"40001", "40P01", "55P03"})
"""Serialization failure, deadlock, lock timeout. The next try may succeed."""
_AWAY = ("08", "53", "57P")
"""Classes of temporary errors: no connection; no resources; the server shuts down or starts."""
_READ_ONLY = "25006"
"""The server is not the primary, or not yet."""
_NO_SUCH_STATEMENT = frozenset({"26000", "42P05"})
"""The statement was prepared on another connection: a pooler has changed the connection."""
_ABORTED = "25P02"
"""An earlier statement of the transaction has failed. PostgreSQL now accepts only the transaction's end."""
_DOOMED = frozenset({"40001", "40P01"})
"""After these errors a savepoint does not help. The whole transaction must run again."""
_MYSQL = {1205: "55P03", 1213: "40P01"}
_SQLITE_BUSY = 5


def sql_state(error: DBAPIError) -> str | None:
    """The SQLSTATE of an error, or None. Each driver has it in another place."""
    of_driver: Any = error.orig
    state = getattr(of_driver, "sqlstate", None) or getattr(of_driver, "pgcode", None)  # psycopg and asyncpg; psycopg2
    if state is None and of_driver.args:
        (first, *_) = of_driver.args
        if isinstance(first, dict):  # pg8000
            state = first.get("C")
        elif isinstance(first, int):  # MySQL's drivers
            state = _MYSQL.get(first)
    if state is None and getattr(of_driver, "sqlite_errorcode", 0) & 0xFF == _SQLITE_BUSY:
        return "55P03"
    return state


class SqlTransactions:
    """Runs functions on an engine, each in its own transaction. Threads may share it.

    Raises UsageError for an asyncio engine, because its connections belong to one event loop.
    """

    def __init__(self, engine: Engine) -> None:
        if engine.dialect.is_async:
            raise UsageError(
                f"this engine uses {engine.dialect.driver}, which needs an event loop. Give an engine of "
                "create_engine, with psycopg, psycopg2, pg8000 or sqlite3"
            )
        self._engine = engine
        self._process = os.getpid()
        self._prepares = True

    def run(self, work: Callable[[Connection], Value], *, patience_s: float | None = None) -> Value:
        """Run `work` in a transaction. Returns its result after the commit. If it raises, nothing is committed.

        `work` runs again after a conflict with other transactions (up to ten times), and if the database is lost or
        does not answer. This lasts for `patience_s` (default: 30 s), and at least one more time, because an idle
        connection may have been closed. If the connection is lost during the commit, the commit may have succeeded. So
        `work` must also be correct when it runs after its own commit.

        Raises SQLAlchemy's errors. Raises UsageError if `work` has caught an error that ended the transaction.
        """
        deadline = time.monotonic() + (PATIENCE_S if patience_s is None else patience_s)
        conflicts = absences = 0
        while True:
            connecting = True
            prepares = self._prepares
            try:
                with self._connect() as connection, _prepared_or_not(connection, prepares):
                    connecting = False
                    with connection.begin(), refuse_swallowed():
                        return work(connection)
            except DBAPIError as error:
                state = sql_state(error)
                if state in _NO_SUCH_STATEMENT and prepares:
                    self._prepares = False
                elif state in _CONFLICTS and conflicts < _TRIES - 1:
                    conflicts += 1
                    time.sleep(_PAUSE_S * conflicts)
                elif _is_away(error, state, connecting) and (not absences or time.monotonic() < deadline):
                    absences += 1
                    if state == _READ_ONLY:
                        self._engine.dispose()  # a new connection may find the primary
                    if absences > 1:
                        time.sleep(backoff(absences, _PAUSE_S, _MAX_PAUSE_S))
                else:
                    raise
                log.info("a transaction is run again", state=state, kind=type(error.orig).__name__)

    def _connect(self) -> Connection:
        """A connection from the engine's pool.

        The pool is emptied after a fork, and if it has given a dead connection.
        """
        if os.getpid() != self._process:  # a forked process must not use its parent's connections
            self._engine.dispose(close=False)
            self._process = os.getpid()
        driver: Any = self._engine.dialect.dbapi
        try:
            return self._engine.connect()
        except driver.Error as error:
            # SQLAlchemy does not handle errors while it sets an engine's isolation level. pg8000 asks the server there,
            # so a dead connection would stay in the pool.
            self._engine.dispose()
            raise OperationalError(None, None, error, connection_invalidated=True) from None


@contextmanager
def _prepared_or_not(connection: Connection, prepares: bool) -> Iterator[None]:
    """Unless `prepares`, switch off psycopg's prepared statements in this block.

    psycopg prepares a statement after five uses, and that fails if a pooler shares the connections.
    """
    driver: Any = connection.connection.driver_connection
    if prepares or not hasattr(driver, "prepare_threshold"):
        yield
        return
    before = driver.prepare_threshold
    driver.prepare_threshold = None
    try:
        yield
    finally:
        driver.prepare_threshold = before


def _is_away(error: DBAPIError, state: str | None, connecting: bool) -> bool:
    """Whether the error means that the database cannot be used for now, so that a later try may work."""
    if error.connection_invalidated or state == _READ_ONLY or (state is not None and state.startswith(_AWAY)):
        return True
    # If a connection fails, psycopg gives no SQLSTATE.
    return connecting and state is None and isinstance(error, OperationalError | InterfaceError)


@contextmanager
def refuse_swallowed() -> Iterator[None]:
    """Raise UsageError if a statement fails because the program has caught an earlier error of the transaction.

    PostgreSQL answers the COMMIT of such a transaction with ROLLBACK, and drivers report no error.
    """
    try:
        yield
    except DBAPIError as error:
        if sql_state(error) == _ABORTED:
            raise swallowed() from None
        raise


def swallowed() -> UsageError:
    """The error for a transaction that the database has ended without its owner's notice."""
    return UsageError(
        "nothing is committed, because an error of the database was caught inside the transaction. PostgreSQL ends a "
        "transaction with its first error. Put the statement that may fail into `with connection.begin_nested():`, and "
        "catch its error outside of this block"
    )


def met_aborted(error: BaseException) -> bool:
    """Whether this error, or one of its causes, says that an earlier statement of the transaction had failed."""
    chain: list[BaseException | None] = [error]
    while (link := chain[-1]) is not None and link not in chain[:-1]:
        if isinstance(link, DBAPIError) and sql_state(link) == _ABORTED:
            return True
        chain.append(link.__cause__ or link.__context__)
    return False


@contextmanager
def statements_apart(connection: Connection) -> Iterator[None]:
    """In this block, a failed statement of the connection is undone alone, and the transaction goes on.

    PostgreSQL otherwise gives up the whole transaction at the first error. So each statement gets a savepoint, which
    costs one more round trip, as with `autosave` of pgjdbc. Statements over the driver's own cursors get none.
    """
    savepoints = _Savepoints(connection)
    savepoints.send("SAVEPOINT epochfence_begin")
    event.listen(connection, "before_cursor_execute", savepoints.before_statement)
    try:
        yield
        savepoints.undo_failed()
    finally:
        event.remove(connection, "before_cursor_execute", savepoints.before_statement)
    savepoints.send("RELEASE SAVEPOINT epochfence_begin")  # and all savepoints after it


class _Savepoints:
    """A savepoint before each statement. All have the same name, and PostgreSQL uses the latest."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._sending = False
        self._latest: Any = None
        self._error: DBAPIError | None = None

    def send(self, statement: str) -> None:
        """Run a statement about savepoints, which gets no savepoint itself."""
        self._sending = True
        try:
            # The handler may have set server-side cursors, which accept only a SELECT.
            self._connection.exec_driver_sql(statement, execution_options={"stream_results": False})
        finally:
            self._sending = False

    def before_statement(self, _connection: Any, _cursor: Any, _text: Any, _values: Any, context: Any, _: Any) -> None:
        """Undo the last statement if it failed, and set a savepoint for the next."""
        # SQLAlchemy calls this for each part of an INSERT with many rows, with the same context. The parts are undone
        # together.
        if self._sending or context is self._latest:
            return
        self.undo_failed()
        self.send("SAVEPOINT epochfence_statement")
        self._latest = context
        # SQLAlchemy has its error event only for a whole engine. It also calls this method of the context.
        context.handle_dbapi_exception = partial(self._failed, context)

    def _failed(self, context: Any, error: Exception) -> None:
        """Note the error of the latest statement, so that `undo_failed` rolls that statement back."""
        # An earlier statement may also fail, while its rows are fetched. Undoing it would undo the later statements
        # too, so the transaction stays aborted.
        if context is self._latest:
            self._error = OperationalError(None, None, error)

    def undo_failed(self) -> None:
        """Undo the last statement if it failed. Raises its error if the whole transaction must run again."""
        if self._error is None:
            return
        if sql_state(self._error) in _DOOMED:
            raise self._error
        self.send("ROLLBACK TO SAVEPOINT epochfence_statement")
        self._error = None


def refuse_autocommit(connection: Connection) -> None:
    """Raise UsageError if no transaction is open after a write, because the writes would be committed one by one."""
    if connection.dialect.name == "sqlite":
        driver = connection.connection.driver_connection
        autocommit = driver is not None and not driver.in_transaction
    else:
        dbapi_connection: Any = connection.connection.dbapi_connection
        autocommit = getattr(dbapi_connection, "autocommit", False)
        if callable(autocommit):  # in MySQL's drivers this is the setter
            autocommit = dbapi_connection.get_autocommit()
    if autocommit:
        raise UsageError("the connection is in AUTOCOMMIT, but a transaction is needed")
