"""A deduplication key has one set of arguments. Refuse a request that may have others.

Example: `charge(order=42, amount=20)` after `charge(order=42, amount=10)`, keyed by order. The second request must not
run, and must not get the first one's "paid" either. It is not linked to that call, which may be another user's, or
recorded as a call of its conversation. It waits to see whether the key becomes free, and otherwise gets
KeyConflictError. So does a request whose arguments cannot be compared, because the first ones are gone.

So does an equal request from another conversation. A repeat skips the tool's body, and with it any permission check.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import NamedTuple

from epochfence.calls.advice.texts import FLAGGED
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect
from epochfence.calls.keys.identity import Identity, Key
from epochfence.calls.tools import Tool
from epochfence.clients.outcomes import Cancelled, Committed, Escalated, Failed, Kept
from epochfence.conventions.relations import CONVERSATION_LABEL, KEY_LABEL
from epochfence.errors import EpochfenceError, LogError
from epochfence.logger import Logger
from epochfence.wire.call_names import fit_into_label

log = Logger()

_NUMBER_THE_KEY = 'if the operation may recur, give the tool a parameter that numbers it: key=("order", "number")'
_SHARE_RESULT = "nothing, unless every conversation may read its result. Then add share_result=True to its decorator"
_KEEP_THE_KEY = "Do not change the key to get around this, because that could duplicate it."
_SECOND_ONE = "Only if a separate, further one is wanted, give it the next number, if the tool has such a parameter."


class KeyConflictError(EpochfenceError):
    """An earlier call has this key, and has other arguments, has expired or is another conversation's.

    The tool did not start. The earlier call's effect exists or may exist, so this is no `NotDone`. `call_id` names that
    call, and `earlier` is its state, if that is known. Another conversation's has no result. `parameters` names those
    that differ, as far as that is known. The message is written for a model, and has no values.
    """

    is_repeat = False
    """Whether the arguments are equal, and only the conversation differs."""

    def __init__(
        self, message: str, call_id: str, parameters: Sequence[str] = (), earlier: CallState | None = None
    ) -> None:
        super().__init__(message)
        self.call_id = call_id
        self.parameters = list(parameters)
        self.earlier = earlier


class KeyTakenError(KeyConflictError):
    """The key has a call that is, or may be, another tenant's. Nothing here says how that call has ended."""

    def __init__(self, call_id: str) -> None:
        message = f"this call did not run, because its key is taken. {_KEEP_THE_KEY} Other work can go on."
        super().__init__(message, call_id)


class KeyConflict(NamedTuple):
    """The earlier call and the names of the differing parameters, which are None if they cannot be compared."""

    call_id: str
    parameters: list[str] | None
    is_foreign: bool = False
    """Whether the earlier call is another tenant's."""
    is_elsewhere: bool = False
    """Whether it was made outside the request's conversation."""


def describe_conflict(conflict: KeyConflict, earlier: CallState, *, is_rollback_pending: bool = False) -> str:
    summary = "this call did not run, because an earlier call has the same key"
    if conflict.parameters is None:
        summary += ", and its arguments cannot be compared."
    else:
        summary += f" and other arguments. The parameters that differ: {', '.join(conflict.parameters)}."
    advice = _KEEP_THE_KEY
    if is_rollback_pending:
        status = "The earlier call is being rolled back, and its effect may still stand."
    elif isinstance(earlier, Committed | Kept):  # it succeeded, or an operator kept it
        status = "The earlier call was done, with its own arguments, and its effect stands."
        advice += f" {_SECOND_ONE}"
    elif isinstance(earlier, Escalated):
        status = f"It is not known whether the earlier call took effect. {FLAGGED}"
    else:
        status = "The earlier call is not over, and it is not known whether it will take effect."
    return f"{summary} {status} {advice} Other work can go on."


def describe_repeat_from_elsewhere(earlier: CallState, done_at_ms: int | None, *, has_undo: bool) -> str:
    """An effect with an undo is promised to nobody else, because its own conversation may still roll it back."""
    if isinstance(earlier, Committed | Kept) and not has_undo:
        when = "" if done_at_ms is None else f" at {datetime.fromtimestamp(done_at_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
        answer = "Its effect stays" if isinstance(earlier, Kept) else "Its answer is not shown here"
        return (
            f"this operation was already done{when}, outside this conversation, so it did not run again. {answer}. "
            f"Do not report it as failed or as a second one. {_KEEP_THE_KEY} Other work can go on."
        )
    return (
        "this call did not run, because the same request was made outside this conversation. Its outcome is not shown "
        f"here, so do not report it as done or as failed. {_KEEP_THE_KEY} Other work can go on."
    )


