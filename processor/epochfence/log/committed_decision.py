"""A decoded decision together with its position in the log."""

from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from epochfence.errors import LogError
from epochfence.log.interface import CommittedRecord
from epochfence.protocol.decisions import Decision
from epochfence.wire.errors import DecodeError

if TYPE_CHECKING:  # the codec is slow to import, and a client needs it only when it connects
    from epochfence.wire.codec import OutputDecoder

NEARBY_MAX_BYTES = 8 << 20
"""Memory limit for a search of the records just before a given offset."""


class CommittedDecision(NamedTuple):
    """A committed decision with its position in the `decisions` topic and its broker timestamp."""

    decision: Decision
    partition: int
    offset: int
    timestamp_ms: int


def collect_newest_by_key(records: Iterable[CommittedRecord], key: bytes) -> list[CommittedRecord]:
    """Return the last records with this key, up to NEARBY_MAX_BYTES in total."""
    newest = deque[CommittedRecord]()
    size = 0
    for record in records:
        if record.key == key:
            newest.append(record)
            size += len(record.value or b"")
            while size > NEARBY_MAX_BYTES:
                size -= len(newest.popleft().value or b"")
    return list(newest)


def decode_committed(topic: str, record: CommittedRecord, decoder: "OutputDecoder") -> CommittedDecision:
    decision = decode_or_raise(topic, record, decoder)
    return CommittedDecision(decision, record.partition, record.offset, record.timestamp_ms)


def decode_or_raise(topic: str, record: CommittedRecord, decoder: "OutputDecoder") -> Decision:
    """Decode a record of `decisions`. Raises LogError if it is malformed."""
    try:
        return decoder.decode_decision(record.value)
    except DecodeError as error:
        raise LogError(
            f"{topic}[{record.partition}]@{record.offset} is not a decision: {error}. Only the processor may write "
            "there. `epochfence audit verify` lists all faults"
        ) from None
