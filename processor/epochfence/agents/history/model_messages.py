"""The errors and notes about a call without a result. `calls.advice` has the rules for their texts."""

from collections.abc import Sequence
from dataclasses import replace

from epochfence.calls.advice import texts
from epochfence.calls.advice.rules import NOT_DONE, Advice, CallFacts, GivenUp, classify_effect
from epochfence.calls.advice.texts import ADVICE, FLAGGED
from epochfence.calls.call_log import read as read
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
from epochfence.compat.agents.old_texts import ADVICE_UNTIL_0_6
from epochfence.errors import ClusterError, PortableError

_RETRY_IF_STILL_WANTED = ADVICE[Advice.RETRY_IF_STILL_WANTED]
_DO_NOT_REPEAT = ADVICE[Advice.DO_NOT_REPEAT]
_ONLY_THE_REST = "so do not repeat it as a whole. Do only what is missing."

Given = Committed | Compensated | Compensating | Escalated | Cancelled | Failed | None


class FenceAwayError(ClusterError):
    """No committed decision could be read, because the log or its processor does not answer. Do not tell this to the
    model.

    Let the run stop, and resume it with the same ids. Then the tool runs once, or its answer is returned.
    """


class RepeatedCallWarning(UserWarning):
    """A step has made an equal call a second time. It got the first call's answer, and the tool did not run."""


class KeyConflictWarning(UserWarning):
    """A call has the key of an earlier call, and other arguments. It got that call's outcome, and did not run."""


class NotDone(PortableError):  # noqa: N818 - the end of a call, not a fault of the program
    """The tool has given no answer for this caller. `str()` is the text for the model.

    `tool`: its name. `outcome`: the state of the call (`epochfence.clients`), or None if it was never opened.
    """

    _error_message = ""
    """The part of the text that comes from the tool's exception."""
    _may_stay = False
    """Whether the call may have an effect that no undo will remove."""
    _advice = ""
    """The end of the text."""

    def __init__(self, tool: str, outcome: Given, text: str) -> None:
        super().__init__(text)
        self.tool = tool
        self.outcome = outcome

    @property
    def is_without_effect(self) -> bool:
        """Whether the tool certainly had no effect. Then the call was not given up."""
        return self.outcome is None or isinstance(self.outcome, Failed)

    @property
    def is_under_way(self) -> bool:
        """Whether a finishing call may still succeed. Its repetition then gets the answer."""
        return isinstance(self.outcome, UnderWay)


def given_up(tool: str, outcome: GivenUp | Cancelled, facts: CallFacts, *, show_errors: bool = False) -> NotDone:
    """The error for a call that ended without an answer of its tool. Without `show_errors` it is fit for a note."""
    if isinstance(outcome, Cancelled):
        report = f"{tool} was cancelled before it began, and did nothing."
        return _with_advice(tool, outcome, report, ADVICE[Advice.RETRY_ONLY_IF_ASKED])
    message = ""
    if facts.error is not None:
        message = texts.cut_after_cause(facts.error.message) if show_errors else ""
        facts = replace(facts, error=facts.error._replace(message=message))
    report = texts.describe_failure(tool, outcome, facts)
    error = _with_advice(tool, outcome, report, texts.describe_advice(outcome, facts), message)
    error._may_stay = classify_effect(outcome, facts) not in NOT_DONE
    return error


def _with_advice(tool: str, outcome: Given, report: str, advice: str, error_message: str = "") -> NotDone:
    error = NotDone(tool, outcome, f"{report} {advice}")
    error._advice = advice
    error._error_message = error_message
    return error


def mask_like_server(error: NotDone, servers_text: str) -> None:
    """Remove the message of the tool's exception, unless the server's own answer would have shown it."""
    if error._error_message not in servers_text:
        error.args = (str(error).replace(f": {error._error_message})", ")", 1),)


def end_of_call(call: str, end: object, facts: CallFacts) -> str:
    """The sentence about a call that the model has read as under way, being undone or not known."""
    if isinstance(end, Committed):
        return f"{call} was still under way, and is done now. Do not repeat it."
    if isinstance(end, Kept):
        return f"{call} has ended: an operator has decided that its effect stays. Do not repeat it."
    if isinstance(end, Escalated):
        return f"{call} could be neither finished nor undone, and its effect may stand. {FLAGGED} {_DO_NOT_REPEAT}"
    advice = _RETRY_IF_STILL_WANTED
    if isinstance(end, GivenUp):
        advice = texts.describe_advice(end, replace(facts, is_restored=True))
    return f"{call} has ended, and no effect of it stands. {advice}"


def made_again(call: str) -> str:
    """The sentence about a call that has ended without an effect, after which the conversation has made it again."""
    return f"{call} has ended, and no effect of it stands. It was retried since. Go by the answer of the later call."


def answer_lost(tool: str, outcome: Committed) -> NotDone:
    """The error for a call whose effect stands, and whose answer the framework did not deliver."""
    return _with_advice(tool, outcome, f"{tool} was done, but its answer could not be delivered.", _DO_NOT_REPEAT)


def no_effect(tool: str, outcome: Failed | None, message: str) -> NotDone:
    """The error for a call that certainly had no effect. `message` says why."""
    return NotDone(tool, outcome, f"{tool} was not done, and had no effect: {message}")


def busy(tool: str, reason: str) -> NotDone:
    """The error for a call that has waited in vain for its resource or a thread."""
    return _with_advice(tool, None, f"{no_effect(tool, None, reason)}.", texts.RETRY_WHEN_FREE)


def with_standing_calls(error: NotDone, outer: str, done: Sequence[str], in_doubt: Sequence[str]) -> NotDone:
    """The same error for a tool within which these other calls may stay. A repetition would make them again."""
    lines = [str(error).removesuffix(error._advice).rstrip()]
    if done:
        lines.append(f"Within {outer}, these calls were done, and their effects stand: {', '.join(done)}.")
    if in_doubt:
        lines.append(f"Within {outer}, these calls may have taken effect: {', '.join(in_doubt)}.")
    advice = f"Another call of {outer} may repeat them, {_ONLY_THE_REST}"
    if error._may_stay or isinstance(error.outcome, Committed):
        advice = _DO_NOT_REPEAT
    extended = _with_advice(error.tool, error.outcome, "\n".join(lines), advice, error._error_message)
    extended._may_stay = error._may_stay
    return extended


def is_about_given_up_call(text: str) -> bool:
    """Whether an answer has a text of `given_up`, also one that an earlier release has written."""
    return any(advice in text for advice in (*ADVICE.values(), _ONLY_THE_REST, *ADVICE_UNTIL_0_6))
