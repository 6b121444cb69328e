"""The texts for a model and a program about a call without an answer of its tool.

A text says what is known, and what the model may do. It is made from the committed decision, so it is the same when a
run is resumed. It allows another call only if the effect is certainly absent, or if that call waits for this one.
"""

from collections.abc import Sequence

from epochfence.calls.call_log import is_absent
from epochfence.calls.call_log import read as read
from epochfence.calls.repetition_rules import TAKEN_BACK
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
from epochfence.errors import ClusterError, PortableError

_ASK_THE_USER = "Do not call it again for this request: tell the user what has happened, and let the user decide."
_MAY_CALL_AGAIN = "You may call it again if the user still wants it."
_WAIT_FOR_THE_END = "Do not call it again now: tell the user what has happened. You will be told how it ends."
_WAIT_FOR_THE_ANSWER = (
    "You will be told how it ends. Do not try it in another way: tell the user that it is under way. "
    "A call with the same arguments only waits for this one."
)
_REASONS = {
    "deadline": "it did not answer in time",
    "deadline: the watchdog asked": "it did not answer in time",
    "cancelled": "the request was cancelled",
    "operator": "a person has ended it",
    "size": "its answer is too large",
}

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


def given_up(
    tool: str,
    outcome: Compensated | Compensating | Escalated | Cancelled,
    *,
    has_undo: bool,
    is_followed: bool = True,
    refusal: str = "",
) -> NotDone:
    """The error for a call that ended without an answer of its tool.

    `is_followed`: the call has a conversation, so a later turn tells its end. `refusal`: the reason for which the
    backend has refused a request of the tool. Only the process that has run the tool knows it.
    """
    if isinstance(outcome, Cancelled):
        return NotDone(tool, outcome, f"{tool} was cancelled before it began, and did nothing. {_MAY_CALL_AGAIN}")
    if outcome.reason == TAKEN_BACK:
        return NotDone(tool, outcome, f"{taken_back(tool, outcome)} {_ASK_THE_USER}")
    facts = _facts_of(tool, outcome, has_undo=has_undo)
    if refusal:
        facts += f" One of its requests was refused ({refusal})."
    if is_absent(outcome):
        advice = _MAY_CALL_AGAIN
    elif isinstance(outcome, Kept) or not is_followed:
        advice = _ASK_THE_USER
    elif isinstance(outcome, UnderWay):
        advice = _WAIT_FOR_THE_ANSWER
    else:
        advice = _WAIT_FOR_THE_END
    return NotDone(tool, outcome, f"{facts} {advice}")


def _facts_of(tool: str, outcome: Compensated | Compensating | Escalated, *, has_undo: bool) -> str:
    """The facts for the model's message about this outcome.

    Only an escalated call has raised an alert. Another call without an undo may still turn out to be absent.
    """
    why = _why(outcome.reason)
    if isinstance(outcome, UnderWay):
        return f"{tool} is still under way: it has not answered yet, and it may still be done."
    if isinstance(outcome, Kept):
        return f"{tool} was given up: {why}. A person has decided that its effect stays."
    if isinstance(outcome, Escalated):
        return f"It is not known whether {tool} was done: {why}. A person has been asked to look at it."
    if has_undo:
        if is_absent(outcome):
            undone = "has been undone"
        else:
            undone = "is being undone"
        return f"{tool} was not done: {why}. The call was cancelled, and whatever it did {undone}."
    if is_absent(outcome):
        return f"{tool} was given up: {why}. It has been checked since, and no effect of it stands."
    return f"It is not known whether {tool} was done: {why}. If it may have had an effect, a person will be asked."


def end_of_call(call: str, end: object) -> str:
    """The sentence about a call that the model has read as under way, being undone or not known."""
    if isinstance(end, Committed):
        return f"{call} was still under way, and is done now. Do not repeat it."
    if isinstance(end, Kept):
        return f"{call} has ended: a person has decided that its effect stays. Do not repeat it."
    if isinstance(end, Escalated):
        facts = f"{call} could be neither finished nor undone, and its effect may stand."
        return f"{facts} A person has been asked to look at it. {_WAIT_FOR_THE_END}"
    return f"{call} has ended, and no effect of it stands. {_MAY_CALL_AGAIN}"


def made_again(call: str) -> str:
    """The sentence about a call that has ended without an effect, after which the conversation has made it again."""
    facts = f"{call} was made more than once. The earlier call has ended, and no effect of it stands."
    return f"{facts} Go by the answer of the later call."


def taken_back(call: str, undo: object) -> str:
    """The sentence about a call that succeeded and was then rolled back. `undo`: the state of its undo."""
    if isinstance(undo, Kept):
        return f"{call} was done and was to be taken back, but a person has decided that its effect stays."
    if isinstance(undo, Escalated):
        return f"{call} was done and could not be taken back. A person has been asked to look at it."
    is_gone = isinstance(undo, Compensated) and not undo.unsettled
    return f"{call} was done and then taken back. Its effect {'has been' if is_gone else 'is being'} undone."


def answer_lost(tool: str, outcome: Committed) -> NotDone:
    """The error for a call whose effect stands, and whose answer the framework did not deliver."""
    return NotDone(tool, outcome, f"{tool} was done, but its answer could not be delivered. {_ASK_THE_USER}")


def no_effect(tool: str, outcome: Failed | None, message: str) -> NotDone:
    """The error for a call that certainly had no effect. `message` says why."""
    return NotDone(tool, outcome, f"{tool} was not done, and had no effect: {message}")


def with_standing_calls(error: NotDone, outer: str, standing: Sequence[str]) -> NotDone:
    """The same error for a tool within which these other calls have succeeded. A repetition would make them again."""
    facts = str(error).removesuffix(_MAY_CALL_AGAIN).rstrip()
    inner = f"Within {outer}, these calls were done, and their effects stand: {', '.join(standing)}."
    return NotDone(error.tool, error.outcome, f"{facts}\n{inner} Another call of {outer} may repeat them.")


def is_about_given_up_call(text: str) -> bool:
    """Whether an answer has a text of `given_up`."""
    return any(advice in text for advice in (_ASK_THE_USER, _MAY_CALL_AGAIN, _WAIT_FOR_THE_END, _WAIT_FOR_THE_ANSWER))


def _why(reason: str) -> str:
    if reason in _REASONS:
        return _REASONS[reason]
    kind, _, what = reason.partition(": ")
    if kind == "error":
        return f"it failed ({what})"
    if kind == "no body":
        return "its answer cannot be recorded"
    return "it was interrupted"
