"""The transactional in-memory state of one partition: its call and ledger records.

A transaction is any number of `decide` calls, then `end_transaction`, then `commit` or `abort` depending on whether the
decisions were written.

Closed calls expire `retention_ms` after their `closed_at_ms`, measured in *stream time* (the highest broker timestamp
decided so far). Ledgers (shared append-only lists) are stored as `CallRecord`s too, and extend their retention by
moving `closed_at_ms` into the future.
"""

import heapq
from collections import deque
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple, Protocol

from epochfence.protocol.admission import Parameters, refusal
from epochfence.protocol.decisions import Decision, about_no_record
from epochfence.protocol.events import Event, Input, ToolCall
from epochfence.protocol.fold import fold
from epochfence.protocol.invariants import check_ledger_step, check_step
from epochfence.protocol.ledgers import FIRST_RULES, fold_ledger, is_ledger_key, is_request, key_in_table
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Reason


class TableChanges(NamedTuple):
    """The call and ledger records that a transaction wrote or expired."""

    changed: dict[str, CallRecord]
    forgotten: list[str]


class ClosedCalls(Protocol):
    """Stores closed calls and ledgers outside the `Partition`, as of the last commit."""

    def recall(self, call_id: str) -> CallRecord | None:
        """Return the stored record, or None."""

    def due(self, before_ms: int) -> list[tuple[int, str]]:
        """Return `(closed_at_ms, call_id)` for calls that last closed before this stream time, oldest first."""


class _Saved(NamedTuple):
    seq: int
    stream_time_ms: int
    parameters: Parameters


