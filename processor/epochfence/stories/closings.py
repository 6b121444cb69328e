"""Explains who closed a call, for an operator who tries to resolve one that is already closed."""

from epochfence.protocol.conventions.closings import Closer, parse_resolution
from epochfence.protocol.decisions import Decision


def describe_closing(ok: Decision) -> str:
    """Describe the decision that closed a call, such as `kept by operator ann: the customer has it`."""
    closing = parse_resolution(ok)
    if closing.closed_by is Closer.UNDO:
        return "undone by its undo"
    if closing.closed_by is Closer.FENCE:
        return "kept by the fence"
    action = "kept" if closing.is_effect_kept else "recorded as undone"
    words = f"{action} by {closing.operator_name or 'an operator'}"
    return f"{words}: {closing.note}" if closing.note else words
