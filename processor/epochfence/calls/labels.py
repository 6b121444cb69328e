"""Validate user labels on a ToolCall, and separate them from the labels reserved by the runtime."""

from collections.abc import Mapping

from epochfence.conventions.relations import RESERVED_LABELS
from epochfence.errors import UsageError
from epochfence.protocol.events import MAX_LABEL_BYTES, MAX_LABEL_NAME_BYTES

MAX_USER_LABELS = 8


def get_user_labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in labels.items() if name not in RESERVED_LABELS}


def validate_labels(labels: Mapping[str, str], tool: str) -> None:
    """Raise UsageError if there are too many labels, or if one is too long or has a reserved name."""
    if len(labels) > MAX_USER_LABELS:
        raise UsageError(f"{tool}: a call has {len(labels)} labels, and at most {MAX_USER_LABELS} are allowed")
    for name, value in labels.items():
        if name in RESERVED_LABELS:
            raise UsageError(f"{tool}: epochfence sets the label {name!r} itself. Choose another name")
        if len(name.encode()) > MAX_LABEL_NAME_BYTES or len(value.encode()) > MAX_LABEL_BYTES:
            limits = f"{MAX_LABEL_NAME_BYTES} bytes, and its value {MAX_LABEL_BYTES}"
            raise UsageError(f"{tool}: the label {name!r:.70} is too long. Its name may have {limits}")


def belongs_to_agent(tool: str, agent: str) -> bool:
    """Return whether a logged tool name belongs to `agent`, which is a prefix such as "shop/", or empty."""
    return tool.startswith(agent) and "/" not in tool.removeprefix(agent)
