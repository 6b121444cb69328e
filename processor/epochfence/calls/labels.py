"""The labels that the core gives a call, beside the user's labels. The undo reads them from the ToolCall."""

from collections.abc import Mapping

from epochfence.errors import UsageError
from epochfence.protocol.conventions.relations import CLAIMS, KEY, KEY_RUN, LINEAGE, OWN_LABELS
from epochfence.protocol.events import MAX_LABEL_BYTES, MAX_LABEL_NAME_BYTES

__all__ = ["CLAIMS", "KEY", "KEY_RUN", "LINEAGE", "MOST_OF_A_USER", "is_of_agent", "of_user", "require_fit"]

MOST_OF_A_USER = 8


def of_user(labels: Mapping[str, str]) -> dict[str, str]:
    """The labels that the user has given."""
    return {name: value for name, value in labels.items() if name not in OWN_LABELS}


def require_fit(labels: Mapping[str, str], tool: str) -> None:
    """Raise UsageError for labels that the log would refuse, or that are the core's."""
    if len(labels) > MOST_OF_A_USER:
        raise UsageError(f"{tool}: a call has {len(labels)} labels, and at most {MOST_OF_A_USER} are allowed")
    for name, value in labels.items():
        if name in OWN_LABELS:
            raise UsageError(f"{tool}: epochfence sets the label {name!r} itself. Choose another name")
        if len(name.encode()) > MAX_LABEL_NAME_BYTES or len(value.encode()) > MAX_LABEL_BYTES:
            limits = f"{MAX_LABEL_NAME_BYTES} bytes, and its value {MAX_LABEL_BYTES}"
            raise UsageError(f"{tool}: the label {name!r:.70} is too long. Its name may have {limits}")


def is_of_agent(tool: str, agent: str) -> bool:
    """Whether a tool's name in the log is of an agent. `agent` is empty, or its name and a slash."""
    return tool.startswith(agent) and "/" not in tool.removeprefix(agent)
