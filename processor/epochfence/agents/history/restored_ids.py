"""Generate and recognize the tool_call_ids of calls that are restored to a chat history from the log.

An id such as "R1a2b3c4d" is derived from the call_id, so any process can tell that the call was already restored. "R"
marks the current turn and "E" an earlier one. Nine alphanumeric characters are valid for every supported provider.
"""

import re
from hashlib import sha256

from epochfence.agents.history.rules import MessageKind

_RESTORED_ID = re.compile("[RE][0-9a-f]{8}")


def _derive_id(seed: str) -> str:
    return f"R{sha256(seed.encode()).hexdigest()[:8]}"


def make_error_id(call_id: str) -> str:
    return _derive_id(call_id)


def make_copy_id(call_id: str, number: int) -> str:
    return _derive_id(f"copy {number} of {call_id}")


def make_success_id(call_id: str) -> str:
    """Derive the tool_call_id for a restored success. Its presence shows that the completion was already reported."""
    return _derive_id(f"the end of {call_id}")


def to_earlier_turn_id(restored_id: str) -> str:
    return f"E{restored_id[1:]}"


def list_restored_ids(call_id: str) -> tuple[str, ...]:
    """Return the ids under which this call may have been restored, not counting copies."""
    ids = make_error_id(call_id), make_success_id(call_id)
    return (*ids, *map(to_earlier_turn_id, ids))


def classify_restored_id(tool_call_id: str | None) -> MessageKind:
    if is_restored_id(tool_call_id) and str(tool_call_id).startswith("E"):
        return MessageKind.EARLIER
    return MessageKind.RESTORED


def is_restored_id(tool_call_id: str | None) -> bool:
    return _RESTORED_ID.fullmatch(tool_call_id or "") is not None
