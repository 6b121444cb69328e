"""Records without their bodies, as `epochfence archive --without-bodies` leaves them.

An erased record keeps its offset, its time and its schema, so every reader takes it. It keeps the ids of a call and of
its tool, its epochs, verdicts and checkpoints. It loses arguments, answers, labels, the text of a remark, and the name
and the entry of a ledger. No hash of them is left, because a short body could be guessed from it.

The id of its event says that a record is erased. So the mark also survives an export and an import.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache
from typing import NamedTuple

from epochfence.audit.archive import Archive, decision_reader
from epochfence.audit.time_ranges import offset_at
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory
from epochfence.protocol.conventions.remarks import remark_of
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Timeout, ToolCall
from epochfence.protocol.ledgers import PREFIX, is_about_ledger, is_request
from epochfence.wire.codec import DecisionEncoder, OutputDecoder, encode_event, event_decoders

ERASED = "(erased)"
NOT_RECOMPUTED = "were archived without bodies, so their chain and their fold were not computed again"
"""The words of a proof about such records."""
_NO_NAME = PREFIX + ERASED
_encoder = cache(DecisionEncoder)


def is_marked(decision: Decision) -> bool:
    """Whether the decision looks erased. A sender can use such an id too, so a reader also checks the chain."""
    return decision.input.event_id.endswith(ERASED)


def _erased_id(event_id: str) -> str:
    """A remark keeps its WHY, because the outcome of a call depends on it."""
    why = remark_of(event_id).why
    if why:
        return f"{event_id[: len(why) + 33]} {ERASED}"
    return ERASED


def erased_event(event: Event) -> Event:
    """The event without its bodies."""
    event_id = _erased_id(event.event_id)
    if type(event) is ToolCall:
        call_id = _NO_NAME if is_request(event) else event.call_id
        return replace(event, event_id=event_id, call_id=call_id, arguments=None, labels={})
    if type(event) is Timeout:
        return replace(event, event_id=event_id)
    return replace(event, event_id=event_id, payload=None)


def erased_decision(decision: Decision) -> Decision:
    """The decision without its bodies."""
    at = replace(decision.input, event_id=_erased_id(decision.input.event_id))
    sent = decision.dispatch
    if is_about_ledger(decision):
        numbers = None
        if decision.payload is not None:
            numbers = decision.payload.partition(b"\n")[0] + b"\n"
        return replace(decision, input=at, call_id=_NO_NAME, payload=numbers)
    return replace(decision, input=at, payload=None, dispatch=sent and replace(sent, arguments=None, evidence=None))


def marked(record: LogRecord, decoder: OutputDecoder) -> LogRecord:
    """A decision that keeps its bodies, with the mark. The log keeps an entry of a ledger without its request."""
    decision = decoder.decision(record.value)
    return _encoded(record, replace(decision, input=replace(decision.input, event_id=ERASED)))


def _encoded(record: LogRecord, decision: Decision) -> LogRecord:
    """The record with this decision as its value, and its call_id as its key."""
    encoder = _encoder()
    body = encoder.body(replace(decision, decided_at_ms=0, checkpoint=None))
    value = encoder.value(body, encoder.tail(decision.decided_at_ms, decision.checkpoint))
    return record._replace(key=decision.call_id.encode(), value=value)


class _ErasureBounds(NamedTuple):
    """The offset of each topic before which the records are erased, and whether these are all."""

    offsets: Mapping[str, int]
    are_all: bool


class WithoutBodies:
    """An `Archive` that reads like `whole`, but with its transactions before `before_ms` erased."""

    def __init__(self, whole: Archive, before_ms: int) -> None:
        self._whole = whole
        self.prefix = whole.prefix
        self.facts = whole.facts
        self.lookup = whole.lookup
        self.partitions = whole.partitions
        self._ends = {number: self._ends_of(number, before_ms) for number in whole.partitions}
        self.erases_all = all(ends.are_all for ends in self._ends.values())
        self.erases_any = any(ends.offsets for ends in self._ends.values())

    def _ends_of(self, number: int, before_ms: int) -> _ErasureBounds:
        """Where the last transaction of a partition before this time ends, in `decisions` and in each input."""
        history = self._whole.partition(number)
        topic = self.facts.decisions_topic
        begin, end = history.bounds(topic)
        offsets = dict[str, int]()
        for run in decision_reader(self._whole, number).runs(Bounds(begin, offset_at(history, topic, before_ms))):
            last = run.decisions[-1]
            if run.counts and last.timestamp_ms < before_ms and last.decision and last.decision.checkpoint:
                offsets = {at.topic: at.next_offset for at in last.decision.checkpoint.inputs}
                offsets[topic] = last.offset + 1
        return _ErasureBounds(offsets, offsets.get(topic, begin) == end)

    def partition(self, number: int) -> PartitionHistory:
        """The records of one partition. The old ones are erased as they are read."""
        return _ErasedHistory(self._whole, number, self._ends[number].offsets)


class _ErasedHistory:
    def __init__(self, archive: Archive, number: int, ends: Mapping[str, int]) -> None:
        self._whole = archive.partition(number)
        self._ends = ends
        self._decoders = dict(zip(archive.facts.input_topics, event_decoders(archive.lookup), strict=True))
        self._outputs = OutputDecoder(archive.lookup)

    def bounds(self, topic: str) -> Bounds:
        return self._whole.bounds(topic)

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        for record in self._whole.read(topic, start, end):
            if record.offset >= self._ends.get(topic, 0):
                yield record
            elif topic in self._decoders:
                yield self._input(topic, record)
            else:
                yield self._decision(record)

    def _input(self, topic: str, record: LogRecord) -> LogRecord:
        event = self._decoders[topic](record.key, record.value)
        if event is None:
            return record._replace(key=None, value=None)
        event = erased_event(event)
        return record._replace(key=event.call_id.encode(), value=encode_event(event))

    def _decision(self, record: LogRecord) -> LogRecord:
        return _encoded(record, erased_decision(self._outputs.decision(record.value)))
