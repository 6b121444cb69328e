"""Errors and notes that tell a model why a tool call has no result.

Adapters show `str(NotDone)` to the model in place of the result. The text says what happened and whether to retry.
`calls.advice` chooses that advice. If the call ends later, the `describe_*` functions word a *note*: a line of text
that is added to a later message to the model.
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime

from epochfence.calls.advice import texts
from epochfence.calls.advice.rules import NOT_DONE_EFFECTS, AbortedState, Advice, AdviceInputs, classify_effect
from epochfence.calls.advice.texts import ADVICE, FLAGGED
from epochfence.calls.ledgers import Repeat
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    UnderWay,
)
from epochfence.clients.tool_errors.returned_errors import ToolReportedError
from epochfence.errors import ClusterError, PortableError

_RETRY_IF_STILL_WANTED = ADVICE[Advice.RETRY_IF_STILL_WANTED]
_DO_NOT_REPEAT = ADVICE[Advice.DO_NOT_REPEAT]
_DO_ONLY_MISSING = "so do not repeat it as a whole. Do only what is missing."
NO_EFFECT = "was not done, and had no effect"

NotDoneOutcome = Committed | Compensated | Compensating | Escalated | Cancelled | Failed | None


class FenceAwayError(ClusterError):
    """No committed decision could be read, because the log or its processor is unavailable.

    Do not show this to the model. Let the run fail and resume it with the same ids: the tool then runs once, or its
    stored result is returned.
    """


class NotDone(PortableError):  # noqa: N818 - a call outcome, not a programming error
    """The call produced no result for this caller. `str()` is the message for the model.

    `tool` is the tool's name. `outcome` is the call's state (see `epochfence.clients`), or None if it was never opened.
    """

    _error_message = ""
    """The part of the text that comes from the tool's exception."""
    _may_stay = False
    """Whether the call may have an effect that no undo will remove."""
    _advice = ""
    """The retry advice at the end of the message."""

    def __init__(self, tool: str, outcome: NotDoneOutcome, text: str) -> None:
        super().__init__(text)
        self.tool = tool
        self.outcome = outcome

    @property
    def is_without_effect(self) -> bool:
        """Whether the tool definitely had no effect, as opposed to being aborted."""
        return self.outcome is None or isinstance(self.outcome, Failed)

    @property
    def is_under_way(self) -> bool:
        """Whether the call is still being retried to completion. If it succeeds, repeating it returns the result."""
        return isinstance(self.outcome, UnderWay)


def build_aborted_error(
    tool: str, outcome: AbortedState | Cancelled, details: AdviceInputs, *, show_errors: bool = False
) -> NotDone:
    """Build the error for an aborted or cancelled call.

    `show_errors` includes the tool's exception message, which is untrusted and must not appear in a note.
    """
    if isinstance(outcome, Cancelled):
        report = f"{tool} was cancelled before it began, and did nothing."
        return _build_error(tool, outcome, report, ADVICE[Advice.RETRY_ONLY_IF_ASKED])
    message = ""
    if details.error is not None:
        message = texts.truncate_after_cause(details.error.message) if show_errors else ""
        details = replace(details, error=details.error._replace(message=message))
    report = texts.describe_failure(tool, outcome, details)
    error = _build_error(tool, outcome, report, texts.describe_advice(outcome, details), message)
    error._may_stay = classify_effect(outcome, details) not in NOT_DONE_EFFECTS  # neither absent nor being undone
    return error


def _build_error(tool: str, outcome: NotDoneOutcome, report: str, advice: str, error_message: str = "") -> NotDone:
    error = NotDone(tool, outcome, f"{report} {advice}")
    error._advice = advice
    error._error_message = error_message
    return error


def mask_like_server(error: NotDone, server_text: str) -> None:
    """Remove the tool's exception message from `error`, unless the MCP server's own response would have shown it.

    "book failed (ValueError: secret)" becomes "book failed (ValueError)".
    """
    is_returned = isinstance(error.__cause__, ToolReportedError)  # a server masks only exceptions
    if not is_returned and error._error_message not in server_text:
        error.args = (str(error).replace(f": {error._error_message})", ")", 1),)


