"""Strips user data ("bodies") from records, for `epochfence archive --without-bodies`.

An erased record keeps its offset, timestamp and schema, so every reader can still decode it. It also keeps the call id,
tool, epochs, verdict and checkpoint. It loses arguments, results, labels, error details, and the names and entries of
ledgers (append-only lists stored in the log). No hash of them remains, because a short body could be brute-forced.

Erased records are marked by a suffix on the event id, which survives export and import.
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
"""Message fragment that verification uses for erased records."""
_NO_NAME = PREFIX + ERASED
_encoder = cache(DecisionEncoder)


def is_marked(decision: Decision) -> bool:
    """Check for the erasure suffix. A client could forge it, so verification also checks the hash chain."""
    return decision.input.event_id.endswith(ERASED)


def _erased_id(event_id: str) -> str:
    """Drop the detail from an id of the form `REASON/NONCE DETAIL`. A call's outcome depends on the reason code."""
    why = remark_of(event_id).why
    if why:
        # 33 = the slash and the 32 hex digits of the nonce.
        return f"{event_id[: len(why) + 33]} {ERASED}"
    return ERASED


def erased_event(event: Event) -> Event:
    event_id = _erased_id(event.event_id)
    if type(event) is ToolCall:
        call_id = _NO_NAME if is_request(event) else event.call_id
        return replace(event, event_id=event_id, call_id=call_id, arguments=None, labels={})
    if type(event) is Timeout:
        return replace(event, event_id=event_id)
    return replace(event, event_id=event_id, payload=None)


def erased_decision(decision: Decision) -> Decision:
    at = replace(decision.input, event_id=_erased_id(decision.input.event_id))
    sent = decision.dispatch
    if is_about_ledger(decision):
        # The payload is a header line with the ledger's state, followed by the entry.
        numbers = None
        if decision.payload is not None:
            numbers = decision.payload.partition(b"\n")[0] + b"\n"
        return replace(decision, input=at, call_id=_NO_NAME, payload=numbers)
    return replace(decision, input=at, payload=None, dispatch=sent and replace(sent, arguments=None, evidence=None))


def marked(record: LogRecord, decoder: OutputDecoder) -> LogRecord:
    """Mark a decision as erased but keep its bodies. Used for a retained ledger entry whose request was erased."""
    decision = decoder.decision(record.value)
    return _encoded(record, replace(decision, input=replace(decision.input, event_id=ERASED)))


def _encoded(record: LogRecord, decision: Decision) -> LogRecord:
    encoder = _encoder()
    body = encoder.body(replace(decision, decided_at_ms=0, checkpoint=None))
    value = encoder.value(body, encoder.tail(decision.decided_at_ms, decision.checkpoint))
    return record._replace(key=decision.call_id.encode(), value=value)


class _ErasureBounds(NamedTuple):
    """For each topic, the offset below which records are erased."""

    offsets: Mapping[str, int]
    are_all: bool


class WithoutBodies:
    """A view of `source` that erases the transactions before `before_ms` as they are read."""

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
        """Find the end offsets of the last transaction before `before_ms`, in `decisions` and each input topic."""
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
