"""Track whether the processor has decided every event that a connection sent between startup and shutdown.

The processor reads events from input topics, and writes one decision per event. A compensator waits for these decisions
before it stops, because any of them may order another undo.
"""

from epochfence.clients.connections.interface import Connection
from epochfence.log.committed_decision import CommittedDecision

_Offsets = dict[tuple[str, int], int]
"""(input topic, partition) -> the offset of the last event."""


class SentEvents:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._offsets_at_start: _Offsets = {}
        self._awaited_offsets: _Offsets = {}
        self._decided_offsets: _Offsets = {}

    def mark_startup(self) -> None:
        self._offsets_at_start = dict(self._connection.written)

    def mark_shutdown(self) -> None:
        self._awaited_offsets = {
            topic_partition: offset
            for topic_partition, offset in self._connection.written.items()
            # Decisions about older events may lie before the position where the compensator began to read.
            if offset > self._offsets_at_start.get(topic_partition, -1)
        }

    def are_all_decided(self) -> bool:
        return all(self._decided_offsets.get(tp, -1) >= offset for tp, offset in self._awaited_offsets.items())

    def apply(self, committed: CommittedDecision) -> None:
        decision = committed.decision
        self._decided_offsets[decision.input.topic, decision.input.partition] = decision.input.offset
        # The reader may skip decisions about other tools, and shutdown would wait for them in vain. A checkpoint has
        # the processor's position in every input topic, so it covers those too.
        if decision.checkpoint is not None:
            for position in decision.checkpoint.inputs:
                self._decided_offsets[position.topic, committed.partition] = position.next_offset - 1
