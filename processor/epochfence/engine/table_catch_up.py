"""Brings a restored table up to date by replaying the newer decisions, and verifies them against the log.

After a restart, the table of call states may be at decision 900 while the log is at 950. Recovery then calls
`TableReplayer.run` with the missing transactions. For each one:

1. `_replay_decision` passes each decision's input record through the *fold* (the deterministic decision function)
   again. That updates the table, and must give the logged decision.
2. `_replay_transaction` compares the stream time, the input offsets and the *chain* (a running hash of decisions and
   inputs) with the checkpoint that ends the transaction, and stores the changes.

Any difference means that the log, the inputs or the fold have changed, and raises LogError.
"""

from collections.abc import Iterable, Sequence
from dataclasses import fields
from typing import Final

from epochfence.engine.closed_calls_on_disk import write_to_store
from epochfence.engine.task import TaskState
from epochfence.errors import LogError
from epochfence.log.archive_marks import reconstruct_ledger_record
from epochfence.log.interface import Bounds, PartitionHistory, TopicLayout
from epochfence.log.replay.input_matching import InputCursors, InputMatcher, InputStatus, ReplayInput
from epochfence.log.replay.sealed_runs import LoggedDecision
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.ledgers import parse_ledger_response, to_table_key
from epochfence.protocol.vocabulary import Reason
from epochfence.text.formatting import pluralize
from epochfence.wire.codec import EventDecoder, OutputDecoder, is_stand_in

_IGNORED_FIELDS: Final = ("decided_at_ms", "checkpoint")
_COMPARED_FIELDS: Final = tuple(field.name for field in fields(Decision) if field.name not in _IGNORED_FIELDS)
_MISSING_INPUT_TEXTS: Final = {
    InputStatus.DELETED: "no record any more",
    InputStatus.ALREADY_CONSUMED: "an earlier decision about it",
    InputStatus.MISSING: "nothing",
    InputStatus.WRONG_TOPIC_PARTITION: "no such input of this partition",
}


