"""Pure rules that choose what a model is advised to do after its call was aborted.

Models follow the advice literally, so it forbids only what is unsafe or unwanted:

1. If there is no side effect, or it is being undone, any call is safe. An identical call waits for the undo.
2. Even so, a call that was cancelled or rolled back is no longer wanted, and `max_attempts` limits the retries.
3. If the effect may remain, a repeat is safe only if it is deduplicated against this call. It is recommended only if it
   can produce an outcome.
4. Exception to 3: a request that raised an error takes effect within `timeout + settle` or never. After that, the model
   can check the backend itself. A backend that rejects duplicates needs no check.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from epochfence.calls.call_log import is_absent
from epochfence.calls.repetition_rules import TAKEN_BACK
from epochfence.clients.outcomes import Compensated, Compensating, Escalated, Kept, UnderWay
from epochfence.protocol.conventions.remarks import ERROR

GivenUp = Compensating | Compensated | Escalated

_STOPPED_ON_PURPOSE = ("cancelled", "operator", TAKEN_BACK)


class ErrorSummary(NamedTuple):
    """A tool's exception. `message` may come from a backend, so it must not appear in notices to the model."""

    class_name: str
    message: str = ""


@dataclass(frozen=True, slots=True)
class CallFacts:
    """What the advice depends on, apart from the call's state. The defaults are the most conservative values."""

    can_undo: bool = False
    """The call and every nested call that may have an effect have an undo."""
    joins_equal_call: bool = False
    """A repeat with the same arguments gets this call's outcome instead of causing a second effect."""
    reruns_if_absent: bool = False
    """Such a repeat runs the tool if this call turns out to have had no effect."""
    is_standalone: bool = False
    """The call is a single attempt without nested calls, and a repeat would be a new request."""
    is_found_absent: bool = False
    """The final lookup of an `in_doubt="finish"` call found no effect. The log closes the call shortly after."""
    has_used_all_attempts: bool = False
    is_rolled_back: bool = False
    """A rollback stopped an `in_doubt="finish"` call. Its `reason` may still refer to an earlier failure."""
    is_restored: bool = False
    """The agent run that made the call was interrupted, either by a crash or by the user pressing Stop."""
    is_ended_by_framework: bool = False
    """The agent framework's own timeout or error cancelled the call, and the agent run continues."""
    lands_within_ms: int = 0
    """How long after the failure a request may still take effect. The final undo runs at the end of this period."""
    wait_timeout_ms: int = 0
    """How long a call may wait for an earlier one before it is rejected."""
    error: ErrorSummary | None = None


class EffectStatus(Enum):
    """The status of an aborted call's side effect, as reported to the caller."""

    ABSENT = auto()
    BEING_UNDONE = auto()
    UNDER_WAY = auto()
    UNKNOWN = auto()
    ESCALATED = auto()
    KEPT = auto()


NOT_DONE = (EffectStatus.ABSENT, EffectStatus.BEING_UNDONE)
"""The statuses that are reported as "was not done"."""


class Advice(Enum):
    """What the caller may do next."""

    RETRY = auto()
    RETRY_IF_STILL_WANTED = auto()
    RETRY_ONLY_IF_ASKED = auto()
    TRY_ANOTHER_WAY = auto()
    REPEAT_UNCHANGED = auto()
    CHECK_FIRST = auto()
    DO_NOT_REPEAT = auto()


def classify_effect(state: GivenUp, facts: CallFacts) -> EffectStatus:
    # Order matters: Kept is a subclass of Escalated, and UnderWay of Compensating.
    if isinstance(state, Kept):
        return EffectStatus.KEPT
    if isinstance(state, Escalated):
        return EffectStatus.ESCALATED
    if isinstance(state, UnderWay):
        return EffectStatus.UNDER_WAY
    if is_absent(state) or (facts.is_found_absent and isinstance(state, Compensating)):
        return EffectStatus.ABSENT
    if facts.can_undo or state.reason == TAKEN_BACK:
        return EffectStatus.BEING_UNDONE
    return EffectStatus.UNKNOWN


def choose_advice(state: GivenUp, facts: CallFacts) -> Advice:
    effect = classify_effect(state, facts)
    is_framework_timeout = state.reason == "cancelled" and facts.is_ended_by_framework
    is_unwanted = (state.reason in _STOPPED_ON_PURPOSE or facts.is_rolled_back) and not is_framework_timeout
    if effect in NOT_DONE:
        if is_unwanted:
            return Advice.RETRY_ONLY_IF_ASKED
        if facts.has_used_all_attempts:
            return Advice.TRY_ANOTHER_WAY
        return Advice.RETRY_IF_STILL_WANTED if facts.is_restored else Advice.RETRY

    if is_unwanted or facts.has_used_all_attempts:
        return Advice.DO_NOT_REPEAT
    if not facts.joins_equal_call:
        can_be_checked = effect is EffectStatus.UNKNOWN and facts.is_standalone and state.reason.startswith(ERROR)
        return Advice.CHECK_FIRST if can_be_checked else Advice.DO_NOT_REPEAT
    if effect is EffectStatus.UNDER_WAY or (effect is EffectStatus.UNKNOWN and facts.reruns_if_absent):
        return Advice.REPEAT_UNCHANGED
    return Advice.DO_NOT_REPEAT
