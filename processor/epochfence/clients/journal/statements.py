"""The journal in SQL: the promises of `interfaces.py` as statements. A `Store` runs them.

SQLite and PostgreSQL both understand these statements. call_ids and keys are stored as bytes, because PostgreSQL's text
has no NUL, and a collation could make two of them equal.

Every transaction first locks the row of its owner. If a new process takes over the owner's name, it waits for the open
transaction of the earlier one before it reads. Later transactions of the earlier process find another generation in the
row and raise FencedError.

A shared database may be replaced by a standby that lacks the last transactions. Then

1. a running owner records its unsettled starts and their answers again;
2. a start whose dispatch is older than the failover is recorded as one that may have run before, because another
   gateway may have started it. This does not apply if the runner has only one owner.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol, TypeVar

from epochfence.clients.journal.interfaces import Done, Entry, RecordedAnswer, Start
from epochfence.clients.token import FenceToken
from epochfence.errors import FencedError, UsageError
from epochfence.protocol.vocabulary import Outcome

Value = TypeVar("Value")

FORMAT = 1

TABLES = (
    "CREATE TABLE epochfence_journal_format (version BIGINT NOT NULL)",
    """CREATE TABLE epochfence_journal_owners (
        topic_id TEXT NOT NULL, runner TEXT NOT NULL, owner TEXT NOT NULL,
        generation BIGINT NOT NULL,
        PRIMARY KEY (topic_id, runner, owner))""",
    """CREATE TABLE epochfence_journal_starts (
        topic_id TEXT NOT NULL, runner TEXT NOT NULL,
        call_id BYTEA NOT NULL, incarnation BIGINT NOT NULL, epoch BIGINT NOT NULL,
        owner TEXT NOT NULL, execution_id TEXT NOT NULL,
        event_id TEXT, outcome TEXT, payload BYTEA,
        settled_at_ms BIGINT,
        PRIMARY KEY (topic_id, runner, call_id, incarnation, epoch))""",
    """CREATE INDEX epochfence_journal_unsettled ON epochfence_journal_starts (topic_id, runner, owner)
        WHERE settled_at_ms IS NULL""",
    """CREATE INDEX epochfence_journal_settled ON epochfence_journal_starts (topic_id, runner, settled_at_ms)
        WHERE settled_at_ms IS NOT NULL""",
    """CREATE TABLE epochfence_journal_done (
        topic_id TEXT NOT NULL, key BYTEA NOT NULL,
        execution_id TEXT NOT NULL, payload BYTEA, done_at_ms BIGINT NOT NULL,
        PRIMARY KEY (topic_id, key))""",
    "CREATE INDEX epochfence_journal_done_at ON epochfence_journal_done (topic_id, done_at_ms)",
    """CREATE TABLE epochfence_journal_positions (
        topic_id TEXT NOT NULL, reader TEXT NOT NULL, partition_number BIGINT NOT NULL,
        next_offset BIGINT NOT NULL,
        PRIMARY KEY (topic_id, reader, partition_number))""",
    f"INSERT INTO epochfence_journal_format (version) VALUES ({FORMAT})",
)

_ERASE_ANSWER = "UPDATE epochfence_journal_starts SET payload = NULL, event_id = ''"
"""An event_id may have the text of an error."""
ERASE_BODIES = (
    f"{_ERASE_ANSWER} WHERE settled_at_ms < :before_ms",
    "UPDATE epochfence_journal_done SET payload = NULL WHERE done_at_ms < :before_ms",
)

_OWN = "topic_id = :topic_id AND runner = :runner"
_TOKEN = f"{_OWN} AND call_id = :call_id AND incarnation = :incarnation AND epoch = :epoch"
_ENTRY = (
    "SELECT call_id, incarnation, epoch, execution_id, owner, event_id, outcome, payload FROM epochfence_journal_starts"
)


class StatementResult(Protocol):
    """The result of a statement: a cursor of sqlite3, or a result of SQLAlchemy."""

    @property
    def rowcount(self) -> int:
        """The number of rows that an INSERT, UPDATE or DELETE has changed."""

    def fetchall(self) -> Sequence[Any]:
        """The rows of a SELECT."""


Execute = Callable[[str, Mapping[str, Any]], StatementResult]


class Store(Protocol):
    """Runs the statements."""

    @property
    def losses(self) -> int:
        """How often, since it was opened, the store was replaced by one that may lack the last transactions."""

    @property
    def in_doubt_before_ms(self) -> int:
        """The time of the last such replacement, by any process. 0 if there was none."""

    def run(self, work: Callable[[Execute], Value]) -> Value:
        """Run `work` in a transaction.

        Returns its result when its statements are durable. If it raises, they are undone.

        `work` may run again, also after its commit, if it is not known whether the commit succeeded.
        """


class SqlStartJournal:
    """The starts of one runner, for one of its gateways (`owner`). Making it fences the owner's earlier process."""

    def __init__(self, store: Store, topic_id: str, runner: str, owner: str) -> None:
        self._store = store
        self._own = {"topic_id": topic_id, "runner": _name("runner", runner), "owner": _name("owner", owner)}
        self._positions = Numbers(topic_id, f"starts/{len(runner)}/{runner}/{owner}")
        self._owed: dict[tuple[str, FenceToken], tuple[Start, RecordedAnswer | None]] = {}
        """Unsettled starts and their answers. They are recorded again after a loss."""
        self._generation: int = store.run(self._take_over)
        self._losses = store.losses
        self._in_doubt_before_ms = store.in_doubt_before_ms

    def _take_over(self, execute: Execute) -> int:
        """Raise the generation in the owner's row, and return it."""
        execute(
            "INSERT INTO epochfence_journal_owners (topic_id, runner, owner, generation) "
            "VALUES (:topic_id, :runner, :owner, 0) ON CONFLICT DO NOTHING",
            self._own,
        )
        whose = f"{_OWN} AND owner = :owner"
        execute(f"UPDATE epochfence_journal_owners SET generation = generation + 1 WHERE {whose}", self._own)
        rows = execute(f"SELECT generation FROM epochfence_journal_owners WHERE {whose}", self._own).fetchall()
        return int(rows[0][0])

    def positions(self) -> dict[int, int]:
        """Partition -> offset where the reading begins after a restart."""
        return self._store.run(self._positions.read)

    def move(self, next_offsets: Mapping[int, int]) -> None:
        """Replace the positions of these partitions."""
        self._run(lambda execute: self._positions.write(execute, next_offsets))

    def unsettled(self) -> list[Entry]:
        """The owner's entries whose decisions were not read yet."""

        def read(execute: Execute) -> list[Entry]:
            rows = execute(f"{_ENTRY} WHERE {_OWN} AND owner = :owner AND settled_at_ms IS NULL", self._own)
            return [_entry(row) for row in rows.fetchall()]

        entries = self._run(read)
        self._owed |= {_key(start): (start, answer) for start, _, answer in entries}
        return entries

    def begin(self, starts: Sequence[Start]) -> list[Entry | None]:
        """Record starts, at most one for each call and token.

        Returns None for a recorded start, else the existing entry.

        A start from before a failover is recorded and also returned, because the journal may have lost an earlier one.
        """
        tries = 0

        def record(execute: Execute) -> list[Entry | None]:
            nonlocal tries
            tries += 1
            existing: dict[int, Entry | None] = {}
            # All gateways record in the same order, so that two of them do not wait for each other.
            for number in sorted(range(len(starts)), key=lambda number: starts[number][:2]):
                existing[number] = self._begin(execute, starts[number], tries > 1)
            return [existing[number] for number in range(len(starts))]

        entries = self._run(record)
        for start, entry in zip(starts, entries, strict=True):
            if entry is None or entry.start is start:
                self._owed[_key(start)] = start, None
        return entries

    def _begin(self, execute: Execute, start: Start, again: bool) -> Entry | None:
        """Record one start, and return what `begin` returns for it. `again`: this transaction has run before."""
        while not self._insert(execute, start):
            # Its owner may have deleted the entry between the two statements. Then the insert is retried.
            for row in execute(f"{_ENTRY} WHERE {_TOKEN}", self._values(start)).fetchall():
                entry = _entry(row)
                if again and (entry.start.execution_id, entry.owner) == (start.execution_id, self._own["owner"]):
                    return None  # the last try was committed without an answer
                return entry
        if (start.released_at_ms or 0) < self._in_doubt_before_ms:
            return Entry(start, self._own["owner"], None)
        return None

    def _insert(self, execute: Execute, start: Start) -> bool:
        """Insert a start. Returns False if its token has one already."""
        insert = (
            "INSERT INTO epochfence_journal_starts "
            "(topic_id, runner, call_id, incarnation, epoch, owner, execution_id) "
            "VALUES (:topic_id, :runner, :call_id, :incarnation, :epoch, :owner, :execution_id) ON CONFLICT DO NOTHING"
        )
        return bool(execute(insert, {**self._values(start), "execution_id": start.execution_id}).rowcount)

    def begin_again(self, start: Start) -> None:
        """Give the owner's unanswered entry with this token a new execution_id. Raises UsageError if there is none."""

        def record(execute: Execute) -> None:
            updated = execute(
                "UPDATE epochfence_journal_starts SET execution_id = :execution_id "
                f"WHERE {_TOKEN} AND owner = :owner AND outcome IS NULL",
                {**self._values(start), "execution_id": start.execution_id},
            )
            if not updated.rowcount:
                raise UsageError(f"call {start.call_id!r}: no start under {start.token} waits for its answer here")

        self._run(record)
        self._owed[_key(start)] = start, None

    def answer(self, answers: Sequence[tuple[Start, RecordedAnswer]]) -> None:
        """Record answers to the owner's starts. Raises UsageError if the owner has not recorded a start."""

        def record(execute: Execute) -> None:
            for start, answer in answers:
                # After a loss, another owner may have recorded the start. This owner still sends its answer.
                if not self._answer(execute, start, answer) and not self._owes(start):
                    raise UsageError(f"call {start.call_id!r}: execution {start.execution_id} was not started here")

        self._run(record)
        self._owed |= {_key(start): (start, answer) for start, answer in answers}

    def _owes(self, start: Start) -> bool:
        """Whether this process knows the start as its own and unsettled."""
        owed = self._owed.get(_key(start))
        return owed is not None and owed[0].execution_id == start.execution_id

    def _answer(self, execute: Execute, start: Start, answer: RecordedAnswer) -> bool:
        """Store the answer in the row of the start. Returns False if the owner has no such row."""
        updated = execute(
            "UPDATE epochfence_journal_starts SET event_id = :event_id, outcome = :outcome, payload = :payload "
            f"WHERE {_TOKEN} AND owner = :owner AND execution_id = :execution_id",
            {
                **self._values(start),
                "execution_id": start.execution_id,
                "event_id": answer.event_id,
                "outcome": str(answer.outcome),
                "payload": answer.payload,
            },
        )
        return bool(updated.rowcount)

    def settle(self, starts: Sequence[Start], now_ms: int) -> None:
        """Mark starts as settled, because the decisions about their answers were read.

        A second start is still refused.
        """

        def record(execute: Execute) -> None:
            for start in starts:
                execute(
                    "UPDATE epochfence_journal_starts SET settled_at_ms = :now_ms "
                    f"WHERE {_TOKEN} AND owner = :owner AND settled_at_ms IS NULL",
                    {**self._values(start), "now_ms": now_ms},
                )

        self._run(record)
        for start in starts:
            self._owed.pop(_key(start), None)

    def erase(self, entries: Sequence[Start]) -> None:
        """Drop the answers of these settled starts, because they may have personal data. The starts stay."""
        statement = f"{_ERASE_ANSWER} WHERE {_TOKEN} AND owner = :owner AND settled_at_ms IS NOT NULL"
        self._run(lambda execute: [execute(statement, self._values(start)) for start in entries])

    def forget(self, settled_before_ms: int) -> int:
        """Delete the owner's entries that were settled before this time. Returns their number."""
        statement = (
            f"DELETE FROM epochfence_journal_starts WHERE {_OWN} AND owner = :owner AND settled_at_ms < :before_ms"
        )
        return self._run(lambda execute: execute(statement, {**self._own, "before_ms": settled_before_ms}).rowcount)

    def _run(self, work: Callable[[Execute], Value]) -> Value:
        """Run `work` in a transaction that locks the owner's row.

        Raises FencedError if another process has taken over the name.
        """
        losses = self._losses

        def locked_work(execute: Execute) -> Value:
            nonlocal losses
            losses = self._store.losses
            if losses != self._losses:
                self._record_again(execute)
            self._lock_owner(execute)
            return work(execute)

        value = self._store.run(locked_work)
        self._losses = losses
        return value

    def _record_again(self, execute: Execute) -> None:
        """After a failover that may have lost writes, record the owner and its unsettled work again."""
        execute(
            "INSERT INTO epochfence_journal_owners (topic_id, runner, owner, generation) "
            "VALUES (:topic_id, :runner, :owner, :generation) ON CONFLICT (topic_id, runner, owner) "
            "DO UPDATE SET generation = excluded.generation "
            "WHERE epochfence_journal_owners.generation < excluded.generation",
            {**self._own, "generation": self._generation},
        )
        for start, answer in list(self._owed.values()):
            self._insert(execute, start)
            if answer is not None:
                self._answer(execute, start, answer)
        owners = execute(f"SELECT owner FROM epochfence_journal_owners WHERE {_OWN}", self._own).fetchall()
        if len(owners) > 1:
            self._in_doubt_before_ms = self._store.in_doubt_before_ms

    def _lock_owner(self, execute: Execute) -> None:
        """Lock the owner's row until the end of the transaction.

        Raises FencedError if another process has taken over the name.
        """
        held = execute(
            f"UPDATE epochfence_journal_owners SET generation = generation WHERE {_OWN} AND owner = :owner "
            "AND generation = :generation",
            {**self._own, "generation": self._generation},
        )
        if not held.rowcount:
            raise FencedError(
                f"another process has taken over the name {self._own['owner']!r} for runner {self._own['runner']!r}. "
                "Give each gateway a name of its own"
            )

    def _values(self, start: Start) -> dict[str, Any]:
        """The named values by which a statement finds the row of a start: those of `_TOKEN`, and the owner."""
        incarnation, epoch = start.token
        return {**self._own, "call_id": start.call_id.encode(), "incarnation": incarnation, "epoch": epoch}


