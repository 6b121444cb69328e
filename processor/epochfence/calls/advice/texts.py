"""Formats what a model reads in place of an aborted call's result.

    describe_failure  book was not done: it did not answer in time. Any partial or late effect has been undone.
    describe_advice   You may retry it, correct it, or try something else.

When changing a message, follow these rules and then run `bench/agent_tasks`:

- Never promise a follow-up message, because nothing wakes the model later.
- Never assume that there is a user, because a batch job has none.
- Write "do not repeat this request" rather than "it", which models read as a ban on the whole tool.
"""

import math

from epochfence.calls.advice.rules import (
    NOT_DONE_EFFECTS,
    AbortedState,
    Advice,
    AdviceInputs,
    ErrorSummary,
    ReportedEffect,
    choose_advice,
    classify_effect,
)
from epochfence.calls.reruns.repetition_rules import TAKEN_BACK
from epochfence.clients.outcomes import Compensated, Escalated, Kept
from epochfence.clients.tool_errors.returned_errors import ToolReportedError
from epochfence.wire.event_ids import ERROR_PREFIX

ADVICE = {
    Advice.RETRY: "You may retry it, correct it, or try something else.",
    Advice.RETRY_IF_STILL_WANTED: "A new call is safe, but make one only if this is still wanted and not yet done.",
    Advice.RETRY_ONLY_IF_ASKED: "Make this call again only if you are asked for it anew.",
    Advice.TRY_ANOTHER_WAY: "Its retries are used up. You may correct it or try something else.",
    Advice.REPEAT_UNCHANGED: (
        "Calling it again with the same arguments is safe, cannot duplicate it, and may bring the outcome. "
        "Do not change them or try another way."
    ),
    Advice.CHECK_FIRST: (
        "Do not repeat this request blindly, because that could duplicate it. A repeat is safe if the service itself "
        "rejects duplicates, or if a check shows that the effect is missing"  # `describe_advice` adds when to check
    ),
    Advice.REPEAT_BEFORE_CHECK: (
        "Do not change this request or do it another way, because that could duplicate it. If it is still wanted, "
        "repeat it with the same arguments. The first repeat is safe: it only waits until a check of the effect is "
        "reliable, and tells you what to do. Other work can go on."
    ),
    Advice.CHECK_NOW: (
        "This repeat sent nothing, and the time in which the first request could take effect is over. Check now "
        "whether it did, or ask the user if there is one. The next call with the same arguments will be sent: make it "
        "only if the effect is missing, or if a duplicate is harmless or would be rejected. Other work can go on."
    ),
    Advice.DO_NOT_REPEAT: (
        "Do not repeat this request or do it another way, because that could duplicate it. Other work can go on."
    ),
}
FLAGGED = "It is flagged for an operator."
NO_FOLLOW_UP = "Nothing will wake you when it ends, so promise no follow-up."
RETRY_WHEN_FREE = "You may call it again, which waits once more."

_EFFECT_MESSAGES = {
    ReportedEffect.ABSENT: "Any partial or late effect has been undone.",
    ReportedEffect.BEING_UNDONE: (
        "Any partial or late effect is being undone automatically, so do not undo it yourself."
    ),
    ReportedEffect.UNDER_WAY: "Its outcome is not known yet.",
    ReportedEffect.UNKNOWN: "It may have taken effect or may still do so, and it cannot be undone automatically.",
    ReportedEffect.ESCALATED: f"It may have taken effect. {FLAGGED}",
    ReportedEffect.KEPT: "An operator has decided that its effect stays.",
}
_CHECKED_NO_EFFECT = "It has been checked since, and no effect of it stands."
_SHARED_CALL_REMAINS = "A call that it shares with other work was not undone."
_LAST_REQUEST_PENDING = "It will not be sent again, but what was sent may have taken effect or may still do so."
_CAUSE_MESSAGES = {
    "deadline": "it did not answer in time",
    "cancelled": "the request was cancelled",
    "operator": "an operator has ended it",
    "restore": "its outcome was lost in an outage",
    "size": "its answer is too large",
    "no body": "its answer cannot be recorded",
}
_RETRY_IS_SAFE = "The undo cannot harm a retry with the same arguments, which waits for it."
_CORRECTION_IS_SAFE = (
    "The undo cannot harm a retry or a corrected call that changes the same thing, which waits for it."
)
_REPEAT_SENT_NOTHING = "This repeat sent nothing: the failure above is that of the earlier call."
_REPORT_IF_MISSING = (
    "One exception: if the user says in a later message that it has not arrived, call report_not_arrived, which tells "
    "you whether it can be sent again."
)
_LONG_WAIT_MS = 15_000


def describe_failure(tool: str, state: AbortedState, inputs: AdviceInputs, cause: str | None = None) -> str:
    if state.reason == TAKEN_BACK:
        return describe_rollback(tool, state)
    cause = cause or _describe_cause(state, inputs)
    effect = classify_effect(state, inputs)
    if effect in NOT_DONE_EFFECTS:
        return f"{tool} was not done: {cause}. {_describe_undo(effect, inputs)}"
    if effect is ReportedEffect.KEPT:
        return f"{tool} was given up: {cause}. {_EFFECT_MESSAGES[effect]}"
    if effect is ReportedEffect.UNDER_WAY and not inputs.has_used_all_attempts:
        return f"{tool} is still under way: so far {cause}. {_EFFECT_MESSAGES[effect]}"
    if effect is ReportedEffect.UNDER_WAY:
        return f"It is not known yet whether {tool} was done: {cause}. {_LAST_REQUEST_PENDING}"
    return f"It is not known whether {tool} was done: {cause}. {_EFFECT_MESSAGES[effect]}"


