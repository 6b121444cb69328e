"""Classify what one attempt of a tool proves about its side effect. No I/O.

Used by the runners of fenced calls and by the gateway. `no_effect`, `refused`, `lookup` (a search of the backend for
the effect) and `settle` are options that the tool's author sets. The first matching row applies:

| the tool | verdict |
|---|---|
| returned a coroutine or generator | none yet: it is awaited, or becomes an error. See `lazy_results` |
| returned a value that does not match `refused` | SUCCESS |
| raised or returned a match of `no_effect` or `refused` | NO_EFFECT, unless an earlier attempt is in doubt |
| raised, and `lookup` finds the effect | SUCCESS |
| raised an undeclared refusal (a definite rejection by the backend) | REFUSED |
| raised anything else | IN_DOUBT |

Automatic error classification only chooses between the last two rows, and may shorten the lookup.
"""

from enum import Enum, auto
from http import HTTPStatus

from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.table import ErrorKind

_WRITE_METHODS = ("POST", "PUT", "PATCH", "DELETE")


class AttemptVerdict(Enum):
    SUCCESS = auto()
    NO_EFFECT = auto()
    REFUSED = auto()
    """A retry would be refused too, but the tool may have done a part of its work."""
    IN_DOUBT = auto()

    @property
    def needs_lookup(self) -> bool:
        """Whether the tool's lookup must run before any undo or escalation."""
        return self in (AttemptVerdict.REFUSED, AttemptVerdict.IN_DOUBT)


def classify_attempt(
    error: BaseException | None,
    *,
    is_declared_no_effect: bool,
    earlier_in_doubt: bool = False,
    trusts_own_status: bool = False,  # a status code on the tool's own exception class may prove a refusal
) -> AttemptVerdict:
    """Apply the module's table. `error` is None if the tool returned or its lookup found the result."""
    if error is None:
        return AttemptVerdict.SUCCESS
    if is_declared_no_effect and not earlier_in_doubt:
        return AttemptVerdict.NO_EFFECT
    classification = classify(error, trust_user_status=trusts_own_status)
    # A conflict on a retry may mean that the earlier attempt succeeded with the same idempotency key.
    may_be_self_conflict = earlier_in_doubt and classification.is_conflict
    if classification.kind is ErrorKind.REFUSED and not may_be_self_conflict:
        return AttemptVerdict.REFUSED
    return AttemptVerdict.IN_DOUBT


def may_appear_later(error: BaseException, *, earlier_in_doubt: bool) -> bool:
    """Whether an empty lookup should be repeated until the settle time has passed.

    That is unnecessary after a refusal, because no request is still in flight.
    """
    return earlier_in_doubt or not classify(error).proves_no_effect or may_be_lagging_read(error)


def may_be_lagging_read(error: BaseException) -> bool:
    """Whether the error is a 404 from a read, which may not reflect the tool's write yet."""
    response = classify(error).response
    return response is not None and response.status == HTTPStatus.NOT_FOUND and response.method not in _WRITE_METHODS
