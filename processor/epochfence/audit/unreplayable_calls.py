"""Tracks the calls that `audit verify` cannot replay.

A call cannot be replayed if one of its inputs was deleted, or if it opened before the verified range. The verifier
skips it until the processor would have expired it. From then on its id can be reused by a call that must be replayed.
So this module works out that expiry from the logged decisions alone.

A call expires `retention_ms` after it closed, measured in stream time (the newest broker timestamp so far). A late
result, such as a booking that succeeds after its timeout, can reopen the call until that effect is undone.
"""

from collections import deque
from collections.abc import MutableMapping
from dataclasses import dataclass
from enum import Enum, auto

from epochfence.audit.verification.on_disk import create_mapping
from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord, has_dropped_arguments
from epochfence.protocol.values import reduce_dataclass
from epochfence.protocol.vocabulary import Reason, Status, Verdict


class _Arguments(Enum):
    """Whether the processor still has a call's arguments. Version 1 of its rules could drop them when a call closed."""

    KEPT = auto()
    DROPPED = auto()
    UNKNOWN = auto()  # the call closed under version 1, and no decision shows a drop


@dataclass(slots=True, init=False)
class _UnreplayableCall:
    undone_epoch: int | None = None
    """The epoch (attempt number) of the last successful undo of a late effect."""
    closed_at_ms: int | None = None
    """The start of its retention period, or None while no period is running."""
    needs_close_time: bool = False
    """Whether it closed in the current transaction, whose end determines `closed_at_ms`."""
    arguments: _Arguments = _Arguments.KEPT
    is_expiry_unknown: bool = False
    """Whether it may expire earlier than computed here, so that `drop_if_expired` must watch for that."""

    # Written out so that mypyc compiles it.
    def __init__(
        self,
        undone_epoch: int | None = None,
        closed_at_ms: int | None = None,
        needs_close_time: bool = False,
        arguments: _Arguments = _Arguments.KEPT,
        is_expiry_unknown: bool = False,
    ) -> None:
        self.undone_epoch = undone_epoch
        self.closed_at_ms = closed_at_ms
        self.needs_close_time = needs_close_time
        self.arguments = arguments
        self.is_expiry_unknown = is_expiry_unknown

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_dataclass(self)


def _is_closed(decision: Decision, undone_epoch: int | None) -> bool:
    """Whether the call is cancelled, or has its final (committed) outcome and no undo waiting or running."""
    if decision.status is not Status.COMMITTED:
        return decision.status is Status.CANCELLED
    is_undo_waiting = decision.unsettled
    # After the commit, the current epoch advances only to start an undo.
    is_undo_running = decision.live_epoch not in (decision.committed_epoch, undone_epoch)
    return not is_undo_waiting and not is_undo_running


class UnreplayableCalls:
    def __init__(self, on_disk: bool = False) -> None:
        self._calls: MutableMapping[str, _UnreplayableCall] = create_mapping(on_disk)
        self._expiry_queue: deque[tuple[int, str]] = deque()
        self._changed_ids: list[str] = []
        self.missing_input_count = 0
        self.opened_before_count = 0
        self.has_ever_had_calls = False
        """False in the usual case of a complete log, which then needs no disk lookups."""

    def __contains__(self, call_id: str) -> bool:
        return self.has_ever_had_calls and call_id in self._calls

    def add_missing_input(self, call_id: str, record: CallRecord | None) -> None:
        """Track a call with a missing input. `record` is its last replayed state."""
        if call_id in self._calls:
            return
        self.missing_input_count += 1
        self.has_ever_had_calls = True
        self._changed_ids.append(call_id)
        call = self._calls[call_id] = _UnreplayableCall()
        if record is not None:
            call.undone_epoch = record.settled_epoch
            call.closed_at_ms = record.closed_at_ms
            call.arguments = _Arguments.DROPPED if has_dropped_arguments(record) else _Arguments.KEPT
            if record.closed_at_ms is not None:
                self._expiry_queue.append((record.closed_at_ms, call_id))

    def add_opened_before_range(self, call_id: str) -> None:
        if call_id in self._calls:
            return
        self.opened_before_count += 1
        self.has_ever_had_calls = True
        self._changed_ids.append(call_id)
        self._calls[call_id] = _UnreplayableCall(is_expiry_unknown=True)

    def drop_if_expired(self, decision: Decision) -> None:
        """Drop a call whose expiry time is unknown, once a decision shows that the processor no longer knows it."""
        call = self._calls.get(decision.call_id)
        if call is None or not call.is_expiry_unknown:
            return
        is_id_reused = decision.call_seq == 1  # the first decision of a new call
        if is_id_reused or decision.reason is Reason.UNKNOWN_CALL:
            del self._calls[decision.call_id]
            self._changed_ids = [call_id for call_id in self._changed_ids if call_id != decision.call_id]

    def update_retention(self, decision: Decision) -> None:
        """Start the call's retention period if the decision closes it, and cancel the period if it reopens the call."""
        call = self._calls[decision.call_id]
        if decision.verdict is Verdict.SETTLE:  # the undo of a late effect succeeded
            call.undone_epoch = decision.live_epoch

        # If a late effect is only reported and not undone, the processor restarts the period. That gives an operator
        # time to request the undo, which is pointless once the arguments for it are gone.
        if decision.reports_effect and call.arguments is not _Arguments.DROPPED:
            call.closed_at_ms = None  # ends the old period; the new one starts below
            if call.arguments is _Arguments.UNKNOWN:
                call.is_expiry_unknown = True  # the processor may not have restarted it

        call.needs_close_time = False
        if not _is_closed(decision, call.undone_epoch):
            call.closed_at_ms = None  # an open call never expires
        elif call.closed_at_ms is None:
            call.needs_close_time = True
            self._changed_ids.append(decision.call_id)
            if decision.rules_version == 1 and call.arguments is _Arguments.KEPT:
                call.arguments = _Arguments.UNKNOWN

    def end_transaction(self, stream_time_ms: int, retention_ms: int) -> tuple[list[str], list[str]]:
        """Return the ids of the calls added or closed in this transaction, and the ids of those that expire now."""
        changed_ids = self._changed_ids
        self._changed_ids = []
        for call_id in changed_ids:
            call = self._calls.get(call_id)
            if call is not None and call.needs_close_time:
                call.closed_at_ms = stream_time_ms
                call.needs_close_time = False
                self._expiry_queue.append((stream_time_ms, call_id))
        expired_ids = []
        while self._expiry_queue and self._expiry_queue[0][0] + retention_ms < stream_time_ms:
            closed_at_ms, call_id = self._expiry_queue.popleft()
            call = self._calls.get(call_id)
            # The queue entry is stale if the call has since been reopened.
            if call is not None and call.closed_at_ms == closed_at_ms:
                del self._calls[call_id]
                expired_ids.append(call_id)
        return changed_ids, expired_ids
