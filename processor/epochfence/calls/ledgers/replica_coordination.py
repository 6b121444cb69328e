"""The ledger (a shared append-only list) through which replicas queue for a resource.

It only avoids wasted work. No guarantee depends on it.
"""

from dataclasses import dataclass
from typing import Annotated

from epochfence.calls.ledgers import Ledger
from epochfence.calls.ledgers.json_mapping import Fields, JsonKey, MappedEntry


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
