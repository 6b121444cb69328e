"""Pure rules for what an `in_doubt="finish"` call does after an attempt raises an error.

Such a call is completed (*forward recovery*) by retries, or by `lookup`, which searches the backend for its effect.
1. If the attempt certainly had no effect (NO_EFFECT), the call fails. After a rate limit, the tool is repeated instead
   if the caller can wait for `Retry-After`.
2. If the backend rejected a request but the tool did not declare that it had no effect (REFUSED), forward recovery is
   abandoned. The same goes for a permanent error, such as a nested call that can never succeed. The call is then
   undone, found to have no effect, or escalated.
3. A 404 on a read does not count as a refusal for the tool's `settle` time, because the read may lag behind the tool's
   write. Meanwhile the tool's `lookup` is polled. An idempotent tool without a lookup is repeated.
4. A refused retry says nothing about the earlier attempt, so only `lookup` can still help.
5. After `max_attempts` the caller stops waiting, as it does at `max_timeout`.
6. Any other error leaves the outcome unknown, and recovery continues.
"""

from enum import Enum, auto
from typing import NamedTuple

from epochfence.clients.attempt_verdict import AttemptVerdict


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
    """Fail the call as having had no effect."""
    REPEAT = auto()
    """Wait, and run the tool again under the same lease."""
    GIVE_UP = auto()
    """Stop forward recovery."""
    LOOKUP_ONLY = auto()
    """Keep waiting and running lookups, but start no more attempts."""
    STOP_WAITING = auto()
    """Return to the caller with the outcome still unknown."""
    CONTINUE = auto()


def choose_failure_action(failure: FailedInvocation, *, has_lookup: bool) -> FailureAction:
    if failure.verdict is AttemptVerdict.NO_EFFECT:
        return FailureAction.REPEAT if failure.can_wait_out_rate_limit and not failure.is_last else FailureAction.FAIL
    is_refused = failure.verdict is AttemptVerdict.REFUSED
    if is_refused and failure.can_wait_out_lag and not (has_lookup or failure.is_last or failure.is_permanent):
        return FailureAction.REPEAT
    if failure.is_permanent or (is_refused and not failure.is_earlier_attempt_in_doubt):
        return FailureAction.GIVE_UP
    if failure.is_last:
        return FailureAction.STOP_WAITING
    if is_refused:
        return FailureAction.LOOKUP_ONLY if has_lookup else FailureAction.STOP_WAITING
    return FailureAction.CONTINUE
