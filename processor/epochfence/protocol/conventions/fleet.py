"""The ledgers by which replicas avoid duplicate work. No guarantee rests on them, so older replicas may ignore them."""

from dataclasses import dataclass
from typing import Any

from epochfence.protocol.conventions.ledgers import CallRef, Fields, Ledger


@dataclass(frozen=True, slots=True)
class AlertDelivery:
    """The state of the alert, or of the all-clear, that the decision `seq` has caused."""

    seq: int
    lease_ms: int = 0
    """A replica is sending it, for at most this time after the entry."""
    is_sent: bool = False

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"seq": self.seq, "lease_ms": self.lease_ms, "sent": self.is_sent}


def _alert_delivery(fields: Fields) -> AlertDelivery:
    return AlertDelivery(int(fields["seq"]), int(fields["lease_ms"]), fields["sent"])


def alerts(call: CallRef) -> Ledger[AlertDelivery]:
    """The ledger of a call's alerts."""
    return Ledger(f"alerts/{call}", _alert_delivery)


@dataclass(frozen=True, slots=True)
class QueueJoined:
    """A call waits for the resource. The number of this entry is its ticket."""

    call_id: str
    waiter: str
    """A random name of its process."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"joins": self.call_id, "waiter": self.waiter}


@dataclass(frozen=True, slots=True)
class QueueLeft:
    """The call with this ticket waits no longer. If it has had its turn, all earlier tickets are over too."""

    ticket: int
    had_turn: bool

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"leaves": self.ticket, "had_turn": self.had_turn}


QueueEntry = QueueJoined | QueueLeft


def _queue_entry(fields: Fields) -> QueueEntry:
    if "joins" in fields:
        return QueueJoined(str(fields["joins"]), fields["waiter"])
    return QueueLeft(int(fields["leaves"]), fields["had_turn"])


def queue(resource: str) -> Ledger[QueueEntry]:
    """The ledger of the calls that wait for a resource."""
    return Ledger(f"queue/{resource}", _queue_entry)
