"""Interpret the Compensation OK that closes an aborted call.

To the processor all OKs are alike. Clients use the execution_id and the reason code in the event id to record who
closed the call, and whether its effect was undone or deliberately kept:

| execution_id | reason code         | meaning                                |
|--------------|---------------------|----------------------------------------|
| `kept`       | `kept`              | an operator chose to keep the effect   |
| `kept`       | `kept by the fence` | a `Fence` accepted a late success      |
| any other    | `undone by hand`    | an operator removed the effect by hand |
| any other    | any other           | the undo function succeeded            |

A `CallRecord` stores only a digest of the execution_id, so it shows that an effect was kept, but not by whom.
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
    """Who sent an OK, as claimed by the sender. `PERSON` is an operator."""

    UNDO = "undo"
    PERSON = "person"
    FENCE = "fence"


class Closing(NamedTuple):
    """How a call was closed. `operator_name` and `note` are empty unless an operator supplied them."""

    by: Closer
    effect_stays: bool
    name: str = ""
    note: str = ""


def signed_note(name: str, note: str) -> str:
    """Return `NAME: NOTE`, the detail text in the event id of an operator's OK."""
    return f"{name.replace(': ', ' ')}: {note}".removesuffix(": ")


def keeps_effect(ok: Decision) -> bool:
    """Return whether the OK keeps the effect. It does not if an undo had already reported OK."""
    return ok.execution_id == KEPT_EXECUTION_ID and ok.reason is Reason.NONE


def closing_of(ok: Decision) -> Closing:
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
    """Return whether an operator sent the OK, regardless of whether it was accepted."""
    return remark_of(ok.input.event_id).why in (Why.BY_HAND, Why.KEPT)


def prepares_keeping(decision: Decision) -> bool:
    """Return whether the event is a Timeout sent only to start an epoch for an operator's OK."""
    return decision.input.event_id.startswith(_KEEPING)


def was_kept(record: CallRecord) -> bool:
    """Return whether the call's first OK kept its effect."""
    return record.first_ok_execution == _KEPT_DIGEST
