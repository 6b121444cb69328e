"""What a finishing call does after the verdict on an attempt that has raised. Nothing here reads a clock or the log.

1. An attempt without an effect ends the call. If the backend names a time for another request, and the caller waits
   that long, the tool is repeated then.
2. An undeclared refusal ends the finishing. So does an error that every attempt would get, such as the failure of an
   inner call that has failed for good. The call is undone, found absent or escalated.
3. A 404 to a read is no refusal until `settle` has passed, because the read may lag behind the tool's write. Meanwhile
   `lookup` is polled. Without one, an idempotent tool is repeated.
4. The refusal of a retry says nothing about the earlier attempt. Only `lookup` can still help.
5. After `max_attempts` the caller leaves, as at `max_timeout`.
6. Any other error leaves the call in doubt.
"""

from enum import Enum, auto
from typing import NamedTuple

from epochfence.clients.attempt_verdict import AttemptVerdict


class FailedAttempt(NamedTuple):
    """The facts about an attempt that has raised."""

    verdict: AttemptVerdict
    is_retry: bool
    """An earlier attempt may have an effect."""
    is_last: bool
    """`max_attempts` allows no other."""
    can_wait_out_rate_limit: bool
    can_wait_out_lag: bool
    is_dead_end: bool
    """Every attempt would get this error."""


class Reaction(Enum):
    """What the caller does next."""

    FAIL = auto()
    """End the call without an effect."""
    REPEAT = auto()
    """Wait, and run the tool again under the same lease."""
    DROP = auto()
    """End the finishing."""
    LOOK_ONLY = auto()
    """Wait on, but begin no further try."""
    LEAVE = auto()
    """Stop waiting. The call stays in doubt."""
    GO_ON = auto()


def reaction_to(failed: FailedAttempt, *, has_lookup: bool) -> Reaction:
    """Apply the rules of this module."""
    if failed.verdict is AttemptVerdict.NO_EFFECT:
        return Reaction.REPEAT if failed.can_wait_out_rate_limit and not failed.is_last else Reaction.FAIL
    is_refused = failed.verdict is AttemptVerdict.REFUSED
    if is_refused and failed.can_wait_out_lag and not (has_lookup or failed.is_last or failed.is_dead_end):
        return Reaction.REPEAT
    if failed.is_dead_end or (is_refused and not failed.is_retry):
        return Reaction.DROP
    if failed.is_last:
        return Reaction.LEAVE
    if is_refused:
        return Reaction.LOOK_ONLY if has_lookup else Reaction.LEAVE
    return Reaction.GO_ON
