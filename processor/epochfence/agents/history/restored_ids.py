"""Generate and recognize the tool_call_ids of calls that are restored to a chat history from the log.

An id such as "R1a2b3c4d" is derived from the call_id, so any process can tell that the call was already restored. "R"
marks the current turn and "E" an earlier one. Nine alphanumeric characters are valid for every supported provider.
"""

import re
from hashlib import sha256

from epochfence.agents.history.rules import MessageKind

_RESTORED_ID = re.compile("[RE][0-9a-f]{8}")


def make_restored_id(call_id: str) -> str:
    """Derive a deterministic tool_call_id. Calls restored with an error use it directly."""
    return f"R{sha256(call_id.encode()).hexdigest()[:8]}"


def make_success_id(call_id: str) -> str:
    """Derive the tool_call_id for a restored success. Its presence shows that the completion was already reported."""
    return make_restored_id(f"the end of {call_id}")


def to_earlier_turn_id(restored_id: str) -> str:
    return f"E{restored_id[1:]}"


def list_restored_ids(call_id: str) -> tuple[str, ...]:
    """Return every generated tool_call_id that this call may have in a history."""
    ids = make_restored_id(call_id), make_success_id(call_id)
    return (*ids, *map(to_earlier_turn_id, ids))


def classify_restored_id(tool_call_id: str | None) -> MessageKind:
    if is_restored_id(tool_call_id) and str(tool_call_id).startswith("E"):
        return MessageKind.EARLIER
    return MessageKind.RESTORED


def is_restored_id(tool_call_id: str | None) -> bool:
    return _RESTORED_ID.fullmatch(tool_call_id or "") is not None
