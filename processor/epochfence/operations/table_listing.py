"""`epochfence table` lists the records that fit its options, each with its outcome in plain words."""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from epochfence.call_view.states import State, state_of_record, taken_back
from epochfence.clients.reading.epoch_table import CallInTable, TablePartition, read_call, read_table
from epochfence.protocol.conventions.relations import is_undo, undo_id
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.settings import Settings

Undos = Mapping[str, State]
"""The states of the calls that undo succeeded calls, by their own ids."""


def may_stand(record: CallRecord) -> bool:
    """Whether an effect of the call may still exist, even if it cannot be compensated again."""
    return record.may_stand or record.has_flagged_effect


def outcome_of(record: CallRecord, undos: Undos | None) -> State:
    """The state of a call together with the call that undoes it.

    A record does not show who has kept its call. But only a call that a fence has kept can have an undo call.
    """
    own = state_of_record(record)
    if not undos or own not in (State.DONE, State.KEPT):
        return own
    of_undo = undos.get(undo_id(record.call_id), State.FAILED)
    if of_undo is State.FAILED:
        return own
    return taken_back(of_undo)


class TableFilter(NamedTuple):
    """Conditions on a record. None and False allow every record."""

    status: Status | None = None
    outcome: State | None = None
    unsettled: bool = False
    standing: bool = False

    def fits(self, record: CallRecord, undos: Undos) -> bool:
        """Whether the record meets all conditions."""
        return (
            self.status in (None, record.status)
            and (record.unsettled or not self.unsettled)
            and (not self.standing or may_stand(record))
            and (self.outcome is None or outcome_of(record, undos) is self.outcome)
        )


class TableListing:
    """Reads the epoch table at an address. `notify` gets a line about a slow reading. Raises as `read_table`."""

    def __init__(self, settings: Settings, address: str, notify: Callable[[str], None]) -> None:
        self._settings = settings
        self._address = address
        self._notify = notify

    def survey(self) -> tuple[list[CallRecord], Undos]:
        """The calls whose effect may still exist, and the undos.

        This is a reading of its own, because only one partition fits into memory, and an undo may be in any partition.
        """
        partitions = self._read(lambda record: may_stand(record) or is_undo(record.call_id))
        records = [record for partition in partitions for record in partition.calls()]
        undos = {record.call_id: state_of_record(record) for record in records if is_undo(record.call_id)}
        return list(filter(may_stand, records)), undos

    def partitions(self, wanted: TableFilter, undos: Undos) -> Iterator[TablePartition]:
        """The partitions, one after another, with the records that fit."""
        if wanted == TableFilter():
            return self._read(None)
        return self._read(lambda record: wanted.fits(record, undos))

    def call(self, call_id: str) -> tuple[CallInTable | None, Undos]:
        """The record of one call, or None, and its undo if it has one."""
        call = read_call(self._settings, self._address, call_id, notify=self._notify)
        if call is None or state_of_record(call.record) not in (State.DONE, State.KEPT):
            return call, {}
        undo = read_call(self._settings, self._address, undo_id(call_id), notify=self._notify)
        return call, {} if undo is None else {undo.record.call_id: state_of_record(undo.record)}

    def _read(self, wanted: Callable[[CallRecord], bool] | None) -> Iterator[TablePartition]:
        return read_table(self._settings, self._address, wanted=wanted, notify=self._notify)
