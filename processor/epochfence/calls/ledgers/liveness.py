"""The ledger (an append-only list in the log) in which a long-running tool shows that it is alive."""

from dataclasses import dataclass
from typing import Annotated

from epochfence.calls.ledgers.base import Ledger
from epochfence.calls.ledgers.json_mapping import JsonKey, MappedEntry
from epochfence.wire.call_names import CallRef


@dataclass(frozen=True, slots=True)
class Heartbeat(MappedEntry):
    """A liveness signal from a running tool. Its time is the ledger entry's timestamp."""

    paused_ms: Annotated[int, JsonKey(parse=int)] = 0
    """Total time spent waiting for undos of nested calls, which extends the deadline."""


def heartbeats(call_ref: CallRef) -> Ledger[Heartbeat]:
    return Ledger(f"heartbeats/{call_ref}", Heartbeat.from_fields)
