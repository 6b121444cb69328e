"""Finds overdue epochs, so that every call finishes even if the client that opened it has died.

An epoch is one attempt to run a tool or its undo. It is overdue after its `timeout_ms` plus a grace period, on either
of two clocks. Stream time (from record timestamps) stops in an idle partition. The monotonic clock keeps going, but
counts only from when this process first saw the epoch, which after a restart may be long after it started.

1. `observe` queues a new epoch for one grace period however old it is, because its result may be in a backlog.
2. If it is still open then, `_schedule` puts its deadlines into one heap per clock.
3. Once it is overdue, `poll_due` keeps returning it, and the caller sends Timeout events, until one is decided.

A compensator that is slow or away gains nothing from another dispatch, and each one costs the call an epoch. So the
grace period doubles with each retry of an undo, up to an hour. With 30 s, seven epochs last an hour instead of minutes.
"""

import heapq
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from epochfence.protocol.events import Timeout
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Cause, Status

_NO_LIMIT: Final = 1 << 62
_MAX_BACKOFF_MS: Final = 3_600_000


@dataclass(slots=True, init=False)
class _WatchedEpoch:
    record: CallRecord
    seen_s: float
    """When this process first saw the epoch, on the monotonic clock."""
    saw_start: bool
    """Whether `seen_s` is also when the epoch started. Stream time is then ignored."""
    is_scheduled: bool

    def __init__(self, record: CallRecord, seen_s: float, saw_start: bool) -> None:
        self.record = record
        self.seen_s = seen_s
        self.saw_start = saw_start
        self.is_scheduled = False


