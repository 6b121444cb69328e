"""Writes a partition's snapshots, which let a new client find the unfinished calls without reading the whole log.

A snapshot is a Kafka header on a decision. It has an entry for each unfinished call, with the sequence numbers (`seq`)
of that call's decisions, its *marks*: `[7, 9]` for a booking that opened and timed out (protocol/snapshot.py).

The processor keeps these entries in memory. After a restart or an aborted transaction, it knows which calls are
unfinished, but must restore their marks from the log. That can be slow, so the partition keeps deciding meanwhile:

1. The partition's task calls `SnapshotWriter.reset`, which creates entries that collect the marks of new decisions.
2. `BackgroundRestores` runs `read_entries` in a thread, to find the earlier marks.
3. The task calls `build_header_if_due` in each transaction. It returns no snapshot until `_poll_restore` has joined
   the earlier and the new marks.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from typing import NamedTuple

from epochfence.log.interface import Bounds, PartitionHistory, TimedHistory
from epochfence.log.sealed_range import SealedRange
from epochfence.log.snapshots import find_newest_snapshot
from epochfence.logger import Logger
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.snapshot import SnapshotEntry, UnfinishedIndex, to_snapshot_mark
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.snapshots import encode_snapshot

log = Logger()

SNAPSHOT_INTERVAL = 1_000
"""Decisions between two snapshots. Each KiB written counts as one more decision."""
MAX_ENTRIES = 2_000
MAX_HEADER_BYTES = 96 << 10
_ENTRIES_PER_INTERVAL = 50
"""Larger snapshots are written proportionally less often, to bound their overhead."""
_CLOCK_SKEW_MS = 600_000


class CallToRestore(NamedTuple):
    """A call whose earlier marks must still be restored. `entry` collects the new ones meanwhile."""

    call_id: str
    opened_at_ms: int
    entry: SnapshotEntry


EntriesByIncarnation = dict[int, SnapshotEntry]
"""Keyed by the offset of the event that opened the call, because a call_id can be reused."""
StartRestore = Callable[[list[CallToRestore], int], Future[EntriesByIncarnation]]
"""Starts `read_entries` in the background for the given calls, up to the given seq."""


class SnapshotWriter:
    """Builds the snapshots of one partition. The partition's task records each decision in `index`."""

    def __init__(self, start_restore: StartRestore, interval: int = SNAPSHOT_INTERVAL) -> None:
        self.index = UnfinishedIndex()
        self._start_restore = start_restore
        self._interval = interval
        self._interval_start_seq = 0
        self._interval_bytes = 0
        self._calls_to_restore: list[CallToRestore] = []
        self._restore_until_seq = 0
        self._restore_future: Future[EntriesByIncarnation] | None = None

    def reset(self, seq: int, unfinished: Iterable[CallRecord]) -> None:
        """Reset the index to the committed state after decision `seq`."""
        self.index.entries = {}
        self._calls_to_restore = []
        self._restore_until_seq = seq
        self._restore_future = None
        self._interval_start_seq = 0
        for record in sorted(unfinished, key=lambda record: record.seq):
            entry = self.index.entries[record.call_id] = SnapshotEntry(record.tool, record.incarnation or 0, marks=[])
            if record.call_seq == 1:  # the call has only one decision, so its marks are complete
                entry.add(record.seq)
            else:
                self._calls_to_restore.append(CallToRestore(record.call_id, record.opened_at_ms, entry))
        is_snapshot_due_soon = seq >= self._interval  # otherwise `_poll_restore` starts the restore on demand
        if self._calls_to_restore and is_snapshot_due_soon:
            self._restore_future = self._start_restore(self._calls_to_restore, seq)

    def build_header_if_due(self, checkpoint: Checkpoint, transaction_bytes: int, available_bytes: int) -> bytes | None:
        """Return a snapshot header for the last decision, if one is due and fits."""
        self._interval_bytes += transaction_bytes
        max_entries = min(len(self.index.entries), MAX_ENTRIES)
        interval = self._interval * max(1, max_entries // _ENTRIES_PER_INTERVAL)
        progress = checkpoint.seq - self._interval_start_seq + self._interval_bytes // 1024
        if progress < interval or available_bytes < MAX_HEADER_BYTES:
            return None
        if self._calls_to_restore and not self._poll_restore(checkpoint.seq):
            return None
        self._begin_interval(checkpoint.seq)
        while True:
            header = encode_snapshot(self.index.build_snapshot(checkpoint.seq, max_entries), checkpoint)
            if len(header) <= MAX_HEADER_BYTES:
                return header
            max_entries //= 2

    def _begin_interval(self, seq: int) -> None:
        self._interval_start_seq = seq
        self._interval_bytes = 0

    def _poll_restore(self, seq: int) -> bool:
        """Merge the restored marks into the index. Return False if the restore is running or must be retried."""
        if self._restore_future is None:
            self._restore_future = self._start_restore(self._calls_to_restore, self._restore_until_seq)
        if not self._restore_future.done():
            return False
        future = self._restore_future
        self._restore_future = None
        if future.exception() is not None:
            log.warning("no snapshot can be written at the moment", why=str(future.exception()))
            self._begin_interval(seq)
            return False
        entries = self.index.entries
        for call_id, _, since_reset in self._calls_to_restore:
            if entries.get(call_id) is since_reset:  # the call is still unfinished
                entries[call_id] = _merge_entries(future.result()[since_reset.incarnation], since_reset)
        # Drop calls whose decisions were all deleted: a full scan would not find them either.
        readable = [item for item in entries.items() if item[1].marks]
        self.index.entries = dict(sorted(readable, key=lambda item: item[1].first_seq))
        self._calls_to_restore = []
        return True


def _merge_entries(earlier: SnapshotEntry, since_reset: SnapshotEntry) -> SnapshotEntry:
    for mark in since_reset.marks:
        earlier.add(mark)
    earlier.omitted += since_reset.omitted
    return earlier


def read_entries(
    history: PartitionHistory, topic: str, decoder: OutputDecoder, calls: list[CallToRestore], until_seq: int
) -> EntriesByIncarnation:
    """Read the snapshot entries of these calls as of decision `until_seq`."""
    earliest, end = history.bounds(topic)

    def read_decisions(subset: list[CallToRestore], start: int) -> Iterator[Decision]:
        keys = {call.call_id.encode() for call in subset}
        for record in SealedRange(history, topic, decoder, Bounds(start, end)):
            if record.key in keys and (decision := decoder.decode_decision(record.value)).seq <= until_seq:
                yield decision

    restored: EntriesByIncarnation = {}
    # 1. The last snapshot, and the decisions after it.
    newest = find_newest_snapshot(history, topic, decoder, Bounds(earliest, end))
    if newest is not None and newest.snapshot.seq <= until_seq:
        lists_all_calls = newest.snapshot.read_from_seq == newest.snapshot.seq  # lower if some calls did not fit
        # A call that is absent from a complete snapshot became unfinished after it, so it starts with no marks.
        restored = _make_empty_entries(calls) if lists_all_calls else {}
        restored |= {entry.incarnation: entry for entry in newest.snapshot.entries}
        _add_marks(restored, read_decisions(calls, newest.offset))
    # 2. For calls that no snapshot covers, seek to the time when they were opened.
    remaining = [call for call in calls if call.entry.incarnation not in restored]
    if remaining and isinstance(history, TimedHistory):
        since_ms = max(0, min(call.opened_at_ms for call in remaining) - _CLOCK_SKEW_MS)
        restored |= _make_empty_entries(remaining)
        opened = _add_marks(restored, read_decisions(remaining, history.find_offset_by_time(topic, since_ms)))
        remaining = [call for call in remaining if call.entry.incarnation not in opened]
    # 3. If clock skew made that seek miss a call's first decision, scan from the beginning.
    if remaining:
        restored |= _make_empty_entries(remaining)
        _add_marks(restored, read_decisions(remaining, earliest))
    return restored


def _make_empty_entries(calls: list[CallToRestore]) -> EntriesByIncarnation:
    entries = (call.entry for call in calls)
    return {entry.incarnation: SnapshotEntry(entry.tool, entry.incarnation, marks=[]) for entry in entries}


def _add_marks(entries: EntriesByIncarnation, decisions: Iterable[Decision]) -> set[int]:
    """Add the missing marks to `entries`. Return the incarnations whose first decision was seen."""
    opened = set()
    for decision in decisions:
        mark = to_snapshot_mark(decision)  # 0 if the decision changed nothing
        entry = entries.get(decision.incarnation or 0)
        if mark and entry is not None and mark not in entry.marks:
            entry.add(mark)
            if decision.call_seq == 1:
                opened.add(entry.incarnation)
    return opened


class BackgroundRestores:
    """Runs `read_entries` in at most one thread per partition. `open_history` takes (partition, should_stop)."""

    def __init__(
        self,
        open_history: Callable[[int, Callable[[], bool]], PartitionHistory],
        topic: str,
        make_decoder: Callable[[], OutputDecoder],
    ) -> None:
        self._open_history = open_history
        self._topic = topic
        self._make_decoder = make_decoder
        self._stop_events: dict[int, threading.Event] = {}

    def start(self, partition: int, calls: list[CallToRestore], until_seq: int) -> Future[EntriesByIncarnation]:
        """Start a restore, cancelling the partition's previous one."""
        if partition in self._stop_events:
            self._stop_events[partition].set()
        stop = self._stop_events[partition] = threading.Event()
        future: Future[EntriesByIncarnation] = Future()

        def run() -> None:
            try:
                history = self._open_history(partition, stop.is_set)
                future.set_result(read_entries(history, self._topic, self._make_decoder(), calls, until_seq))
            except Exception as error:  # noqa: BLE001 - a missing snapshot must not stop the partition
                future.set_exception(error.with_traceback(None))

        try:
            threading.Thread(target=run, name=f"snapshot restore {partition}").start()
        except RuntimeError as error:  # the system has no thread left
            future.set_exception(error)
        return future

    def stop(self, exclude: Iterable[int] = ()) -> None:
        """Cancel the restores of all partitions not in `exclude`. Each thread exits after its next broker response."""
        for partition in self._stop_events.keys() - exclude:
            self._stop_events[partition].set()