def _describe_undo(effect: ReportedEffect, inputs: AdviceInputs) -> str:
    """Claim that the effect "has been undone" only if an undo has run, and nothing may remain."""
    if inputs.has_remaining_call:
        return _SHARED_CALL_REMAINS
    if effect is ReportedEffect.BEING_UNDONE or inputs.has_settling_call:
        return _EFFECT_MESSAGES[ReportedEffect.BEING_UNDONE]
    was_checked = inputs.lookup_found_nothing or not inputs.can_undo
    return _CHECKED_NO_EFFECT if was_checked else _EFFECT_MESSAGES[ReportedEffect.ABSENT]


def describe_advice(state: AbortedState, inputs: AdviceInputs) -> str:
    advice = _describe_next_step(state, inputs)
    is_in_doubt = classify_effect(state, inputs) not in (*NOT_DONE_EFFECTS, ReportedEffect.KEPT)
    if not (inputs.is_reportable and is_in_doubt):
        return advice
    return " ".join(filter(None, (advice, _REPEAT_SENT_NOTHING if inputs.is_repeat else "", _REPORT_IF_MISSING)))


def _describe_next_step(state: AbortedState, inputs: AdviceInputs) -> str:
    advice = choose_advice(state, inputs)
    effect = classify_effect(state, inputs)
    if advice is Advice.CHECK_FIRST:
        delay = _format_duration(inputs.lands_within_ms)  # an earlier check could miss the effect
        return f"{ADVICE[advice]} {delay} or more after this failure. Other work can go on."
    if effect is ReportedEffect.UNDER_WAY:
        return f"{ADVICE[advice]} {NO_FOLLOW_UP}"
    if effect is ReportedEffect.BEING_UNDONE and advice in (Advice.RETRY, Advice.RETRY_IF_STILL_WANTED):
        return f"{ADVICE[advice]} {_describe_wait(state, inputs)}"
    return ADVICE[advice]


def describe_rollback(call_name: str, undo_state: object) -> str:
    if isinstance(undo_state, Kept):
        return f"{call_name} was done and was to be taken back, but an operator has decided that its effect stays."
    if isinstance(undo_state, Escalated):
        return f"{call_name} was done and could not be taken back. {FLAGGED}"
    is_undone = isinstance(undo_state, Compensated) and not undo_state.unsettled  # no late effect is left to undo
    return f"{call_name} was done and then taken back. Its effect {'has been' if is_undone else 'is being'} undone."


def truncate_after_cause(message: str) -> str:
    """Strip the effect and advice from a nested call's error message, since they do not apply to its parent."""
    for sentence in (
        *_EFFECT_MESSAGES.values(),
        _CHECKED_NO_EFFECT,
        _LAST_REQUEST_PENDING,
        *ADVICE.values(),
        RETRY_WHEN_FREE,
    ):
        message = message.partition(f". {sentence}")[0]
    return message


def _describe_cause(state: AbortedState, inputs: AdviceInputs) -> str:
    kind = state.reason.partition(": ")[0]  # as in "deadline" or "error: KeyError"
    # If lookups or retries ran out of time after an error, the logged reason is "deadline". Still report the error.
    if inputs.error is not None and kind in ("error", "deadline", "unknown"):
        return _describe_error(inputs.error)
    if kind == "error":
        return _describe_error(ErrorSummary(state.reason.removeprefix(ERROR_PREFIX)))
    if kind == "cancelled" and inputs.is_cancelled_by_framework:
        return "the program stopped waiting for it"
    return _CAUSE_MESSAGES.get(kind, "it was interrupted")


def _describe_error(error: ErrorSummary) -> str:
    if error.class_name != ToolReportedError.__name__:
        return f"it failed ({': '.join(filter(None, error))})"
    return f"it failed ({error.message})" if error.message else "it returned an error"


def _describe_wait(state: AbortedState, inputs: AdviceInputs) -> str:
    """A retry waits for the undo, which waits until the first request can no longer land."""
    duration = _format_duration(inputs.lands_within_ms)
    if not state.reason.startswith(ERROR_PREFIX):
        duration += ", or longer if the first request still runs"
    promise = _CORRECTION_IS_SAFE if inputs.locks_resources else _RETRY_IS_SAFE
    wait = f"{promise} The wait can take {duration}."
    retry_may_time_out = inputs.lands_within_ms > inputs.wait_timeout_ms
    if retry_may_time_out:
        return f"{wait} If it is turned away before then, it has no effect and can be sent again."
    return wait if inputs.lands_within_ms >= _LONG_WAIT_MS else promise


def _format_duration(duration_ms: int) -> str:
    seconds = math.ceil(duration_ms / 1000)
    return f"{seconds} s" if seconds <= 120 else f"{math.ceil(seconds / 60):,} minutes"
