"""Counts the calls of a partition by their state.

It only gets committed changes, so an abort needs no undo. After a restore it counts the restored table. It looks at
each changed record once, and never walks over the whole table.

A record does not show whether the last try of a clean-up still runs or has failed. So a clean-up that began while this
worker counted needs an operator only from its ESCALATE on. One from before a restore counts as failed.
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
"""At most this many tools are counted by name, because senders choose the names."""


class CallCounts:
    """The counts of one partition. The worker's thread owns them."""

    def __init__(self, records: Iterable[CallRecord]) -> None:
        self._open: dict[str, int] = {}
        """When the live epoch of each open call began (broker time, ms)."""
        self._unsettled: set[str] = set()
        self._escalated: set[str] = set()
        self._may_stand: dict[str, str] = {}
        """The tool of each call whose effect may still exist."""
        self._for_a_person: set[str] = set()
        """The calls of `_may_stand` that need an operator. The others are being undone."""
        self._failed_epochs: dict[str, int] = {}
        """The newest epoch of an open call in which its undo may have failed for good."""
        self._tools: set[str] = set()
        """All tools that ever had such a call. They are reported as 0, so that an alert can end."""
        self._observe(records, True)

    def committed(self, ended: TableChanges, escalated: Iterable[tuple[str, int]] = ()) -> None:
        """Take over the changes of a committed transaction, and the (call_id, epoch) of its ESCALATE decisions."""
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
        """Calls that wait for an answer: INFLIGHT, COMPENSATING, or with a clean-up in flight."""
        return len(self._open)

    @property
    def unsettled(self) -> int:
        """Calls with an effect that belongs to no commit and is not undone."""
        return len(self._unsettled)

    @property
    def escalated(self) -> int:
        """Calls that wait for an operator."""
        return len(self._escalated)

    def may_stand(self) -> Counter[str]:
        """Calls whose effect may still exist, by tool. This walks over these calls."""
        counted = Counter(dict.fromkeys(self._tools, 0))
        counted.update(self._may_stand.values())
        return counted

    def needing_a_person(self) -> Counter[str]:
        """The number of calls that need an operator, by tool. Calls that are being undone do not count."""
        counted = Counter(dict.fromkeys(self._tools, 0))
        counted.update(self._may_stand[call_id] for call_id in self._for_a_person)
        return counted

    def oldest_open_since_ms(self) -> int | None:
        """When the oldest open epoch began (broker time), or None. This walks over the open calls."""
        return min(self._open.values(), default=None)


def _keep(calls: set[str], call_id: str, wanted: bool) -> None:
    if wanted:
        calls.add(call_id)
    elif calls:
        calls.discard(call_id)
