"""Schedules a partition's snapshots, and rebuilds their index after a restart or an abort.

A snapshot is a Kafka header on a decision. It lists the unfinished calls with *marks* (references to their decisions),
so that readers need not scan the whole log. A call is identified by its incarnation, the offset that opened it.

The restored call records have no marks, so these are read from the last snapshot and the decisions after it. A legacy
log has no snapshot and is scanned from its oldest unfinished call. That can be slow, so it runs in a thread while the
partition keeps deciding without snapshots.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from typing import NamedTuple

from epochfence.log.interface import Bounds, PartitionHistory, TimedHistory
from epochfence.log.sealed_range import SealedRange
from epochfence.log.snapshots import newest_snapshot
from epochfence.logger import Log
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.snapshot import SnapshotEntry, UnfinishedIndex, mark_of
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.snapshots import encode_snapshot

log = Log()

INTERVAL = 1_000
"""Decisions between two snapshots. Each KiB written counts as one more decision."""
MAX_ENTRIES = 2_000
MAX_HEADER_BYTES = 96 << 10
_ENTRIES_PER_INTERVAL = 50
"""Larger snapshots are written proportionally less often, to bound their overhead."""
_CLOCKS_DIFFER_MS = 600_000


class LostEntry(NamedTuple):
    """A call whose earlier marks must still be restored. `entry` collects the new ones meanwhile."""

    call_id: str
    opened_at_ms: int
    entry: SnapshotEntry


Restored = dict[int, SnapshotEntry]
Restore = Callable[[list[LostEntry], int], "Future[Restored]"]
"""Starts `read_entries` in the background for the given calls, up to the given seq."""


class SnapshotWriter:
    """Builds the snapshots of one partition. The partition's task records each decision in `index`."""

    def __init__(self, restore: Restore, interval: int = INTERVAL) -> None:
        self.index = UnfinishedIndex()
        self._restore = restore
        self._interval = interval
        self._written_seq = 0
        self._bytes = 0
        self._lost: list[LostEntry] = []
        self._lost_until_seq = 0
        self._restoring: Future[Restored] | None = None

    def begin_at(self, seq: int, unfinished: Iterable[CallRecord]) -> None:
        """Reset the index to the committed state after decision `seq`."""
        self.index.entries = {}
        self._lost = []
        self._lost_until_seq = seq
        self._restoring = None
        self._written_seq = 0
        for record in sorted(unfinished, key=lambda record: record.seq):
            entry = self.index.entries[record.call_id] = SnapshotEntry(record.tool, record.incarnation or 0, [])
            if record.call_seq == 1:
                entry.add(record.seq)
            else:
                self._lost.append(LostEntry(record.call_id, record.opened_at_ms, entry))
        if self._lost and seq >= self._interval:
            self._restoring = self._restore(self._lost, seq)

    def header_for(self, checkpoint: Checkpoint, transaction_bytes: int, room_bytes: int) -> bytes | None:
        """Return a snapshot header for a transaction's last decision, if one is due and there is room for it.

        Call this once per transaction.
        """
        self._bytes += transaction_bytes
        max_entries = min(len(self.index.entries), MAX_ENTRIES)
        interval = self._interval * max(1, max_entries // _ENTRIES_PER_INTERVAL)
        if checkpoint.seq - self._written_seq + self._bytes // 1024 < interval or room_bytes < MAX_HEADER_BYTES:
            return None
        if self._lost and not self._finish_restore(checkpoint.seq):
            return None
        self._begin_interval(checkpoint.seq)
        while True:
            header = encode_snapshot(self.index.snapshot(checkpoint.seq, max_entries), checkpoint)
            if len(header) <= MAX_HEADER_BYTES:
                return header
            max_entries //= 2

    def _begin_interval(self, seq: int) -> None:
        self._written_seq = seq
        self._bytes = 0

    def _finish_restore(self, seq: int) -> bool:
        """Merge the restored marks into the index. Return False if the restore is running or must be retried."""
        if self._restoring is None:
            self._restoring = self._restore(self._lost, self._lost_until_seq)
        if not self._restoring.done():
            return False
        restoring = self._restoring
        self._restoring = None
        if restoring.exception() is not None:
            log.warning("no snapshot can be written at the moment", why=str(restoring.exception()))
            self._begin_interval(seq)
            return False
        entries = self.index.entries
        for call_id, _, later in self._lost:
            if entries.get(call_id) is later:
                entries[call_id] = _joined(restoring.result()[later.incarnation], later)
        # Drop calls whose decisions were all deleted: a full scan would not find them either.
        readable = [item for item in entries.items() if item[1].marks]
        self.index.entries = dict(sorted(readable, key=lambda item: item[1].first_seq))
        self._lost = []
        return True


def _joined(earlier: SnapshotEntry, later: SnapshotEntry) -> SnapshotEntry:
    for mark in later.marks:
        earlier.add(mark)
    earlier.omitted += later.omitted
    return earlier


def read_entries(
    history: PartitionHistory, topic: str, decoder: OutputDecoder, lost: list[LostEntry], until_seq: int
) -> Restored:
    """Read the snapshot entries of these calls as of decision `until_seq`."""
    earliest, end = history.bounds(topic)

    def decisions(calls: list[LostEntry], start: int) -> Iterator[Decision]:
        keys = {call.call_id.encode() for call in calls}
        for record in SealedRange(history, topic, decoder, Bounds(start, end)):
            if record.key in keys and (decision := decoder.decision(record.value)).seq <= until_seq:
                yield decision

    restored: Restored = {}
    # 1. The last snapshot, and the decisions after it.
    found = newest_snapshot(history, topic, decoder, Bounds(earliest, end))
    if found is not None and found.snapshot.seq <= until_seq:
        restored = _empty_entries(lost) if found.snapshot.read_from_seq == found.snapshot.seq else {}
        restored |= {entry.incarnation: entry for entry in found.snapshot.entries}
        _add_all(restored, decisions(lost, found.offset))
    # 2. For calls that it does not cover, seek to the time when they were opened.
    rest = [call for call in lost if call.entry.incarnation not in restored]
    if rest and isinstance(history, TimedHistory):
        since_ms = max(0, min(call.opened_at_ms for call in rest) - _CLOCKS_DIFFER_MS)
        restored |= _empty_entries(rest)
        opened = _add_all(restored, decisions(rest, history.offset_at(topic, since_ms)))
        rest = [call for call in rest if call.entry.incarnation not in opened]
    # 3. If clock skew made that seek miss a call's first decision, scan from the beginning.
    if rest:
        restored |= _empty_entries(rest)
        _add_all(restored, decisions(rest, earliest))
    return restored


def _empty_entries(lost: list[LostEntry]) -> Restored:
    return {call.entry.incarnation: SnapshotEntry(call.entry.tool, call.entry.incarnation, []) for call in lost}


def _add_all(entries: Restored, decisions: Iterable[Decision]) -> set[int]:
    """Add the missing marks to `entries`. Return the incarnations whose first decision was seen."""
    opened = set()
    for decision in decisions:
        mark = mark_of(decision)
        entry = entries.get(decision.incarnation or 0)
        if mark and entry is not None and mark not in entry.marks:
            entry.add(mark)
            if decision.call_seq == 1:
                opened.add(entry.incarnation)
    return opened


class BackgroundRestores:
    """Runs `read_entries` in threads, at most one per partition.

    `open_history` is called with the partition and a `should_stop` callback.
    """

    def __init__(
        self,
        open_history: Callable[[int, Callable[[], bool]], PartitionHistory],
        topic: str,
        new_decoder: Callable[[], OutputDecoder],
    ) -> None:
        self._open_history = open_history
        self._topic = topic
        self._new_decoder = new_decoder
        self._stops: dict[int, threading.Event] = {}

    def start(self, number: int, lost: list[LostEntry], until_seq: int) -> "Future[Restored]":
        """Start a restore, cancelling the partition's previous one."""
        if number in self._stops:
            self._stops[number].set()
        stop = self._stops[number] = threading.Event()
        restored: Future[Restored] = Future()

        def run() -> None:
            try:
                history = self._open_history(number, stop.is_set)
                restored.set_result(read_entries(history, self._topic, self._new_decoder(), lost, until_seq))
            except Exception as error:  # noqa: BLE001 - a missing snapshot must not stop the partition
                restored.set_exception(error.with_traceback(None))

        try:
            threading.Thread(target=run, name=f"snapshot restore {number}").start()
        except RuntimeError as error:  # the system has no thread left
            restored.set_exception(error)
        return restored

    def stop(self, but: Iterable[int] = ()) -> None:
        """Cancel the restores of all partitions not in `exclude`. Each thread exits after its next broker response."""
        for number in self._stops.keys() - but:
            self._stops[number].set()
