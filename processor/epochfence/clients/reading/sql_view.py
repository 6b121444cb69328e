"""Applies each decision exactly once to a SQL database, for `Decisions.apply`. Requires `epochfence[sql]`.

A view is a named consumer with a user-supplied handler. Its position in each partition is stored in the table
`epochfence_positions`, in the same transaction as the handler's writes, so redelivery is harmless. Each transaction:
1. Moves the position to the end of the batch with a compare-and-set, which also locks out other processes. On a
   mismatch it rolls back, and the caller resumes from the stored position.
2. Calls the handler for each decision.
3. Reads the position back, in case the handler swallowed a SQL error that aborted the transaction, as every error does
   in PostgreSQL. The batch is then retried with a savepoint around each statement, and later batches use savepoints
   too.
4. Commits the position and the writes together.

Decisions are numbered consecutively by `seq` within a partition, so a gap raises LogError.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import NamedTuple

from epochfence.clients.reading.decision_filter import DecisionFilter
from epochfence.clients.sql_transaction import (
    SqlTransactions,
    met_aborted,
    refuse_autocommit,
    statements_apart,
    swallowed,
)
from epochfence.errors import LogError, UsageError, extra
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Log

with extra("sql"):
    from sqlalchemy import (
        BigInteger,
        Column,
        ColumnElement,
        Connection,
        Engine,
        MetaData,
        String,
        Table,
        insert,
        select,
        update,
    )
    from sqlalchemy.exc import DBAPIError, IntegrityError

log = Log()

Handler = Callable[[Connection, CommittedDecision], None]
"""Applies a decision through the connection, without committing. It may run again after a rollback."""

_NAME_MAX = 200


class _ViewPosition(NamedTuple):
    """The position after the last applied decision: the next offset, and that decision's `seq`, or 0."""

    next_offset: int
    seq: int


_NO_POSITION = _ViewPosition(0, 0)


class _PositionMovedError(Exception):
    """The position in the database is not the expected one."""


class _TransactionEndedError(Exception):
    """The handler swallowed an error that aborted the PostgreSQL transaction."""