class SqlDoneJournal:
    """The compensation keys that are done. All compensators of a topic share them, but each has its own positions."""

    def __init__(self, store: Store, topic_id: str, name: str) -> None:
        self._store = store
        self._topic_id = topic_id
        self._positions = Numbers(topic_id, f"done/{_name('name', name)}")

    def positions(self) -> dict[int, int]:
        """Partition -> offset where the reading begins after a restart."""
        return self._store.run(self._positions.read)

    def move(self, next_offsets: Mapping[int, int]) -> None:
        """Replace the positions of these partitions."""
        self._store.run(lambda execute: self._positions.write(execute, next_offsets))

    def done(self, keys: Sequence[str]) -> list[Done | None]:
        """For each key its entry, or None if it is not done."""
        return self._store.run(lambda execute: [self._read_done(execute, key) for key in keys])

    def finish(self, done: Sequence[Done], now_ms: int) -> list[Done]:
        """Record keys as done. Returns for each key the first entry, which may be of another execution."""

        def record(execute: Execute) -> list[Done]:
            first_of_key: dict[str, Done] = {}
            for entry in sorted(done, key=lambda entry: entry.key):  # in a fixed order, as in `begin`
                execute(
                    "INSERT INTO epochfence_journal_done (topic_id, key, execution_id, payload, done_at_ms) "
                    "VALUES (:topic_id, :key, :execution_id, :payload, :now_ms) ON CONFLICT DO NOTHING",
                    {
                        "topic_id": self._topic_id,
                        "key": entry.key.encode(),
                        "execution_id": entry.execution_id,
                        "payload": entry.payload,
                        "now_ms": now_ms,
                    },
                )
                first = self._read_done(execute, entry.key)
                assert first is not None, "it was there, or was inserted"
                first_of_key[entry.key] = first
            return [first_of_key[entry.key] for entry in done]

        return self._store.run(record)

    def forget(self, done_before_ms: int) -> int:
        """Delete the keys that were done before this time. Returns their number."""
        statement = "DELETE FROM epochfence_journal_done WHERE topic_id = :topic_id AND done_at_ms < :before_ms"
        before = {"topic_id": self._topic_id, "before_ms": done_before_ms}
        return self._store.run(lambda execute: execute(statement, before).rowcount)

    def erase(self, entries: Sequence[str]) -> None:
        """Drop the payloads of these keys, because they may have personal data. The keys stay done."""
        statement = "UPDATE epochfence_journal_done SET payload = NULL WHERE topic_id = :topic_id AND key = :key"
        values = [{"topic_id": self._topic_id, "key": key.encode()} for key in sorted(entries)]
        self._store.run(lambda execute: [execute(statement, of_key) for of_key in values])

    def _read_done(self, execute: Execute, key: str) -> Done | None:
        """The entry of a key, or None if the key is not done."""
        rows = execute(
            "SELECT execution_id, payload FROM epochfence_journal_done WHERE topic_id = :topic_id AND key = :key",
            {"topic_id": self._topic_id, "key": key.encode()},
        ).fetchall()
        if not rows:
            return None
        return Done(key, rows[0][0], _bytes(rows[0][1]))


