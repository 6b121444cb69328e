"""A fence in the user's own database, so that a late write fails too. Needs `epochfence[sql]`.

The processor rejects a late answer of a tool. But the tool may have written its data already. To prevent this, check
the token in the transaction of the write:

    guard = FenceGuard()
    guard.create(engine)

    with engine.begin() as connection:
        guard.check(connection, run.call_id, run.token)
        connection.execute(...)  # the write

1. `check` compares the token with the highest token of this call, stores the higher one, and locks its row until the
   end of the transaction. This is a single statement, so nothing can come in between.
2. A lower token raises FencedOffError. Let it leave the `with` block, so that the transaction is rolled back.
3. A write waits for the open transaction of another write of the same call. Then its token is compared.
4. The commit checks that the token is still there. It is gone if a statement failed, so that the database ended the
   transaction, and the program caught the error. Then the commit raises UsageError. Drivers report no error here.

A compensator calls `check` with its own token, in the transaction that undoes the effect. It does so **also if there is
nothing to undo**, because the stored token refuses an execution that arrives later. This makes the compensator *final*
(docs/protocol.md, What the participants promise), and `orphans=REPORT` is right for the call.

Tokens of different call_ids are not compared. The same token is accepted again, because an epoch may write more than
once. The idempotency key prevents a double effect. If two clusters or topic prefixes share a database, each needs its
own table, because their call_ids may be the same.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple
from weakref import ref

from epochfence.clients.sql_transaction import refuse_autocommit, refuse_swallowed, swallowed
from epochfence.clients.token import FenceToken
from epochfence.errors import EpochfenceError, UsageError, extra
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.routing import key_of

with extra("sql"):
    from sqlalchemy import (
        BigInteger,
        Column,
        Connection,
        Delete,
        Engine,
        LargeBinary,
        MetaData,
        Table,
        Transaction,
        delete,
        event,
        select,
        tuple_,
    )
    from sqlalchemy.dialects import postgresql, sqlite
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession
    from sqlalchemy.orm import Session

_INSERTS: Mapping[str, Callable[[Table], postgresql.Insert | sqlite.Insert]] = {
    "sqlite": sqlite.insert,
    "postgresql": postgresql.insert,
}


_CHECKED = "epochfence.fence_guard"
"""The key in the `info` of a connection for the result of `check` in the open transaction."""


class _CheckedToken(NamedTuple):
    """The token that `check` has stored in a transaction."""

    transaction: "ref[Transaction]"
    guard: "FenceGuard"
    call_id: str
    token: FenceToken | None
    """None after a rollback to a savepoint, which may have removed the token."""


class FencedOffError(EpochfenceError):
    """The call was fenced: the table has a higher token of this call. The write under `token` is too late."""

    def __init__(self, call_id: str, token: FenceToken, highest: FenceToken) -> None:
        super().__init__(
            f"call {call_id!r} is fenced: token {token.text()} is older than {highest.text()}, which was here before. "
            "Roll back the transaction"
        )
        self.call_id = call_id
        self.token = token
        self.highest = highest


class FenceGuard:
    """The highest token of each call, in a table of the user's database: SQLite from 3.35, or PostgreSQL.

    `metadata`: the MetaData for the table, such as `Base.metadata` for Alembic. `schema`: the table's schema.

    Every method raises UsageError for another kind of database, and SQLAlchemy's errors. With SERIALIZABLE or
    REPEATABLE READ, PostgreSQL may end a transaction with a serialization error. SQLite does so ("database is locked")
    if a transaction reads before it writes. Then the user must repeat the whole transaction.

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
        """Store the token, and refuse lower tokens of this call from now on.

        Raises FencedOffError if the table has a higher token. Raises UsageError if the connection is in AUTOCOMMIT,
        because the check and the write would be two transactions, and if the token or the call_id is not valid.
        """
        core_connection = _core_connection(connection)
        dialect = core_connection.dialect.name
        if dialect not in _INSERTS:
            raise UsageError(f"a FenceGuard needs SQLite or PostgreSQL, not {dialect}")
        token.text()  # raises if the token is not valid
        table = self.table
        key = key_of(call_id)
        insert = _INSERTS[dialect](table).values(
            call_id=key, incarnation=token.incarnation, epoch=token.epoch, seen_at_ms=wall_clock_ms()
        )
        stored = tuple_(table.c.incarnation, table.c.epoch)
        presented = insert.excluded
        upsert = insert.on_conflict_do_update(
            index_elements=[table.c.call_id],
            set_={name: presented[name] for name in ("incarnation", "epoch", "seen_at_ms")},
            where=stored <= tuple_(presented.incarnation, presented.epoch),
        )
        accepted = core_connection.execute(upsert.returning(table.c.epoch)).one_or_none() is not None
        refuse_autocommit(core_connection)
        if not accepted:
            highest = self.highest(core_connection, call_id)
            assert highest is not None, "the row that refused it is locked by this transaction"
            raise FencedOffError(call_id, token, highest)
        checked = _checked_in(core_connection)
        # One token is enough for the check at the commit: if a transaction was ended in between, all of them are gone.
        if checked is None or checked.call_id == call_id:
            transaction = core_connection.get_transaction()
            assert transaction is not None, "the statement has begun one"
            core_connection.info[_CHECKED] = _CheckedToken(ref(transaction), self, call_id, token)
            _watch(core_connection.engine)

    async def check_async(self, connection: AsyncConnection | AsyncSession, call_id: str, token: FenceToken) -> None:
        """Store the token over a connection of asyncio. Raises FencedOffError if the table has a higher one."""
        await connection.run_sync(self.check, call_id, token)

    def highest(self, connection: Connection | Session, call_id: str) -> FenceToken | None:
        """The highest token of a call, or None if there is none or it was forgotten. Takes no lock."""
        columns = self.table.c
        core_connection = _core_connection(connection)
        query = select(columns.incarnation, columns.epoch).where(columns.call_id == key_of(call_id))
        row = core_connection.execute(query).one_or_none()
        if row is None:
            return None
        return FenceToken(*row)

    def forget(self, connection: Connection | Session, older_than_ms: int) -> int:
        """Delete the tokens of calls that were last seen more than `older_than_ms` ago. Returns their number.

        `older_than_ms` must be more than the processor's `retention_ms`, and more than the longest time that a request
        may take. A write that comes later is let in.
        """
        statement: Delete = delete(self.table).where(self.table.c.seen_at_ms < wall_clock_ms() - older_than_ms)
        return _core_connection(connection).execute(statement).rowcount

    async def forget_async(self, connection: AsyncConnection | AsyncSession, older_than_ms: int) -> int:
        """Delete old tokens over a connection of asyncio. Returns their number."""
        return await connection.run_sync(self.forget, older_than_ms)


