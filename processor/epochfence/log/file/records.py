"""Read, compress and archive the event and decision records of a SQLite log.

As in Git, a record is either *loose* or *packed*. New records are loose: one row each in a table such as
`tool-calls-0`. Older ones are compressed into packs (packs.py), the rows of `tool-calls-0-packs`. File format 1 has no
packs. A `Row` is (offset, timestamp_ms, key, value).

Packing works in *batches*. A batch covers complete transactions and their events, with one pack per topic. Packed
decisions store back-references to event bytes in the same batch.

Archiving advances a partition's start offset. Earlier records that are still needed remain as loose rows.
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
from typing import NamedTuple

from epochfence.errors import LogError
from epochfence.log.file import packs
from epochfence.log.file.packs import Loan, Row
from epochfence.log.file.sqlite_fork_lock import sqlite_use
from epochfence.system.bounded_dict import BoundedDict
from epochfence.wire.schemas import INPUT_TOPICS

PACKED_TOPICS = (*INPUT_TOPICS, "decisions")
PACKS_FORMAT = 2
"""The first format with packs."""
PACK_BYTES = 128 << 10
"""The minimum total size of the decisions in a batch."""
ALL = 1 << 62
_MOST_RECORDS = 5_000
_MOST_BYTES = 4 << 20
"""Keeps read transactions short, because the WAL grows while one is open."""
_PACKS_HELD = 6
_GLANCES = 3
_PACKS_SKIPPED = 32
"""Packs that a search checks per transaction. One transaction per pack would cost more than the search itself."""
_OFFSET = itemgetter(0)

InputEnds = Callable[[bytes], Sequence[int] | None]
"""Returns each input topic's next offset if an encoded decision has a checkpoint (ends a transaction), else None."""


class _Pack(NamedTuple):
    """The index entry of the pack that holds offsets [start, end)."""

    start: int
    end: int
    marks: bytes