class Watchdog:
    """Watches the open epochs of one partition. `grace_ms` is watchdog_grace_ms; `now_s` the monotonic clock."""

    def __init__(self, grace_ms: int, records: Iterable[CallRecord], now_s: float) -> None:
        self._grace_ms = grace_ms
        self._open_epochs: dict[str, _WatchedEpoch] = {}
        self._in_grace: deque[tuple[float, list[str]]] = deque()
        """(seen_s, call_ids) of new epochs, oldest first. Most finish within the grace period and skip the heaps."""
        self._monotonic_heap: list[tuple[float, str]] = []
        self._stream_time_heap: list[tuple[int, str]] = []
        """Both heaps hold (deadline, call_id). Entries of finished epochs are dropped lazily."""
        self.observe(records, now_s)

    def observe(self, records: Iterable[CallRecord], now_s: float, *, just_started: bool = False) -> None:
        """Track these changed calls. `just_started` means that their new epochs are not from a backlog."""
        new_call_ids: list[str] = []
        for record in records:
            if not has_open_epoch(record):
                if record.call_id in self._open_epochs:
                    del self._open_epochs[record.call_id]
                continue
            watched = self._open_epochs.get(record.call_id)
            if watched is not None and _is_same_epoch(watched.record, record):
                watched.record = record
                continue
            self._open_epochs[record.call_id] = _WatchedEpoch(record, now_s, just_started)
            new_call_ids.append(record.call_id)
        if new_call_ids:
            self._in_grace.append((now_s, new_call_ids))

    def _schedule(self, now_s: float) -> None:
        while self._in_grace and self._in_grace[0][0] + self._grace_ms / 1000 <= now_s:
            for call_id in self._in_grace.popleft()[1]:
                watched = self._open_epochs.get(call_id)
                if watched is None or watched.is_scheduled:
                    continue
                watched.is_scheduled = True
                allowed_ms = compute_allowed_ms(watched.record, self._grace_ms)
                heapq.heappush(self._monotonic_heap, (watched.seen_s + allowed_ms / 1000, call_id))
                if not watched.saw_start:
                    heapq.heappush(self._stream_time_heap, (self._get_stream_deadline_ms(watched.record), call_id))

    def remove_expired(self, call_ids: Iterable[str]) -> None:
        for call_id in call_ids:
            self._open_epochs.pop(call_id, None)

    @property
    def next_due_s(self) -> float | None:
        """When the next epoch may be due. None if none is open."""
        times_s = [self._monotonic_heap[0][0]] if self._monotonic_heap else []
        if self._in_grace:
            times_s.append(self._in_grace[0][0] + self._grace_ms / 1000)
        return min(times_s, default=None)

    def poll_due(self, now_s: float, stream_time_ms: int, limit: int = _NO_LIMIT) -> list[CallRecord]:
        """Return up to `limit` overdue calls, and reschedule each for one grace period later."""
        self._schedule(now_s)
        # Move what is overdue in stream time to the monotonic heap, due at the end of its first grace period.
        while self._stream_time_heap and self._stream_time_heap[0][0] <= stream_time_ms:
            call_id = heapq.heappop(self._stream_time_heap)[1]
            watched = self._open_epochs.get(call_id)
            if watched is not None and self._get_stream_deadline_ms(watched.record) <= stream_time_ms:
                heapq.heappush(self._monotonic_heap, (watched.seen_s + self._grace_ms / 1000, call_id))
        due: dict[str, CallRecord] = {}
        while self._monotonic_heap and self._monotonic_heap[0][0] <= now_s and len(due) < limit:
            call_id = heapq.heappop(self._monotonic_heap)[1]
            watched = self._open_epochs.get(call_id)
            if watched is None or call_id in due or not self._is_due(watched, now_s, stream_time_ms):
                continue
            due[call_id] = watched.record
        for call_id, record in due.items():
            # A Timeout for the last allowed epoch makes a call ESCALATED, which ends the repeats. But a call that is
            # undoing a late effect after its commit stays COMMITTED with the epoch open, so it would repeat forever.
            if record.status is not Status.COMMITTED or record.live_epoch < record.max_epochs:
                heapq.heappush(self._monotonic_heap, (now_s + self._grace_ms / 1000, call_id))
        return list(due.values())

    def _is_due(self, watched: _WatchedEpoch, now_s: float, stream_time_ms: int) -> bool:
        """Recheck the deadline, because the heap entry may belong to an earlier epoch of the call."""
        watched_ms = (now_s - watched.seen_s) * 1000
        allowed_ms = compute_allowed_ms(watched.record, self._grace_ms)
        is_past_deadline = not watched.saw_start and stream_time_ms >= self._get_stream_deadline_ms(watched.record)
        return watched_ms >= self._grace_ms and (watched_ms >= allowed_ms or is_past_deadline)

    def _get_stream_deadline_ms(self, record: CallRecord) -> int:
        return record.live_since_ms + compute_allowed_ms(record, self._grace_ms)


def compute_allowed_ms(record: CallRecord, grace_ms: int) -> int:
    """Return how long the live epoch may wait for its answer. An operator's epoch beyond the limit has no backoff."""
    first_undo_epoch = record.key_first_epoch
    if first_undo_epoch is None or record.live_epoch > record.max_epochs:
        return record.timeout_ms + grace_ms
    retries = min(record.live_epoch - first_undo_epoch, 20)
    return record.timeout_ms + max(grace_ms, min(grace_ms << retries, _MAX_BACKOFF_MS))


def build_watchdog_timeout(record: CallRecord, source: str, now_ms: int) -> Timeout:
    """Build the Timeout for a call's live epoch. Repeats have the same event_id."""
    return Timeout(
        event_id=f"{record.call_id}@{record.incarnation}:watchdog:{record.live_epoch}",
        call_id=record.call_id,
        epoch=record.live_epoch,
        incarnation=record.incarnation,
        cause=Cause.WATCHDOG,
        source=source,
        occurred_at_ms=now_ms,
    )


def has_open_epoch(record: CallRecord) -> bool:
    """Whether the live epoch awaits a result or compensation. An ESCALATED call awaits an operator instead."""
    return record.status is Status.INFLIGHT or record.status is Status.COMPENSATING or record.cleanup_in_flight


def _is_same_epoch(first: CallRecord, second: CallRecord) -> bool:
    return first.live_epoch == second.live_epoch and first.incarnation == second.incarnation
