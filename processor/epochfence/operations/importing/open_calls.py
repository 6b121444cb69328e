"""Chooses the calls whose outcome was lost with the old log. `import` escalates them (protocol/restore.py).

    at the recovery point                                          after the import
    a call is undecided, or its tool may be running                escalated
    a call has timed out, and forward recovery may still keep it   escalated
    a call without an undo needs a person, who may send it again   escalated anew
    a call's result is in the log, but undecided                   committed
    an undo is dispatched, or a rollback has asked for one         the undo runs

The policy REPLAY is no exception. Its key prevents a second effect, but not the first effect of a call that the old log
has given up.
"""

import json
from collections.abc import Iterable
from contextlib import suppress

from epochfence.calls.ledgers.attempts import ATTEMPTS_PREFIX, Attempts, attempts_ledger
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Timeout, ToolCall
from epochfence.protocol.ledgers import LEDGER_PREFIX, parse_ledger_response, shorten_ledger_name
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Cause, Reason, Status
from epochfence.stories.progress import CallProgress, is_missing_undo
from epochfence.wire.call_names import NO_RUNNER, CallRef

_SOURCE = "import"


class OpenCallTracker:
    """Give it the point's decisions of all partitions, and then those that the import makes."""

    def __init__(self) -> None:
        self._progress_by_call_id: dict[str, CallProgress] = {}
        self._ended_attempt_ledgers: set[str] = set()
        """A call's ledger is in any partition."""
        self._ids_without_undo: set[str] = set()
        """The open calls whose tools have turned out to have no undo."""

    def apply(self, decision: Decision) -> None:
        if decision.status is None:
            self._apply_ledger_entry(decision)
        elif decision.status in (Status.COMMITTED, Status.CANCELLED):
            self._progress_by_call_id.pop(decision.call_id, None)
            self._ids_without_undo.discard(decision.call_id)
        elif decision.reason is not Reason.WRONG_INCARNATION:
            progress = self._progress_by_call_id.setdefault(decision.call_id, CallProgress())
            progress.apply(decision, decision.input.timestamp_ms)
            if is_missing_undo(decision):
                self._ids_without_undo.add(decision.call_id)

    def add_all(self, other: "OpenCallTracker") -> None:
        """Take in the tracker of another partition."""
        self._progress_by_call_id |= other._progress_by_call_id
        self._ended_attempt_ledgers |= other._ended_attempt_ledgers
        self._ids_without_undo |= other._ids_without_undo

    def _apply_ledger_entry(self, decision: Decision) -> None:
        if not decision.call_id.startswith(LEDGER_PREFIX + ATTEMPTS_PREFIX):
            return
        response = parse_ledger_response(decision)
        if response is not None and response.body is not None and _has_outcome(response.body):
            self._ended_attempt_ledgers.add(response.name)

    def is_outcome_lost(self, record: CallRecord | None, event: Event) -> bool:
        """Judge an event that would open a call, or end its live epoch."""
        if record is None:
            return type(event) is ToolCall and event.runner != NO_RUNNER
        return _is_running(record) or (event.source == _SOURCE and self._is_in_doubt(record))

    def build_timeouts(self, records: Iterable[CallRecord], now_ms: int) -> list[Timeout]:
        """Build the events that escalate the calls which are still open once the backlog is decided."""
        open_records = (record for record in records if _is_running(record) or self._is_in_doubt(record))
        return [_build_timeout(record, now_ms) for record in sorted(open_records, key=lambda record: record.seq)]

    def _is_in_doubt(self, record: CallRecord) -> bool:
        """Whether the call was given up, but its effect is still wanted or cannot be undone."""
        if record.status is Status.ESCALATED and record.call_id in self._ids_without_undo:
            return record.runner != NO_RUNNER and not self._progress_by_call_id[record.call_id].is_restored
        return self._may_be_kept(record)

    def _may_be_kept(self, record: CallRecord) -> bool:
        progress = self._progress_by_call_id.get(record.call_id)
        if progress is None or not progress.recovers_forward or progress.is_cancelled:
            return False
        if record.status is Status.ESCALATED and (progress.undo_failures or progress.is_restored):
            return False  # it already waits for an operator
        ledger = attempts_ledger(CallRef(record.call_id, record.incarnation or 0))
        return shorten_ledger_name(ledger.name) not in self._ended_attempt_ledgers


def _is_running(record: CallRecord) -> bool:
    return record.status is Status.INFLIGHT and record.runner != NO_RUNNER


def _has_outcome(entry: bytes) -> bool:
    with suppress(KeyError, TypeError, ValueError):  # any program can write to a ledger
        return Attempts.from_fields(json.loads(entry)).outcome is not None
    return False


def _build_timeout(record: CallRecord, now_ms: int) -> Timeout:
    event_id = f"{record.call_id}@{record.incarnation}:import:{record.live_epoch}"
    return Timeout(event_id, record.call_id, record.live_epoch, record.incarnation, Cause.WATCHDOG, _SOURCE, now_ms)
