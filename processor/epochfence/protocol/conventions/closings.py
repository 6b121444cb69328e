"""The OK that closes a given-up call. The fold only knows that a compensator has answered; this says what it meant.

| execution_id | WHY of its remark   | meaning                                        |
|--------------|---------------------|------------------------------------------------|
| `kept`       | `kept`              | an operator has decided that the effect stays  |
| `kept`       | `kept by the fence` | a fence has kept a late success                |
| any other    | `undone by hand`    | an operator says that the effect is gone       |
| any other    | any other           | the undo has succeeded                         |

The record of a call has only the digest of the execution_id. So the table shows that a call is kept, and only the
decision shows who has kept it.
"""

from enum import StrEnum
from typing import NamedTuple

from epochfence.protocol.conventions.remarks import Why, remark_of
from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord, digest
from epochfence.protocol.vocabulary import Reason

KEPT_EXECUTION_ID = "kept"
_KEPT_DIGEST = digest(KEPT_EXECUTION_ID)
_KEEPING = f"{Why.KEEPING}/"


class Closer(StrEnum):
    """The sender of an OK. The log does not prove it."""

    UNDO = "undo"
    PERSON = "person"
    FENCE = "fence"


class Closing(NamedTuple):
    """The meaning of an OK. `name` and `note` are an operator's, and may be empty."""

    by: Closer
    effect_stays: bool
    name: str = ""
    note: str = ""


def signed_note(name: str, note: str) -> str:
    """The DETAIL of an operator's OK."""
    return f"{name.replace(': ', ' ')}: {note}".removesuffix(": ")


def keeps_effect(ok: Decision) -> bool:
    """Whether this decision about an OK leaves the effect standing. It does not if an undo has answered OK before."""
    return ok.execution_id == KEPT_EXECUTION_ID and ok.reason is Reason.NONE


def closing_of(ok: Decision) -> Closing:
    """The meaning of the OK that this decision answers."""
    why, detail = remark_of(ok.input.event_id)
    name, _, note = detail.partition(": ")
    if not keeps_effect(ok):
        if why == Why.BY_HAND:
            return Closing(Closer.PERSON, False, name, note)
        return Closing(Closer.UNDO, False)
    if why == Why.KEPT_BY_THE_FENCE:
        return Closing(Closer.FENCE, True)
    if why == Why.KEPT:
        return Closing(Closer.PERSON, True, name, note)
    return Closing(Closer.PERSON, True)


def is_sent_by_operator(ok: Decision) -> bool:
    """Whether an operator has sent the OK that this decision answers, whatever has become of it."""
    return remark_of(ok.input.event_id).why in (Why.BY_HAND, Why.KEPT)


def prepares_keeping(decision: Decision) -> bool:
    """Whether the decision answers a Timeout that only raises an epoch, in which an operator's OK closes the call."""
    return decision.input.event_id.startswith(_KEEPING)


def was_kept(record: CallRecord) -> bool:
    """Whether the first OK of the call has kept its effect."""
    return record.first_ok_execution == _KEPT_DIGEST