class TableReplayer:
    """Advances `state` to `target`.

    If the start of the log was archived and deleted, a rebuild begins at `archived_to` with an empty table. It then
    meets decisions about rows that it never saw created, which `_restore_row_or_skip` deals with.
    """

    def __init__(
        self,
        partition_id: int,
        history: PartitionHistory,
        topic_metadata: TopicLayout,
        decoders: tuple[EventDecoder, ...],
        output_decoder: OutputDecoder,
        state: TaskState,
        target: Checkpoint,
        archived_to: Checkpoint | None,
    ) -> None:
        self._archive_end = None if archived_to is None else archived_to.inputs[0].next_offset  # in `tool-calls`
        self._partition_id = partition_id
        self._decisions_topic = topic_metadata.decisions_topic
        self._output_decoder = output_decoder
        self._state = state
        self._has_stand_in = False  # in the current transaction
        state.partition.attach_closed_store(state.store)  # the store of finished calls
        ends = [position.next_offset for position in target.inputs]
        bounds = [Bounds(*pair) for pair in zip(state.next_offsets, ends, strict=True)]
        inputs = InputCursors(history, topic_metadata.input_topics, bounds)
        inputs.next_offsets = state.next_offsets  # shared, so the cursors advance the state
        self._matcher = InputMatcher(partition_id, topic_metadata, inputs, decoders)

    def run(self, transactions: Iterable[Sequence[LoggedDecision]]) -> set[str]:
        """Return the ids of the calls that changed or expired."""
        touched: set[str] = set()
        for records in transactions:
            touched |= self._replay_transaction(records)
        return touched

    def _replay_transaction(self, records: Sequence[LoggedDecision]) -> set[str]:
        call_table, last = self._state.partition, records[-1].decision
        assert last is not None
        checkpoint = last.checkpoint
        assert checkpoint is not None
        parameters = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        if call_table.seq == 0:
            # No earlier checkpoint exists, so the first transaction uses the parameters in its own.
            call_table.parameters = parameters
        for record in records:
            assert record.decision is not None
            self._replay_decision(record.decision, checkpoint)
            self._state.chain.add_decision(self._output_decoder.extract_chain_bytes(record.value, record.decision))
        # A decision that was skipped for lack of its row may have advanced the stream time.
        if self._archive_end is not None:
            call_table.stream_time_ms = max(call_table.stream_time_ms, checkpoint.stream_time_ms)
        # The processor capped the stream time at its wall clock. The checkpoint stands in for that clock here.
        table_changes = call_table.end_transaction(checkpoint.stream_time_ms, parameters)
        head = self._state.chain.compute_next_head()
        if self._has_stand_in:  # up to format 9, the processor hashed the record itself
            head = head._replace(inputs=checkpoint.chain.inputs)
        self._has_stand_in = False
        if call_table.stream_time_ms != checkpoint.stream_time_ms:
            reason = f"its stream time is {checkpoint.stream_time_ms}, the fold's is {call_table.stream_time_ms}"
            raise self._divergence_error(last, reason)
        if head != checkpoint.chain:
            chain_name = "decisions" if head.decisions != checkpoint.chain.decisions else "inputs"
            raise self._divergence_error(last, f"the chain over {chain_name} breaks in the transaction that ends here")
        if self._state.next_offsets != [position.next_offset for position in checkpoint.inputs]:
            raise self._divergence_error(last, "its checkpoint states other offsets than its decisions name")
        write_to_store(self._state.store, table_changes, checkpoint, call_table.checksum)
        call_table.commit()
        self._state.chain.commit(head)
        return {*table_changes.changed, *table_changes.expired}

    def _replay_decision(self, logged: Decision, checkpoint: Checkpoint) -> None:
        call_table = self._state.partition
        if logged.seq != call_table.seq + 1:
            raise self._divergence_error(logged, f"seq {call_table.seq + 1} is missing before it")
        if logged.reason is Reason.REPAIRED:
            self._replay_repair(logged, checkpoint)
            return
        fold_input = self._read_input(logged)
        if self._archive_end is not None and self._restore_row_or_skip(logged, fold_input, self._archive_end):
            call_table.seq = logged.seq  # skip it
        else:
            self._require_equal(fold_input.replay(call_table, logged), logged)
        record = fold_input.record
        self._has_stand_in |= is_stand_in(record.key, record.value)
        self._state.chain.add_input(logged.input.topic.encode(), record.offset, record.key, record.value)

    def _restore_row_or_skip(self, logged: Decision, fold_input: ReplayInput, archive_end: int) -> bool:
        """Restore the decision's row if archiving has lost it. Return True if the decision must be skipped instead.

        - A call from the archived part has expired since, so all of its decisions are skipped.
        - A ledger (a client's append-only list) may still be in use. Its next append holds enough to restore the row.
        """
        call_table, ledger_response = self._state.partition, parse_ledger_response(logged)
        if ledger_response is None:  # a call: only its first decision (`call_seq` 1) can create its row
            return logged.call_seq > 1 and call_table.get_record(logged.call_id) is None
        key, created_offset = to_table_key(logged.call_id), ledger_response.state.incarnation
        was_created_in_archive = created_offset is not None and created_offset < archive_end
        is_row_lost = was_created_in_archive and call_table.get_record(key) is None
        if not is_row_lost:
            return False
        if ledger_response.body is None or fold_input.event is None:  # nothing was appended
            return True
        call_table.restore_ledger(reconstruct_ledger_record(ledger_response, fold_input.event, logged.input))
        return False

    def _replay_repair(self, logged: Decision, checkpoint: Checkpoint) -> None:
        """Replay the skipping of inputs that were deleted before they were decided. They end at `checkpoint`."""
        input_index = self._matcher.find_topic_index(logged.input)
        if input_index is None:
            raise self._divergence_error(logged, f"it answers a record of {logged.input.topic}, which is not an input")
        start, end = self._state.next_offsets[input_index], checkpoint.inputs[input_index].next_offset
        if logged.input.offset != start or end <= start:
            raise self._divergence_error(logged, f"it skips the offsets from {start} to before {end}: there are none")
        self._state.partition.rules_version = logged.rules_version
        replayed = self._state.partition.decide_repair(logged.input)
        self._require_equal(replayed, logged)
        self._matcher.inputs.skip_until(input_index, end)  # a backup may have copied them before their deletion
        self._matcher.inputs.skip_deleted(input_index, end - 1)

    def _require_equal(self, replayed: Decision, logged: Decision) -> None:
        for name in _COMPARED_FIELDS:
            if getattr(replayed, name) != getattr(logged, name):
                raise self._divergence_error(logged, f"{name} differs: the fold gives another decision than the log")

    def _read_input(self, logged: Decision) -> ReplayInput:
        """Read the decision's input record, which must be the next one in its topic."""
        source = logged.input
        input_status, fold_input, gap = self._matcher.match(logged)
        if fold_input is None or gap is not None or fold_input.record.timestamp_ms != source.timestamp_ms:
            if fold_input is None:
                actual = _MISSING_INPUT_TEXTS[input_status]
            elif gap is None:
                actual = f"offset {source.offset} at {fold_input.record.timestamp_ms} ms"
            else:
                actual = f"{pluralize(gap.record_count, 'record')} without a decision before it"
            expected = f"{source.topic}@{source.offset} at {source.timestamp_ms} ms"
            raise self._divergence_error(logged, f"it answers {expected}, where the log has {actual}")
        if logged.reason is Reason.UNDECODABLE:
            fold_input.call_id = logged.call_id
        elif fold_input.event is None:
            raise self._divergence_error(logged, "its input does not decode any more")
        return fold_input

    def _divergence_error(self, logged: Decision, reason: str) -> LogError:
        source = logged.input
        return LogError(
            f"{self._decisions_topic}[{self._partition_id}] seq {logged.seq} (input {source.topic}@{source.offset}, "
            f"call {logged.call_id!r}): {reason}. Nothing was written. `epochfence audit verify` shows more"
        )
