"""Decides which records of one partition of `decisions` a Faust app gets, and which offset it may commit.

Faust commits a run of consecutive acknowledged offsets. But an agent never sees commit markers, aborted records and
void decisions, and Faust guesses at these gaps. It may stop committing, or commit a record that is still in progress.
So the rule here counts only the decisions that were given out: commit up to the first one that is not finished.
"""

from collections import deque
from collections.abc import Iterable
from typing import Generic, Protocol, TypeVar

from epochfence.protocol.seal import Seal
from epochfence.wire.codec import Glance


class _HasOffset(Protocol):
    @property
    def offset(self) -> int: ...


Record = TypeVar("Record", bound=_HasOffset)


class PartitionProgress(Generic[Record]):
    """The progress of an app that wants the decisions from offset `start` on."""

    def __init__(self, start: int) -> None:
        self.position = start
        """Every decision before this offset is finished."""
        self.undelivered: deque[Record] = deque()
        """Sealed decisions that Faust has not taken yet."""
        self._last_commit = start
        self._unfinished: deque[int] = deque()
        self._acknowledged: set[int] = set()
        self._seal: Seal[Record] = Seal()
        self._ends_with_void = False

    @property
    def missing_seq(self) -> int | None:
        """The first seq that the log has lost, or None."""
        return self._seal.missing

    def rewind(self) -> None:
        """Expect all records from `position` on again. Handlers that are running may still finish."""
        self.undelivered.clear()
        self._seal = Seal()
        self._ends_with_void = False

    def add(self, record: Record, glance: Glance | None) -> None:
        """Take the next fetched record. `glance` is None if it is no decision: then its decoding stops the worker."""
        if record.offset < self.position:
            # The last record before the position is a decision that counts. The next run must continue it.
            self._seal = Seal()
        sealed = [record] if glance is None else self._seal.take(record, glance.seq, glance.checkpoint)
        if self._seal.take_void():
            self._ends_with_void = True
        if sealed:
            self._ends_with_void = False
        for each in sealed:
            if each.offset >= self.position:
                self._give_out(each)

    def _give_out(self, record: Record) -> None:
        self.undelivered.append(record)
        if not self._unfinished or self._unfinished[-1] < record.offset:
            self._unfinished.append(record.offset)

    def mark_delivered(self, record: Record) -> None:
        """Note that Faust has taken the record. One from before a seek is ignored."""
        if self.undelivered and self.undelivered[0] is record:
            self.undelivered.popleft()

    def acknowledge(self, offsets: Iterable[int], committed: int) -> None:
        """Note finished decisions, in any order. After a seek back, Faust reports none before `committed`."""
        self._acknowledged.update(offset for offset in offsets if offset >= self.position)
        while self._unfinished and (self._unfinished[0] in self._acknowledged or self._unfinished[0] < committed):
            offset = self._unfinished.popleft()
            self._acknowledged.discard(offset)
            self.position = offset + 1

    def pass_markers(self, fetched_to: int) -> None:
        """Move past the commit markers and aborted records after the last decision, so that the lag reaches 0."""
        if not self._unfinished and not self._seal.unsealed and not self._ends_with_void:
            self.position = max(self.position, fetched_to)

    def take_offset_to_commit(self) -> int | None:
        """The position if it has moved since the last call, otherwise None."""
        if self.position == self._last_commit:
            return None
        self._last_commit = self.position
        return self.position
