"""`epochfence table`: read and filter the epoch table, which holds the current record of every call.

A successful call is rolled back by a separate *undo call*, so its displayed outcome depends on both records.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from epochfence.call_view.states import State, state_after_rollback, state_of_record
from epochfence.clients.reading.epoch_table import LocatedCall, TablePartition, read_call, read_table
from epochfence.protocol.conventions.relations import is_undo, undo_id
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.settings import Settings

Undos = Mapping[str, State]
"""The state of each undo call, keyed by the undo's own call id."""


def may_stand(record: CallRecord) -> bool:
    """Return whether an aborted call's effect may still exist, including one that can no longer be undone."""
    return record.may_stand or record.has_flagged_effect


def outcome_of(record: CallRecord, undos: Undos | None) -> State:
    """Return the call's state, taking its undo call into account.

    KEPT (aborted, but its effect was accepted) is treated like DONE. The record does not say whether a Fence or an
    operator kept the call, but only the former can have an undo call.
    """
    own = state_of_record(record)
    if not undos or own not in (State.DONE, State.KEPT):
        return own
    of_undo = undos.get(undo_id(record.call_id), State.FAILED)
    if of_undo is State.FAILED:
        return own
    return state_after_rollback(of_undo)


class TableFilter(NamedTuple):
    """Conditions that a record must all meet. None and False disable a condition."""

    status: Status | None = None
    outcome: State | None = None
    unsettled: bool = False
    standing: bool = False

    def fits(self, record: CallRecord, undos: Undos) -> bool:
        return (
            self.status in (None, record.status)
            and (record.unsettled or not self.unsettled)
            and (not self.standing or may_stand(record))
            and (self.outcome is None or outcome_of(record, undos) is self.outcome)
        )


class TableListing:
    """Reads the epoch table of the log at `address`. `notify` receives a message if reading is slow."""

    def __init__(self, settings: Settings, address: str, notify: Callable[[str], None]) -> None:
        self._settings = settings
        self._address = address
        self._notify = notify

    def survey(self) -> tuple[list[CallRecord], Undos]:
        """Return the calls whose effect may still exist, and the states of all undo calls.

        This needs a separate pass: only one partition is held in memory at a time, and an undo can be in any of them.
        """
        partitions = self._read(lambda record: may_stand(record) or is_undo(record.call_id))
        records = [record for partition in partitions for record in partition.calls()]
        undos = {record.call_id: state_of_record(record) for record in records if is_undo(record.call_id)}
        return list(filter(may_stand, records)), undos

    def partitions(self, wanted: TableFilter, undos: Undos) -> Iterator[TablePartition]:
        """Yield the partitions one at a time, with only their matching records."""
        if wanted == TableFilter():
            return self._read(None)
        return self._read(lambda record: wanted.fits(record, undos))

    def call(self, call_id: str) -> tuple[LocatedCall | None, Undos]:
        call = read_call(self._settings, self._address, call_id, notify=self._notify)
        if call is None or state_of_record(call.record) not in (State.DONE, State.KEPT):
            return call, {}
        undo = read_call(self._settings, self._address, undo_id(call_id), notify=self._notify)
        return call, {} if undo is None else {undo.record.call_id: state_of_record(undo.record)}

    def _read(self, wanted: Callable[[CallRecord], bool] | None) -> Iterator[TablePartition]:
        return read_table(self._settings, self._address, predicate=wanted, notify=self._notify)
