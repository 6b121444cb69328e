"""Mappings that spill to temporary SQLite databases, so that a large log can be verified in bounded memory.

SQLite unlinks temporary files on creation, so they need no cleanup. Writes raise sqlite3.Error if the disk is full.
"""

import pickle
import sqlite3
from collections import OrderedDict
from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any, TypeVar

from epochfence.protocol.partition import Partition, TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import NoLookup, OutputDecoder, encode_record

Key = TypeVar("Key", str, bytes)
Value = TypeVar("Value")

_IN_MEMORY = 1_000


def _temporary(*statements: str) -> sqlite3.Connection:
    db = sqlite3.connect("", isolation_level=None)
    for statement in ("PRAGMA journal_mode = OFF", "BEGIN", *statements):
        db.execute(statement)
    return db


class DiskDict(MutableMapping[Key, Value]):
    """An LRU cache that evicts to disk. Mutate a value only right after reading it, while it is still cached."""

    def __init__(self) -> None:
        self._newest: OrderedDict[Key, Value] = OrderedDict()
        self._db = _temporary("CREATE TABLE older (key PRIMARY KEY, value)")

    def __getitem__(self, key: Key) -> Value:
        if key in self._newest:
            self._newest.move_to_end(key)
            return self._newest[key]
        for (stored,) in self._db.execute("SELECT value FROM older WHERE key = ?", (key,)).fetchall():
            value: Value = pickle.loads(stored)
            self[key] = value
            return value
        raise KeyError(key)

    def __setitem__(self, key: Key, value: Value) -> None:
        if key not in self._newest:
            self._db.execute("DELETE FROM older WHERE key = ?", (key,))
        self._newest[key] = value
        if len(self._newest) > _IN_MEMORY:
            oldest, its_value = self._newest.popitem(last=False)
            self._db.execute("INSERT INTO older VALUES (?, ?)", (oldest, pickle.dumps(its_value)))

    def __delitem__(self, key: Key) -> None:
        # Move the entry into the cache, or raise KeyError.
        self[key]
        del self._newest[key]

    def __len__(self) -> int:
        return len(self._newest) + int(self._db.execute("SELECT count(*) FROM older").fetchone()[0])

    def __iter__(self) -> Iterator[Key]:
        """Iterate over a copy of the keys, because reading values moves entries between cache and disk."""
        keys = _temporary("CREATE TABLE keys (key)")
        keys.executemany("INSERT INTO keys VALUES (?)", self._db.execute("SELECT key FROM older"))
        keys.executemany("INSERT INTO keys VALUES (?)", zip(self._newest))
        return (key for (key,) in keys.execute("SELECT key FROM keys"))


def new_dict(on_disk: bool) -> MutableMapping[Any, Any]:
    if on_disk:
        return DiskDict[str, Any]()
    return {}


class FoldedCalls(Mapping[str, CallRecord]):
    """The call and ledger records that replaying a partition has produced, by key.

    With `on_disk`, the partition also uses this object as its `ClosedCallStore`.
    """

    def __init__(self, partition: Partition, on_disk: bool) -> None:
        self._partition = partition
        self._db = None
        self._decoder = OutputDecoder(NoLookup())
        if on_disk:
            self._db = _temporary(
                "CREATE TABLE closed (key BLOB PRIMARY KEY, closed_at_ms INTEGER, value BLOB)",
                "CREATE INDEX by_time ON closed (closed_at_ms)",
            )
            partition.keep_closed_in(self)

    def _rows(self, statement: str, *values: object) -> Iterator[Any]:
        if self._db is None:
            return iter(())
        return self._db.execute(statement, values)

    def recall(self, call_id: str) -> CallRecord | None:
        """Load a closed call from disk, or return None."""
        rows = list(self._rows("SELECT value FROM closed WHERE key = ?", call_id.encode()))
        if not rows:
            return None
        return self._decoder.record(rows[0][0])

    def due(self, before_ms: int) -> list[tuple[int, str]]:
        """Return (closed_at_ms, call_id) for the stored calls that closed before `before_ms`, oldest first."""
        rows = self._rows("SELECT closed_at_ms, key FROM closed WHERE closed_at_ms < ? ORDER BY 1", before_ms)
        return [(closed_at_ms, key.decode()) for closed_at_ms, key in rows]

    def commit(self, ended: TableChanges) -> None:
        if self._db is not None:
            self._store(ended)
        self._partition.commit()

    def _store(self, ended: TableChanges) -> None:
        """Store the calls that a transaction closed, and delete those that it reopened or expired."""
        for call_id in (*ended.forgotten, *ended.changed):
            record = ended.changed.get(call_id)
            if record is None or record.closed_at_ms is None:
                self._delete(call_id)
            else:
                row = call_id.encode(), record.closed_at_ms, encode_record(record)
                self._rows("INSERT OR REPLACE INTO closed VALUES (?, ?, ?)", *row)

    def _delete(self, call_id: str) -> None:
        self._rows("DELETE FROM closed WHERE key = ?", call_id.encode())

    def drop_call(self, call_id: str) -> None:
        """Remove a call between two transactions."""
        self._partition.calls.pop(call_id, None)
        self._delete(call_id)

    def drop_ledger(self, key: str) -> None:
        """Remove a ledger between two transactions, from memory and from disk."""
        self._partition.drop_ledger(key)
        self._delete(key)

    def __getitem__(self, call_id: str) -> CallRecord:
        if (record := self._partition.record(call_id)) is None:
            raise KeyError(call_id)
        return record

    def __iter__(self) -> Iterator[str]:
        """Iterate over the keys. Call this only between two transactions."""
        yield from self._partition.calls
        yield from (key.decode() for (key,) in self._rows("SELECT key FROM closed"))

    def __len__(self) -> int:
        return sum(1 for _ in self)
