"""Counts a partition's calls by state, for the Prometheus gauges.

The counts start from the restored table and are updated incrementally with committed changes, so an abort needs no
rollback. A *standing* call is one whose unwanted side effect may still exist. A *clean-up* is the undo of such an
effect after its call has committed.

A record does not show whether a clean-up's last attempt is still running or has failed. So it counts as needing an
operator only after its ESCALATE decision, or if it was already in that epoch when the partition was restored.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from epochfence.call_view.states import is_cleaning_up
from epochfence.engine.watchdog import is_open
from epochfence.protocol.partition import TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.stories import State, state_of_record

TOOLS: Final = 50
"""Limits label cardinality, because senders choose the tool names."""


class CallCounts:
    """The counts of one partition. Not thread-safe."""

    def __init__(self, records: Iterable[CallRecord]) -> None:
        self._open: dict[str, int] = {}
        """When the live epoch of each open call began (broker time, ms)."""
        self._unsettled: set[str] = set()
        self._escalated: set[str] = set()
        self._may_stand: dict[str, str] = {}
        self._for_a_person: set[str] = set()
        """The standing calls that need an operator. The others are being undone."""
        self._failed_epochs: dict[str, int] = {}
        """By call_id, the newest epoch in which the undo may have failed permanently."""
        self._tools: set[str] = set()
        """Tools that ever had a standing call. They keep being reported, as 0, so that alerts resolve."""
        self._observe(records, True)

    def committed(self, ended: TableChanges, escalated: Iterable[tuple[str, int]] = ()) -> None:
        """Apply a committed transaction. `escalated` has the (call_id, epoch) of its ESCALATE decisions."""
        self._failed_epochs.update(escalated)
        self._observe(ended.changed.values(), False)
        for call_id in ended.forgotten:
            self._may_stand.pop(call_id, None)  # a closed call is in no other count
            self._for_a_person.discard(call_id)
            self._failed_epochs.pop(call_id, None)

    def _observe(self, records: Iterable[CallRecord], is_restored: bool) -> None:
        for record in records:
            call_id = record.call_id
            if record.may_stand or record.has_flagged_effect:
                self._may_stand[call_id] = record.tool
                if is_restored:
                    self._failed_epochs[call_id] = record.live_epoch
                _keep(self._for_a_person, call_id, self._needs_operator(record))
                if len(self._tools) < TOOLS:
                    self._tools.add(record.tool)
            elif self._may_stand and self._may_stand.pop(call_id, None) is not None:
                self._for_a_person.discard(call_id)
            if record.closed_at_ms is not None and record.closed:
                if self._failed_epochs:
                    self._failed_epochs.pop(call_id, None)
                self._forget(call_id)
                continue
            if is_open(record):
                self._open[call_id] = record.live_since_ms
            else:
                self._open.pop(call_id, None)
            _keep(self._unsettled, call_id, record.unsettled)
            _keep(self._escalated, call_id, record.status is Status.ESCALATED)

    def _needs_operator(self, record: CallRecord) -> bool:
        if is_cleaning_up(record) and self._failed_epochs.get(record.call_id) != record.live_epoch:
            return False
        return state_of_record(record) is State.NEEDS_A_PERSON

    def _forget(self, call_id: str) -> None:
        if call_id in self._open:
            del self._open[call_id]
        _keep(self._unsettled, call_id, False)
        _keep(self._escalated, call_id, False)

    @property
    def open(self) -> int:
        """Calls that are INFLIGHT or COMPENSATING, or have a clean-up in flight."""
        return len(self._open)

    @property
    def unsettled(self) -> int:
        """Calls with an orphaned effect (one from an attempt that was not accepted) that is not undone yet."""
        return len(self._unsettled)

    @property
    def escalated(self) -> int:
        """Calls that wait for an operator."""
        return len(self._escalated)

    def may_stand(self) -> Counter[str]:
        counted = Counter(dict.fromkeys(self._tools, 0))
        counted.update(self._may_stand.values())
        return counted

    def needing_a_person(self) -> Counter[str]:
        counted = Counter(dict.fromkeys(self._tools, 0))
        counted.update(self._may_stand[call_id] for call_id in self._for_a_person)
        return counted

    def oldest_open_since_ms(self) -> int | None:
        """Return the broker time at which the oldest open epoch started, or None. Scans all open calls."""
        return min(self._open.values(), default=None)


def _keep(calls: set[str], call_id: str, wanted: bool) -> None:
    if wanted:
        calls.add(call_id)
    elif calls:
        calls.discard(call_id)
