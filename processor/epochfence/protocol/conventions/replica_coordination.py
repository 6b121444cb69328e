"""Ledgers (shared append-only lists) through which replicas deduplicate alerts and queue for resources.

Both only avoid wasted work. No guarantee depends on them, so older replicas may ignore them.
"""

from dataclasses import dataclass
from typing import Any

from epochfence.protocol.conventions.ledgers import CallRef, Fields, Ledger


@dataclass(frozen=True, slots=True)
class AlertDelivery:
    """The delivery state of the alert or all-clear triggered by decision `seq`."""

    seq: int
    lease_ms: int = 0
    """How long the writer has to send the alert, counted from this entry's timestamp."""
    is_sent: bool = False

    def to_fields(self) -> dict[str, Any]:
        return {"seq": self.seq, "lease_ms": self.lease_ms, "sent": self.is_sent}


def _parse_alert_delivery(fields: Fields) -> AlertDelivery:
    return AlertDelivery(int(fields["seq"]), int(fields["lease_ms"]), fields["sent"])


def alert_ledger(call_ref: CallRef) -> Ledger[AlertDelivery]:
    return Ledger(f"alerts/{call_ref}", _parse_alert_delivery)


@dataclass(frozen=True, slots=True)
class QueueJoined:
    """A call started waiting for the resource. The entry's number in the ledger is its ticket."""

    call_id: str
    process_id: str
    """A random id of the waiting process."""

    def to_fields(self) -> dict[str, Any]:
        return {"joins": self.call_id, "waiter": self.process_id}


@dataclass(frozen=True, slots=True)
class QueueLeft:
    """A call stopped waiting. If it had reached the front (`had_turn`), all earlier tickets expire too."""

    ticket: int
    had_turn: bool

    def to_fields(self) -> dict[str, Any]:
        return {"leaves": self.ticket, "had_turn": self.had_turn}


QueueEntry = QueueJoined | QueueLeft


def _parse_queue_entry(fields: Fields) -> QueueEntry:
    if "joins" in fields:
        return QueueJoined(str(fields["joins"]), fields["waiter"])
    return QueueLeft(int(fields["leaves"]), fields["had_turn"])


def queue_ledger(resource: str) -> Ledger[QueueEntry]:
    return Ledger(f"queue/{resource}", _parse_queue_entry)
