"""Applies each decision exactly once to a SQL database. Needs `epochfence[sql]`.

The position is in the same database as the handler's writes, in the table `epochfence_positions`. It moves in the same
transaction. So a decision may be delivered several times, and to several processes:

1. The transaction first moves the partition's position from the expected one to the end of the batch. This locks the
   row: a second process with the same decisions waits here.
2. If the position was not the expected one, another process has applied the decisions, or the view was reset. The
   transaction is rolled back, and the reading goes on from the present position.
3. The handler writes its result for each decision.
4. The position is read back. It is gone if a statement of the handler failed, so that the database ended the
   transaction, and the handler caught the error. A commit would then lose writes. PostgreSQL does this at every error.
   So the batch is rolled back and handled again with a savepoint before each statement, and a caught error undoes only
   its own statement. Later batches have savepoints too.
5. The commit stores the position and the writes together. If the process dies before the commit, nothing is stored.

`seq` has no gaps in a partition. If a batch does not continue the last applied decision, decisions are missing, and
LogError is raised.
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
"""Writes its result for a decision over this connection. It must not commit. It may be called again after a rollback,
so its effects in other places may happen again."""

_NAME_MAX = 200


class _ViewPosition(NamedTuple):
    """The position after the last applied decision: the next offset, and that decision's `seq`, or 0."""

    next_offset: int
    seq: int


_NO_POSITION = _ViewPosition(0, 0)


class _PositionMovedError(Exception):
    """The position in the database is not the expected one."""


class _TransactionEndedError(Exception):
    """The handler has caught an error after which PostgreSQL has ended the transaction."""


class ViewPositions:
    """The positions of one view in one topic of decisions. A rebalance reads them in a thread of its own."""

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
        """A position that changed during a batch would pass for the one that the batch continues."""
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
        """Partition -> offset where its reading begins. Partitions without applied decisions are left out.

        Raises LogError if a position belongs to an earlier topic of the same name.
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
        """The positions of the view, for a message."""
        places = ", ".join(f"[{number}]@{position.next_offset}" for number, position in sorted(self._positions.items()))
        return f"View {self.name!r} stands at {places or 'no position'}"

    def apply(self, number: int, decisions: Sequence[CommittedDecision]) -> bool:
        """Apply decisions of one partition in one transaction.

        Returns False if the position is not the expected one. Then this object has read the new position.

        Raises LogError if decisions are missing, and the errors of the handler and the database.
        """
        with self._lock:
            return self._apply_fresh(number, decisions)

    def _apply_fresh(self, number: int, decisions: Sequence[CommittedDecision]) -> bool:
        """Apply those decisions that come after the view's position. Returns False if another process has moved it."""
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
        """The work of one transaction: move the position, call the handler, and check that nothing was rolled back."""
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
        """Call the handler for each wanted decision, with savepoints if an earlier batch has needed them."""
        for committed in fresh:
            if self._wanted.fits(committed.decision):
                with statements_apart(connection) if self._savepoints else nullcontext():
                    self._handler(connection, committed)

    def _move(self, connection: Connection, number: int, after: _ViewPosition) -> bool:
        """Set the stored position to `after`. Returns False if it was not the one that this object has read last."""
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
        """The stored position of a partition. Raises LogError if it belongs to an earlier topic of the same name."""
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
        """The primary key of a partition's position."""
        return {"view_name": self.name, "topic": self._topic, "partition_number": number}

    def _where(self, number: int) -> list[ColumnElement[bool]]:
        """The conditions that select the row of a partition's position."""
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
