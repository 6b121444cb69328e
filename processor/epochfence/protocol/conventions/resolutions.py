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

from epochfence.protocol.conventions.reason_codes import ReasonCode, parse_event_reason
from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord, digest
from epochfence.protocol.vocabulary import Cause, CommittedBy, Reason

KEPT_EXECUTION_ID = "kept"
_KEPT_DIGEST = digest(KEPT_EXECUTION_ID)
_OPERATOR_EPOCH_PREFIX = f"{ReasonCode.OPERATOR_EPOCH}/"


class Closer(StrEnum):
    """Who sent an OK, as claimed by the sender. `PERSON` is an operator, and `FENCE` is the agent."""

    UNDO = "undo"
    PERSON = "person"
    FENCE = "fence"


class Resolution(NamedTuple):
    """How a call was closed. `operator_name` and `note` are empty unless an operator supplied them."""

    closed_by: Closer
    is_effect_kept: bool
    operator_name: str = ""
    note: str = ""


def format_operator_note(operator_name: str, note: str) -> str:
    """Return `NAME: NOTE`, the detail text in the event id of an operator's OK."""
    return f"{operator_name.replace(': ', ' ')}: {note}".removesuffix(": ")


def keeps_effect(ok_decision: Decision) -> bool:
    """Return whether the OK keeps the effect. It does not if an undo had already reported OK."""
    return ok_decision.execution_id == KEPT_EXECUTION_ID and ok_decision.reason is Reason.NONE


def parse_resolution(ok_decision: Decision) -> Resolution:
    code, detail = parse_event_reason(ok_decision.input.event_id)
    operator_name, _, note = detail.partition(": ")
    if not keeps_effect(ok_decision):
        if code == ReasonCode.UNDONE_BY_HAND:
            return Resolution(Closer.PERSON, is_effect_kept=False, operator_name=operator_name, note=note)
        return Resolution(Closer.UNDO, is_effect_kept=False)
    if code == ReasonCode.KEPT_BY_FENCE:
        return Resolution(Closer.FENCE, is_effect_kept=True)
    if code == ReasonCode.KEPT:
        return Resolution(Closer.PERSON, is_effect_kept=True, operator_name=operator_name, note=note)
    return Resolution(Closer.PERSON, is_effect_kept=True)


def is_sent_by_operator(ok_decision: Decision) -> bool:
    """Return whether an operator sent the OK, regardless of whether it was accepted."""
    return parse_event_reason(ok_decision.input.event_id).code in (ReasonCode.UNDONE_BY_HAND, ReasonCode.KEPT)


def prepares_manual_resolution(decision: Decision) -> bool:
    """Return whether the event is a Timeout sent only to start an epoch for an operator's OK."""
    return decision.input.event_id.startswith(_OPERATOR_EPOCH_PREFIX)


def forces_undo(decision: Decision) -> bool:
    """Return whether the event is an operator's request for an undo that may overwrite a later edit."""
    return decision.cause is Cause.OPERATOR and parse_event_reason(decision.input.event_id).code == ReasonCode.FORCED


def was_kept(record: CallRecord) -> bool:
    """Return whether the call's first OK kept its effect."""
    return record.first_ok_execution == _KEPT_DIGEST


def was_closed_without_undo(record: CallRecord) -> bool:
    """Whether an OK closed the call before any undo was sent. Only its decision says if the effect was kept."""
    return record.committed_by is CommittedBy.COMPENSATION and record.key_first_epoch is None