class ViewPositions:
    """A view's handler and stored positions. Thread-safe, because rebalances load offsets in another thread."""

    def __init__(
        self, engine: Engine, name: str, topic: str, topic_id: str, handler: Handler, wanted: DecisionFilter
    ) -> None:
        if not name or len(name) > _NAME_MAX or "\0" in name:
            raise UsageError(f"the name of a view has 1 to {_NAME_MAX} characters, and no NUL")
        self.name = name
        self._engine = engine
        self._topic = topic
        self._topic_id = topic_id
        self._transactions = SqlTransactions(engine)
        self._handler = handler
        self._wanted = wanted
        self._savepoints = False
        """Whether each statement of the handler gets a savepoint."""
        self._positions: dict[int, _ViewPosition] = {}
        self._lock = threading.RLock()
        """Keeps a reload from changing the expected position mid-batch, which would defeat the compare-and-set."""
        self._table = Table(
            "epochfence_positions",
            MetaData(),
            Column("view_name", String(_NAME_MAX), primary_key=True),
            Column("topic", String(249), primary_key=True),
            Column("partition_number", BigInteger, primary_key=True, autoincrement=False),
            Column("topic_id", String(64), nullable=False),
            Column("next_offset", BigInteger, nullable=False),
            Column("seq", BigInteger, nullable=False, comment="of the last decision that was applied"),
        )

    def create(self) -> None:
        """Create the table if it is missing."""
        try:
            self._table.create(self._engine, checkfirst=True)
        except DBAPIError:
            # Another process may have created it after the check.
            self._table.create(self._engine, checkfirst=True)

    def positions(self, numbers: Sequence[int]) -> dict[int, int]:
        """Reload the next offset of each partition, omitting those in which nothing was applied yet.

        Raises LogError if the topic was recreated since a position was stored.
        """
        with self._lock:
            self._positions |= self._transactions.run(
                lambda connection: {number: self._read(connection, number) for number in numbers}
            )
            return {
                number: self._positions[number].next_offset
                for number in numbers
                if self._positions[number] != _NO_POSITION
            }

    def describe_positions(self) -> str:
        places = ", ".join(f"[{number}]@{position.next_offset}" for number, position in sorted(self._positions.items()))
        return f"View {self.name!r} stands at {places or 'no position'}"

    def apply(self, number: int, decisions: Sequence[CommittedDecision]) -> bool:
        """Apply one partition's decisions in a single transaction, skipping those already applied.

        If another process has moved the position, reload it and return False. Raises LogError if decisions are missing,
        and propagates handler and database errors.
        """
        with self._lock:
            return self._apply_fresh(number, decisions)

    def _apply_fresh(self, number: int, decisions: Sequence[CommittedDecision]) -> bool:
        fresh = [committed for committed in decisions if committed.decision.seq > self._positions[number].seq]
        if not fresh:
            return True
        self._require_gapless(number, fresh)
        after = _ViewPosition(fresh[-1].offset + 1, fresh[-1].decision.seq)
        try:
            self._transactions.run(lambda connection: self._apply(connection, number, fresh, after))
        except _PositionMovedError:
            self.positions([number])
            return False
        except _TransactionEndedError:
            log.info("the handler catches errors of the database: its statements get savepoints", view=self.name)
            self._savepoints = True
            return self.apply(number, fresh)
        self._positions[number] = after
        return True

    def _apply(
        self, connection: Connection, number: int, fresh: Sequence[CommittedDecision], after: _ViewPosition
    ) -> None:
        """Move the position, run the handler, and check that nothing was rolled back."""
        transaction = connection.get_transaction()
        if not self._move(connection, number, after):
            raise _PositionMovedError
        refuse_autocommit(connection)
        try:
            self._handle(connection, fresh)
            if transaction is None or not transaction.is_active:
                raise UsageError(
                    f"the handler of view {self.name!r} has ended the transaction. It must not commit or roll back"
                )
            if self._read(connection, number) != after:
                raise swallowed()
        except Exception as error:
            if met_aborted(error) and not self._savepoints:
                raise _TransactionEndedError from None
            raise

    def _handle(self, connection: Connection, fresh: Sequence[CommittedDecision]) -> None:
        for committed in fresh:
            if self._wanted.fits(committed.decision):
                with statements_apart(connection) if self._savepoints else nullcontext():
                    self._handler(connection, committed)

    def _move(self, connection: Connection, number: int, after: _ViewPosition) -> bool:
        """Store `new_position`. Return False if the stored position differs from the cached one."""
        believed = self._positions[number]
        values = {"next_offset": after.next_offset, "seq": after.seq}
        if believed == _NO_POSITION:
            try:
                connection.execute(insert(self._table).values(**self._key(number), topic_id=self._topic_id, **values))
            except IntegrityError:
                return False
            return True
        row = self._where(number)
        moved = connection.execute(
            update(self._table)
            .where(*row, self._table.c.topic_id == self._topic_id, self._table.c.seq == believed.seq)
            .values(**values)
        )
        return bool(moved.rowcount)

    def _read(self, connection: Connection, number: int) -> _ViewPosition:
        columns = self._table.c
        row = connection.execute(
            select(columns.next_offset, columns.seq, columns.topic_id).where(*self._where(number))
        ).one_or_none()
        if row is None:
            return _NO_POSITION
        if row.topic_id != self._topic_id:
            raise LogError(
                f"view {self.name!r} stands at {self._topic}[{number}]@{row.next_offset}, and the topic was deleted "
                f"and created again since (its id is {self._topic_id}, it was {row.topic_id}). To build the view "
                f"again, empty it and delete its rows from {self._table.name}"
            )
        return _ViewPosition(row.next_offset, row.seq)

    def _key(self, number: int) -> Mapping[str, object]:
        return {"view_name": self.name, "topic": self._topic, "partition_number": number}

    def _where(self, number: int) -> list[ColumnElement[bool]]:
        return [self._table.c[name] == value for name, value in self._key(number).items()]

    def _require_gapless(self, number: int, fresh: Sequence[CommittedDecision]) -> None:
        """Raise LogError unless these decisions continue the view's position without a missing seq."""
        position = self._positions[number]
        for expected, committed in enumerate(fresh, position.seq + 1):
            if committed.decision.seq != expected:
                raise LogError(
                    f"{self._topic}[{number}]@{committed.offset} has seq {committed.decision.seq}, but view "
                    f"{self.name!r} needs {expected} next: decisions are missing. `epochfence audit verify` shows which"
                )