def _core_connection(connection: Connection | Session) -> Connection:
    """The Core connection of a Session or a Connection. Raises UsageError if it is made for asyncio."""
    given: Any = connection
    if isinstance(given, AsyncConnection | AsyncSession):
        raise UsageError("this is a connection of asyncio: await check_async, or connection.run_sync(guard.highest, …)")
    if isinstance(connection, Connection):
        return connection
    return connection.connection()


def _checked_in(connection: Connection) -> _CheckedToken | None:
    """The result of `check` in the open transaction.

    An older transaction of a pooled connection may have left another.
    """
    checked: _CheckedToken | None = connection.info.get(_CHECKED)
    if checked is None or checked.transaction() is not connection.get_transaction():
        return None
    return checked


def _watch(engine: Engine) -> None:
    """Check the end of each transaction of this engine from now on."""
    listeners: dict[str, Callable[..., Any]] = {
        "commit": _refuse_commit_without_token,
        "rollback_savepoint": _rolled_back_to_savepoint,
    }
    for name, listener in listeners.items():
        if not event.contains(engine, name, listener):
            event.listen(engine, name, listener)


def _refuse_commit_without_token(connection: Connection) -> None:
    """Before a commit, raise UsageError if the checked token is gone: the database has ended the transaction."""
    checked = _checked_in(connection)
    if checked is None:
        return
    try:
        with refuse_swallowed():
            highest = checked.guard.highest(connection, checked.call_id)
        if checked.token not in (None, highest):
            raise swallowed()
    except UsageError:
        # SQLAlchemy takes the transaction as ended after a failed commit, but leaves it open in the database.
        connection.dialect.do_rollback(connection.connection)
        raise


def _rolled_back_to_savepoint(connection: Connection, _name: str, _context: Any) -> None:
    """Stop expecting the checked token at the commit, because the rollback may have removed it."""
    checked = _checked_in(connection)
    if checked is not None:
        connection.info[_CHECKED] = checked._replace(token=None)
