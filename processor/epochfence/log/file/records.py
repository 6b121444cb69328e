"""Read, compress and archive the event and decision records of a SQLite log.

As in Git, a record is either *loose* or *packed*. New records are loose: one row each in a table such as
`tool-calls-0`. Older ones are compressed into packs (packs.py), the rows of `tool-calls-0-packs`. File format 1 has no
packs. A `Row` is (offset, timestamp_ms, key, value).

Packing works in *batches*. A batch covers complete transactions and their events, with one pack per topic. Packed
decisions store back-references to event bytes in the same batch.

Archiving advances a partition's start offset. Earlier records that are still needed remain as loose rows.

In the SQL, a pack's `round` is its batch id and `marks` holds its key hashes. The table `about` holds metadata.
"""

import sqlite3
import struct
import zlib
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from operator import itemgetter
from typing import Final, NamedTuple

from epochfence.errors import LogError
from epochfence.log.file import packs
from epochfence.log.file.packs import BackReference, Row
from epochfence.log.file.sqlite_fork_lock import sqlite_fork_guard
from epochfence.system.bounded_dict import BoundedDict
from epochfence.wire.schemas import INPUT_TOPICS

PACKED_TOPICS = (*INPUT_TOPICS, "decisions")
PACKS_FORMAT = 2  # the first format with packs
PACK_BYTES = 128 << 10
"""The minimum total size of the decisions in a batch."""
MAX_OFFSET = 1 << 62
_MAX_READ_RECORDS = 5_000
_MAX_READ_BYTES = 4 << 20
"""Keeps read transactions short, because the WAL grows while one is open."""
_PACK_CACHE_SIZE = 6
_POINT_READS_BEFORE_CACHING = 1
_SKIP_BATCH_SIZE = 32
"""Packs that a search checks per transaction. One transaction per pack would cost more than the search itself."""
# Indexes into a Row.
_OFFSET: Final = 0
_TIMESTAMP: Final = 1
_KEY: Final = 2
_VALUE: Final = 3
_ROW_OFFSET = itemgetter(_OFFSET)

InputOffsetsParser = Callable[[bytes], Sequence[int] | None]
"""Returns each input topic's next offset if an encoded decision has a checkpoint (ends a transaction), else None."""


class _Pack(NamedTuple):
    """The index entry of the pack that holds offsets [start, end)."""

    start: int
    end: int
    key_hashes: bytes