class Records:
    """Uniform access to loose and packed records. Writes need an open transaction.

    Raises sqlite3 errors, including DatabaseError for a corrupt pack.
    """

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._has_packs = False
        self._held: BoundedDict[tuple[str, int, _Pack], list[Row]] = BoundedDict(_PACKS_HELD)
        """An LRU cache of decoded packs, which are immutable."""
        self._glanced: deque[tuple[str, int, int]] = deque(maxlen=_GLANCES * _PACKS_HELD)
        """(topic, partition, pack end) of recent single-record reads, to detect packs worth caching."""

    @contextmanager
    def one_moment(self) -> Iterator[None]:
        """Read from one snapshot, since the processor may pack a record between two statements."""
        with sqlite_use:
            is_ours = not self._db.in_transaction
            if is_ours:
                self._db.execute("BEGIN")
            try:
                if not self._has_packs:
                    self._has_packs = self._db.execute("PRAGMA user_version").fetchone()[0] >= PACKS_FORMAT
                yield
            finally:
                if is_ours and self._db.in_transaction:
                    self._db.execute("COMMIT")

    @property
    def has_packs(self) -> bool:
        """Whether the file has format 2 or later. Only True is cached, as another process may upgrade the file."""
        if not self._has_packs:
            with self.one_moment():
                pass
        return self._has_packs

    def _is_packed(self, topic: str) -> bool:
        return self._has_packs and topic in PACKED_TOPICS

    # ---- reading ----------------------------------------------------------------------------------------------------

    def end(self, topic: str, number: int) -> int:
        """Return the offset after the newest record."""
        with self.one_moment():
            loose = self._db.execute(f'SELECT ifnull(max("offset") + 1, 0) FROM "{topic}-{number}"').fetchone()[0]
            return max(int(loose), self._packed_to(topic, number))

    def begin(self, topic: str, number: int) -> int:
        """Return the first offset that is not archived."""
        with self.one_moment():
            noted = self._db.execute("SELECT value FROM about WHERE name = ?", (_begin_note(topic, number),)).fetchall()
            if not noted:
                return 0
            return int(noted[0][0])

    def _packed_to(self, topic: str, number: int) -> int:
        if not self._is_packed(topic):
            return 0
        end = self._db.execute(f'SELECT max("end") FROM "{topic}-{number}-packs"').fetchone()[0]
        if end is None:
            return self.begin(topic, number)
        return int(end)

    def rows(
        self,
        topic: str,
        number: int,
        start: int,
        end: int,
        keys: Collection[bytes] | None = None,
        parts: Collection[bytes] | None = None,
        *,
        whole: bool = False,
    ) -> Iterator[Row]:
        """Yield the records in [start, end), optionally filtered by `keys` or by `substrings` of the value.

        With `fail_if_archived`, raise LogError if any part of the range is archived.
        """
        wanted = _SearchCondition(keys, parts)
        while start < end:
            with self.one_moment():
                if whole and start < self.begin(topic, number):
                    raise archived_meanwhile(topic, number, start)
                pack = self._pack_after(topic, number, start)
                if pack is None or start < pack.start:
                    in_range, start = self._loose(topic, number, start, min(end, pack.start if pack else ALL), wanted)
                else:
                    pack, may_have = self._skip_from(topic, number, pack, end, wanted)
                    only = start if end == start + 1 else None
                    rows = self._in_pack(topic, number, pack, wanted.keys, only) if may_have else []
                    in_range = rows[bisect_left(rows, start, key=_OFFSET) : bisect_left(rows, end, key=_OFFSET)]
                    start = pack.end
            if keys is None and parts is None:
                yield from in_range
            else:
                yield from filter(wanted.takes, in_range)

    def newest_first(self, topic: str, number: int, key: bytes, end: int) -> Iterator[Row]:
        """Yield the records with this key before offset `end`, newest first."""
        end = min(end, self.end(topic, number))
        step = 1_000
        while end > 0:
            start = max(0, end - step)
            yield from reversed(list(self.rows(topic, number, start, end, [key])))
            end = start
            step = 2 * step

    def value_at(self, topic: str, number: int, offset: int) -> bytes | None:
        """Return one record's value, or None. Tries the loose table first, the usual case on this hot path."""
        with sqlite_use:
            loose = self._db.execute(f'SELECT * FROM "{topic}-{number}" WHERE "offset" = ?', (offset,)).fetchall()
        return next((row[3] for row in loose or self.rows(topic, number, offset, offset + 1)), None)

    def event_of(self, number: int, loan: Loan) -> bytes:
        topic = INPUT_TOPICS[loan.input]
        value = self.value_at(topic, number, loan.offset)
        if value is None or len(value) < loan.start + loan.length:
            raise sqlite3.DatabaseError(f"{topic}[{number}]@{loan.offset} is missing, and has the body of another row")
        return value

    def since(self, topic: str, number: int, timestamp_ms: int) -> int:
        """Return the first offset at or after this timestamp, or the end offset if there is none."""
        with self.one_moment():
            column = "time_ms" if self._has_packs and topic != "schemas" else "timestamp_ms"
            loose = f'SELECT "offset" FROM "{topic}-{number}" WHERE "offset" >= ? AND {column} >= ? ORDER BY 1 LIMIT 1'
            offsets = [offset for (offset,) in self._db.execute(loose, (self.begin(topic, number), timestamp_ms))]
            if self._is_packed(topic):
                first = f'SELECT start, "end" FROM "{topic}-{number}-packs" WHERE newest_ms >= ? ORDER BY 2 LIMIT 1'
                for start, end in self._db.execute(first, (timestamp_ms,)).fetchall():
                    offsets += (row[0] for row in self.rows(topic, number, start, end) if row[1] >= timestamp_ms)
            if offsets:
                return int(min(offsets))
            return self.end(topic, number)

    def _loose(
        self, topic: str, number: int, start: int, end: int, wanted: "_SearchCondition"
    ) -> tuple[list[Row], int]:
        """Return a bounded number of loose records, and the offset to continue from."""
        statement = f'SELECT * FROM "{topic}-{number}" WHERE "offset" >= ? AND "offset" < ? {wanted.sql} ORDER BY 1'
        rows = []
        size = 0
        cursor = self._db.execute(statement, (start, end, *wanted.values))
        for row in cursor:
            rows.append(row)
            size += len(row[3] or b"")
            if len(rows) >= _MOST_RECORDS or size >= _MOST_BYTES:
                end = row[0] + 1
                break
        cursor.close()
        return rows, end

    def _pack_after(self, topic: str, number: int, offset: int) -> _Pack | None:
        """Return the pack that contains this offset, or else the next one."""
        if not self._is_packed(topic):
            return None
        statement = f'SELECT start, "end", marks FROM "{topic}-{number}-packs" WHERE "end" > ? ORDER BY 2 LIMIT 1'
        return next(map(_Pack._make, self._db.execute(statement, (offset,)).fetchall()), None)

    def _skip_from(
        self, topic: str, number: int, pack: _Pack, end: int, wanted: "_SearchCondition"
    ) -> tuple[_Pack, bool]:
        """Scan forward from `pack`. Return (first pack that may match, True) or (last pack checked, False)."""
        if self._may_have(topic, number, pack, wanted):
            return pack, True
        statement = f'SELECT start, "end", marks FROM "{topic}-{number}-packs" WHERE "end" > ? ORDER BY 2 LIMIT ?'
        for after in map(_Pack._make, self._db.execute(statement, (pack.end, _PACKS_SKIPPED)).fetchall()):
            if after.start != pack.end or after.start >= end:
                break
            pack = after
            if self._may_have(topic, number, pack, wanted):
                return pack, True
        return pack, False

    def _may_have(self, topic: str, number: int, pack: _Pack, wanted: "_SearchCondition") -> bool:
        if wanted.marks is not None:
            return packs.has_any(pack.marks, wanted.marks)
        # A decision's matching bytes may have been replaced by a back-reference.
        if wanted.parts is None or topic == "decisions":
            return True
        plain = self._plain(topic, number, pack)
        return any(part in plain for part in wanted.parts)

    def _plain(self, topic: str, number: int, pack: _Pack) -> bytes:
        statement = f'SELECT data FROM "{topic}-{number}-packs" WHERE "end" = ?'
        try:
            return packs.inflated(self._db.execute(statement, (pack.end,)).fetchone()[0])
        except (zlib.error, TypeError):
            raise _damaged(topic, number, pack) from None

    def _in_pack(
        self, topic: str, number: int, pack: _Pack, keys: set[bytes] | None = None, only: int | None = None
    ) -> list[Row]:
        """Return a pack's records. `keys` and `only_offset` are hints to decode less; callers must still filter."""
        rows = self._held.pop((topic, number, pack), None)
        if rows is None:
            if only is not None:
                self._glanced.append((topic, number, pack.end))
                if self._glanced.count(self._glanced[-1]) > _GLANCES:
                    only = None
            is_part = keys is not None or only is not None
            lender: Callable[[Loan], bytes]
            lender = partial(self.event_of, number) if is_part else self._lender(number)
            try:
                rows = list(packs.unpacked(self._plain(topic, number, pack), lender, keys, only))
            except (struct.error, IndexError):
                raise _damaged(topic, number, pack) from None
            if is_part:
                return rows
        self._held[topic, number, pack] = rows
        return rows

    def _lender(self, number: int) -> Callable[[Loan], bytes]:
        """Return a back-reference resolver for one batch, which decodes each event pack only once."""
        values: dict[int, dict[int, bytes]] = {}

        def event_of(loan: Loan) -> bytes:
            if loan.input not in values:
                topic = INPUT_TOPICS[loan.input]
                pack = self._pack_after(topic, number, loan.offset)
                rows = [] if pack is None else self._in_pack(topic, number, pack)
                values[loan.input] = {row[0]: row[3] for row in rows}
            return values[loan.input].get(loan.offset) or self.event_of(number, loan)

        return event_of

    # ---- packing ----------------------------------------------------------------------------------------------------

    def create_packs(self, number: int) -> None:
        """Create the tables. `round` is the batch id (its decisions' end offset), and `marks` holds the key hashes."""
        for topic in PACKED_TOPICS:
            self._db.execute(
                f'CREATE TABLE "{topic}-{number}-packs" ("end" INTEGER PRIMARY KEY, start INTEGER NOT NULL, '
                "round INTEGER NOT NULL, newest_ms INTEGER NOT NULL, marks BLOB NOT NULL, data BLOB NOT NULL)"
            )

    def pack(self, number: int, input_ends: InputEnds) -> bool:
        """Pack one batch of the oldest loose records. Return False if there are too few."""
        with self.one_moment():
            if not self._has_packs:
                return False
            decisions = []
            size = 0
            ends = None
            loose = f'SELECT * FROM "decisions-{number}" WHERE "offset" >= ? ORDER BY 1'
            cursor = self._db.execute(loose, (self._packed_to("decisions", number),))
            for row in cursor:
                decisions.append(row)
                size += len(row[3] or b"")
                if size >= PACK_BYTES and (ends := input_ends(row[3])) is not None:
                    break
            cursor.close()
            if ends is None:
                return False
            inputs = [
                list(self.rows(topic, number, self._packed_to(topic, number), end))
                for topic, end in zip(INPUT_TOPICS, ends, strict=True)
            ]
            self._write_round(number, decisions[-1][0] + 1, decisions, inputs)
            return True

    def _write_round(self, number: int, round: int, decisions: list[Row], inputs: list[list[Row]]) -> None:
        if decisions:
            self._write_pack("decisions", number, round, decisions, packs.loans_of(decisions, inputs))
        for topic, rows in zip(INPUT_TOPICS, inputs, strict=True):
            if rows:
                self._write_pack(topic, number, round, rows, {})

    def _write_pack(self, topic: str, number: int, round: int, rows: list[Row], loans: dict[int, Loan]) -> None:
        start = rows[0][0]
        end = rows[-1][0] + 1
        marks = packs.marks_to_bytes(packs.marks_of({row[2] for row in rows}))
        self._db.execute(
            f'INSERT INTO "{topic}-{number}-packs" VALUES (?, ?, ?, ?, ?, ?)',
            (end, start, round, max(row[1] for row in rows), marks, packs.packed(rows, loans)),
        )
        self._db.execute(f'DELETE FROM "{topic}-{number}" WHERE "offset" >= ? AND "offset" < ?', (start, end))

    # ---- archiving --------------------------------------------------------------------------------------------------

    def drop(self, number: int, ends: Mapping[str, int], is_needed: Callable[[str, Row], bool]) -> None:
        """Advance each topic's start offset to `ends[topic]`, deleting earlier records unless `is_needed`."""
        execute = self._db.execute
        last_round = 0
        for topic, end in ends.items():
            statement = f'SELECT round FROM "{topic}-{number}-packs" WHERE start < ? ORDER BY "end" DESC LIMIT 1'
            last_round = max([last_round, *(round for (round,) in execute(statement, (end,)))])
        # Unpack every affected batch completely and repack the remainder, so that no back-reference dangles. Decisions
        # go first, while the events that they refer to still exist.
        rest: dict[str, list[Row]] = {}
        for topic in reversed(PACKED_TOPICS):
            table = f'"{topic}-{number}-packs"'
            begin = self.begin(topic, number)
            unpacked_to = execute(f'SELECT ifnull(max("end"), 0) FROM {table} WHERE round <= ?', (last_round,))
            end = max(ends[topic], unpacked_to.fetchall()[0][0])
            kept = [row for row in self.rows(topic, number, begin, ends[topic]) if is_needed(topic, row)]
            rest[topic] = list(self.rows(topic, number, ends[topic], end))
            execute(f"DELETE FROM {table} WHERE round <= ?", (last_round,))
            execute(f'DELETE FROM "{topic}-{number}" WHERE "offset" >= ? AND "offset" < ?', (begin, end))
            self._db.executemany(f'INSERT INTO "{topic}-{number}" VALUES (?, ?, ?, ?)', kept)
            execute("INSERT OR REPLACE INTO about VALUES (?, ?)", (_begin_note(topic, number), str(ends[topic])))
        self._write_round(number, last_round, rest["decisions"], [rest[topic] for topic in INPUT_TOPICS])

    def roll_back(self) -> None:
        """Call after a rollback, which may have reverted a pack or a format upgrade."""
        self._held.clear()
        self._has_packs = False


