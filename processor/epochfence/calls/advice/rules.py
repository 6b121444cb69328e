"""Chooses the advice for a call without a result. Nothing here reads a clock or the log.

A model obeys us, so the advice forbids only what is unsafe or unwanted:

1. If the effect is gone or is being undone, any call is safe. An equal one waits for the undo.
2. But a call that somebody has stopped or rolled back is not wanted any more, and `max_attempts` ends the retries.
3. If the effect may stay, only a call that joins this one is safe. It is advised if it can bring an outcome.
4. But a request that has raised lands within `timeout + settle` or never. After that time, the model's own check of the
   backend is evidence. A backend that rejects duplicates needs no check.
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
    """A tool's exception. `message` may come from a backend, so it must stay out of notes."""

    class_name: str
    message: str = ""


@dataclass(frozen=True, slots=True)
class CallFacts:
    """What the advice depends on, apart from the call's state. The defaults permit the least."""

    can_undo: bool = False
    """Whether the call has an undo, and so has each inner call that may have an effect."""
    joins_equal_call: bool = False
    """Whether a call with the same arguments gets this call's outcome, in place of a second effect."""
    reruns_if_absent: bool = False
    """Whether such a call also does the work if this one turns out to have had no effect."""
    is_standalone: bool = False
    """Whether the call is one attempt without inner calls, and an equal call would be a new request."""
    is_found_absent: bool = False
    """Whether the last lookup of a finishing call has found nothing. The log closes the call a moment later."""
    has_used_all_attempts: bool = False
    is_rolled_back: bool = False
    """A rollback has ended a finishing call. Its `reason` may be that of an earlier failure."""
    is_restored: bool = False
    """The run that made the call was interrupted. The log cannot tell a crash from a Stop."""
    is_ended_by_framework: bool = False
    """A framework's own timeout or error has cancelled the call, and the run goes on."""
    lands_within_ms: int = 0
    """The time after the failure in which a request may still land. The last undo runs at its end."""
    wait_timeout_ms: int = 0
    """The time after which a waiting call is rejected."""
    error: ErrorSummary | None = None


class EffectStatus(Enum):
    """What the log knows about the effect."""

    ABSENT = auto()
    BEING_UNDONE = auto()
    UNDER_WAY = auto()
    UNKNOWN = auto()
    ESCALATED = auto()
    KEPT = auto()


NOT_DONE = (EffectStatus.ABSENT, EffectStatus.BEING_UNDONE)
"""The caller reads "was not done" for these."""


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
    """Kept is a subclass of Escalated, and UnderWay of Compensating, so the order matters."""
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
    """Apply the rules of this module."""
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
