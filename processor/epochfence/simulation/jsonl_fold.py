"""Run JSON Lines events through the processor's state machine (the *fold*), for `epochfence fold` and `simulate`.

There is one in-memory partition, one transaction per event, and no wall clock.
"""

from epochfence.protocol.admission import Parameters, find_fault
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Event, Input, Result
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Reason
from epochfence.wire.jsonl import EventLine, LineError, parse_event_line
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS

DEFAULT_PREFIX = "epochfence."
_STATELESS_REJECTIONS = (Reason.MALFORMED, Reason.OVERSIZED, Reason.EXPIRED)


class LineFold:
    """Decides lines in order, using each line's 0-based index as its offset."""

    def __init__(self, parameters: Parameters) -> None:
        self.partition = Partition(parameters)
        self.last_error: str | None = None
        """Why the last line could not be parsed or is invalid regardless of the call's state, or None."""
        self._offset = -1

    def skip(self) -> None:
        """Advance the offset past a blank line."""
        self._offset += 1

    def decide(self, line: bytes) -> Decision:
        """Decide one line, given without its newline. An unparsable line is rejected as UNDECODABLE."""
        self._offset += 1
        self.last_error = None
        try:
            parsed = parse_event_line(line, self._offset)
        except LineError as error:
            self.last_error = str(error)
            origin = Input(topic="", partition=0, offset=self._offset, timestamp_ms=0, event_id="")
            decision = self.partition.decide(
                event=None, key=None, call_id="", is_correct_partition=True, origin=origin, advances_stream_time=False
            )
            self._commit()
            return decision
        event = self._fill_defaults(parsed)
        topic = DEFAULT_PREFIX + TOPIC_BY_EVENT_CLASS[type(event)]
        origin = Input(topic, 0, self._offset, parsed.timestamp_ms, event.event_id)
        key = event.call_id.encode()
        decision = self.partition.decide(event, key, event.call_id, is_correct_partition=True, origin=origin)
        self._commit()
        if decision.reason in _STATELESS_REJECTIONS:
            rejection = find_fault(event, parsed.timestamp_ms, self.partition.parameters)
            self.last_error = None if rejection is None else rejection.message
        return decision

    def _fill_defaults(self, parsed: EventLine) -> Event:
        event = parsed.event
        if parsed.incarnation_omitted:  # default to the current use of the call_id
            assert type(event) is Result or type(event) is Compensation
            record = self.partition.calls.get(event.call_id)
            if record is not None and record.incarnation is not None:
                event.incarnation = record.incarnation
        return event

    def _commit(self) -> None:
        self.partition.end_transaction(now_ms=None)
        self.partition.commit()
