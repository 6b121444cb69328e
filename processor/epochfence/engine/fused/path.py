"""Entry point of the fused path, the processor's fast path from input bytes to decision bytes.

Each record is parsed and validated, applied to a copy of its call's state, checked against the invariants, and encoded.
Only then is the partition updated. Any earlier step can therefore raise `NeedsSlowPathError` to leave the record to the
*fold*, the reference state machine in protocol/fold.py.
"""

from typing import Final

from epochfence.engine.fused.calls import OPENED, TEMPLATES, DecisionTemplate, apply_event, open_call
from epochfence.engine.fused.decisions import DecisionWriter
from epochfence.engine.fused.events import EventFields
from epochfence.engine.fused.ledgers import LedgerRequestHandler
from epochfence.engine.fused.reading import NeedsSlowPathError, starts_with
from epochfence.engine.merge import InputRecord
from epochfence.log.interface import TopicLayout
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.protocol.invariants import find_ledger_violation, find_record_violation, find_transition_violation
from epochfence.protocol.ledgers import LEDGER_PREFIX, to_table_key
from epochfence.protocol.partition import Partition
from epochfence.protocol.records import CallRecord, copy_record
from epochfence.protocol.snapshot import UnfinishedIndex
from epochfence.protocol.vocabulary import EventType, Reason, Verdict
from epochfence.wire.codec import MAX_RECORD_BYTES, EventDecoder
from epochfence.wire.routing import murmur2_partition

SUPPORTED_RULES_VERSIONS: Final = (3,)
"""The rules versions for which this path is equivalent to the fold."""

DecisionCountKey = tuple[Verdict, Reason, bool]
"""(verdict, reason, orphaned_effect)"""

_LEDGER_PREFIX: Final = LEDGER_PREFIX.encode()


class FusedPath:
    """The fast path of one partition, whose rules version must be in SUPPORTED_RULES_VERSIONS."""

    def __init__(
        self,
        partition_id: int,
        topic_metadata: TopicLayout,
        partition: Partition,
        decoders: tuple[EventDecoder, ...],
        unfinished_index: UnfinishedIndex | None,
    ) -> None:
        self._unfinished_index = unfinished_index
        self._partition_id = partition_id
        self._partition_count = topic_metadata.partition_count
        self._partition = partition
        self._event = EventFields(decoders)
        self._ledger_handler = LedgerRequestHandler()
        self._writer = DecisionWriter(partition_id, topic_metadata.input_topics, partition.rules_version)
        self._counts = [0] * len(TEMPLATES)
        self._retention_ms = 0
        self._max_body_bytes = 0

    def begin_batch(self) -> None:
        """Cache the partition's parameters, which change only between transactions."""
        parameters = self._partition.parameters
        self._retention_ms = parameters.retention_ms
        self._max_body_bytes = parameters.max_body_bytes
        self._ledger_handler.set_limits(parameters)

    def drain_counts_into(self, totals: dict[DecisionCountKey, int]) -> None:
        """Add the counts of call decisions to `totals` and reset them."""
        for template in TEMPLATES:
            if self._counts[template.index]:
                count_key = template.verdict, template.reason, template.is_orphan
                totals[count_key] = totals.get(count_key, 0) + self._counts[template.index]
                self._counts[template.index] = 0

    def decide(self, input_record: InputRecord, key: bytes, value: bytes) -> bytes | None:
        """Apply a record to the partition and return the encoded decision, in the form used for the hash chain.

        Return None, with no state changed, if the caller must fall back to the fold.
        """
        try:
            self._parse_and_validate(input_record, key, value)
            call_id = key.decode()
            if self._event.kind is not EventType.TOOL_CALL:
                return self._update_call(input_record, key, call_id)
            # Requests to ledgers (append-only lists) are encoded as ToolCalls with max_epochs 0.
            if self._event.max_epochs == 0:
                return self._handle_ledger_request(input_record, key, call_id)
            return self._open_call(input_record, key, call_id)
        except (NeedsSlowPathError, IndexError, UnicodeDecodeError):
            return None

    def _parse_and_validate(self, input_record: InputRecord, key: bytes, value: bytes) -> None:
        """Parse the record into `self._event` and run the admission checks common to calls and ledgers."""
        # Keys that start with NUL are reserved for the state table's own rows.
        if not 0 < len(key) <= MAX_CALL_ID_BYTES or key[0] == 0 or len(key) + len(value) > MAX_RECORD_BYTES:
            raise NeedsSlowPathError
        if murmur2_partition(key, self._partition_count) != self._partition_id:
            raise NeedsSlowPathError
        event = self._event
        event.read(input_record.input_index, key, value)
        body = event.body
        if body is not None and len(body) > self._max_body_bytes:
            raise NeedsSlowPathError
        if event.kind is EventType.TOOL_CALL and input_record.timestamp_ms - event.occurred_at_ms > self._retention_ms:
            raise NeedsSlowPathError

    def _open_call(self, input_record: InputRecord, key: bytes, call_id: str) -> bytes:
        if self._partition.get_record(call_id) is not None:
            raise NeedsSlowPathError
        after = open_call(call_id, self._event, self._partition.seq + 1, input_record.offset, input_record.timestamp_ms)
        return self._encode_and_store(input_record, key, OPENED, before=None, after=after)

    def _update_call(self, input_record: InputRecord, key: bytes, call_id: str) -> bytes:
        before = self._partition.get_record(call_id)
        if before is None:
            raise NeedsSlowPathError
        after = copy_record(before)
        after.seq = self._partition.seq + 1
        after.call_seq += 1
        template = apply_event(after, self._event, input_record.timestamp_ms)
        if find_transition_violation(before, after, template.verdict, template.has_dispatch) is not None:
            raise NeedsSlowPathError
        return self._encode_and_store(input_record, key, template, before, after)

    def _encode_and_store(
        self,
        input_record: InputRecord,
        key: bytes,
        template: DecisionTemplate,
        before: CallRecord | None,
        after: CallRecord,
    ) -> bytes:
        if find_record_violation(after) is not None:
            raise NeedsSlowPathError
        decision = self._writer.encode_call_decision(input_record, key, self._event, template, after)
        self._partition.replace_call(before, after)
        if self._unfinished_index is not None:
            # The index takes a negated seq for an escalating undo failure, but this path never decides one.
            self._unfinished_index.record_decision(after, after.seq)
        self._counts[template.index] += 1
        self._advance(input_record)
        return decision

    def _handle_ledger_request(self, input_record: InputRecord, key: bytes, call_id: str) -> bytes:
        if len(key) == len(_LEDGER_PREFIX) or not starts_with(key, _LEDGER_PREFIX):
            raise NeedsSlowPathError
        table_key = to_table_key(call_id)
        before = self._partition.get_record(table_key)
        seq = self._partition.seq + 1
        handler = self._ledger_handler
        handler.decide(table_key, before, self._event, seq, input_record.offset, input_record.timestamp_ms)
        decision = self._writer.encode_ledger_decision(input_record, key, self._event, seq, handler.response)
        after = handler.record
        if after is not None:
            if find_ledger_violation(before, after, seq) is not None:
                raise NeedsSlowPathError
            self._partition.replace_ledger(before, after, keep_ms=self._event.timeout_ms)
        self._advance(input_record)
        return decision

    def _advance(self, input_record: InputRecord) -> None:
        self._partition.seq += 1
        self._partition.observe_timestamp(input_record.timestamp_ms)
