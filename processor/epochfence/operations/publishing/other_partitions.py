"""Follow the partitions of other shards, which may have undos of this shard's calls.

A shard has a position in every partition of the log. In those of others, forwarded ranges (forwarded_undos.py) move it
on. Where they do not, it reads the log itself. So a shard needs no other to be right, only to be cheap.

| situation | the shard |
|---|---|
| a range covers its position | takes the undos from there on |
| a range begins beyond its position | reads the log up to the range's end |
| the partition has grown, and no range has helped for ten seconds | reads the log up to its end |
| the partition's start is missing from the state file | reads it up to its end at startup, to find the archive's cut |
"""

import time
from collections.abc import Callable, Collection, Mapping

from epochfence.log.sealed_records import SealedBatch
from epochfence.logger import Logger
from epochfence.operations.publishing.forwarded_undos import UndoRange
from epochfence.operations.publishing.source_reader import SourceReader

log = Logger()

_PATIENCE_S = 10.0
_ENDS_INTERVAL_S = 2.0


class OtherPartitions:
    """The caller must store all that `accept` and `read_log` return, in that order. Close it."""

    def __init__(
        self,
        positions: Mapping[int, int],
        ends: Mapping[int, int],
        missing_starts: Collection[int],
        *,
        open_reader: Callable[[Mapping[int, int]], SourceReader],
        fetch_ends: Callable[[list[int]], Mapping[int, int]],
    ) -> None:
        self._positions = dict(positions)
        self.offsets = dict(positions)
        """How far each partition is known. Unlike a position, it passes unsealed records at the end."""
        self._open_reader = open_reader
        self._fetch_ends = fetch_ends
        self._ends = ends
        self._next_ends_s = time.monotonic() + _ENDS_INTERVAL_S
        self._waiting_since_s: dict[int, float] = {}
        self._no_ranges_before = {number: ends[number] for number in positions if number in missing_starts}
        self._read_until = dict(self._no_ranges_before)
        self._reader: SourceReader | None = None

    def accept(self, found: UndoRange) -> UndoRange | None:
        """Return the part of a range that is new, or None if it does not continue the position."""
        number = found.partition
        position = self._positions.get(number)
        if position is None or found.end <= position:
            return None
        if found.start > position or self.offsets[number] < self._no_ranges_before.get(number, 0):
            self._read_until[number] = max(found.end, self._read_until.get(number, 0))
            return None
        self._positions[number] = found.end
        self.offsets[number] = max(found.end, self.offsets[number])
        self._waiting_since_s.pop(number, None)
        return found._replace(undos=[undo for undo in found.undos if undo.offset >= position])

    def read_log(self, max_records: int) -> SealedBatch | None:
        """Return the next decisions that no range has covered, or None if nothing has to be read."""
        self._find_silent_partitions()
        self._read_until = {number: end for number, end in self._read_until.items() if self.offsets[number] < end}
        if not self._read_until:
            self.close()
            return None
        if self._reader is None or not self._read_until.keys() <= self._reader.offsets.keys():
            self.close()
            log.info("reading partitions whose undos were not forwarded", partitions=str(sorted(self._read_until)))
            self._reader = self._open_reader({number: self._positions[number] for number in self._read_until})
        batch = self._reader.fetch(max_records)
        records = [record for record in batch.records if record.offset >= self._positions[record.partition]]
        positions = {number: end for number, end in batch.resume_offsets.items() if end > self._positions[number]}
        self._positions.update(positions)
        for number, offset in self._reader.offsets.items():
            self.offsets[number] = max(offset, self.offsets[number])
        return SealedBatch(records, positions, batch.delivered_offsets)

    def _find_silent_partitions(self) -> None:
        now_s = time.monotonic()
        if now_s >= self._next_ends_s:
            self._ends = self._fetch_ends(list(self._positions))
            self._next_ends_s = now_s + _ENDS_INTERVAL_S
        for number, offset in self.offsets.items():
            if offset >= self._ends[number]:
                self._waiting_since_s.pop(number, None)
            elif now_s - self._waiting_since_s.setdefault(number, now_s) > _PATIENCE_S:
                self._read_until.setdefault(number, self._ends[number])

    def close(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None:
            reader.close()
