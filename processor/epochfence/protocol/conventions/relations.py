"""How calls belong together: a conversation, an outer call, and the call that undoes a succeeded one."""

import re
from collections.abc import Mapping
from hashlib import sha256
from typing import NamedTuple
from urllib.parse import unquote

from epochfence.protocol.events import MAX_CALL_ID_BYTES

CONVERSATION, OUTER, UNDOES = "conversation", "outer", "undoes"
CLAIMS, KEY, KEY_RUN, LINEAGE = "~claims", "~key", "~key run", "~lineage"
"""Labels for the undo of a call: see docs/protocol.md."""
ORDER = "~order"
"""The label of an undo call by which `audit verify` checks it. Its text is an `Order`."""
FINISH = "~finish"
"""The label of a call that a fence finishes when it is in doubt. Its text is a `finishing.FinishLabel`."""
SUCCESS = "~success"
"""The label of an undo call with the seq of a decision that shows the success, which the log may forget."""
TRACE_ID, SPAN_ID = "trace_id", "span_id"
OWN_LABELS = frozenset(
    {ORDER, CONVERSATION, OUTER, UNDOES, CLAIMS, KEY, KEY_RUN, LINEAGE, FINISH, SUCCESS, TRACE_ID, SPAN_ID}
)
"""The labels that epochfence sets. All others are the user's."""
TRANSACTION, ROLLBACK = "transaction", "rollback"
"""The tools of epochfence itself. The call_ids of their calls begin with the same word."""
UNDO_PREFIX, LONG_UNDO_PREFIX = "undo/", "undo-sha256/"
_INSIDE = "inside"
"""The tool_call_id of an inner call. Its scope is the id of the outer call."""


def undo_id(call_id: str) -> str:
    """The id of the call that undoes a succeeded call."""
    plain = (UNDO_PREFIX + call_id).encode()
    return plain.decode() if len(plain) <= MAX_CALL_ID_BYTES else LONG_UNDO_PREFIX + sha256(plain).hexdigest()


def is_undo(call_id: str) -> bool:
    """Whether the call is the undo of another call."""
    return call_id.startswith((UNDO_PREFIX, LONG_UNDO_PREFIX))


def block_of(call_id: str, tool: str) -> str | None:
    """TRANSACTION or ROLLBACK if the call stands for other calls. Otherwise None."""
    kind = call_id.partition("/")[0].removesuffix("-sha256")
    return kind if kind in (TRANSACTION, ROLLBACK) and tool.rpartition("/")[2] == kind else None


def undone_by(call_id: str, labels: Mapping[str, str]) -> str | None:
    """The id of the call that this call undoes, or None."""
    if call_id.startswith(UNDO_PREFIX):
        return call_id.removeprefix(UNDO_PREFIX)
    return labels.get(UNDOES) if is_undo(call_id) else None


def success_seq_of(labels: Mapping[str, str]) -> int | None:
    """The seq in the label `~success` of an undo call. Version 0.3.0 wrote none."""
    text = labels.get(SUCCESS, "")
    return int(text) if text.isdecimal() else None


def conversation_of(call_id: str, labels: Mapping[str, str]) -> str | None:
    """The conversation of a call: its label, or else the scope in an id of `call_ids.for_step`."""
    if CONVERSATION in labels:
        return labels[CONVERSATION]
    call_id = call_id.removeprefix(UNDO_PREFIX)
    while (outer := outer_of(call_id, {})) is not None:
        call_id = outer
    step = _step_of(call_id)
    return None if step is None else step.scope


def outer_of(call_id: str, labels: Mapping[str, str]) -> str | None:
    """The id of the call within which this call was made, or None."""
    if OUTER in labels:
        return labels[OUTER]
    step = _step_of(call_id)
    if step is None or step.tool_call_id != _INSIDE:
        return None
    return step.scope


class _StepId(NamedTuple):
    """The parts of an id of `call_ids.for_step`."""

    scope: str
    step: str
    tool_call_id: str
    ordinal: str


def _step_of(call_id: str) -> _StepId | None:
    """The parts of the id, or None for another kind of id. A later run of a call has the parts of the first."""
    kind, *parts = map(unquote, call_id.split("/"))
    if kind == "key" and len(parts) == 3 and parts[0] == "again":
        return _step_of(parts[1])
    return _StepId(*parts) if kind == "step" and len(parts) == 4 else None


class Order(NamedTuple):
    """The success that an undo call rolls back, and its place among the calls that are rolled back together."""

    incarnation: int
    """The incarnation of the succeeded call."""
    entry: int
    """The number of that call in its conversation or outer call. Higher numbers are undone first."""
    group: str
    """Names the rollback or the outer call. Empty for an undo on its own."""

    def __str__(self) -> str:
        return f"{self.incarnation} {self.entry} {self.group}"


def order_of(labels: Mapping[str, str]) -> Order | None:
    """The order in the labels of an undo call, or None."""
    match = re.fullmatch("([0-9]{1,19}) ([0-9]{1,19}) (.*)", labels.get(ORDER, ""))
    return None if match is None else Order(int(match[1]), int(match[2]), match[3])