class RecordStore:
    """Uniform access to loose and packed records. Writes need an open transaction.

    Raises sqlite3 errors, including DatabaseError for a corrupt pack.
    """

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._has_packs = False
        self._pack_cache: BoundedDict[tuple[str, int, _Pack], list[Row]] = BoundedDict(_PACK_CACHE_SIZE)
        """An LRU cache of decoded packs, which are immutable."""
        self._recent_point_reads = deque[tuple[str, int, int]](maxlen=_POINT_READS_BEFORE_CACHING * _PACK_CACHE_SIZE)

    @contextmanager
    def read_transaction(self) -> Iterator[None]:
        """Read from one snapshot, since the processor may pack a record between two statements."""
        with sqlite_fork_guard:
            owns_transaction = not self._db.in_transaction
            if owns_transaction:
                self._db.execute("BEGIN")
            try:
                if not self._has_packs:
                    self._has_packs = self._db.execute("PRAGMA user_version").fetchone()[0] >= PACKS_FORMAT
                yield
            finally:
                if owns_transaction and self._db.in_transaction:
                    self._db.execute("COMMIT")

    @property
    def has_packs(self) -> bool:
        """Whether the file has format 2 or later. Only True is cached, as another process may upgrade the file."""
        if not self._has_packs:
            with self.read_transaction():
                pass  # starting a transaction refreshes `_has_packs`
        return self._has_packs

    def _is_packed(self, topic: str) -> bool:
        return self._has_packs and topic in PACKED_TOPICS

    def _get_time_column(self, topic: str) -> str:
        return "time_ms" if self._has_packs and topic != "schemas" else "timestamp_ms"  # renamed in format 2

    # ---- reading ----------------------------------------------------------------------------------------------------

    def end_offset(self, topic: str, partition: int) -> int:
        with self.read_transaction():
            sql = f'SELECT ifnull(max("offset") + 1, 0) FROM "{topic}-{partition}"'
            (loose_end,) = self._db.execute(sql).fetchone()
            return max(int(loose_end), self._packed_end_offset(topic, partition))

    def start_offset(self, topic: str, partition: int) -> int:
        with self.read_transaction():
            key = _start_offset_key(topic, partition)
            stored = self._db.execute("SELECT value FROM about WHERE name = ?", (key,)).fetchall()
            return int(stored[0][0]) if stored else 0

    def _packed_end_offset(self, topic: str, partition: int) -> int:
        if not self._is_packed(topic):
            return 0
        end = self._db.execute(f'SELECT max("end") FROM "{topic}-{partition}-packs"').fetchone()[0]
        return self.start_offset(topic, partition) if end is None else int(end)

    def read_rows(
        self,
        topic: str,
        partition: int,
        start: int,
        end: int,
        keys: Collection[bytes] | None = None,
        substrings: Collection[bytes] | None = None,
        *,
        fail_if_archived: bool = False,
    ) -> Iterator[Row]:
        """Yield the records in [start, end), optionally filtered by `keys` or by `substrings` of the value.

        With `fail_if_archived`, raise LogError if any part of the range is archived.
        """
        condition = _SearchCondition(keys, substrings)
        # Each pass reads one pack or a run of loose rows, and yields them only after its transaction has ended.
        while start < end:
            with self.read_transaction():
                if fail_if_archived and start < self.start_offset(topic, partition):
                    raise already_archived_error(topic, partition, start)
                pack = self._find_pack(topic, partition, start)
                if pack is None or start < pack.start:
                    loose_end = min(end, pack.start if pack else MAX_OFFSET)
                    in_range, start = self._read_loose(topic, partition, start, loose_end, condition)
                else:
                    in_range, start = self._read_packed(topic, partition, pack, start, end, condition)
            if keys is None and substrings is None:
                yield from in_range
            else:
                yield from filter(condition.matches, in_range)

    def read_newest_first(self, topic: str, partition: int, key: bytes, end: int) -> Iterator[Row]:
        """Yield the records with this key before offset `end`, newest first."""
        end = min(end, self.end_offset(topic, partition))
        step = 1_000
        while end > 0:
            start = max(0, end - step)
            yield from reversed(list(self.read_rows(topic, partition, start, end, [key])))
            end = start
            step *= 2

    def read_value(self, topic: str, partition: int, offset: int) -> bytes | None:
        """Return one record's value, or None. Tries the loose table first, the usual case on this hot path."""
        with sqlite_fork_guard:
            loose = self._db.execute(f'SELECT * FROM "{topic}-{partition}" WHERE "offset" = ?', (offset,)).fetchall()
        rows = loose or self.read_rows(topic, partition, offset, offset + 1)
        return next((value for _, _, _, value in rows), None)

    def get_cached_value(self, topic: str, partition: int, offset: int) -> bytes | None:
        """Return a record's value if its pack is cached, which needs no query. It may have been archived since."""
        for (cached_topic, cached_partition, pack), rows in reversed(self._pack_cache.items()):
            if pack.start <= offset < pack.end and cached_partition == partition and cached_topic == topic:
                index = bisect_left(rows, offset, key=_ROW_OFFSET)
                return rows[index][_VALUE] if index < len(rows) and rows[index][_OFFSET] == offset else None
        return None

    def read_referenced_event(self, partition: int, backref: BackReference) -> bytes:
        topic = INPUT_TOPICS[backref.topic_index]
        value = self.read_value(topic, partition, backref.offset)
        if value is None or len(value) < backref.start + backref.length:
            location = f"{topic}[{partition}]@{backref.offset}"
            raise sqlite3.DatabaseError(f"{location} is missing, and has the body of another row")
        return value

    def find_offset_by_time(self, topic: str, partition: int, timestamp_ms: int) -> int:
        """Return the first offset at or after this timestamp, or the end offset if there is none."""
        with self.read_transaction():
            column = self._get_time_column(topic)
            sql = f'SELECT "offset" FROM "{topic}-{partition}" WHERE "offset" >= ? AND {column} >= ? ORDER BY 1 LIMIT 1'
            earliest = self.start_offset(topic, partition)
            offsets = [offset for (offset,) in self._db.execute(sql, (earliest, timestamp_ms))]
            if self._is_packed(topic):
                sql = f'SELECT start, "end" FROM "{topic}-{partition}-packs" WHERE newest_ms >= ? ORDER BY 2 LIMIT 1'
                for start, end in self._db.execute(sql, (timestamp_ms,)).fetchall():
                    rows = self.read_rows(topic, partition, start, end)
                    offsets += (offset for offset, written_ms, _, _ in rows if written_ms >= timestamp_ms)
            return int(min(offsets)) if offsets else self.end_offset(topic, partition)

    def _read_loose(
        self, topic: str, partition: int, start: int, end: int, condition: "_SearchCondition"
    ) -> tuple[list[Row], int]:
        """Return a bounded number of loose records, and the offset to continue from."""
        # An edit by hand can store text, which an audit must report like any other change.
        columns = f'"offset", {self._get_time_column(topic)}, CAST("key" AS BLOB), CAST(value AS BLOB)'
        where = f'"offset" >= ? AND "offset" < ? {condition.sql}'
        sql = f'SELECT {columns} FROM "{topic}-{partition}" WHERE {where} ORDER BY 1'
        rows = []
        size = 0
        cursor = self._db.execute(sql, (start, end, *condition.parameters))
        for row in cursor:
            rows.append(row)
            size += len(row[_VALUE] or b"")
            if len(rows) >= _MAX_READ_RECORDS or size >= _MAX_READ_BYTES:
                end = row[_OFFSET] + 1
                break
        cursor.close()
        return rows, end

    def _read_packed(
        self, topic: str, partition: int, pack: _Pack, start: int, end: int, condition: "_SearchCondition"
    ) -> tuple[list[Row], int]:
        """Return the records of the next pack that may match, and the offset to continue from."""
        pack, may_match = self._skip_to_candidate(topic, partition, pack, end, condition)
        if not may_match:
            return [], pack.end
        rows = self._read_pack(topic, partition, pack, condition.keys, only_offset=start if end == start + 1 else None)
        return rows[bisect_left(rows, start, key=_ROW_OFFSET) : bisect_left(rows, end, key=_ROW_OFFSET)], pack.end

    def _find_pack(self, topic: str, partition: int, offset: int) -> _Pack | None:
        """Return the pack that contains this offset, or else the next one."""
        if not self._is_packed(topic):
            return None
        statement = f'SELECT start, "end", marks FROM "{topic}-{partition}-packs" WHERE "end" > ? ORDER BY 2 LIMIT 1'
        return next(map(_Pack._make, self._db.execute(statement, (offset,)).fetchall()), None)

    def _skip_to_candidate(
        self, topic: str, partition: int, pack: _Pack, end: int, condition: "_SearchCondition"
    ) -> tuple[_Pack, bool]:
        """Scan forward from `pack`. Return (first pack that may match, True) or (last pack checked, False)."""
        if self._may_match(topic, partition, pack, condition):
            return pack, True
        statement = f'SELECT start, "end", marks FROM "{topic}-{partition}-packs" WHERE "end" > ? ORDER BY 2 LIMIT ?'
        for next_pack in map(_Pack._make, self._db.execute(statement, (pack.end, _SKIP_BATCH_SIZE)).fetchall()):
            if next_pack.start != pack.end or next_pack.start >= end:
                break
            pack = next_pack
            if self._may_match(topic, partition, pack, condition):
                return pack, True
        return pack, False

    def _may_match(self, topic: str, partition: int, pack: _Pack, condition: "_SearchCondition") -> bool:
        if condition.key_hashes is not None:
            return packs.may_contain_keys(pack.key_hashes, condition.key_hashes)
        # A decision's matching bytes may have been replaced by a back-reference.
        if condition.substrings is None or topic == "decisions":
            return True
        data = self._read_pack_data(topic, partition, pack)
        return any(substring in data for substring in condition.substrings)

    def _read_pack_data(self, topic: str, partition: int, pack: _Pack) -> bytes:
        statement = f'SELECT data FROM "{topic}-{partition}-packs" WHERE "end" = ?'
        try:
            return zlib.decompress(self._db.execute(statement, (pack.end,)).fetchone()[0])
        except (zlib.error, TypeError):
            raise _corrupt_pack_error(topic, partition, pack) from None

    def _read_pack(
        self, topic: str, partition: int, pack: _Pack, keys: set[bytes] | None = None, only_offset: int | None = None
    ) -> list[Row]:
        """Return a pack's records. `keys` and `only_offset` are hints to decode less; callers must still filter."""
        rows = self._pack_cache.pop((topic, partition, pack), None)
        if rows is None:
            if only_offset is not None and self._add_point_read(topic, partition, pack) > _POINT_READS_BEFORE_CACHING:
                only_offset = None  # the pack is read often, so decode and cache all of it
            rows = self._decode_pack(topic, partition, pack, keys, only_offset)
            if keys is not None or only_offset is not None:
                return rows  # only complete packs are cached
        self._pack_cache[topic, partition, pack] = rows
        return rows

    def _add_point_read(self, topic: str, partition: int, pack: _Pack) -> int:
        """Record a read of a single record, and return how many this pack has had recently."""
        pack_id = (topic, partition, pack.end)
        self._recent_point_reads.append(pack_id)
        return self._recent_point_reads.count(pack_id)

    def _decode_pack(
        self, topic: str, partition: int, pack: _Pack, keys: set[bytes] | None, only_offset: int | None
    ) -> list[Row]:
        is_partial = keys is not None or only_offset is not None
        read_single_event = partial(self.read_referenced_event, partition)
        read_event = read_single_event if is_partial else self._make_event_reader(partition)
        try:
            return packs.decode_pack(self._read_pack_data(topic, partition, pack), read_event, keys, only_offset)
        except (struct.error, IndexError):
            raise _corrupt_pack_error(topic, partition, pack) from None

    def _make_event_reader(self, partition: int) -> Callable[[BackReference], bytes]:
        """Return a back-reference resolver for one batch, which decodes each event pack only once."""
        events_by_topic: dict[int, dict[int, bytes]] = {}

        def read_event(backref: BackReference) -> bytes:
            if backref.topic_index not in events_by_topic:
                topic = INPUT_TOPICS[backref.topic_index]
                pack = self._find_pack(topic, partition, backref.offset)
                rows = [] if pack is None else self._read_pack(topic, partition, pack)
                events_by_topic[backref.topic_index] = {offset: value for offset, _, _, value in rows}
            event = events_by_topic[backref.topic_index].get(backref.offset)
            return event or self.read_referenced_event(partition, backref)

        return read_event

    # ---- packing ----------------------------------------------------------------------------------------------------

    def create_pack_tables(self, partition: int) -> None:
        """A batch's id (`round`) is the end offset of its decisions."""
        for topic in PACKED_TOPICS:
            self._db.execute(
                f'CREATE TABLE "{topic}-{partition}-packs" ("end" INTEGER PRIMARY KEY, start INTEGER NOT NULL, '
                "round INTEGER NOT NULL, newest_ms INTEGER NOT NULL, marks BLOB NOT NULL, data BLOB NOT NULL)"
            )

    def pack(self, partition: int, parse_input_offsets: InputOffsetsParser) -> bool:
        """Pack one batch of the oldest loose records. Return False if there are too few."""
        with self.read_transaction():
            if not self._has_packs:
                return False
            decisions = []
            size = 0
            input_ends = None
            statement = f'SELECT * FROM "decisions-{partition}" WHERE "offset" >= ? ORDER BY 1'
            cursor = self._db.execute(statement, (self._packed_end_offset("decisions", partition),))
            for row in cursor:
                decisions.append(row)
                size += len(row[_VALUE] or b"")
                if size >= PACK_BYTES and (input_ends := parse_input_offsets(row[_VALUE])) is not None:
                    break
            cursor.close()
            if input_ends is None:
                return False
            events_by_topic = [
                list(self.read_rows(topic, partition, self._packed_end_offset(topic, partition), end))
                for topic, end in zip(INPUT_TOPICS, input_ends, strict=True)
            ]
            self._write_batch(partition, decisions[-1][_OFFSET] + 1, decisions, events_by_topic)
            return True

    def _write_batch(
        self, partition: int, batch_id: int, decisions: list[Row], events_by_topic: list[list[Row]]
    ) -> None:
        if decisions:
            backrefs = packs.find_backrefs(decisions, events_by_topic)
            self._write_pack("decisions", partition, batch_id, decisions, backrefs)
        for topic, rows in zip(INPUT_TOPICS, events_by_topic, strict=True):
            if rows:
                self._write_pack(topic, partition, batch_id, rows, backrefs={})

    def _write_pack(
        self, topic: str, partition: int, batch_id: int, rows: list[Row], backrefs: dict[int, BackReference]
    ) -> None:
        start = rows[0][_OFFSET]
        end = rows[-1][_OFFSET] + 1
        key_hashes = packs.encode_key_hashes(packs.hash_keys({row[_KEY] for row in rows}))
        newest_ms = max(row[_TIMESTAMP] for row in rows)
        columns = end, start, batch_id, newest_ms, key_hashes, packs.encode_pack(rows, backrefs)
        self._db.execute(f'INSERT INTO "{topic}-{partition}-packs" VALUES (?, ?, ?, ?, ?, ?)', columns)
        self._db.execute(f'DELETE FROM "{topic}-{partition}" WHERE "offset" >= ? AND "offset" < ?', (start, end))

    # ---- archiving --------------------------------------------------------------------------------------------------

    def drop_before(self, partition: int, ends: Mapping[str, int], is_needed: Callable[[str, Row], bool]) -> None:
        """Advance each topic's start offset to `ends[topic]`, deleting earlier records unless `is_needed`."""
        execute = self._db.execute
        last_batch_id = 0  # the newest batch that holds a record to drop
        for topic, end in ends.items():
            statement = f'SELECT round FROM "{topic}-{partition}-packs" WHERE start < ? ORDER BY "end" DESC LIMIT 1'
            last_batch_id = max([last_batch_id, *(batch_id for (batch_id,) in execute(statement, (end,)))])
        # Unpack every affected batch completely and repack the remainder, so that no back-reference dangles. Decisions
        # go first, while the events that they refer to still exist.
        rows_to_repack: dict[str, list[Row]] = {}
        for topic in reversed(PACKED_TOPICS):
            table = f'"{topic}-{partition}-packs"'
            start = self.start_offset(topic, partition)
            new_start = ends[topic]
            [(batch_end,)] = execute(f'SELECT ifnull(max("end"), 0) FROM {table} WHERE round <= ?', (last_batch_id,))
            end = max(new_start, batch_end)
            retained = [row for row in self.read_rows(topic, partition, start, new_start) if is_needed(topic, row)]
            rows_to_repack[topic] = list(self.read_rows(topic, partition, new_start, end))
            execute(f"DELETE FROM {table} WHERE round <= ?", (last_batch_id,))
            execute(f'DELETE FROM "{topic}-{partition}" WHERE "offset" >= ? AND "offset" < ?', (start, end))
            self._db.executemany(f'INSERT INTO "{topic}-{partition}" VALUES (?, ?, ?, ?)', retained)
            execute("INSERT OR REPLACE INTO about VALUES (?, ?)", (_start_offset_key(topic, partition), str(new_start)))
        events_by_topic = [rows_to_repack[topic] for topic in INPUT_TOPICS]
        self._write_batch(partition, last_batch_id, rows_to_repack["decisions"], events_by_topic)

    def invalidate_caches(self) -> None:
        """Call after a rollback, which may have reverted a pack or a format upgrade."""
        self._pack_cache.clear()
        self._has_packs = False


