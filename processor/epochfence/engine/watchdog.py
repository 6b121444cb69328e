"""The watchdog: asks to end epochs that stay open for too long, so that every call ends even if its planner is dead.

It decides nothing. Like any client it sends a Timeout, with the cause WATCHDOG, and repeats it until there is a
decision.

An epoch is due (protocol, *Watchdog*) if it is open for longer than timeout_ms + grace and its call is INFLIGHT,
COMPENSATING, or has a clean-up in flight. Its age is the larger of two: the time on the monotonic clock since this
process first saw the epoch, and the stream time since the epoch began. But no epoch is due before this process has
waited for the grace itself, because its answer may be in a backlog.
"""

import heapq
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from mypy_extensions import mypyc_attr

from epochfence.protocol.events import Timeout
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Cause, Status

_EVERY: Final = 1 << 62


@mypyc_attr(acyclic=True)
@dataclass(slots=True, init=False)
class _Watched:
    """An epoch that is open."""

    record: CallRecord
    seen_s: float
    """When this process first saw the epoch, on the monotonic clock."""
    begun_then: bool
    """Whether the epoch began at that moment. Then stream time says nothing more about its age."""
    is_scheduled: bool
    """Whether it was put into the heaps."""

    def __init__(self, record: CallRecord, seen_s: float, begun_then: bool) -> None:
        self.record = record
        self.seen_s = seen_s
        self.begun_then = begun_then
        self.is_scheduled = False


class Watchdog:
    """Watches the open epochs of one partition. `grace_ms` is watchdog_grace_ms; `now_s` the monotonic clock."""

    def __init__(self, grace_ms: int, records: Iterable[CallRecord], now_s: float) -> None:
        self._grace_ms = grace_ms
        self._open: dict[str, _Watched] = {}
        self._in_grace: deque[tuple[float, list[str]]] = deque()
        """(when seen, call_ids) of new epochs, oldest first. None is due in its first grace, and most end in it. So
        most never get into the two heaps."""
        self._by_clock: list[tuple[float, str]] = []
        """(when due on the monotonic clock, call_id). It may contain epochs that have ended."""
        self._by_stream_time: list[tuple[int, str]] = []
        """(when due in stream time, call_id). It may contain epochs that have ended."""
        self.observe(records, now_s)

    def observe(self, records: Iterable[CallRecord], now_s: float, *, begin_now: bool = False) -> None:
        """Take over the committed state of these records. `begin_now` says that new epochs have just begun, and do not
        come from a backlog."""
        begun: list[str] = []
        for record in records:
            if not is_open(record):
                if record.call_id in self._open:
                    del self._open[record.call_id]
                continue
            watched = self._open.get(record.call_id)
            if watched is not None and _same_epoch(watched.record, record):
                watched.record = record
                continue
            self._open[record.call_id] = _Watched(record, now_s, begin_now)
            begun.append(record.call_id)
        if begun:
            self._in_grace.append((now_s, begun))

    def _schedule(self, now_s: float) -> None:
        """Put the epochs into the heaps that are still open after their first grace."""
        while self._in_grace and self._in_grace[0][0] + self._grace_ms / 1000 <= now_s:
            for call_id in self._in_grace.popleft()[1]:
                watched = self._open.get(call_id)
                if watched is None or watched.is_scheduled:
                    continue
                watched.is_scheduled = True
                allowed_ms = watched.record.timeout_ms + self._grace_ms
                heapq.heappush(self._by_clock, (watched.seen_s + allowed_ms / 1000, call_id))
                if not watched.begun_then:
                    heapq.heappush(self._by_stream_time, (self._allowed_until_ms(watched.record), call_id))

    def forget(self, call_ids: Iterable[str]) -> None:
        """Drop calls that the table has forgotten."""
        for call_id in call_ids:
            self._open.pop(call_id, None)

    @property
    def next_due_s(self) -> float | None:
        """When the next epoch may be due. None if none is open."""
        times_s = [self._by_clock[0][0]] if self._by_clock else []
        if self._in_grace:
            times_s.append(self._in_grace[0][0] + self._grace_ms / 1000)
        return min(times_s, default=None)

    def due(self, now_s: float, stream_time_ms: int, most: int = _EVERY) -> list[CallRecord]:
        """The records whose live epoch should end now. Each is due again after another grace.

        It returns at most `most`. The others are due at the next call.
        """
        self._schedule(now_s)
        while self._by_stream_time and self._by_stream_time[0][0] <= stream_time_ms:
            call_id = heapq.heappop(self._by_stream_time)[1]
            watched = self._open.get(call_id)
            if watched is not None and self._allowed_until_ms(watched.record) <= stream_time_ms:
                heapq.heappush(self._by_clock, (watched.seen_s + self._grace_ms / 1000, call_id))
        due: dict[str, CallRecord] = {}
        while self._by_clock and self._by_clock[0][0] <= now_s and len(due) < most:
            call_id = heapq.heappop(self._by_clock)[1]
            watched = self._open.get(call_id)
            if watched is None or call_id in due or not self._is_due(watched, now_s, stream_time_ms):
                continue
            due[call_id] = watched.record
        for call_id, record in due.items():
            # A clean-up without epochs left is escalated and stays in flight. Ask for its end only once.
            if record.status is not Status.COMMITTED or record.live_epoch < record.max_epochs:
                heapq.heappush(self._by_clock, (now_s + self._grace_ms / 1000, call_id))
        return list(due.values())

    def _is_due(self, watched: _Watched, now_s: float, stream_time_ms: int) -> bool:
        """Whether the open epoch is due. The entry may belong to an earlier epoch of the call."""
        own_ms = (now_s - watched.seen_s) * 1000
        allowed_ms = watched.record.timeout_ms + self._grace_ms
        by_stream_time = not watched.begun_then and stream_time_ms >= self._allowed_until_ms(watched.record)
        return own_ms >= self._grace_ms and (own_ms >= allowed_ms or by_stream_time)

    def _allowed_until_ms(self, record: CallRecord) -> int:
        return record.live_since_ms + record.timeout_ms + self._grace_ms


def timeout_of(record: CallRecord, source: str, now_ms: int) -> Timeout:
    """The watchdog's Timeout for a record. Each repetition has the same event_id."""
    return Timeout(
        event_id=f"{record.call_id}@{record.incarnation}:watchdog:{record.live_epoch}",
        call_id=record.call_id,
        epoch=record.live_epoch,
        incarnation=record.incarnation,
        cause=Cause.WATCHDOG,
        source=source,
        occurred_at_ms=now_ms,
    )


def is_open(record: CallRecord) -> bool:
    """Whether an answer is expected in the live epoch. An ESCALATED call waits for an operator instead."""
    return record.status is Status.INFLIGHT or record.status is Status.COMPENSATING or record.cleanup_in_flight


def _same_epoch(one: CallRecord, other: CallRecord) -> bool:
    return one.live_epoch == other.live_epoch and one.incarnation == other.incarnation
