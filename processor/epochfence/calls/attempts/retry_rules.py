"""Pure rules for what an `in_doubt="finish"` call does after an attempt raises an error.

Such a call is completed (*forward recovery*) by retries, or by `lookup`, which searches the backend for its effect.

Each error has a verdict. NO_EFFECT: the tool raised `NoEffect`, and nothing earlier is in doubt. REFUSED: the backend
rejected a request, say with a 400, but the tool may have done part of its work. Otherwise, IN_DOUBT.
`choose_failure_action` takes the first row that applies:

    NO_EFFECT from a rate limit (*)                  REPEAT         invoke the tool again under the same lease
    NO_EFFECT                                        FAIL           the call fails
    the error is permanent                           GIVE_UP        the call is undone, or goes to an operator
    REFUSED by a lagging read, and no lookup (*)     REPEAT         a 404 within `settle`, if the tool is idempotent
    REFUSED, and no earlier attempt is in doubt      GIVE_UP
    `max_attempts` is reached                        STOP_WAITING   the caller returns, and leaves the call in doubt
    REFUSED, and the tool has a lookup               LOOKUP_ONLY    the caller searches for the earlier attempt's result
    REFUSED                                          STOP_WAITING
    IN_DOUBT                                         CONTINUE       the caller may start another attempt

    (*) if the error can be waited out, and `max_attempts` is not reached
"""

from enum import Enum, auto
from typing import NamedTuple

from epochfence.clients.tool_errors.classification import AttemptVerdict


class FailedInvocation(NamedTuple):
    verdict: AttemptVerdict
    is_earlier_attempt_in_doubt: bool
    is_last: bool
    """`max_attempts` has been reached."""
    can_wait_out_rate_limit: bool
    can_wait_out_lag: bool
    is_permanent: bool
    """Every attempt would get this error."""


class FailureAction(Enum):
    FAIL = auto()
    REPEAT = auto()
    GIVE_UP = auto()
    LOOKUP_ONLY = auto()
    STOP_WAITING = auto()
    CONTINUE = auto()


def choose_failure_action(failure: FailedInvocation, *, has_lookup: bool) -> FailureAction:
    if failure.verdict is AttemptVerdict.NO_EFFECT:
        return FailureAction.REPEAT if failure.can_wait_out_rate_limit and not failure.is_last else FailureAction.FAIL
    if failure.is_permanent:
        return FailureAction.GIVE_UP
    is_refused = failure.verdict is AttemptVerdict.REFUSED
    if is_refused and failure.can_wait_out_lag and not has_lookup and not failure.is_last:
        return FailureAction.REPEAT
    if is_refused and not failure.is_earlier_attempt_in_doubt:
        return FailureAction.GIVE_UP
    if failure.is_last:
        return FailureAction.STOP_WAITING
    if is_refused:
        return FailureAction.LOOKUP_ONLY if has_lookup else FailureAction.STOP_WAITING
    return FailureAction.CONTINUE
