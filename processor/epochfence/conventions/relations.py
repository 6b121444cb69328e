"""Labels and call_id formats that link a call to its conversation, its parent and its undo.

The processor treats calls as unrelated. But a rollback or an audit must know that `book_hotel` was called by
`book_trip`, in the conversation `trip-7`. Clients record that in *labels*, string pairs on the event that opens a call.
Where a label is missing, the functions here fall back on the call_id:

    step/<conversation>/<step>/<tool_call_id>/<ordinal>   requested by a model
    step/<parent's id>/<step>/inside/<ordinal>            made inside another call
    key/again/<first id>/<run number>                     a rerun of a call that left no effect
    undo/<call_id>                                        rolls back that successful call
    <kind>-sha256/<digest>                                replaces an id that would be too long

In `step/trip-7/msg-2/call_9/0`, the step names the model's message, and the ordinal tells apart calls that share the
other parts. Slashes within a part are percent-encoded.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import unquote

from epochfence.wire.call_names import (
    UNDO_PREFIX,
    UNDOES_LABEL,
)

CONVERSATION_LABEL = "conversation"
PARENT_LABEL = "outer"
LOCK_COUNT_LABEL = "~claims"
"""The number of resources that the call locks."""
KEY_LABEL, KEY_RUN_LABEL = "~key", "~key run"
"""For a call with a deduplication key: the id of the key's first run, and this run's number."""
RESUMED_FROM_LABEL = "~lineage"
"""On a rerun after user input: the earlier run whose nested calls it inherits."""
ORDER_LABEL = "~order"
"""On undo calls: a serialized `Order`, which `audit verify` checks."""
FORWARD_RECOVERY_LABEL = "~finish"
"""Marks a call that is completed rather than undone if its outcome is unknown. Holds an `UndoAvailability`."""
SUCCESS_LABEL = "~success"
"""On undo calls: the sequence number of a decision showing the original success, in case that call expires."""
TRACE_ID, SPAN_ID = "trace_id", "span_id"
_INTERNAL_LABELS = (
    LOCK_COUNT_LABEL,
    KEY_LABEL,
    KEY_RUN_LABEL,
    RESUMED_FROM_LABEL,
    ORDER_LABEL,
    FORWARD_RECOVERY_LABEL,
    SUCCESS_LABEL,
)
RESERVED_LABELS = frozenset({CONVERSATION_LABEL, PARENT_LABEL, UNDOES_LABEL, TRACE_ID, SPAN_ID, *_INTERNAL_LABELS})
_NESTED_TOOL_CALL_ID = "inside"
_ORDER_PATTERN = re.compile("([0-9]{1,19}) ([0-9]{1,19}) (.*)")


def parse_success_seq(labels: Mapping[str, str]) -> int | None:
    """Parse an undo call's `~success` label, which 0.3.0 did not write."""
    text = labels.get(SUCCESS_LABEL, "")
    return int(text) if text.isdecimal() else None


def get_conversation(call_id: str, labels: Mapping[str, str]) -> str | None:
    if CONVERSATION_LABEL in labels:
        return labels[CONVERSATION_LABEL]
    call_id = call_id.removeprefix(UNDO_PREFIX)
    while (parent_id := get_parent_id(call_id, {})) is not None:
        call_id = parent_id
    step = _parse_step_id(call_id)
    return None if step is None else step.scope


def get_parent_id(call_id: str, labels: Mapping[str, str]) -> str | None:
    if PARENT_LABEL in labels:
        return labels[PARENT_LABEL]
    step = _parse_step_id(call_id)
    if step is None or step.tool_call_id != _NESTED_TOOL_CALL_ID:
        return None
    return step.scope


class _StepId(NamedTuple):
    scope: str  # the conversation, or the parent's id
    step: str
    tool_call_id: str
    ordinal: str


def _parse_step_id(call_id: str) -> _StepId | None:
    kind, *parts = map(unquote, call_id.split("/")) if "%" in call_id else call_id.split("/")
    if kind == "key" and len(parts) == 3 and parts[0] == "again":
        return _parse_step_id(parts[1])
    return _StepId(*parts) if kind == "step" and len(parts) == 4 else None


class Order(NamedTuple):
    """Which call an undo call rolls back, and its position in the rollback."""

    incarnation: int
    """The offset of the event that opened the call being rolled back."""
    entry: int
    """That call's position among the calls of its conversation or parent. Higher numbers are undone first."""
    group: str
    """Identifies the rollback or the parent call. Empty for a standalone undo."""

    def __str__(self) -> str:
        return f"{self.incarnation} {self.entry} {self.group}"


def parse_undo_order(labels: Mapping[str, str]) -> Order | None:
    match = _ORDER_PATTERN.fullmatch(labels.get(ORDER_LABEL, ""))
    return None if match is None else Order(int(match[1]), int(match[2]), match[3])
