"""The rules for a try that has raised. Nothing here reads a clock or the log.

1. A declared error ends the call without an effect, unless an earlier try may have one. If the backend names a time
   for another request, and the caller waits that long, the tool is repeated then.
2. An undeclared refusal ends the finishing, because the tool may have done a part of its work. The call is undone,
   found absent or escalated.
3. The refusal of a retry says nothing about the earlier try, but a further retry would be refused too. Only `lookup`
   can still help. A conflict is different: the earlier request may still have the key.
4. After the same bug in three tries in a row, the caller leaves.
5. An inner call that has failed for good fails in every try. If it has caused the error, the finishing ends. A tool
   may hide the cause, so three equal errors after such a call end it too.
6. Any other error leaves the call in doubt.
"""

from enum import Enum, auto
from typing import NamedTuple

from epochfence.clients.tool_errors.table import ErrorKind

EQUAL_BUGS = 3


class FailedTry(NamedTuple):
    """The facts about a try that has raised."""

    kind: ErrorKind
    is_declared: bool
    """The tool has said that this try has had no effect."""
    is_retry: bool
    """An earlier try may have an effect."""
    is_conflict: bool = False
    can_wait_for_retry_after: bool = False
    equal_in_a_row: int = 1
    has_dead_inner_call: bool = False
    is_caused_by_dead_inner_call: bool = False


class Reaction(Enum):
    """What the caller does next."""

    FAIL = auto()
    """End the call without an effect."""
    REPEAT = auto()
    """Wait for `Retry-After`, and run the tool again. No doubt has begun."""
    DROP = auto()
    """End the finishing."""
    LOOK_ONLY = auto()
    """Wait on, but begin no further try."""
    LEAVE = auto()
    """Stop waiting. The call stays in doubt, and a later caller may retry."""
    GO_ON = auto()


def reaction_to(failed: FailedTry, *, has_lookup: bool) -> Reaction:
    """Apply the rules of this module."""
    if failed.is_declared and not failed.is_retry:
        is_rate_limit = failed.kind is ErrorKind.TRANSIENT and failed.can_wait_for_retry_after
        return Reaction.REPEAT if is_rate_limit else Reaction.FAIL
    may_hide_cause = failed.has_dead_inner_call and failed.kind is ErrorKind.UNKNOWN
    if failed.is_caused_by_dead_inner_call or (may_hide_cause and failed.equal_in_a_row >= EQUAL_BUGS):
        return Reaction.DROP
    if failed.kind is ErrorKind.REFUSED and not failed.is_retry:
        return Reaction.DROP
    if failed.kind is ErrorKind.REFUSED and not failed.is_conflict:
        return Reaction.LOOK_ONLY if has_lookup else Reaction.LEAVE
    if failed.kind is ErrorKind.BUG and failed.equal_in_a_row >= EQUAL_BUGS:
        return Reaction.LEAVE
    return Reaction.GO_ON
