"""Labels and call_id formats that link a call to its conversation, its parent and its undo.

A call made by a model has the id `step/<scope>/<step>/<tool_call_id>/<ordinal>`, where the scope is its conversation,
or its parent's id for a nested call. Rolling back a successful call is itself a call, with the id `undo/<call_id>`.
"""

import re
from collections.abc import Mapping
from hashlib import sha256
from typing import NamedTuple
from urllib.parse import unquote

from epochfence.protocol.events import MAX_CALL_ID_BYTES

CONVERSATION_LABEL = "conversation"
PARENT_LABEL = "outer"
UNDOES_LABEL = "undoes"
CLAIMS_LABEL = "~claims"
"""The number of resources that the call locks."""
KEY_LABEL, KEY_RUN_LABEL = "~key", "~key run"
"""For a call with a deduplication key: the id of the key's first run, and this run's number."""
LINEAGE_LABEL = "~lineage"
"""Names the ledger of nested calls to reuse."""
ORDER_LABEL = "~order"
"""On undo calls: a serialized `Order`, which `audit verify` checks."""
FINISH_LABEL = "~finish"
"""Marks a call that is completed rather than undone if its outcome is unknown. Holds a `FinishLabel`."""
SUCCESS_LABEL = "~success"
"""On undo calls: the `seq` of a decision showing the original success, in case that call expires."""
TRACE_ID, SPAN_ID = "trace_id", "span_id"
_INTERNAL_LABELS = (CLAIMS_LABEL, KEY_LABEL, KEY_RUN_LABEL, LINEAGE_LABEL, ORDER_LABEL, FINISH_LABEL, SUCCESS_LABEL)
RESERVED_LABELS = frozenset({CONVERSATION_LABEL, PARENT_LABEL, UNDOES_LABEL, TRACE_ID, SPAN_ID, *_INTERNAL_LABELS})
TRANSACTION, ROLLBACK = "transaction", "rollback"
"""Names of the built-in tools, which are also the prefixes of their call_ids."""
UNDO_PREFIX, LONG_UNDO_PREFIX = "undo/", "undo-sha256/"
_NESTED_TOOL_CALL_ID = "inside"


def to_undo_id(call_id: str) -> str:
    """Return the id of the call that rolls back `call_id`, hashed if it would be too long."""
    encoded = (UNDO_PREFIX + call_id).encode()
    return encoded.decode() if len(encoded) <= MAX_CALL_ID_BYTES else LONG_UNDO_PREFIX + sha256(encoded).hexdigest()


def is_undo(call_id: str) -> bool:
    return call_id.startswith((UNDO_PREFIX, LONG_UNDO_PREFIX))


def get_block_kind(call_id: str, tool: str) -> str | None:
    """Return TRANSACTION or ROLLBACK for these built-in calls, which group other calls, and otherwise None."""
    kind = call_id.partition("/")[0].removesuffix("-sha256")
    return kind if kind in (TRANSACTION, ROLLBACK) and tool.rpartition("/")[2] == kind else None


def get_undo_target(call_id: str, labels: Mapping[str, str]) -> str | None:
    """Return the id of the call that this call undoes, or None."""
    if call_id.startswith(UNDO_PREFIX):
        return call_id.removeprefix(UNDO_PREFIX)
    return labels.get(UNDOES_LABEL) if is_undo(call_id) else None


def parse_success_seq(labels: Mapping[str, str]) -> int | None:
    """Parse an undo call's `~success` label, which 0.3.0 did not write."""
    text = labels.get(SUCCESS_LABEL, "")
    return int(text) if text.isdecimal() else None


def get_conversation(call_id: str, labels: Mapping[str, str]) -> str | None:
    """Return the conversation label, falling back to the scope in the id of the outermost call."""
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
    """The parts of an id built by `call_ids.for_step`."""

    scope: str
    step: str
    tool_call_id: str
    ordinal: str


def _parse_step_id(call_id: str) -> _StepId | None:
    """Parse a step id, or return None for other ids. A rerun (`key/again/<first id>/...`) parses as its first run."""
    kind, *parts = map(unquote, call_id.split("/"))
    if kind == "key" and len(parts) == 3 and parts[0] == "again":
        return _parse_step_id(parts[1])
    return _StepId(*parts) if kind == "step" and len(parts) == 4 else None


class Order(NamedTuple):
    """Which call an undo call rolls back, and its position in the rollback."""

    incarnation: int
    """The incarnation (opening offset) of the call being rolled back."""
    entry: int
    """That call's entry number in the ledger of its conversation or parent. Higher numbers are undone first."""
    group: str
    """Identifies the rollback or the parent call. Empty for a standalone undo."""

    def __str__(self) -> str:
        return f"{self.incarnation} {self.entry} {self.group}"


def parse_undo_order(labels: Mapping[str, str]) -> Order | None:
    match = re.fullmatch("([0-9]{1,19}) ([0-9]{1,19}) (.*)", labels.get(ORDER_LABEL, ""))
    return None if match is None else Order(int(match[1]), int(match[2]), match[3])
