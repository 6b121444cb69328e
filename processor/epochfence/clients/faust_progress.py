"""Track delivery and the committable offset of one `decisions` partition for a Faust app.

A decision is delivered only once it is *sealed*, that is, followed by the checkpoint that ends its transaction. One
that never gets its checkpoint is *void*.

Faust commits runs of consecutive acknowledged offsets. Commit markers, aborted records and void decisions leave gaps,
at which Faust may stop committing, or commit a record that is still being processed. This tracker instead considers
only sealed decisions, and commits up to the first unacknowledged one.
"""

from collections import deque
from collections.abc import Iterable
from typing import Generic, Protocol, TypeVar

from epochfence.log.gap_watch import GapWatch, update_gap_watch
from epochfence.protocol.seal import Seal
from epochfence.wire.codec import SealFields


class _KafkaRecord(Protocol):
    @property
    def offset(self) -> int: ...

    @property
    def timestamp(self) -> int: ...


Record = TypeVar("Record", bound=_KafkaRecord)


class PartitionProgress(Generic[Record]):
    """Delivery and acknowledgement state for the decisions from offset `start` onward."""

    def __init__(self, start: int) -> None:
        self.position = start  # every decision before this offset is finished
        self.undelivered: deque[Record] = deque()  # sealed decisions not yet handed to Faust
        self._last_commit = start
        self._unfinished: deque[int] = deque()
        self._acknowledged: set[int] = set()
        self._seal: Seal[Record] = Seal()
        self.gap_watch: GapWatch | None = None
        self._ends_with_void = False

    @property
    def lost_seq(self) -> int | None:
        """The first sequence number missing from the log, or None."""
        return self._seal.lost_seq

    def rewind(self, *, is_log_whole: bool = False) -> None:
        """Prepare to refetch from `position`. Running handlers may still acknowledge their records.

        `is_log_whole` means that nothing is archived, so the first decision must have seq 1.
        """
        self.undelivered.clear()
        self._seal = Seal(at_log_start=is_log_whole and self.position == 0)
        self.gap_watch = None
        self._ends_with_void = False

    def add(self, record: Record, seal_fields: SealFields | None) -> None:
        """`seal_fields` is None for an undecodable record. It is delivered, so that its error stops the worker."""
        if record.offset < self.position:
            # Earlier records only prime the seal. The last of them is a valid decision, which the next must follow.
            self._seal = Seal()
        sealed = [record] if seal_fields is None else self._seal.add(record, seal_fields.seq, seal_fields.checkpoint)
        if self._seal.drain_void():
            self._ends_with_void = True
            self.gap_watch = update_gap_watch(self.gap_watch, self._seal, record.timestamp)
        if sealed:
            self.gap_watch = None
            self._ends_with_void = False
        for sealed_record in sealed:
            if sealed_record.offset >= self.position:
                self._enqueue(sealed_record)

    def _enqueue(self, record: Record) -> None:
        self.undelivered.append(record)
        if not self._unfinished or self._unfinished[-1] < record.offset:
            self._unfinished.append(record.offset)

    def mark_delivered(self, record: Record) -> None:
        """Record the handover to Faust. Records fetched before a seek are ignored."""
        if self.undelivered and self.undelivered[0] is record:
            self.undelivered.popleft()

    def acknowledge(self, offsets: Iterable[int], committed_offset: int) -> None:
        """Mark decisions as finished, in any order.

        Offsets below `committed_offset` count as finished, because Faust does not report them after a backward seek.
        """
        self._acknowledged.update(offset for offset in offsets if offset >= self.position)
        unfinished = self._unfinished
        while unfinished and (unfinished[0] in self._acknowledged or unfinished[0] < committed_offset):
            offset = unfinished.popleft()
            self._acknowledged.discard(offset)
            self.position = offset + 1

    def skip_markers(self, fetch_position: int) -> None:
        """Move past the commit markers and aborted records after the last decision, so that the lag reaches 0."""
        if not self._unfinished and not self._seal.unsealed and not self._ends_with_void:
            self.position = max(self.position, fetch_position)

    def pop_offset_to_commit(self) -> int | None:
        if self.position == self._last_commit:
            return None
        self._last_commit = self.position
        return self.position
