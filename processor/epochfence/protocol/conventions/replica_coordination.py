"""Ledgers (shared append-only lists) through which replicas deduplicate alerts and queue for resources.

Both only avoid wasted work. No guarantee depends on them, so older replicas may ignore them.
"""

from dataclasses import dataclass
from typing import Annotated

from epochfence.protocol.conventions.json_mapping import Fields, JsonKey, MappedEntry
from epochfence.protocol.conventions.ledgers import CallRef, Ledger


@dataclass(frozen=True, slots=True)
class AlertDelivery(MappedEntry):
    """The delivery state of the alert or all-clear triggered by decision `seq`."""

    seq: Annotated[int, JsonKey(parse=int)]
    lease_ms: Annotated[int, JsonKey(parse=int, required=True)] = 0
    """How long the writer has to send the alert, counted from this entry's timestamp."""
    is_sent: Annotated[bool, JsonKey("sent", required=True)] = False


def alert_ledger(call_ref: CallRef) -> Ledger[AlertDelivery]:
    return Ledger(f"alerts/{call_ref}", AlertDelivery.from_fields)


@dataclass(frozen=True, slots=True)
class QueueJoined(MappedEntry):
    """A call started waiting for the resource. The entry's number in the ledger is its ticket."""

    call_id: Annotated[str, JsonKey("joins", parse=str)]
    process_id: Annotated[str, JsonKey("waiter")]
    """A random id of the waiting process."""


@dataclass(frozen=True, slots=True)
class QueueLeft(MappedEntry):
    """A call stopped waiting. If it had reached the front (`had_turn`), all earlier tickets expire too."""

    ticket: Annotated[int, JsonKey("leaves", parse=int)]
    had_turn: bool


QueueEntry = QueueJoined | QueueLeft


def _parse_queue_entry(fields: Fields) -> QueueEntry:
    return QueueJoined.from_fields(fields) if "joins" in fields else QueueLeft.from_fields(fields)


def queue_ledger(resource: str) -> Ledger[QueueEntry]:
    return Ledger(f"queue/{resource}", _parse_queue_entry)