class _SearchCondition:
    """A key or substring filter, in forms for both SQL and packs."""

    _MOST_IN_SQL = 30_000
    """SQLite allows 32,766 parameters per statement."""

    def __init__(self, keys: Collection[bytes] | None, parts: Collection[bytes] | None) -> None:
        self.keys = None if keys is None else set(keys)
        self.parts = parts
        self.marks = None if keys is None else packs.marks_of(keys)
        self.sql = ""
        self.values = list[bytes]()
        if keys is not None and len(keys) <= self._MOST_IN_SQL:
            self.sql = f'AND "key" IN ({", ".join("?" * len(keys))})'
            self.values = list(keys)
        elif parts:
            self.sql = f"AND ({' OR '.join(['instr(value, ?)'] * len(parts))})"
            self.values = list(parts)

    def takes(self, row: Row) -> bool:
        if self.keys is not None:
            return row[2] in self.keys
        return any(part in (row[3] or b"") for part in self.parts or ())


def archived_meanwhile(topic: str, number: int, offset: int) -> LogError:
    return LogError(f"{topic}[{number}]@{offset} is archived, and this program has not read it yet: start it again")


def _begin_note(topic: str, number: int) -> str:
    return f"begin of {topic}-{number}"


def _damaged(topic: str, number: int, pack: _Pack) -> sqlite3.DatabaseError:
    return sqlite3.DatabaseError(f"{topic}[{number}] cannot be read from offset {pack.start} to {pack.end - 1}")
