"""Folds JSON Lines in one partition, with a transaction for each event and without a clock. `epochfence fold` prints
its decisions."""

from epochfence.protocol.admission import Parameters, fault
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Event, Input, Result
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Reason
from epochfence.wire.jsonl import EventLine, LineError, read_event
from epochfence.wire.schemas import TOPIC_OF_EVENT

DEFAULT_PREFIX = "epochfence."
_FOR_ITSELF = (Reason.MALFORMED, Reason.OVERSIZED, Reason.EXPIRED)


class LineFold:
    """Decides one line after the other. The number of a line, from 0, is the offset of its event."""

    def __init__(self, parameters: Parameters) -> None:
        self.partition = Partition(parameters)
        self.wrong: str | None = None
        """The fault of the last line, or None: why it is no event, or why it is rejected in any state of its call."""
        self._number = -1

    def skip(self) -> None:
        """Count a blank line. Its offset has no event."""
        self._number += 1

    def decide(self, line: bytes) -> Decision:
        """Decide the next line, given without its line feed. A line that is no event is UNDECODABLE."""
        self._number += 1
        self.wrong = None
        try:
            read = read_event(line, self._number)
        except LineError as error:
            self.wrong = str(error)
            nowhere = Input("", 0, self._number, 0, "")
            return self._end(self.partition.decide(None, None, "", True, nowhere, counts_for_stream_time=False))
        event = self._with_incarnation(read)
        at = Input(DEFAULT_PREFIX + TOPIC_OF_EVENT[type(event)], 0, self._number, read.timestamp_ms, event.event_id)
        decision = self._end(self.partition.decide(event, event.call_id.encode(), event.call_id, True, at))
        if decision.reason in _FOR_ITSELF:
            found = fault(event, read.timestamp_ms, self.partition.parameters)
            self.wrong = None if found is None else found.why
        return decision

    def _with_incarnation(self, read: EventLine) -> Event:
        event = read.event
        if read.incarnation_left_out:
            assert type(event) is Result or type(event) is Compensation
            record = self.partition.calls.get(event.call_id)
            if record is not None and record.incarnation is not None:
                event.incarnation = record.incarnation
        return event

    def _end(self, decision: Decision) -> Decision:
        self.partition.end_transaction(now_ms=None)
        self.partition.commit()
        return decision