def report_expired_key(tool_name: str, call_id: str) -> KeyConflictError:
    """Log and return the refusal for a key whose call has expired, although its effect may stand."""
    message = (
        "this call did not run, because an earlier call has the same key, and is too old for its arguments and its "
        f"answer to be known. Its effect may stand. {_KEEP_THE_KEY} {_SECOND_ONE} Other work can go on."
    )
    what_to_do = f"{_NUMBER_THE_KEY}. To let this key run again, call fence.free_key with the call id"
    return _report(KeyConflictError(message, call_id), tool_name, "has expired", what_to_do)


def _report(error: KeyConflictError, tool_name: str, problem: str, what_to_do: str) -> KeyConflictError:
    """Tell the developer, in the program's log and in the traceback. A model reads neither."""
    log.warning(
        f"a call did not run, because an earlier call with the same key {problem}",
        tool=tool_name,
        call_id=error.call_id,
        parameters=", ".join(error.parameters),
        what_to_do=what_to_do,
    )
    error.add_note(f"The earlier call of {tool_name} is {error.call_id}. What to do: {what_to_do}")
    return error


async def find_conflict(call_log: CallLog, identity: Identity, state: CallState) -> KeyConflict | None:
    """Compare a keyed request's arguments with those of the existing call, unless that call left no effect."""
    if not isinstance(identity, Key) or identity.differences is None:
        return None
    if isinstance(state, Cancelled) or has_no_effect(state):
        return None
    try:
        parameters = identity.differences(await call_log.fetch_tool_call(state.call_id, state.incarnation))
    except LogError:
        parameters = None
    return None if parameters == [] else KeyConflict(state.call_id, parameters)


async def is_made_elsewhere(call_log: CallLog, state: CallState, conversation: str | None) -> bool:
    """Whether the call was made outside this conversation, or may have been.

    A call that an operator has kept has no result to withhold, so its repeats read the same everywhere.
    """
    if isinstance(state, Cancelled | Kept):
        return False
    try:
        call = await call_log.fetch_tool_call(state.call_id, state.incarnation)
    except LogError:
        return True
    has_labels = KEY_LABEL in call.labels  # 0.2.0 wrote none, and its steps must be able to go on
    return has_labels and call.labels.get(CONVERSATION_LABEL) != (conversation and fit_into_label(conversation))


async def wait_for_free_key_or_raise(
    call_log: CallLog,
    wait_for_call: Callable[[str], Awaitable[CallState | None]],
    conflict: KeyConflict,
    earlier: CallState,
    tool: Tool,
) -> CallState:
    """Wait for the earlier call and any undo, and return its state. Raise KeyConflictError if an effect may be left.

    `wait_for_call` returns the latest state by the request's deadline, or None if the log no longer has the call.
    """
    state = await wait_for_call(earlier.call_id)
    _, undo = await call_log.fetch_with_undo(state)  # a success is rolled back by a separate undo call
    final_state = state if undo is None else await wait_for_call(undo.call_id)
    if state is not None and has_no_effect(final_state):  # an undo call's state describes the effect that it removes
        return state
    if conflict.is_foreign:
        raise KeyTakenError(conflict.call_id)
    earlier = state or earlier
    if conflict.is_elsewhere and isinstance(earlier, Committed | Failed):
        earlier = replace(earlier, payload=b"")
    if conflict.parameters == []:
        done_at_ms = await call_log.fetch_commit_time_ms(earlier) if isinstance(earlier, Committed) else None
        message = describe_repeat_from_elsewhere(earlier, done_at_ms, has_undo=tool.undo is not None)
        error = KeyConflictError(message, conflict.call_id, earlier=earlier)
        error.is_repeat = True
        raise _report(error, tool.name, "was made outside its conversation", _SHARE_RESULT)
    message = describe_conflict(conflict, earlier, is_rollback_pending=undo is not None)
    error = KeyConflictError(message, conflict.call_id, conflict.parameters or (), earlier)
    problem = "has other arguments" if conflict.parameters else "has arguments that cannot be read"
    raise _report(error, tool.name, problem, f"pass the same arguments in each retry. Or, {_NUMBER_THE_KEY}")


def find_differing_keys(expected: Mapping[str, object], actual: Mapping[str, object]) -> list[str]:
    """Return the fields whose values differ between two JSON objects. A missing value equals null."""
    return sorted(name for name in expected.keys() | actual.keys() if expected.get(name) != actual.get(name))
