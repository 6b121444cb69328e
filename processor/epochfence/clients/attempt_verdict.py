"""How an attempt of a tool has ended. Both runners of fenced calls and the gateway ask this; nothing here does I/O.

The first row that fits counts:

| the tool | verdict |
|---|---|
| returned work that has not run | none yet: it is awaited, or becomes an error. See `returned_work` |
| returned a value that `refused` does not cover | SUCCESS |
| ended as the author has declared in `no_effect` or `refused` | NO_EFFECT, unless an earlier attempt is in doubt |
| raised, and `lookup` finds the effect | SUCCESS |
| raised an undeclared refusal | REFUSED |
| raised anything else | IN_DOUBT |

The kind of an error only chooses between the last two rows, and shortens the wait for the lookup.
"""

from enum import Enum, auto
from http import HTTPStatus

from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.table import ErrorKind

_WRITES = ("POST", "PUT", "PATCH", "DELETE")


class AttemptVerdict(Enum):
    """What is known about the effect after an attempt."""

    SUCCESS = auto()
    NO_EFFECT = auto()
    REFUSED = auto()
    """A retry would be refused too, but the tool may have done a part of its work."""
    IN_DOUBT = auto()

    @property
    def needs_lookup(self) -> bool:
        """Whether the tool's lookup must be asked before any undo or escalation."""
        return self in (AttemptVerdict.REFUSED, AttemptVerdict.IN_DOUBT)


def verdict_of(
    error: BaseException | None, *, is_declared: bool, follows_doubt: bool = False, trusts_own_status: bool = False
) -> AttemptVerdict:
    """Apply the table. `error` is None if the tool has returned, or its lookup has found the answer."""
    if error is None:
        return AttemptVerdict.SUCCESS
    if is_declared and not follows_doubt:
        return AttemptVerdict.NO_EFFECT
    classified = classify(error, trusts_own_status=trusts_own_status)
    may_be_own_key = follows_doubt and classified.is_conflict
    if classified.kind is ErrorKind.REFUSED and not may_be_own_key:
        return AttemptVerdict.REFUSED
    return AttemptVerdict.IN_DOUBT


def may_show_later(error: BaseException, *, follows_doubt: bool) -> bool:
    """Whether a lookup that finds nothing is polled for `settle`. After a refusal no request is on its way."""
    return follows_doubt or not classify(error).is_refusal or may_be_lagging_read(error)


def may_be_lagging_read(error: BaseException) -> bool:
    """Whether the error is a 404 that may mean that the backend's reads do not show the tool's write yet."""
    response = classify(error).response
    return response is not None and response.status == HTTPStatus.NOT_FOUND and response.method not in _WRITES
