"""Classify failed compensations, and recognise tools that have no undo function.

A `Fence` records a missing undo in two places: in the ToolCall (through `max_epochs` or the `~finish` label), and in
the reason code in the failed compensation's event id.
"""

from enum import Enum, auto

from epochfence.protocol.conventions.finishing import FinishLabel
from epochfence.protocol.conventions.relations import CONVERSATION, FINISH, KEY
from epochfence.protocol.conventions.remarks import Remark, Why
from epochfence.protocol.events import ToolCall

EPOCHS_WITHOUT_UNDO = 2
"""The `max_epochs` of a tool without an undo. The call escalates after its first compensation fails."""

# Releases up to 0.3.0 had no reason codes for these two cases, so their messages must be matched.
_NO_UNDO_PAYLOADS = (b"no undo", b"no tool undoes it: a person must look")
_INNER_NO_UNDO_END = "was not undone: no undo"


class UndoFailure(Enum):
    """Why a compensation did not succeed."""

    PASSING = auto()
    """A transient failure: a retry may succeed."""
    REFUSED = auto()
    """Retrying is useless until an operator intervenes."""
    INNER_NO_UNDO = auto()
    """Like REFUSED, but the remaining effect belongs to a nested call that has no undo."""
    NO_UNDO = auto()
    """The tool has no undo."""


def has_no_undo(fenced_call: ToolCall) -> bool:
    """Return whether the tool has no undo. Only meaningful if `is_opened_by_fence` is true."""
    return fenced_call.max_epochs == EPOCHS_WITHOUT_UNDO or fenced_call.labels.get(FINISH) == FinishLabel.NO_UNDO


def is_of_a_fence(call: ToolCall) -> bool:
    """Return whether a `Fence` opened the call. For other clients, `max_epochs` implies nothing about the undo."""
    return call.runner == call.source and (CONVERSATION in call.labels or KEY in call.labels)


def undo_failure_of(remark: Remark, payload: bytes | None = None) -> UndoFailure:
    """Classify a failed compensation. Pass the event's `payload`, if available, to recognise legacy events."""
    if remark.why == Why.NO_UNDO or payload in _NO_UNDO_PAYLOADS:
        return UndoFailure.NO_UNDO
    if remark.why == Why.INNER_NO_UNDO:
        return UndoFailure.INNER_NO_UNDO
    if remark.why != Why.REFUSED:
        return UndoFailure.PASSING
    if remark.detail.endswith(_INNER_NO_UNDO_END):
        return UndoFailure.INNER_NO_UNDO
    return UndoFailure.REFUSED
