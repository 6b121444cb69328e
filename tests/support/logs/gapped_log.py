"""A log in memory with missing records, as `repair` sees it."""

from __future__ import annotations

from epochfence.audit.archive import default_extents
from epochfence.log.interface import Bounds
from epochfence.protocol.decisions import Decision
from epochfence.wire.codec import (
    NoLookup,
    OutputDecoder,
    SchemaLookup,
)
from tests.support.logs.memory_log import FACTS, PREFIX, MemoryLog

OUTPUTS = OutputDecoder(NoLookup())


class GappedLog(MemoryLog):
    """A log of which records can be deleted. Those that were decided stay readable, so that all can be checked."""

    def __init__(self) -> None:
        super().__init__()
        self.earliest: dict[str, int] = {}

    def bounds(self, topic: str) -> Bounds:
        return Bounds(self.earliest.get(topic, 0), self.end_offsets[topic])

    def delete(self, topic: str, first: int, last: int) -> None:
        """These are gone, and the broker says that the topic begins after them."""
        self.topics[topic] = [record for record in self.topics[topic] if not first <= record.offset <= last]
        self.earliest[topic] = last + 1

    def decisions(self) -> list[Decision]:
        return [OUTPUTS.decode_decision(record.value) for record in self.topics[FACTS.decisions_topic]]


class Seen:
    """A log as an audit sees it."""

    def __init__(self, log: GappedLog) -> None:
        self._log = log
        self.prefix, self.facts, self.partitions = PREFIX, FACTS, default_extents(FACTS)
        self.lookup: SchemaLookup = NoLookup()

    def partition(self, number: int) -> GappedLog:
        return self._log
