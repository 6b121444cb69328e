"""Explains who closed a call, for an operator who tries to resolve one that is already closed."""

from epochfence.protocol.conventions.resolutions import Closer, parse_resolution
from epochfence.protocol.decisions import Decision


def describe_resolution(decision: Decision) -> str:
    """Describe the decision that closed a call, such as `kept by operator ann: the customer has it`."""
    resolution = parse_resolution(decision)
    if resolution.closed_by is Closer.UNDO:
        return "undone by its undo"
    if resolution.closed_by is Closer.FENCE:
        return "kept by the fence"
    action = "kept" if resolution.is_effect_kept else "recorded as undone"
    text = f"{action} by {resolution.operator_name or 'an operator'}"
    return f"{text}: {resolution.note}" if resolution.note else text
