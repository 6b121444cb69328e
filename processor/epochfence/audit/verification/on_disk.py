"""Mappings that spill to temporary SQLite databases, so that a large log can be verified in bounded memory.

SQLite unlinks temporary files on creation, so they need no cleanup. Writes raise sqlite3.Error if the disk is full.
"""

import heapq
import pickle
import sqlite3
from collections import OrderedDict
from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any, NamedTuple, TypeVar

from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.partition import Partition, TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import NoLookup, OutputDecoder, encode_record

Key = TypeVar("Key", str, bytes)
Value = TypeVar("Value")

_CACHE_SIZE = 1_000


def _open_temp_db(*statements: str) -> sqlite3.Connection:
    db = sqlite3.connect("", isolation_level=None)
    for statement in ("PRAGMA journal_mode = OFF", "BEGIN", *statements):
        db.execute(statement)
    return db


class DiskDict(MutableMapping[Key, Value]):
    """An LRU cache that evicts to disk. Mutate a value only right after reading it, while it is still cached."""

    def __init__(self) -> None:
        self._cache: OrderedDict[Key, Value] = OrderedDict()
        self._db = _open_temp_db("CREATE TABLE evicted (key PRIMARY KEY, value)")

    def __getitem__(self, key: Key) -> Value:
        if key in self._cache:
            self._cache.move_to_end(key)
            return self._cache[key]
        rows = self._db.execute("SELECT value FROM evicted WHERE key = ?", (key,)).fetchall()
        if not rows:
            raise KeyError(key)
        value: Value = pickle.loads(rows[0][0])
        self[key] = value
        return value

    def __setitem__(self, key: Key, value: Value) -> None:
        if key not in self._cache:
            self._db.execute("DELETE FROM evicted WHERE key = ?", (key,))
        self._cache[key] = value
        if len(self._cache) > _CACHE_SIZE:
            evicted_key, evicted_value = self._cache.popitem(last=False)
            self._db.execute("INSERT INTO evicted VALUES (?, ?)", (evicted_key, pickle.dumps(evicted_value)))

    def __contains__(self, key: object) -> bool:
        return key in self._cache or bool(self._db.execute("SELECT 1 FROM evicted WHERE key = ?", (key,)).fetchall())

    def items(self) -> Iterator[tuple[Key, Value]]:  # type: ignore[override]
        """Leave each entry where it is. So do not read or change another entry meanwhile."""
        for key, value in self._db.execute("SELECT key, value FROM evicted"):
            yield key, pickle.loads(value)
        yield from self._cache.items()

    def __delitem__(self, key: Key) -> None:
        self[key]  # moves the entry into the cache, or raises KeyError
        del self._cache[key]

    def __len__(self) -> int:
        return len(self._cache) + int(self._db.execute("SELECT count(*) FROM evicted").fetchone()[0])

    def __iter__(self) -> Iterator[Key]:
        """Iterate over a copy of the keys, because reading values moves entries between cache and disk."""
        keys_db = _open_temp_db("CREATE TABLE keys (key)")
        keys_db.executemany("INSERT INTO keys VALUES (?)", self._db.execute("SELECT key FROM evicted"))
        keys_db.executemany("INSERT INTO keys VALUES (?)", ((key,) for key in self._cache))
        return (key for (key,) in keys_db.execute("SELECT key FROM keys"))


def create_mapping(on_disk: bool) -> MutableMapping[Any, Any]:
    return DiskDict[str, Any]() if on_disk else {}


class ReplayedTable(NamedTuple):
    """A partition's `epoch-table` at `checkpoint`. `rows` has (key, value), oldest change first, and is single-use."""

    partition: int
    checkpoint: Checkpoint
    rows: Iterator[tuple[bytes, bytes]]


class ReplayedCalls(Mapping[str, CallRecord]):
    """A replayed partition's records, by key. Ledgers (lists that clients append to) are stored like calls.

    With `on_disk`, the partition keeps only open calls in memory. Closed ones are stored here, and it reads them back
    through `get_record` and `list_closed_before`.
    """

    def __init__(self, partition: Partition, on_disk: bool) -> None:
        self._partition = partition
        self._db = None
        self._decoder = OutputDecoder(NoLookup())
        if on_disk:
            self._db = _open_temp_db(
                "CREATE TABLE closed (key BLOB PRIMARY KEY, closed_at_ms INTEGER, seq INTEGER, value BLOB)",
                "CREATE INDEX by_time ON closed (closed_at_ms)",
            )
            partition.attach_closed_store(self)

    def _execute(self, statement: str, *values: object) -> Iterator[Any]:
        return iter(()) if self._db is None else self._db.execute(statement, values)

    def get_record(self, call_id: str) -> CallRecord | None:
        rows = list(self._execute("SELECT value FROM closed WHERE key = ?", call_id.encode()))
        return self._decoder.decode_record(rows[0][0]) if rows else None

    def list_closed_before(self, before_ms: int) -> list[tuple[int, str]]:
        """Return (closed_at_ms, call_id) for the stored calls that closed before `before_ms`, oldest first."""
        rows = self._execute("SELECT closed_at_ms, key FROM closed WHERE closed_at_ms < ? ORDER BY 1", before_ms)
        return [(closed_at_ms, key.decode()) for closed_at_ms, key in rows]

    def commit(self, changes: TableChanges) -> None:
        """Store the calls that a transaction closed, and delete those that it reopened or expired."""
        if self._db is not None:
            deleted = [(call_id.encode(),) for call_id in changes.expired]
            closed = []
            for call_id, record in changes.changed.items():
                if record.closed_at_ms is None:
                    deleted.append((call_id.encode(),))
                else:
                    closed.append((call_id.encode(), record.closed_at_ms, record.seq, encode_record(record)))
            self._db.executemany("DELETE FROM closed WHERE key = ?", deleted)
            self._db.executemany("INSERT OR REPLACE INTO closed VALUES (?, ?, ?, ?)", closed)
        self._partition.commit()

    def _delete(self, call_id: str) -> None:
        self._execute("DELETE FROM closed WHERE key = ?", call_id.encode())

    def drop_call(self, call_id: str) -> None:
        """Remove a call between two transactions."""
        self._partition.calls.pop(call_id, None)
        self._delete(call_id)

    def drop_ledger(self, key: str) -> None:
        self._partition.drop_ledger(key)
        self._delete(key)

    def iter_rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the encoded records with their keys, oldest change first. Call this only between two transactions."""
        records = sorted(self._partition.calls.values(), key=lambda record: record.seq)
        in_memory = ((record.seq, record.call_id.encode(), encode_record(record)) for record in records)
        for _, key, value in heapq.merge(in_memory, self._execute("SELECT seq, key, value FROM closed ORDER BY seq")):
            yield key, value

    def __getitem__(self, call_id: str) -> CallRecord:
        if (record := self._partition.get_record(call_id)) is None:
            raise KeyError(call_id)
        return record

    def __iter__(self) -> Iterator[str]:
        """Iterate over the keys. Call this only between two transactions."""
        yield from self._partition.calls
        yield from (key.decode() for (key,) in self._execute("SELECT key FROM closed"))

    def __len__(self) -> int:
        return sum(1 for _ in self)
