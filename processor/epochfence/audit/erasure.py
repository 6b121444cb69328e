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

from epochfence.audit.archive import LogSource, create_decision_reader
from epochfence.audit.time_ranges import fetch_offset_for_time
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Timeout, ToolCall
from epochfence.protocol.ledgers import LEDGER_PREFIX, is_ledger_decision, is_ledger_request
from epochfence.wire.codec import DecisionEncoder, OutputDecoder, build_event_decoders, encode_event
from epochfence.wire.event_ids import parse_event_reason

ERASED = "(erased)"
NOT_RECOMPUTED = "were archived without bodies, so their chain and their fold were not computed again"
"""Message fragment that verification uses for erased records."""
_ERASED_LEDGER_ID = LEDGER_PREFIX + ERASED
_NONCE_CHARS = 32
_get_encoder = cache(DecisionEncoder)


def is_marked_erased(decision: Decision) -> bool:
    """Check for the erasure suffix. A client could forge it, so verification also checks the hash chain."""
    return decision.input.event_id.endswith(ERASED)


def _erase_event_id(event_id: str) -> str:
    """Drop the detail from an id of the form `REASON/NONCE DETAIL`. A call's outcome depends on the reason code."""
    reason_code = parse_event_reason(event_id).code
    nonce_end = len(f"{reason_code}/") + _NONCE_CHARS
    return f"{event_id[:nonce_end]} {ERASED}" if reason_code else ERASED


def erase_event(event: Event) -> Event:
    event_id = _erase_event_id(event.event_id)
    if type(event) is ToolCall:
        call_id = _ERASED_LEDGER_ID if is_ledger_request(event) else event.call_id
        return replace(event, event_id=event_id, call_id=call_id, arguments=None, labels={})
    if type(event) is Timeout:
        return replace(event, event_id=event_id)
    return replace(event, event_id=event_id, payload=None)


def erase_decision(decision: Decision) -> Decision:
    erased_input = replace(decision.input, event_id=_erase_event_id(decision.input.event_id))
    if is_ledger_decision(decision):
        # The payload is a header line with the ledger's state, followed by the entry.
        header_line = None if decision.payload is None else decision.payload.partition(b"\n")[0] + b"\n"
        return replace(decision, input=erased_input, call_id=_ERASED_LEDGER_ID, payload=header_line)
    dispatch = decision.dispatch and replace(decision.dispatch, arguments=None, evidence=None)
    return replace(decision, input=erased_input, payload=None, dispatch=dispatch)


def mark_erased(record: LogRecord, decoder: OutputDecoder) -> LogRecord:
    """Mark a decision as erased but keep its bodies. Used for a retained ledger entry whose request was erased."""
    decision = decoder.decode_decision(record.value)
    return _replace_decision(record, replace(decision, input=replace(decision.input, event_id=ERASED)))


def _replace_decision(record: LogRecord, decision: Decision) -> LogRecord:
    encoder = _get_encoder()
    body = encoder.encode_for_chain(replace(decision, decided_at_ms=0, checkpoint=None))
    value = encoder.build_value(body, encoder.encode_trailer(decision.decided_at_ms, decision.checkpoint))
    return record._replace(key=decision.call_id.encode(), value=value)


class _ErasureBounds(NamedTuple):
    """For each topic, the offset below which records are erased."""

    offsets: Mapping[str, int]
    covers_partition: bool


class ErasedLogView:
    """A view of `source` that erases the transactions before `before_ms` as they are read."""

    def __init__(self, source: LogSource, before_ms: int) -> None:
        self._source = source
        self.prefix = source.prefix
        self.facts = source.facts
        self.lookup = source.lookup
        self.partitions = source.partitions
        self._bounds_by_partition = {p: self._find_erasure_bounds(p, before_ms) for p in source.partitions}
        self.erases_all = all(bounds.covers_partition for bounds in self._bounds_by_partition.values())
        self.erases_any = any(bounds.offsets for bounds in self._bounds_by_partition.values())

    def _find_erasure_bounds(self, partition: int, before_ms: int) -> _ErasureBounds:
        """Find the end offsets of the last transaction before `before_ms`, in `decisions` and each input topic."""
        history = self._source.partition(partition)
        topic = self.facts.decisions_topic
        earliest, end = history.bounds(topic)
        offsets = dict[str, int]()
        reader = create_decision_reader(self._source, partition)
        for run in reader.read_runs(Bounds(earliest, fetch_offset_for_time(history, topic, before_ms))):
            last = run.decisions[-1]  # a run is one transaction's decisions, and is sealed if they are valid
            if run.is_sealed and last.timestamp_ms < before_ms and last.decision and last.decision.checkpoint:
                offsets = {position.topic: position.next_offset for position in last.decision.checkpoint.inputs}
                offsets[topic] = last.offset + 1
        return _ErasureBounds(offsets, offsets.get(topic, earliest) == end)

    def partition(self, number: int) -> PartitionHistory:
        return _ErasedHistory(self._source, number, self._bounds_by_partition[number].offsets)


class _ErasedHistory:
    def __init__(self, source: LogSource, partition: int, end_offsets: Mapping[str, int]) -> None:
        self._source = source.partition(partition)
        self._end_offsets = end_offsets
        self._event_decoders = dict(zip(source.facts.input_topics, build_event_decoders(source.lookup), strict=True))
        self._output_decoder = OutputDecoder(source.lookup)

    def bounds(self, topic: str) -> Bounds:
        return self._source.bounds(topic)

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        for record in self._source.read(topic, start, end):
            if record.offset >= self._end_offsets.get(topic, 0):
                yield record
            elif topic in self._event_decoders:
                yield self._erase_input_record(topic, record)
            else:
                yield _replace_decision(record, erase_decision(self._output_decoder.decode_decision(record.value)))

    def _erase_input_record(self, topic: str, record: LogRecord) -> LogRecord:
        event = self._event_decoders[topic](record.key, record.value)
        if event is None:
            return record._replace(key=None, value=None)
        event = erase_event(event)
        return record._replace(key=event.call_id.encode(), value=encode_event(event))
