"""Counts a partition's calls by state, for the Prometheus gauges.

The counts start from the restored table. `on_commit` applies only committed changes, so an abort needs no rollback.
A call can be in several counts at once:

    open                  it waits for the result of its tool or undo
    overdue               it has been open for too long, by the rule in protocol/overdue.py
    unsettled             its result was rejected, for example as late, and the automatic undo has not succeeded yet
    escalated             it ran out of attempts before it had a final outcome
    unwanted effect       it is unsettled or escalated, or has a late effect that is reported instead of undone
    needing an operator   it has an unwanted effect that is not being undone

A call is *closed* once it has a final outcome and no undo is due. If its late effects are only reported, not undone, a
closed call can still have an unwanted effect and need an operator. It is never open, unsettled or escalated.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from epochfence.engine.watchdog import has_open_epoch
from epochfence.protocol.overdue import is_reopened, pending_of_record
from epochfence.protocol.partition import TableChanges
from epochfence.protocol.records import CallRecord, cleanup_covers_latest_effect, needs_operator
from epochfence.protocol.vocabulary import Status

MAX_TOOL_LABELS: Final = 50
"""Limits label cardinality, because senders choose the tool names."""


class CallCounts:
    """The counts of one partition. Not thread-safe."""

    def __init__(self, records: Iterable[CallRecord]) -> None:
        self._open: dict[str, CallRecord] = {}
        self._reopened_at_ms: dict[str, int] = {}
        """When an open call got an undo after its final outcome or its escalation. Records lack this time."""
        self._unsettled: set[str] = set()
        self._escalated: set[str] = set()
        self._tool_by_unwanted_call: dict[str, str] = {}
        self._needing_operator: set[str] = set()
        self._last_escalation_epochs: dict[str, int] = {}
        """By call_id, the epoch of the last ESCALATE decision. After a restore, the live epoch is assumed."""
        self._seen_tools: set[str] = set()
        """Tools that ever had an unwanted effect. They keep being reported, as 0, so that alerts resolve."""
        self._observe(records, is_restored=True)

    def on_commit(self, table_changes: TableChanges, escalations: Iterable[tuple[str, int]] = ()) -> None:
        """Apply a committed transaction. `escalations` has a (call_id, epoch) per ESCALATE decision."""
        self._last_escalation_epochs.update(escalations)
        self._observe(table_changes.changed.values(), is_restored=False)
        for call_id in table_changes.expired:  # only closed calls expire
            self._tool_by_unwanted_call.pop(call_id, None)
            self._needing_operator.discard(call_id)
            self._last_escalation_epochs.pop(call_id, None)

    def _observe(self, records: Iterable[CallRecord], is_restored: bool) -> None:
        for record in records:
            call_id = record.call_id
            # First, the counts by tool.
            has_unwanted_effect = record.may_stand or record.has_flagged_effect  # the latter in legacy records
            if has_unwanted_effect:
                self._tool_by_unwanted_call[call_id] = record.tool
                if is_restored:
                    self._last_escalation_epochs[call_id] = record.live_epoch
                _set_membership(self._needing_operator, call_id, self._needs_operator(record))
                if len(self._seen_tools) < MAX_TOOL_LABELS:
                    self._seen_tools.add(record.tool)
            elif call_id in self._tool_by_unwanted_call:
                del self._tool_by_unwanted_call[call_id]
                self._needing_operator.discard(call_id)

            # Then the open, unsettled and escalated calls.
            if record.closed_at_ms is not None and record.closed:  # the cheap test first
                if self._last_escalation_epochs:
                    self._last_escalation_epochs.pop(call_id, None)
                self._remove_closed(call_id)
                continue
            if has_open_epoch(record):
                self._open[call_id] = record
            else:
                self._open.pop(call_id, None)
            if record.status is not Status.INFLIGHT:
                self._track_reopening(record)
            _set_membership(self._unsettled, call_id, record.unsettled)
            _set_membership(self._escalated, call_id, record.status is Status.ESCALATED)

    def _track_reopening(self, record: CallRecord) -> None:
        call_id = record.call_id
        if not self._is_pending(call_id):
            self._reopened_at_ms.pop(call_id, None)
        elif is_reopened(record) or call_id in self._escalated:  # it was, until this record
            self._reopened_at_ms.setdefault(call_id, record.live_since_ms)

    def _is_pending(self, call_id: str) -> bool:
        return call_id in self._open and call_id not in self._needing_operator

    def _needs_operator(self, record: CallRecord) -> bool:
        # A clean-up undoes a late effect of a committed call. Its record looks the same whether the last attempt is
        # running or has failed, so only an ESCALATE decision in that epoch shows that an operator is needed.
        if (
            cleanup_covers_latest_effect(record)
            and self._last_escalation_epochs.get(record.call_id) != record.live_epoch
        ):
            return False
        return needs_operator(record)

    def _remove_closed(self, call_id: str) -> None:
        if call_id in self._open:
            del self._open[call_id]
            if self._reopened_at_ms:
                self._reopened_at_ms.pop(call_id, None)
        _set_membership(self._unsettled, call_id, is_member=False)
        _set_membership(self._escalated, call_id, is_member=False)

    @property
    def open(self) -> int:
        return len(self._open)

    @property
    def unsettled(self) -> int:
        return len(self._unsettled)

    @property
    def escalated(self) -> int:
        return len(self._escalated)

    def count_unwanted_effects_by_tool(self) -> Counter[str]:
        counts = Counter(dict.fromkeys(self._seen_tools, 0))
        counts.update(self._tool_by_unwanted_call.values())
        return counts

    def count_needing_operator_by_tool(self) -> Counter[str]:
        counts = Counter(dict.fromkeys(self._seen_tools, 0))
        counts.update(self._tool_by_unwanted_call[call_id] for call_id in self._needing_operator)
        return counts

    def find_oldest_open_ms(self) -> int | None:
        """Return the broker time at which the oldest open epoch started, or None. Scans all open calls."""
        return min((record.live_since_ms for record in self._open.values()), default=None)

    def list_overdue(self, now_ms: int) -> list[tuple[str, int]]:
        """Return the tool and the due time of each overdue call. Scans all open calls."""
        overdue = []
        for call_id, record in self._open.items():
            pending = pending_of_record(record, self._reopened_at_ms.get(call_id))
            if pending.is_overdue(now_ms) and self._is_pending(call_id):
                overdue.append((record.tool, pending.due_at_ms))
        return overdue


def _set_membership(call_ids: set[str], call_id: str, is_member: bool) -> None:
    if is_member:
        call_ids.add(call_id)
    elif call_ids:
        call_ids.discard(call_id)
