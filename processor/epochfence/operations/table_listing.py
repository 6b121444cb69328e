"""`epochfence table`: read and filter the epoch table, which holds the current record of every call.

A successful call is rolled back by a separate *undo call*, so its displayed outcome depends on both records.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from epochfence.audit.live_sources import ClusterSource, open_source_log
from epochfence.clients.reading.epoch_table import LocatedCall, TablePartition, read_call, read_table
from epochfence.conventions.endings import was_closed_without_undo
from epochfence.errors import EpochfenceError
from epochfence.log.file.paths import is_file_address
from epochfence.operations.diagnostics.table_completeness import iter_table_warnings
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.settings import Settings
from epochfence.stories.states import State, state_after_rollback, state_of_record
from epochfence.wire.call_names import is_undo, to_undo_id

UndoStates = Mapping[str, State]
"""By its own call id, the state of each undo call, and of each call that `was_closed_without_undo`."""


def may_have_effect(record: CallRecord) -> bool:
    """Return whether an aborted call's effect may still exist, including one that can no longer be undone."""
    return record.may_stand or record.has_flagged_effect


def get_outcome(record: CallRecord, undo_states: UndoStates | None) -> State:
    """Return the call's state, taking its undo call into account.

    KEPT (aborted, but its effect was accepted) is treated like DONE. The record does not say whether a Fence or an
    operator kept the call, but only the former can have an undo call.
    """
    state = state_of_record(record)
    if undo_states and was_closed_without_undo(record):
        return undo_states.get(record.call_id, state)
    if not undo_states or state not in (State.DONE, State.KEPT):
        return state
    undo_state = undo_states.get(to_undo_id(record.call_id), State.FAILED)  # no undo call is like a failed one
    return state if undo_state is State.FAILED else state_after_rollback(undo_state)


class TableFilter(NamedTuple):
    """Conditions that a record must all meet. None and False disable a condition."""

    status: Status | None = None
    outcome: State | None = None
    unsettled: bool = False  # a late effect awaits its undo
    outstanding: bool = False  # see `may_have_effect`

    def matches(self, record: CallRecord, undo_states: UndoStates) -> bool:
        return (
            self.status in (None, record.status)
            and (record.unsettled or not self.unsettled)
            and (not self.outstanding or may_have_effect(record))
            and (self.outcome is None or get_outcome(record, undo_states) is self.outcome)
        )


class TableListing:
    """Reads the epoch table of the log at `address`. `notify` receives a message if reading is slow."""

    def __init__(self, settings: Settings, address: str, notify: Callable[[str], None]) -> None:
        self._settings = settings
        self._address = address
        self._notify = notify

    def scan_effects_and_undos(self) -> tuple[list[CallRecord], UndoStates]:
        """Return the calls whose effect may still exist, and the states of all undo calls.

        This needs a separate pass: only one partition is held in memory at a time, and an undo can be in any of them.
        """
        partitions = self._read(
            lambda one: may_have_effect(one) or is_undo(one.call_id) or was_closed_without_undo(one)
        )
        records = [record for partition in partitions for record in partition.calls()]
        return list(filter(may_have_effect, records)), self._read_undo_states(records)

    def _read_undo_states(self, records: list[CallRecord]) -> UndoStates:
        states = {record.call_id: state_of_record(record) for record in records if is_undo(record.call_id)}
        if closed := {record.call_id: record.incarnation for record in records if was_closed_without_undo(record)}:
            from epochfence.audit.summaries import read_unmerged  # slow to import, and seldom needed

            for summary in read_unmerged(open_source_log(self._settings, self._address), closed, since_ms=None):
                if closed.get(summary.call_id) == summary.incarnation:
                    states[summary.call_id] = summary.state
        return states

    def read_partitions(self, table_filter: TableFilter, undo_states: UndoStates) -> Iterator[TablePartition]:
        if table_filter == TableFilter():
            return self._read(predicate=None)
        return self._read(lambda record: table_filter.matches(record, undo_states))

    def read_call_with_undo(self, call_id: str) -> tuple[LocatedCall | None, UndoStates]:
        call = read_call(self._settings, self._address, call_id, notify=self._notify)
        if call is None or state_of_record(call.record) not in (State.DONE, State.KEPT):
            return call, self._read_undo_states([] if call is None else [call.record])
        undo = read_call(self._settings, self._address, to_undo_id(call_id), notify=self._notify)
        return call, self._read_undo_states([] if undo is None else [undo.record])

    def warn_if_incomplete(self) -> None:
        """Notify of each partition on Kafka that has lost rows. The check needs more rights than the listing."""
        if not is_file_address(self._address):
            with suppress(EpochfenceError):
                for line in iter_table_warnings(ClusterSource(self._settings, self._address)):
                    self._notify(line)

    def _read(self, predicate: Callable[[CallRecord], bool] | None) -> Iterator[TablePartition]:
        return read_table(self._settings, self._address, predicate=predicate, notify=self._notify)
