"""Detect a request that reuses an existing call's deduplication key with different arguments.

Example: `charge(order=42, amount=20)` after `charge(order=42, amount=10)`, keyed by order. The tool does not run while
the earlier call may have an effect.

Application code gets the earlier call's outcome, with a warning. A model does not, because the call may be another
user's. Its request is not linked to that call or recorded as a call of its conversation. It waits to see whether the
key becomes free, and otherwise gets KeyConflictError.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from epochfence.calls.advice.texts import FLAGGED
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect
from epochfence.calls.identity import Identity, Key
from epochfence.clients.outcomes import Cancelled, Committed, Escalated, Kept
from epochfence.errors import EpochfenceError, LogError
from epochfence.logger import Logger

log = Logger()


class KeyConflict(NamedTuple):
    """The earlier call and the names of the differing parameters. `str()` reveals no argument values."""

    call_id: str
    parameters: list[str]

    def __str__(self) -> str:
        summary = "this call did not run, because an earlier call has the same key and other arguments"
        return f"{summary}. The parameters that differ: {', '.join(self.parameters)}."

    def log_warning(self, tool: str) -> None:
        log.warning(
            "a call did not run, because an earlier call has the same key and other arguments",
            tool=tool,
            call_id=self.call_id,
            parameters=", ".join(self.parameters),
            what_to_do="if both calls are wanted, add these parameters to the key",
        )


class KeyConflictError(EpochfenceError):
    """The key is in use with different arguments, so the tool did not start. The message is written for a model."""

    def __init__(self, conflict: KeyConflict, earlier: CallState, *, is_rollback_pending: bool = False) -> None:
        self.earlier = earlier
        if isinstance(earlier, Committed | Kept) and not is_rollback_pending:  # it succeeded, or an operator kept it
            status = "The earlier call was done, with its own arguments, and its effect stands."
        elif is_rollback_pending:
            status = "The earlier call is being rolled back, and its effect may still stand."
        elif isinstance(earlier, Escalated):
            status = f"It is not known whether the earlier call took effect. {FLAGGED}"
        else:
            status = "The earlier call is not over, and it is not known whether it will take effect."
        advice = "Do not change the key to get around this, because that could duplicate it. Other work can go on."
        super().__init__(f"{conflict} {status} {advice}")


async def find_conflict(call_log: CallLog, identity: Identity, state: CallState) -> KeyConflict | None:
    """Compare a keyed request's arguments with those of the existing call, unless that call left no effect."""
    if not isinstance(identity, Key) or isinstance(state, Cancelled) or has_no_effect(state):
        return None
    try:
        parameters = identity.differences(await call_log.fetch_tool_call(state.call_id, state.incarnation))
    except LogError:
        log.warning("the arguments of the call with this key cannot be read, or compared", call_id=state.call_id)
        return None
    return KeyConflict(state.call_id, parameters) if parameters else None


async def wait_for_free_key_or_raise(
    call_log: CallLog,
    wait_for_call: Callable[[str], Awaitable[CallState | None]],
    conflict: KeyConflict,
    earlier: CallState,
    tool_name: str,
) -> CallState:
    """Wait for the earlier call and any undo, and return its state. Raise KeyConflictError if an effect may be left.

    `wait_for_call` returns the latest state by the request's deadline, or None if the log no longer has the call.
    """
    state = await wait_for_call(earlier.call_id)
    _, undo = await call_log.fetch_with_undo(state)  # a success is rolled back by a separate undo call
    final_state = state if undo is None else await wait_for_call(undo.call_id)
    is_effect_gone = has_no_effect(final_state)  # an undo call's state describes the effect that it removes
    if state is None or not is_effect_gone:
        conflict.log_warning(tool_name)
        raise KeyConflictError(conflict, state or earlier, is_rollback_pending=undo is not None)
    return state


def find_differing_keys(expected: Mapping[str, object], actual: Mapping[str, object]) -> list[str]:
    """Return the fields whose values differ between two JSON objects. A missing value equals null."""
    return sorted(name for name in expected.keys() | actual.keys() if expected.get(name) != actual.get(name))
