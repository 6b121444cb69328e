"""Detects undos that really ran twice, for the processor's metrics.

An OK is a Compensation event that reports success. The processor flags one as DOUBLE_COMPENSATION if another execution
already sent an OK for the same compensation key. But operators and fences also send an OK to close a call without
running an undo, so the flag alone overcounts.

For example, an operator closes a call, and then its undo succeeds. That OK is flagged, although the undo ran only once.
Only an OK from a second undo execution is a repeat.
"""

from typing import Final, NamedTuple

from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Outcome, Reason, Verdict
from epochfence.system.bounded_dict import BoundedDict
from epochfence.wire.event_ids import KEPT_EXECUTION_ID, ReasonCode, parse_event_reason

_MAX_CALLS: Final = 10_000
_MANUAL_CODE: Final[str] = ReasonCode.UNDONE_BY_HAND.value


class _ClosedWithoutUndo(NamedTuple):
    incarnation: int | None
    first_execution_id: str | None = None
    """The first undo execution that succeeded after the call was closed."""


class RepeatedUndoDetector:
    """Tracks one partition's OKs. Replaying a decision, as after an aborted transaction, gives the same result."""

    def __init__(self) -> None:
        self._closed_without_undo: BoundedDict[bytes, _ClosedWithoutUndo] = BoundedDict(_MAX_CALLS)

    def observe(self, decision: Decision) -> bool:
        """Process the next decision, and return whether it shows a repeated undo."""
        if decision.outcome is not Outcome.OK:
            return False
        key = decision.call_id.encode()
        is_double = decision.reason is Reason.DOUBLE_COMPENSATION
        if not _is_from_undo(decision):
            if not is_double:
                self._closed_without_undo[key] = _ClosedWithoutUndo(decision.incarnation)
            return False
        if not is_double:
            if decision.verdict is not Verdict.REJECT:  # the first OK under a new key, after a late effect
                self._closed_without_undo.pop(key, None)
            return False
        closed = self._closed_without_undo.get(key)
        if closed is None or closed.incarnation != decision.incarnation:
            return True
        if closed.first_execution_id is None:
            self._closed_without_undo[key] = closed._replace(first_execution_id=decision.execution_id)
            return False
        return closed.first_execution_id != decision.execution_id


def _is_from_undo(decision: Decision) -> bool:
    if decision.execution_id == KEPT_EXECUTION_ID:
        return False
    event_id = decision.input.event_id
    if not event_id.startswith(_MANUAL_CODE):  # spares most OKs the parsing
        return True
    return parse_event_reason(event_id).code != _MANUAL_CODE