def describe_completion(call_text: str, outcome: object, details: AdviceInputs) -> str:
    """Describe the outcome of a call that the model last saw as running, being undone or unknown."""
    if isinstance(outcome, Committed):
        return f"{call_text} was still under way, and is done now. Do not repeat it."
    if isinstance(outcome, Kept):
        return f"{call_text} has ended: an operator has decided that its effect stays. Do not repeat it."
    if isinstance(outcome, Escalated):
        report = f"{call_text} could be neither finished nor undone, and its effect may stand."
        return f"{report} {FLAGGED} {texts.describe_advice(outcome, details)}"
    advice = _RETRY_IF_STILL_WANTED
    if isinstance(outcome, AbortedState):
        delayed_report_details = replace(details, is_restored=True)  # the user may no longer want a retry
        advice = texts.describe_advice(outcome, delayed_report_details)
    return f"{call_text} has ended, and no effect of it stands. {advice}"


def describe_retried_call(call_text: str) -> str:
    return (
        f"{call_text} has ended, and no effect of it stands. It was retried since. Go by the answer of the later call."
    )


def describe_repeat(tool: str, repeat: Repeat) -> str:
    when = "earlier"
    if repeat.done_at_ms is not None:
        when = f"at {datetime.fromtimestamp(repeat.done_at_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
    return (
        f"{tool} did not run again, so nothing new was done. Its answer is that of an equal call, which was done "
        f"{when}. Do not report it as a second one."
    )


def build_result_lost_error(tool: str, outcome: Committed) -> NotDone:
    return _build_error(tool, outcome, f"{tool} was done, but its answer could not be delivered.", _DO_NOT_REPEAT)


def build_no_effect_error(tool: str, outcome: Failed | None, message: str) -> NotDone:
    return NotDone(tool, outcome, f"{tool} {NO_EFFECT}: {message}")


def build_busy_error(tool: str, reason: str) -> NotDone:
    """Build the error for a call that timed out waiting for its resource or a thread."""
    return _build_error(tool, None, f"{build_no_effect_error(tool, None, reason)}.", texts.RETRY_WHEN_FREE)


def append_nested_effects(error: NotDone, parent_tool: str, done: Sequence[str], in_doubt: Sequence[str]) -> NotDone:
    """Return a copy of `error` that lists the nested calls which a retry of `parent_tool` would duplicate."""
    lines = [str(error).removesuffix(error._advice).rstrip()]
    if done:
        lines.append(f"Within {parent_tool}, these calls were done, and their effects stand: {', '.join(done)}.")
    if in_doubt:
        lines.append(f"Within {parent_tool}, these calls may have taken effect: {', '.join(in_doubt)}.")
    advice = f"Another call of {parent_tool} may repeat them, {_DO_ONLY_MISSING}"
    if error._may_stay or isinstance(error.outcome, Committed):
        advice = _DO_NOT_REPEAT
    extended = _build_error(error.tool, error.outcome, "\n".join(lines), advice, error._error_message)
    extended._may_stay = error._may_stay
    return extended


def is_abort_message(text: str) -> bool:
    """Return whether a tool result contains retry advice generated by this or an older release."""
    return any(advice in text for advice in (*ADVICE.values(), _DO_ONLY_MISSING, *ADVICE_UNTIL_0_6))


# ---- earlier advice --------------------------------------------------------------------------------------------------
# Retry advice that older releases put in tool results, used to recognize those results in stored histories.

ADVICE_UNTIL_0_6 = (
    "Do not call it again for this request: tell the user what has happened, and let the user decide.",
    "You may call it again if the user still wants it.",
    "Do not call it again now: tell the user what has happened. You will be told how it ends.",
    "You will be told how it ends. Do not try it in another way: tell the user that it is under way.",
)
