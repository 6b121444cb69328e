"""The states that a tool call can have in the log, and small helpers for inspecting a call."""

from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    Permit,
    Unknown,
)
from epochfence.conventions.endings import NoEffectKind, parse_no_effect_reason
from epochfence.errors import ClusterError
from epochfence.wire.call_names import CallRef

OpenedState = (
    Permit
    | Committed  # succeeded
    | Failed  # failed without a side effect
    | Compensating  # aborted, and being undone
    | Compensated  # undone
    | Escalated  # handed to an operator. Its subclass `Kept` means that the operator chose to keep the effect
)
CallState = OpenedState | Cancelled
"""`Cancelled` means that the cancellation reached the log first, so the call never opened."""


def to_call_ref(state: OpenedState) -> CallRef:
    return CallRef(state.call_id, state.incarnation)


def parse_call_kind(call_id: str) -> str:
    """Return the call_id's prefix, such as "step" or "key", without the "-sha256" that marks a hashed id."""
    return call_id.partition("/")[0].removesuffix("-sha256")


def is_settled(state: CallState | None) -> bool:
    """Return whether neither the tool nor its undo has work left. A missing call (None) counts as settled."""
    if isinstance(state, Committed | Failed | Compensated):
        return not state.unsettled  # set while the effect of another attempt is still being undone
    return state is None or isinstance(state, Cancelled | Kept)


def is_settled_or_escalated(state: CallState | None) -> bool:
    """Whether neither the tool nor its undo has work left, or an operator has to decide."""
    return is_settled(state) or isinstance(state, Escalated)


def has_no_effect(state: CallState | None) -> bool:
    """Return whether the log proves that the call left no effect. False for a missing call (None)."""
    return isinstance(state, Cancelled | Failed | Compensated) and is_settled(state)


def get_failure_kind(state: CallState | None) -> NoEffectKind | None:
    """Return why the call failed without an effect, or None if it is not `Failed`."""
    return parse_no_effect_reason(state.payload).kind if isinstance(state, Failed) else None


def require_known(response: CallState | Unknown) -> CallState:
    """Return the state, or raise ClusterError if the log did not provide one."""
    if isinstance(response, Unknown):
        raise ClusterError(response.why)
    return response