class Partition:
    """The state of one partition. Not thread-safe."""

    def __init__(self, parameters: Parameters, seq: int = 0, stream_time_ms: int = 0) -> None:
        self.parameters = parameters
        self.rules_version = parameters.rules_version
        """Changes only between transactions, and never decreases."""
        self.seq = seq
        """The seq of the last decision."""
        self.stream_time_ms = stream_time_ms
        self.calls: dict[str, CallRecord] = {}
        """All records or, if a store is attached, only open calls and records changed in this transaction."""
        self._ledgers_by_time: list[tuple[int, str]] = []
        """(time, key) for each ledger, where time <= its closed_at_ms. Unused if a store is attached."""
        self._keep_ms: dict[str, int] = {}
        """The longest keep_ms of each ledger that the transaction has changed."""
        self._popped: list[tuple[int, str]] = []
        """Heap entries to restore on abort."""
        self._elsewhere: ClosedCalls | None = None
        self._closed: deque[tuple[int, str]] = deque()
        """(closed_at_ms, call_id), oldest first: stream time never decreases, so appending keeps it sorted."""
        self._before: dict[str, CallRecord | None] = {}
        """The previous value of each record changed in this transaction, to restore on abort."""
        self._saved = _Saved(seq, stream_time_ms, parameters)
        self._newest_ms: int | None = None
        self._dequeued: list[tuple[int, str]] = []
        self._enqueued = 0

    def load(self, records: Iterable[CallRecord]) -> None:
        """Replace the records with those of a restored state table."""
        self.calls = {record.call_id: record for record in records}
        dated = sorted((r.closed_at_ms, r.call_id) for r in self.calls.values() if r.closed_at_ms is not None)
        self._closed = deque(entry for entry in dated if not is_ledger_key(entry[1]))
        self._ledgers_by_time = [entry for entry in dated if is_ledger_key(entry[1])]

    def keep_closed_in(self, elsewhere: ClosedCalls) -> None:
        """Keep closed calls only in `store` from now on. It must already contain the current ones."""
        self._elsewhere = elsewhere
        self._ledgers_by_time = []
        self._put_away(list(self.calls))

    def record(self, call_id: str) -> CallRecord | None:
        found = self.calls.get(call_id)
        if found is None and self._elsewhere is not None:
            return self._elsewhere.recall(call_id)
        return found

    def decide(
        self,
        event: Event | None,
        key: bytes | None,
        call_id: str,
        in_its_partition: bool,
        at: Input,
        counts_for_stream_time: bool = True,
    ) -> Decision:
        """Validate and apply one input record.

        `event` is None if the record could not be decoded. Only then is `call_id` used, to label the rejection.
        """
        seq = self.seq + 1
        reason = refusal(event, key, in_its_partition, at, self.parameters)
        if event is None or reason is not None:
            assert reason is not None
            # Ledger requests are encoded as ToolCalls that admission considers malformed.
            if reason is Reason.MALFORMED and self.rules_version >= FIRST_RULES and is_request(event):
                assert type(event) is ToolCall
                decision = self._decide_request(event, at, seq)
            else:
                named = call_id if event is None else event.call_id
                decision = about_no_record(event, named, at, seq, reason, False, self.rules_version)
        else:
            before = self.record(event.call_id)
            after, decision = fold(before, event, at, seq, self.parameters.max_body_bytes, self.rules_version)
            check_step(before, after, decision)
            if after is not None:
                self.replace_call(before, after)
        self.seq = seq
        if counts_for_stream_time:
            self.note_time(at.timestamp_ms)
        return decision

    def replace_call(self, before: CallRecord | None, after: CallRecord) -> None:
        """Store a call's new record. `before` must come from `get_record`, and is restored on abort."""
        self._before.setdefault(after.call_id, before)
        self.calls[after.call_id] = after

    def replace_ledger(self, before: CallRecord | None, after: CallRecord, keep_ms: int) -> None:
        """Store a ledger's new record and extend its retention by at least `keep_ms`."""
        self.replace_call(before, after)
        self._keep_ms[after.call_id] = max(keep_ms, self._keep_ms.get(after.call_id, 0))

    def note_time(self, timestamp_ms: int) -> None:
        """Track a decided record's broker timestamp, which advances stream time when the transaction ends."""
        if self._newest_ms is None or timestamp_ms > self._newest_ms:
            self._newest_ms = timestamp_ms

    def _decide_request(self, event: ToolCall, at: Input, seq: int) -> Decision:
        key = key_in_table(event.call_id)
        before = self.record(key)
        step = fold_ledger(before, event, at, seq, self.parameters, self.rules_version)
        check_ledger_step(before, step)
        if step.record is not None:
            self.replace_ledger(before, step.record, event.timeout_ms)
        return step.decision

    def take_up_ledger(self, record: CallRecord) -> None:
        """Insert a ledger whose earlier requests were archived, just before its next append. Not transactional."""
        self.calls[record.call_id] = record

    def drop_ledger(self, key: str) -> None:
        """Discard a ledger that an audit cannot replay because a request is missing. Not transactional."""
        self.calls.pop(key, None)
        self._before.pop(key, None)
        self._keep_ms.pop(key, None)

    def decide_again(
        self, logged: Decision, event: Event | None, key: bytes | None, call_id: str, in_its_partition: bool, at: Input
    ) -> Decision:
        """Recompute a logged decision under its own rules version, so that the caller can compare the two.

        Early processors on rules version 1 neither validated labels nor set `Decision.tool`, which is emulated here.
        """
        self.rules_version = logged.rules_version
        if logged.rules_version > 1:
            return self.decide(event, key, call_id, in_its_partition, at)
        if type(event) is ToolCall and event.labels and logged.reason is not Reason.MALFORMED:
            event = replace(event, labels={})
        folded = self.decide(event, key, call_id, in_its_partition, at)
        if logged.tool is None:
            folded.tool = None
        return folded

    def repaired(self, at: Input) -> Decision:
        """Return the decision that acknowledges inputs deleted before they were decided, starting at `origin`."""
        decision = about_no_record(None, "", at, self.seq + 1, Reason.REPAIRED, False, self.rules_version)
        self.seq += 1
        return decision

    def end_transaction(self, now_ms: int | None, parameters: Parameters | None = None) -> TableChanges:
        """Advance stream time, timestamp newly closed calls and expire old records.

        `now_ms` is the wall clock, which caps stream time unless it is None. `parameters` apply from the next
        transaction.
        """
        if self._newest_ms is not None:
            newest = self._newest_ms if now_ms is None else min(self._newest_ms, now_ms)
            self.stream_time_ms = max(self.stream_time_ms, newest)
        changed = {call_id: self.calls[call_id] for call_id in self._before}
        for call_id, record in changed.items():
            if record.closed_at_ms is None and record.closed:
                # Safe to mutate: this transaction created the record and has not shared it yet.
                record.closed_at_ms = self.stream_time_ms
                # A store tracks the expiry order itself.
                if self._elsewhere is None:
                    self._closed.append((self.stream_time_ms, call_id))
                    self._enqueued += 1
        self._date_ledgers()
        forgotten = self._forget()
        if parameters is not None:
            self.parameters = parameters
        for call_id in forgotten:
            changed.pop(call_id, None)
        return TableChanges(changed, forgotten)

    def _date_ledgers(self) -> None:
        for key, keep_ms in self._keep_ms.items():
            # Safe to mutate: this transaction created the record.
            record = self.calls[key]
            if record.closed_at_ms is None and self._elsewhere is None:
                heapq.heappush(self._ledgers_by_time, (self.stream_time_ms + keep_ms, key))
            record.closed_at_ms = max(record.closed_at_ms or 0, self.stream_time_ms + keep_ms)

    def _forget(self) -> list[str]:
        forgotten = []
        remembered_from_ms = self.stream_time_ms - self.parameters.retention_ms
        # Stored calls closed before any call of this transaction, so they go to the front.
        if self._elsewhere is not None:
            self._closed.extendleft(reversed(self._elsewhere.due(remembered_from_ms)))
        while self._closed and self._closed[0][0] < remembered_from_ms:
            entry = self._closed.popleft()
            self._dequeued.append(entry)
            closed_at_ms, call_id = entry
            record = self.record(call_id)
            # Skip stale entries: a call that was reopened gets a new entry when it closes again.
            if record is not None and record.closed_at_ms == closed_at_ms:
                # Stored calls are not copied for abort. There may be millions, and the store still has them.
                self._before.setdefault(call_id, self.calls.pop(call_id, None))
                forgotten.append(call_id)
        if self._ledgers_by_time:
            forgotten += self._forget_ledgers(remembered_from_ms)
        return forgotten

    def _forget_ledgers(self, remembered_from_ms: int) -> list[str]:
        """Expire due ledgers. Extended ones are rescheduled lazily here, so a busy ledger does not flood the heap."""
        forgotten = []
        while self._ledgers_by_time and self._ledgers_by_time[0][0] < remembered_from_ms:
            entry = heapq.heappop(self._ledgers_by_time)
            key = entry[1]
            record = self.calls.get(key)
            if record is None or record.closed_at_ms is None:
                # The transaction that created the ledger was aborted.
                continue
            if record.closed_at_ms >= remembered_from_ms:
                heapq.heappush(self._ledgers_by_time, (record.closed_at_ms, key))
                # If this transaction extended it, an abort must restore the earlier entry.
                if key in self._keep_ms:
                    self._popped.append(entry)
            else:
                self._popped.append(entry)
                self._before.setdefault(key, self.calls.pop(key))
                forgotten.append(key)
        return forgotten

    def commit(self) -> None:
        self._saved = _Saved(self.seq, self.stream_time_ms, self.parameters)
        self._clear()

    def undo(self) -> None:
        """Restore the last committed state, including expired records and stream time."""
        for call_id, record in self._before.items():
            if record is None:
                self.calls.pop(call_id, None)
            else:
                self.calls[call_id] = record
        # Restore before trimming: an entry may have been both enqueued and dequeued in this transaction.
        self._closed.extendleft(reversed(self._dequeued))
        for _ in range(self._enqueued):
            self._closed.pop()
        for entry in self._popped:
            heapq.heappush(self._ledgers_by_time, entry)
        self.seq, self.stream_time_ms, self.parameters = self._saved
        self._clear()

    def _clear(self) -> None:
        if self._elsewhere is not None:
            self._put_away(self._before)
        self._before = {}
        self._newest_ms = None
        self._dequeued = []
        self._enqueued = 0
        if self._keep_ms or self._popped:
            self._keep_ms, self._popped = {}, []

    def _put_away(self, call_ids: Iterable[str]) -> None:
        for call_id in call_ids:
            record = self.calls.get(call_id)
            if record is not None and record.closed_at_ms is not None:
                del self.calls[call_id]
        self._closed.clear()


# Legacy alias (releases up to 0.3.0).
Ended = TableChanges