class Numbers:
    """Numbers that survive the process, each with a numeric key. They store a reader's next offsets."""

    def __init__(self, topic_id: str, reader: str) -> None:
        self._reader = {"topic_id": topic_id, "reader": reader}

    def read(self, execute: Execute) -> dict[int, int]:
        """The stored numbers by their keys: for a reader, partition -> next offset."""
        rows = execute(
            "SELECT partition_number, next_offset FROM epochfence_journal_positions "
            "WHERE topic_id = :topic_id AND reader = :reader",
            self._reader,
        )
        return dict(rows.fetchall())

    def write(self, execute: Execute, next_offsets: Mapping[int, int]) -> None:
        """Store these numbers in place of those with the same keys."""
        for number, next_offset in sorted(next_offsets.items()):
            execute(
                "INSERT INTO epochfence_journal_positions (topic_id, reader, partition_number, next_offset) "
                "VALUES (:topic_id, :reader, :number, :next_offset) "
                "ON CONFLICT (topic_id, reader, partition_number) DO UPDATE SET next_offset = excluded.next_offset",
                {**self._reader, "number": number, "next_offset": next_offset},
            )


def _key(start: Start) -> tuple[str, FenceToken]:
    """The call_id and the token, which identify a start."""
    return start.call_id, start.token


def _entry(row: Sequence[Any]) -> Entry:
    """The entry in a row of the statement `_ENTRY`."""
    call_id, incarnation, epoch, execution_id, owner, event_id, outcome, payload = row
    start = Start(bytes(call_id).decode(), FenceToken(incarnation, epoch), execution_id)
    answer = None
    if outcome is not None:
        answer = RecordedAnswer(event_id, Outcome(outcome), _bytes(payload))
    return Entry(start, owner, answer)


def _bytes(value: Any) -> bytes | None:
    """A binary column as bytes, or None. Some drivers give a memoryview."""
    if value is None:
        return None
    return bytes(value)


def _name(what: str, name: str) -> str:
    """Return the name if the database can store it. Raises UsageError, which calls it `what`."""
    if not name or "\0" in name:
        raise UsageError(f"the {what} of a journal is empty, or has a NUL in it")
    return name
