"""How the log shows that a tool has no undo, and whether another try of a failed undo can help.

A fence says "no undo" twice: in the ToolCall, by its `max_epochs` or its label `~finish`, and in the remark of the
failed compensation.
"""

from enum import Enum, auto

from epochfence.protocol.conventions.finishing import FinishLabel
from epochfence.protocol.conventions.relations import CONVERSATION, FINISH, KEY
from epochfence.protocol.conventions.remarks import Remark, Why
from epochfence.protocol.events import ToolCall

EPOCHS_WITHOUT_UNDO = 2
"""The `max_epochs` that a fence gives to a tool without an undo. So the call is escalated after one try."""

# Releases up to 0.3.0 stored these two facts only as sentences. Nothing else reads the sentences.
_NO_UNDO_PAYLOADS = (b"no undo", b"no tool undoes it: a person must look")
_INNER_NO_UNDO_END = "was not undone: no undo"


class UndoFailure(Enum):
    """The kind of a compensation that has not succeeded."""

    PASSING = auto()
    """Another try may succeed."""
    REFUSED = auto()
    """Another try cannot help before an operator has acted."""
    INNER_NO_UNDO = auto()
    """Refused, and the effect that is left belongs to an inner call without an undo."""
    NO_UNDO = auto()
    """The tool has no undo."""


def has_no_undo(fenced_call: ToolCall) -> bool:
    """Whether the tool of a call that a fence has opened has no undo."""
    return fenced_call.max_epochs == EPOCHS_WITHOUT_UNDO or fenced_call.labels.get(FINISH) == FinishLabel.NO_UNDO


def is_of_a_fence(call: ToolCall) -> bool:
    """Whether a fence has opened the call. Other planners choose `max_epochs` freely."""
    return call.runner == call.source and (CONVERSATION in call.labels or KEY in call.labels)


def undo_failure_of(remark: Remark, payload: bytes | None = None) -> UndoFailure:
    """The kind of a failed compensation with this remark. `payload` is the event's, if the reader has the event."""
    if remark.why == Why.NO_UNDO or payload in _NO_UNDO_PAYLOADS:
        return UndoFailure.NO_UNDO
    if remark.why == Why.INNER_NO_UNDO:
        return UndoFailure.INNER_NO_UNDO
    if remark.why != Why.REFUSED:
        return UndoFailure.PASSING
    if remark.detail.endswith(_INNER_NO_UNDO_END):
        return UndoFailure.INNER_NO_UNDO
    return UndoFailure.REFUSED
