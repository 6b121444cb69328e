"""Tracks the calls and ledgers that `audit verify` cannot replay.

A call cannot be replayed if one of its inputs was deleted, or if it opened before the verified range. The verifier
skips it until the processor would have expired it, `retention_ms` after it closed. From then on its id can be reused by
a call that must be replayed. So this module follows the processor's steps, using only the logged decisions:

1. `apply` sees that a call has closed: it is cancelled, or has a final (committed) outcome and no undo pending. A late
   result can reopen it, until another undo *settles* that result's effect.
2. `end_transaction` stamps it with the stream time (the newest broker timestamp so far), and expires older calls.
3. Where the time of closing is unknown, `drop_if_expired` waits for a decision that proves the expiry.
"""

from collections import deque
from collections.abc import MutableMapping
from dataclasses import dataclass

from mypy_extensions import mypyc_attr

from epochfence.audit.verification.on_disk import create_mapping
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import parse_ledger_response, to_table_key
from epochfence.protocol.records import CallRecord, has_dropped_arguments
from epochfence.protocol.values import reduce_dataclass
from epochfence.protocol.vocabulary import Reason, Status, Verdict


@mypyc_attr(acyclic=True)
@dataclass(slots=True, init=False)
class _UnreplayableCall:
    settled_epoch: int | None = None
    """The newest epoch in which an undo succeeded after the commit."""
    closed_at_ms: int | None = None
    needs_close_time: bool = False
    lost_arguments: bool | None = False
    """Whether the processor dropped the arguments on closing the call, as only version 1 of its decision rules did.

    No decision shows the drop, so this is None ("maybe") if the call closed under those rules while unreplayable.
    """
    is_expiry_unknown: bool = False

    def __init__(
        self,
        settled_epoch: int | None = None,
        closed_at_ms: int | None = None,
        needs_close_time: bool = False,
        lost_arguments: bool | None = False,
        is_expiry_unknown: bool = False,
    ) -> None:
        self.settled_epoch = settled_epoch
        self.closed_at_ms = closed_at_ms
        self.needs_close_time = needs_close_time
        self.lost_arguments = lost_arguments
        self.is_expiry_unknown = is_expiry_unknown

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_dataclass(self)


class UnreplayableCalls:
    """One partition's unreplayable calls."""

    def __init__(self, on_disk: bool = False) -> None:
        self._calls: MutableMapping[str, _UnreplayableCall] = create_mapping(on_disk)
        self._expiry_queue: deque[tuple[int, str]] = deque()
        self._changed_ids: list[str] = []
        self.missing_input_count = 0
        self.opened_before_count = 0

    def __contains__(self, call_id: str) -> bool:
        # The counters avoid a disk lookup in the usual case, where nothing is tracked.
        return bool(self.missing_input_count or self.opened_before_count) and call_id in self._calls

    def add_missing_input(self, call_id: str, record: CallRecord | None) -> None:
        """Track a call with a missing input. `record` is its last replayed state."""
        if call_id in self._calls:
            return
        self.missing_input_count += 1
        self._changed_ids.append(call_id)
        call = self._calls[call_id] = _UnreplayableCall()
        if record is not None:
            call.settled_epoch = record.settled_epoch
            call.closed_at_ms = record.closed_at_ms
            call.lost_arguments = has_dropped_arguments(record)
            if record.closed_at_ms is not None:
                self._expiry_queue.append((record.closed_at_ms, call_id))

    def add_opened_before(self, call_id: str) -> None:
        if call_id in self._calls:
            return
        self.opened_before_count += 1
        self._changed_ids.append(call_id)
        self._calls[call_id] = _UnreplayableCall(is_expiry_unknown=True)

    def drop_if_expired(self, decision: Decision) -> None:
        """Drop a call whose expiry time is unknown, once a decision shows that the processor no longer knows it."""
        if not self.missing_input_count and not self.opened_before_count:
            return
        call = self._calls.get(decision.call_id)
        if call is None or not call.is_expiry_unknown:
            return
        if decision.call_seq == 1 or decision.reason is Reason.UNKNOWN_CALL:  # 1: a new call has reused the id
            del self._calls[decision.call_id]
            self._changed_ids = [call_id for call_id in self._changed_ids if call_id != decision.call_id]

    def apply(self, decision: Decision) -> None:
        """Update the call's retention period: it starts when the call closes, and is cleared if the call reopens."""
        call = self._calls[decision.call_id]
        if decision.verdict is Verdict.SETTLE:
            call.settled_epoch = decision.live_epoch
        # Each attempt at the tool or its undo has an epoch. `unsettled` means that a late effect awaits its undo.
        has_last_attempt_ended = decision.live_epoch in (decision.committed_epoch, call.settled_epoch)
        is_closed = decision.status is Status.CANCELLED or (
            decision.status is Status.COMMITTED and not decision.unsettled and has_last_attempt_ended
        )
        # If a late effect is left to an operator, the processor restarts the retention period to give them time for an
        # undo, provided that it still has the call's arguments. If that is unknown, so is the expiry.
        may_have_arguments = not call.lost_arguments
        if decision.reports_effect and may_have_arguments:
            call.is_expiry_unknown |= call.lost_arguments is None
            call.closed_at_ms = None
        call.needs_close_time = is_closed and call.closed_at_ms is None
        if call.needs_close_time:
            if decision.rules_version == 1 and may_have_arguments:
                call.lost_arguments = None
            self._changed_ids.append(decision.call_id)
        elif not is_closed:
            call.closed_at_ms = None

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


class UnreplayableLedgers:
    """The ledgers (append-only lists in the log) that predate the verified range or have a missing input."""

    def __init__(self) -> None:
        self._incarnations: dict[str, int] = {}
        """Table key -> the incarnation (offset of the creating request) that cannot be replayed."""

    def __contains__(self, key: str) -> bool:
        return key in self._incarnations

    def apply(self, decision: Decision, first_incarnation: int, is_input_missing: bool) -> bool:
        """Track a decision about a ledger, and return whether it can be replayed.

        Ledgers with an incarnation below `first_incarnation` predate the verified range.
        """
        key = to_table_key(decision.call_id)
        response = parse_ledger_response(decision)
        incarnation = None if response is None else response.state.incarnation
        if incarnation is not None and (is_input_missing or incarnation < first_incarnation):
            self._incarnations[key] = incarnation
        elif response is not None and incarnation != self._incarnations.get(key):
            # The tracked incarnation has expired.
            self._incarnations.pop(key, None)
        return key not in self._incarnations
