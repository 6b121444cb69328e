"""Classify failed compensations, and recognise tools that have no undo function.

A `Fence` records a missing undo in two places: in the ToolCall (through `max_epochs` or the `~finish` label), and in
the reason code in the failed compensation's event id.
"""

from enum import Enum, auto

from epochfence.protocol.conventions.finishing import UndoAvailability
from epochfence.protocol.conventions.reason_codes import EventReason, ReasonCode
from epochfence.protocol.conventions.relations import CONVERSATION_LABEL, FORWARD_RECOVERY_LABEL, KEY_LABEL
from epochfence.protocol.events import ToolCall

EPOCHS_WITHOUT_UNDO = 2
"""The `max_epochs` of a tool without an undo. The call escalates after its first compensation fails."""

# Releases up to 0.3.0 had no reason codes for these two cases, so their messages must be matched.
_LEGACY_NO_UNDO_PAYLOADS = (b"no undo", b"no tool undoes it: a person must look")
_LEGACY_NESTED_NO_UNDO_SUFFIX = "was not undone: no undo"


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
    STATE_CHANGED = auto()
    """Like REFUSED, but an operator can force the undo."""


def has_no_undo(fenced_call: ToolCall) -> bool:
    """Return whether the tool has no undo. Only meaningful if `is_from_agent_library` is true."""
    return (
        fenced_call.max_epochs == EPOCHS_WITHOUT_UNDO
        or fenced_call.labels.get(FORWARD_RECOVERY_LABEL) == UndoAvailability.NO_UNDO
    )


def is_from_agent_library(call: ToolCall) -> bool:
    """Return whether a `Fence` opened the call. For other clients, `max_epochs` implies nothing about the undo."""
    return call.runner == call.source and (CONVERSATION_LABEL in call.labels or KEY_LABEL in call.labels)


def classify_undo_failure(reason: EventReason, payload: bytes | None = None) -> UndoFailure:
    """Classify a failed compensation. Pass the event's `payload`, if available, to recognise legacy events."""
    if reason.code == ReasonCode.NO_UNDO or payload in _LEGACY_NO_UNDO_PAYLOADS:
        return UndoFailure.NO_UNDO
    if reason.code == ReasonCode.NESTED_NO_UNDO:
        return UndoFailure.INNER_NO_UNDO
    if reason.code == ReasonCode.STATE_CHANGED:
        return UndoFailure.STATE_CHANGED
    if reason.code != ReasonCode.REFUSED:
        return UndoFailure.PASSING
    return UndoFailure.INNER_NO_UNDO if reason.detail.endswith(_LEGACY_NESTED_NO_UNDO_SUFFIX) else UndoFailure.REFUSED