class _SearchCondition:
    """A key or substring filter, in forms for both SQL and packs."""

    _MAX_SQL_PARAMETERS = 30_000
    """SQLite allows 32,766 parameters per statement."""

    def __init__(self, keys: Collection[bytes] | None, substrings: Collection[bytes] | None) -> None:
        self.keys = None if keys is None else set(keys)
        self.substrings = substrings
        self.key_hashes = None if keys is None else packs.hash_keys(keys)
        self.sql = ""
        self.parameters = list[bytes]()
        if keys is not None and len(keys) <= self._MAX_SQL_PARAMETERS:
            self.sql = f'AND "key" IN ({", ".join("?" * len(keys))})'
            self.parameters = list(keys)
        elif substrings:
            self.sql = f"AND ({' OR '.join(['instr(value, ?)'] * len(substrings))})"
            self.parameters = list(substrings)

    def matches(self, row: Row) -> bool:
        if self.keys is not None:
            return row[_KEY] in self.keys
        return any(substring in (row[_VALUE] or b"") for substring in self.substrings or ())


def already_archived_error(topic: str, partition: int, offset: int) -> LogError:
    return LogError(f"{topic}[{partition}]@{offset} is archived, and this program has not read it yet: start it again")


def _start_offset_key(topic: str, partition: int) -> str:
    return f"begin of {topic}-{partition}"


def _corrupt_pack_error(topic: str, partition: int, pack: _Pack) -> sqlite3.DatabaseError:
    return sqlite3.DatabaseError(f"{topic}[{partition}] cannot be read from offset {pack.start} to {pack.end - 1}")
