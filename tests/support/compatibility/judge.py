"""What a user sees of a row, and the rules that it must keep. Everything here is pure."""

from collections import Counter
from enum import StrEnum
from typing import NamedTuple

NOT_DONE = "NotDone"
UNDER_WAY = "NotDone (under way)"


class Answer(NamedTuple):
    """What the caller got from one delivery of its step: the items that it believes stored, or an error's class."""

    items: str = ""
    error: str = ""

    def __str__(self) -> str:
        return self.error or repr(self.items)


class Outcome(NamedTuple):
    """`effects` are the items that the backend holds in the end. `waited_s` is the caller's time, in all deliveries."""

    effects: list[str]
    answers: list[Answer]
    alerts: int = 0
    waited_s: float = 0

    def __str__(self) -> str:
        answers = ", then ".join(map(str, self.answers))
        return f"got {answers} after {self.waited_s:g} s; effects {self.effects}; {self.alerts} alerts"


class Expected(NamedTuple):
    """What each delivery of a row must give. An own error is any other than `NotDone`, such as a declared refusal."""

    needs_order: bool = False
    needs_result: bool = False
    """A fallback's result will do."""
    needs_own_error: bool = False
    allows_own_error: bool = False
    allows_alert: bool = False
    """Even then, a caller that has its result needs no operator."""
    max_wait_s: float = float("inf")


class Violation(StrEnum):
    SILENT_MISTAKE = "is silently wrong"
    LOST_RESULT = "loses a result"
    WRONG_ERROR = "raises the wrong class of error"
    NEEDLESS_ALERT = "sends a needless alert"
    LONG_WAIT = "waits too long"


def _items(answer: Answer) -> Counter[str]:
    return Counter(filter(None, answer.items.split("+")))


def count_silent_mistakes(outcome: Outcome) -> int:
    """The number of effects that the caller is wrong about, unless an operator was alerted.

    Each result must be true. A caller that got only errors believes that nothing stands, unless the last one was
    "under way": then each item may stand once.
    """
    if outcome.alerts:
        return 0
    effects = Counter(outcome.effects)
    beliefs = [_items(answer) for answer in outcome.answers if not answer.error]
    if not beliefs:
        allowed = len(effects) if outcome.answers[-1].error == UNDER_WAY else 0
        return effects.total() - allowed
    return max((effects - believed).total() + (believed - effects).total() for believed in beliefs)


def _loses_result(answer: Answer, expected: Expected) -> bool:
    if expected.needs_order:
        return "order" not in _items(answer)
    return expected.needs_result and bool(answer.error)


def _is_wrong_error(answer: Answer, expected: Expected) -> bool:
    is_own_error = answer.error not in ("", NOT_DONE, UNDER_WAY)
    if expected.needs_own_error:
        return not is_own_error
    return is_own_error and not expected.allows_own_error


def find_violations(outcome: Outcome, expected: Expected) -> set[Violation]:
    """A fence that always alerts, or never runs a tool, makes no silent mistake. The other rules catch it."""
    may_alert = expected.allows_alert and any(answer.error for answer in outcome.answers)
    checks = {
        Violation.SILENT_MISTAKE: count_silent_mistakes(outcome) > 0,
        Violation.LOST_RESULT: any(_loses_result(answer, expected) for answer in outcome.answers),
        Violation.WRONG_ERROR: any(_is_wrong_error(answer, expected) for answer in outcome.answers),
        Violation.NEEDLESS_ALERT: outcome.alerts > 0 and not may_alert,
        Violation.LONG_WAIT: outcome.waited_s > expected.max_wait_s,
    }
    return {violation for violation, is_violated in checks.items() if is_violated}
