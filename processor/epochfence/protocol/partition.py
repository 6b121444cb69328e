"""The state of one partition: its calls and ledgers, forgetting, and undo.

A partition is decided in transactions. `decide` decides one record. `end_transaction` moves the stream time and forgets
old calls. Then `commit` keeps the changes, or `undo` restores the state after the last commit. The command `fold` makes
a transaction of each event.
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
    """The changes of a transaction: records that are new or different, and forgotten ones. Both include ledgers."""

    changed: dict[str, CallRecord]
    forgotten: list[str]


class ClosedCalls(Protocol):
    """A store for closed calls, as of the last commit.

    A ledger is stored like a closed call. Its closed_at_ms may be in the future.
    """

    def recall(self, call_id: str) -> CallRecord | None:
        """The record of a closed call."""

    def due(self, before_ms: int) -> list[tuple[int, str]]:
        """(closed_at_ms, call_id) of all calls that closed before `before_ms` in stream time, oldest first. If a call
        closed twice, only the last time counts."""


class _Saved(NamedTuple):
    seq: int
    stream_time_ms: int
    parameters: Parameters


class Partition:
    """The state of one partition. One task owns it; it is not safe for threads."""

    def __init__(self, parameters: Parameters, seq: int = 0, stream_time_ms: int = 0) -> None:
        self.parameters = parameters
        self.rules_version = parameters.rules_version
        """The version of the rules for the next event. It changes only between transactions, and never falls."""
        self.seq = seq
        """The seq of the last decision."""
        self.stream_time_ms = stream_time_ms
        self.calls: dict[str, CallRecord] = {}
        """All calls and ledgers. With a store for closed calls: the open ones, and those that the transaction has
        touched."""
        self._ledgers_by_time: list[tuple[int, str]] = []
        """A heap of (time, key), while there is no store. Each ledger is in it, at its closed_at_ms or earlier."""
        self._keep_ms: dict[str, int] = {}
        """The longest keep_ms of each ledger that the transaction has changed."""
        self._popped: list[tuple[int, str]] = []
        """The entries of the heap that an undo puts back."""
        self._elsewhere: ClosedCalls | None = None
        self._closed: deque[tuple[int, str]] = deque()
        """(closed_at_ms, call_id), oldest first: stream time never falls, so appending keeps the order."""
        self._before: dict[str, CallRecord | None] = {}
        """The calls that the transaction has touched, as they were before it."""
        self._saved = _Saved(seq, stream_time_ms, parameters)
        self._newest_ms: int | None = None
        self._dequeued: list[tuple[int, str]] = []
        self._enqueued = 0

    def load(self, records: Iterable[CallRecord]) -> None:
        """Take over the records of a restored table."""
        self.calls = {record.call_id: record for record in records}
        dated = sorted((r.closed_at_ms, r.call_id) for r in self.calls.values() if r.closed_at_ms is not None)
        self._closed = deque(entry for entry in dated if not is_ledger_key(entry[1]))
        self._ledgers_by_time = [entry for entry in dated if is_ledger_key(entry[1])]

    def keep_closed_in(self, elsewhere: ClosedCalls) -> None:
        """From now on closed calls are only in `elsewhere`. It must already hold those that are here now."""
        self._elsewhere = elsewhere
        self._ledgers_by_time = []
        self._put_away(list(self.calls))

    def record(self, call_id: str) -> CallRecord | None:
        """The current record of a call."""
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
        """Decide one input record. `admission.refusal` explains the arguments.

        `call_id` names the call if the bytes do not decode.
        """
        seq = self.seq + 1
        reason = refusal(event, key, in_its_partition, at, self.parameters)
        if event is None or reason is not None:
            assert reason is not None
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
        """Take the new record of a call into the transaction. `before` is the one that `record` has given."""
        self._before.setdefault(after.call_id, before)
        self.calls[after.call_id] = after

    def replace_ledger(self, before: CallRecord | None, after: CallRecord, keep_ms: int) -> None:
        """Take the new record of a ledger into the transaction, and keep the ledger for at least `keep_ms`."""
        self.replace_call(before, after)
        self._keep_ms[after.call_id] = max(keep_ms, self._keep_ms.get(after.call_id, 0))

    def note_time(self, timestamp_ms: int) -> None:
        """The transaction has decided a record with this broker timestamp. Its end moves the stream time."""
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
        """Add a ledger whose earlier requests are archived, directly before its next entry. This cannot be undone."""
        self.calls[record.call_id] = record

    def drop_ledger(self, key: str) -> None:
        """Remove a ledger without a trace, because an audit lacks one of its requests. This cannot be undone."""
        self.calls.pop(key, None)
        self._before.pop(key, None)
        self._keep_ms.pop(key, None)

    def decide_again(
        self, logged: Decision, event: Event | None, key: bytes | None, call_id: str, in_its_partition: bool, at: Input
    ) -> Decision:
        """Decide a record again under the rules of its decision in the log.

        If the two decisions differ, one of them is wrong. The first processors under rules 1 did not know labels or the
        tool of a decision. They admitted calls with labels out of range, and their decisions have no tool.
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
        """A repair's decision about records that were deleted before their decision. `at` names the first of them."""
        decision = about_no_record(None, "", at, self.seq + 1, Reason.REPAIRED, False, self.rules_version)
        self.seq += 1
        return decision

    def end_transaction(self, now_ms: int | None, parameters: Parameters | None = None) -> TableChanges:
        """Move the stream time, date the calls that have closed, and forget old ones.

        `now_ms` is the processor's clock, or None without a clock. Stream time never passes it. `parameters` apply from
        the next transaction on.
        """
        if self._newest_ms is not None:
            newest = self._newest_ms if now_ms is None else min(self._newest_ms, now_ms)
            self.stream_time_ms = max(self.stream_time_ms, newest)
        changed = {call_id: self.calls[call_id] for call_id in self._before}
        for call_id, record in changed.items():
            if record.closed_at_ms is None and record.closed:
                # This transaction created the record, and no other code has it yet. So it may still change.
                record.closed_at_ms = self.stream_time_ms
                if self._elsewhere is None:  # a store keeps the order of forgetting itself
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
            record = self.calls[key]  # as above, it may still change
            if record.closed_at_ms is None and self._elsewhere is None:
                heapq.heappush(self._ledgers_by_time, (self.stream_time_ms + keep_ms, key))
            record.closed_at_ms = max(record.closed_at_ms or 0, self.stream_time_ms + keep_ms)

    def _forget(self) -> list[str]:
        forgotten = []
        remembered_from_ms = self.stream_time_ms - self.parameters.retention_ms
        if self._elsewhere is not None:  # its calls closed earlier than those of this transaction
            self._closed.extendleft(reversed(self._elsewhere.due(remembered_from_ms)))
        while self._closed and self._closed[0][0] < remembered_from_ms:
            entry = self._closed.popleft()
            self._dequeued.append(entry)
            closed_at_ms, call_id = entry
            record = self.record(call_id)
            # If a call was raised and closed again, a later entry has its new time.
            if record is not None and record.closed_at_ms == closed_at_ms:
                # A call from the store stays there, because there may be millions. An undo finds it there again.
                self._before.setdefault(call_id, self.calls.pop(call_id, None))
                forgotten.append(call_id)
        if self._ledgers_by_time:
            forgotten += self._forget_ledgers(remembered_from_ms)
        return forgotten

    def _forget_ledgers(self, remembered_from_ms: int) -> list[str]:
        """A ledger keeps its place in the heap when it is prolonged. So a busy ledger does not fill the heap."""
        forgotten = []
        while self._ledgers_by_time and self._ledgers_by_time[0][0] < remembered_from_ms:
            entry = heapq.heappop(self._ledgers_by_time)
            key = entry[1]
            record = self.calls.get(key)
            if record is None or record.closed_at_ms is None:
                continue  # its transaction was undone
            if record.closed_at_ms >= remembered_from_ms:
                heapq.heappush(self._ledgers_by_time, (record.closed_at_ms, key))
                if key in self._keep_ms:  # an undo brings back an earlier time
                    self._popped.append(entry)
            else:
                self._popped.append(entry)
                self._before.setdefault(key, self.calls.pop(key))
                forgotten.append(key)
        return forgotten

    def commit(self) -> None:
        """Keep the changes of the transaction."""
        self._saved = _Saved(self.seq, self.stream_time_ms, self.parameters)
        self._clear()

    def undo(self) -> None:
        """Restore the state after the last commit, including forgotten calls and stream time."""
        for call_id, record in self._before.items():
            if record is None:
                self.calls.pop(call_id, None)
            else:
                self.calls[call_id] = record
        # An entry that this transaction added and removed is in both lists: put it back first, then drop it.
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


Ended = TableChanges  # its name in the releases up to 0.3.0
