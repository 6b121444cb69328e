"""Reject late writes in the user's own database with fencing tokens. Requires `epochfence[sql]`.

The processor rejects a tool's late result, but cannot stop the tool from writing. To prevent the write, check the token
in the same transaction:

    guard = FenceGuard()
    guard.create(engine)
    with engine.begin() as connection:
        guard.check(connection, run.call_id, run.token)
        connection.execute(...)  # the write

1. In one atomic upsert, `check` stores the call's highest token and locks its row until the transaction ends.
   Concurrent writes for the same call wait for that lock before their tokens are compared.
2. A lower token raises FencedOffError. Let it propagate out of the `with` block, so that the transaction rolls back.
3. The commit verifies that the token is still stored, and raises UsageError otherwise. This detects a transaction that
   the database aborted after an error that the application caught, which drivers do not report.

A compensator calls `check` with its own token in the transaction that undoes the effect, **even if there is nothing to
undo**, because the stored token blocks a tool that arrives later. This makes the undo *final* (docs/protocol.md, What
the participants promise), so the call can safely use `orphans=REPORT`, which only reports a result after the undo.

A token is (incarnation, epoch): the first rises when a call_id is reused, the second with each timeout. Tokens are
compared per call_id. An equal one is accepted, because an epoch may write more than once; the idempotency key prevents
duplicates. Clusters or topic prefixes that share a database need separate tables, because their call_ids may collide.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple
from weakref import ref

from epochfence.clients.sql_transaction import aborted_transaction_error, detect_aborted_transaction, reject_autocommit
from epochfence.clients.token import FenceToken
from epochfence.errors import EpochfenceError, UsageError, extra
from epochfence.logger import Logger
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.routing import key_of

with extra("sql"):
    import sqlalchemy as sa
    from sqlalchemy import BigInteger, Column, Connection, Engine, LargeBinary, MetaData, Table, Transaction
    from sqlalchemy.dialects import postgresql, sqlite
    from sqlalchemy.exc import DBAPIError, ProgrammingError
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession
    from sqlalchemy.orm import Session

log = Logger()

_INSERT_BY_DIALECT: Mapping[str, Callable[[Table], postgresql.Insert | sqlite.Insert]] = {
    "sqlite": sqlite.insert,
    "postgresql": postgresql.insert,
}


_INFO_KEY = "epochfence.fence_guard"  # the key of the `_CheckedToken` in `Connection.info`


class _CheckedToken(NamedTuple):
    transaction: "ref[Transaction]"
    guard: "FenceGuard"
    call_id: str
    token: FenceToken | None  # None after a rollback to a savepoint, which may have removed the token


class FencedOffError(EpochfenceError):
    """The write is too late: a higher token than `token` is already stored for this call."""

    def __init__(self, call_id: str, token: FenceToken, highest: FenceToken) -> None:
        super().__init__(
            f"call {call_id!r} is fenced: token {token.text()} is older than {highest.text()}, which was here before. "
            "Roll back the transaction"
        )
        self.call_id = call_id
        self.token = token
        self.highest = highest


class FenceGuard:
    """Stores each call's highest token in a table of the user's database (SQLite 3.35+ or PostgreSQL).

    `metadata` is the table's MetaData, such as `Base.metadata` for Alembic, and `schema` is its database schema.

    Other databases cause UsageError, and SQLAlchemy's errors propagate. Retry the whole transaction after a
    serialization error. PostgreSQL can raise one under SERIALIZABLE or REPEATABLE READ, and SQLite ("database is
    locked") if a transaction reads before it writes.

    Example:

        from sqlalchemy import create_engine
        from epochfence.clients import FencedOffError, FenceGuard, FenceToken

        engine, guard = create_engine("sqlite:///seats.db"), FenceGuard()
        guard.create(engine)
        with engine.begin() as connection:  # the undo, under epoch 2
            guard.check(connection, "order/42", FenceToken(0, 2))
        try:
            with engine.begin() as connection:  # the late tool, under epoch 1
                guard.check(connection, "order/42", FenceToken(0, 1))
                raise AssertionError("the late write is never reached")
        except FencedOffError as error:
            print(error)
    """

    def __init__(
        self, table_name: str = "epochfence_fences", *, metadata: MetaData | None = None, schema: str | None = None
    ) -> None:
        if issubclass(type(table_name), Engine | Connection | Session):  # SQLAlchemy would apply str() to it
            raise UsageError("FenceGuard takes a table name: write guard = FenceGuard(), then guard.create(engine)")
        self.table = Table(
            table_name,
            MetaData() if metadata is None else metadata,
            # As bytes, because PostgreSQL's text has no NUL, and a collation could make two call_ids equal.
            Column("call_id", LargeBinary, primary_key=True, comment="UTF-8"),
            Column("incarnation", BigInteger, nullable=False),
            Column("epoch", BigInteger, nullable=False),
            Column("seen_at_ms", BigInteger, nullable=False, index=True, comment="when it was last seen, since 1970"),
            schema=schema,
        )

    def create(self, bind: Engine | Connection) -> None:
        """Create the table if it is missing."""
        self.table.create(bind, checkfirst=True)

    def check(self, connection: Connection | Session, call_id: str, token: FenceToken) -> None:
        """Store the token, and reject lower tokens for this call from now on.

        Raises FencedOffError if a higher token is stored. Raises UsageError if the token or call_id is invalid, or in
        AUTOCOMMIT mode, where the check and the write would not be atomic.
        """
        core_connection = _get_core_connection(connection)
        dialect = core_connection.dialect.name
        if dialect not in _INSERT_BY_DIALECT:
            raise UsageError(f"a FenceGuard needs SQLite or PostgreSQL, not {dialect}")
        token.text()  # raises if the token is not valid
        table = self.table
        key = key_of(call_id)
        insert = _INSERT_BY_DIALECT[dialect](table).values(
            call_id=key, incarnation=token.incarnation, epoch=token.epoch, seen_at_ms=wall_clock_ms()
        )
        stored = sa.tuple_(table.c.incarnation, table.c.epoch)
        presented = insert.excluded
        upsert = insert.on_conflict_do_update(
            index_elements=[table.c.call_id],
            set_={name: presented[name] for name in ("incarnation", "epoch", "seen_at_ms")},
            where=stored <= sa.tuple_(presented.incarnation, presented.epoch),
        )
        try:
            accepted = core_connection.execute(upsert.returning(table.c.epoch)).one_or_none() is not None
        except DBAPIError as error:
            # An invalid statement, not a conflict or an outage. Log the fix, because a tool's errors are not printed.
            if isinstance(error, ProgrammingError) or getattr(error.orig, "sqlite_errorname", "") == "SQLITE_ERROR":
                advice = "if the table does not exist, call guard.create(engine) at startup"
                log.warning("the fence guard cannot write its table", table=table.name, what_to_do=advice)
            raise
        reject_autocommit(core_connection)
        if not accepted:
            highest = self.highest(core_connection, call_id)
            assert highest is not None, "the row that refused it is locked by this transaction"
            raise FencedOffError(call_id, token, highest)
        checked = _get_checked_token(core_connection)
        # Verifying one token at commit is enough: an aborted transaction loses all of them.
        if checked is None or checked.call_id == call_id:
            transaction = core_connection.get_transaction()
            assert transaction is not None, "the statement has begun one"
            core_connection.info[_INFO_KEY] = _CheckedToken(ref(transaction), self, call_id, token)
            _install_listeners(core_connection.engine)

    async def check_async(self, connection: AsyncConnection | AsyncSession, call_id: str, token: FenceToken) -> None:
        """Like `check`, for an asyncio connection or session."""
        await connection.run_sync(self.check, call_id, token)

    def highest(self, connection: Connection | Session, call_id: str) -> FenceToken | None:
        """Return the call's highest stored token, or None if there is none. Takes no lock."""
        columns = self.table.c
        core_connection = _get_core_connection(connection)
        query = sa.select(columns.incarnation, columns.epoch).where(columns.call_id == key_of(call_id))
        row = core_connection.execute(query).one_or_none()
        return None if row is None else FenceToken(*row)

    def forget(self, connection: Connection | Session, older_than_ms: int) -> int:
        """Delete the tokens of calls last seen more than `older_than_ms` ago, and return how many were deleted.

        `older_than_ms` must exceed both the processor's `retention_ms` and the longest possible request, because a
        write that arrives after the deletion is accepted.
        """
        statement = sa.delete(self.table).where(self.table.c.seen_at_ms < wall_clock_ms() - older_than_ms)
        return _get_core_connection(connection).execute(statement).rowcount

    async def forget_async(self, connection: AsyncConnection | AsyncSession, older_than_ms: int) -> int:
        """Like `forget`, for an asyncio connection or session."""
        return await connection.run_sync(self.forget, older_than_ms)


def _get_core_connection(connection: Connection | Session) -> Connection:
    untyped_connection: Any = connection
    if isinstance(untyped_connection, AsyncConnection | AsyncSession):
        raise UsageError("this connection is async: await check_async, or connection.run_sync(guard.highest, …)")
    if isinstance(connection, Connection):
        return connection
    return connection.connection()


def _get_checked_token(connection: Connection) -> _CheckedToken | None:
    """Return the token checked in the current transaction, ignoring leftovers on a pooled connection."""
    checked: _CheckedToken | None = connection.info.get(_INFO_KEY)
    if checked is None or checked.transaction() is not connection.get_transaction():
        return None
    return checked


def _install_listeners(engine: Engine) -> None:
    listeners: dict[str, Callable[..., Any]] = {
        "commit": _verify_token_on_commit,
        "rollback_savepoint": _on_savepoint_rollback,
    }
    for name, listener in listeners.items():
        if not sa.event.contains(engine, name, listener):
            sa.event.listen(engine, name, listener)


def _verify_token_on_commit(connection: Connection) -> None:
    """Raise UsageError if the checked token is missing, which means that the database aborted the transaction."""
    checked = _get_checked_token(connection)
    if checked is None:
        return
    try:
        with detect_aborted_transaction():
            highest = checked.guard.highest(connection, checked.call_id)
        if checked.token not in (None, highest):
            raise aborted_transaction_error()
    except UsageError:
        # After a failed commit, SQLAlchemy considers the transaction finished but leaves it open in the database.
        connection.dialect.do_rollback(connection.connection)
        raise


def _on_savepoint_rollback(connection: Connection, _name: str, _context: Any) -> None:
    checked = _get_checked_token(connection)
    if checked is not None:
        connection.info[_INFO_KEY] = checked._replace(token=None)
