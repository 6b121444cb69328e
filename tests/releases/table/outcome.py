"""What a user sees of a row, and when that is worse than on a release. Everything here is pure."""

from collections import Counter
from enum import StrEnum
from typing import NamedTuple

EXTRA_WAIT_S = 10
"""A longer wait within this margin is no regression: backoff has jitter, and is capped at five seconds."""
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


class Loss(StrEnum):
    """A way in which an outcome is worse."""

    TRUTH = "is wrong in silence"
    RESULT = "loses a result"
    ERROR = "raises another error"
    ALERT = "alerts more"
    TIME = "waits longer"


def _items(answer: Answer) -> Counter[str]:
    return Counter(filter(None, answer.items.split("+")))


def silent_mistakes(outcome: Outcome) -> int:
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


def _is_better(answer: Answer, earlier: Answer) -> bool:
    """A result beats an error, a final `NotDone` beats "under way", and the order beats a fallback."""
    if answer.error:
        return (answer.error, earlier.error) == ("NotDone", UNDER_WAY)
    return bool(earlier.error) or "order" in _items(answer) - _items(earlier)


def losses(now: Outcome, released: Outcome) -> set[Loss]:
    """The ways in which `now` is worse. An alert, an error or a wait is a fair price for ending a silent mistake."""
    if silent_mistakes(now) > silent_mistakes(released):
        return {Loss.TRUTH}
    if silent_mistakes(now) < silent_mistakes(released):
        return set()
    found = set()
    has_gained = now.alerts < released.alerts
    for answer, earlier in zip(now.answers, released.answers, strict=True):
        if answer == earlier:
            continue
        if _is_better(answer, earlier):
            has_gained = True
        else:
            found.add(Loss.ERROR if earlier.error else Loss.RESULT)
    if released.answers[-1].error == UNDER_WAY and released.effects and not released.alerts and not now.effects:
        found.add(Loss.RESULT)  # the release finished the call after its caller had left
    if now.alerts > released.alerts:
        found.add(Loss.ALERT)
    if now.waited_s > released.waited_s + EXTRA_WAIT_S and not has_gained:
        found.add(Loss.TIME)
    return found
