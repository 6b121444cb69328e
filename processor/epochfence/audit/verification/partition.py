"""Reads one partition for `audit verify`, and passes its records to the checkers in the required order.

The processor writes one decision per input event, numbered by `seq`. The last decision of each transaction carries a
checkpoint, which *seals* it. Decisions without a valid checkpoint are *void*: readers ignore them, so they are only
listed in the proof. `_check_decision` checks that:

1. The decision's `seq` is the partition's next one (`ReplayChecker.begin_decision`).
2. It refers to the next record of its input topic (`InputChecker`).
3. Replaying that input gives the same decision (`ReplayChecker`).
4. It satisfies the per-call invariants (`CallInvariantChecker`).

At each checkpoint, `_check_transaction` checks that:

5. The snapshot (a list of unfinished calls for clients to start from), if any, is correct (`SnapshotChecker`).
6. The recomputed hash chain (`ChainChecker`) and input offsets (`CheckpointChecker`) match.
7. The table that stores each call's state equals the replayed state, if it was written at this checkpoint.

After a mismatch, a checker adopts the logged value or stops comparing that call, so that each fault is reported once.
If inputs were deleted, check 1 and parts of 4 and 6 still run. If archiving erased the payloads, 1, 2 and 4 do.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from epochfence.audit.archive import LogSource, create_decision_reader
from epochfence.audit.verification.call_rules import CallInvariantChecker
from epochfence.audit.verification.checkpoints import ChainChecker, CheckpointChecker
from epochfence.audit.verification.final_checks import (
    ReplayEnd,
    check_export_head,
    check_table_position,
    record_erased,
    record_unverified,
)
from epochfence.audit.verification.findings import (
    FindingKind,
    ParametersStated,
    PartitionFindings,
    Proof,
    VoidDecisions,
    describe_difference,
)
from epochfence.audit.verification.inputs import InputChecker, RepairChecker
from epochfence.audit.verification.on_disk import ReplayedTable
from epochfence.audit.verification.replay import ReplayChecker
from epochfence.audit.verification.snapshots import SnapshotChecker
from epochfence.audit.verification.table import TableChecker
from epochfence.audit.verification.undo_order import UndoCallCollector
from epochfence.errors import UsageError
from epochfence.log.archive_marks import is_for_noop_timeout
from epochfence.log.replay.input_matching import InputCursors, InputMatcher
from epochfence.log.replay.sealed_runs import LoggedDecision
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.ledgers import is_ledger_decision
from epochfence.protocol.seal import SealHead
from epochfence.protocol.vocabulary import RETAIN_UNTIL_ARCHIVED_MS, RULES_VERSION, Reason, Verdict
from epochfence.wire.codec import EventDecoder

_COUNTER_BY_VERDICT: Final = {Verdict.COMMIT: "commits", Verdict.REJECT: "rejections"}
ProgressCallback = Callable[[int, int, int], None]
"""Called periodically with (partition, offsets read, total offsets) of `decisions`."""
_PROGRESS_INTERVAL_DECISIONS: Final = 2_000


class DecisionCounter:
    def __init__(self, proof: Proof) -> None:
        self._proof = proof
        self.newest_ms = 0
        self._out_of_order_count = 0
        self._max_out_of_order_ms = 0

    def count(self, decision: Decision) -> None:
        counts = self._proof.counts
        counts["decisions"] += 1
        counter_name = "calls" if decision.opens_call else _COUNTER_BY_VERDICT.get(decision.verdict)
        is_about_call = decision.call_seq != 0  # a call's decisions are numbered from 1
        # Ledgers, the lists that clients keep in the log, get the same verdicts but are not calls.
        if counter_name is not None and (is_about_call or not is_ledger_decision(decision)):
            counts[counter_name] += 1
        if decision.orphaned_effect:
            counts["orphaned_effects"] += 1
        if decision.dispatch is not None:
            counts["dispatches"] += 1
        timestamp_ms = decision.input.timestamp_ms
        if decision.reason is Reason.REPAIRED:
            return  # a repair has no input record, and so no timestamp
        if timestamp_ms < self.newest_ms:
            self._out_of_order_count += 1
            self._max_out_of_order_ms = max(self._max_out_of_order_ms, self.newest_ms - timestamp_ms)
        else:
            self.newest_ms = timestamp_ms

    def finish(self) -> None:
        self._proof.departures += self._out_of_order_count
        self._proof.largest_departure_ms = max(self._proof.largest_departure_ms, self._max_out_of_order_ms)


class PartitionVerifier:
    def __init__(
        self, log: LogSource, partition: int, decoders: tuple[EventDecoder, ...], proof: Proof, on_disk: bool
    ) -> None:
        """With `on_disk`, the checkers keep the calls' records in temporary files, to save memory."""
        self._log = log
        layout = self._layout = log.facts
        self._partition = partition
        self._proof = proof
        findings = self._findings = PartitionFindings(proof, layout, partition)
        self._initial_contradiction_count = proof.contradictions

        self._counter = DecisionCounter(proof)
        self._checkpoints = CheckpointChecker(layout, findings)
        self._chain = ChainChecker(log, findings)
        self._replay = ReplayChecker(log.lookup, findings, on_disk)
        self._invariants = CallInvariantChecker()
        self._snapshots = SnapshotChecker()
        self._undos = UndoCallCollector(partition, proof.undos)

        # A processor may be running. Read the table, then the end offset of the decisions, then those of the inputs, so
        # that whatever one refers to is present in the next.
        self._table = TableChecker(log, partition, findings.add_for_table, on_disk)
        self._bounds = log.partition(partition).bounds(layout.decisions_topic)
        history = log.partition(partition)
        topics = layout.input_topics
        self._cursors = InputCursors(history, topics, [history.bounds(topic) for topic in topics])
        matcher = InputMatcher(partition, layout, self._cursors, decoders, recheck_undecodable=True)
        self._inputs = InputChecker(partition, layout, matcher, findings, proof)
        self._repairs = RepairChecker(partition, matcher, self._inputs, findings)
        self._encoded_topics = tuple(topic.encode() for topic in topics)
        self._checkpoint_offsets = [0] * len(topics)
        self._last_checkpoint: Checkpoint | None = None

    def verify(self, at_rest: bool, progress: ProgressCallback) -> None:
        """`at_rest` asserts that no processor is running, so an undecided input is a finding instead of lag."""
        bounds = self._bounds
        total_offsets = bounds.high_watermark - bounds.earliest
        starting_checkpoint = self._log.partitions[self._partition].begins_after  # set if the log's start is omitted
        # If old records were deleted without leaving such a checkpoint, the first remaining one has to be trusted.
        needs_starting_checkpoint = starting_checkpoint is None and bounds.earliest > 0
        previous_seal = None  # the seq and hash that the first transaction must continue
        if starting_checkpoint is not None:
            self._start_after(starting_checkpoint)
            previous_seal = SealHead(starting_checkpoint.seq, starting_checkpoint.chain.decisions)
        count = 0
        has_void_tail = False  # whether the log ends with void decisions
        missing_seq = None  # the seq of a lost decision, if its absence is what voids them
        reader = create_decision_reader(self._log, self._partition)
        # Each run of records is a sealed transaction, consecutive void decisions, or a single undecodable record.
        for run in reader.read_runs(bounds, previous_seal, self._cursors.refresh_end_offsets):
            first = run.decisions[0]
            last = run.decisions[-1]
            if (count + len(run.decisions)) // _PROGRESS_INTERVAL_DECISIONS > count // _PROGRESS_INTERVAL_DECISIONS:
                progress(self._partition, last.offset - bounds.earliest, total_offsets)
            count += len(run.decisions)
            has_void_tail = not run.is_sealed
            missing_seq = run.trailing_gap_seq
            if last.decision is None:
                self._findings.add(FindingKind.NOT_A_DECISION, last.offset, None, last.error or "")
            elif not run.is_sealed:
                self._record_void_run(run.decisions)
            elif needs_starting_checkpoint and first.decision is not None and first.decision.seq > 1:
                self._start_at_first_checkpoint(last, last.decision)
                needs_starting_checkpoint = False
            elif last.decision.checkpoint is not None:
                self._check_transaction(run.decisions, last.decision.checkpoint)
                needs_starting_checkpoint = False
        if missing_seq is not None:
            detail = f"seq {missing_seq} is missing, so that nothing after it counts"
            self._findings.add(FindingKind.SEQ_GAP, None, None, detail, *describe_difference("seq", None, missing_seq))
        self._inputs.check_remaining(self._checkpoint_offsets, at_rest)
        self._finish(has_void_tail)
        progress(self._partition, total_offsets, total_offsets)

    def get_newer_table(self) -> ReplayedTable | None:
        """After `verify`: the replayed table, if it reflects every decision since seq 1 and the log's own does not."""
        checkpoint = self._last_checkpoint
        if checkpoint is None or checkpoint.seq == self._table.checkpoint_seq:
            return None
        if self._proof.contradiction is not None or self._replay.replayed_count != checkpoint.seq:
            return None
        return ReplayedTable(self._partition, checkpoint, self._replay.records.iter_rows())

    def _start_at_first_checkpoint(self, last: LoggedDecision, decision: Decision) -> None:
        checkpoint = decision.checkpoint
        assert checkpoint is not None
        self._checkpoints.check_topics(last, checkpoint)
        self._checkpoints.check_position(last, checkpoint, decision.seq, self._checkpoints.get_next_offsets(checkpoint))
        self._start_after(replace(checkpoint, seq=decision.seq))

    def _start_after(self, checkpoint: Checkpoint) -> None:
        self._checkpoint_offsets = self._checkpoints.get_next_offsets(checkpoint)
        self._replay.start_after(checkpoint, self._checkpoint_offsets)
        self._counter.newest_ms = checkpoint.stream_time_ms
        self._chain.running_hashes = RunningChain(checkpoint.chain)
        self._cursors.seek(self._checkpoint_offsets)

    def _record_void_run(self, run: list[LoggedDecision]) -> None:
        first = run[0].decision
        last = run[-1].decision
        assert first is not None
        assert last is not None
        continues_log = first.seq == self._replay.state_machine.seq + 1
        if continues_log and last.checkpoint is not None:  # it looks complete, so its checkpoint may be corrupt
            self._chain.check_unlinked_transaction(run, last.checkpoint)
        void = VoidDecisions(self._partition, run[0].offset, run[-1].offset, first.seq, last.seq, len(run))
        self._proof.note_void(void)

    def _check_transaction(self, transaction: list[LoggedDecision], checkpoint: Checkpoint) -> None:
        last = transaction[-1]
        if (detail := self._snapshots.check_transaction(transaction, checkpoint)) is not None:
            self._findings.add(FindingKind.SNAPSHOT, last.offset, last.decision, detail)
        checkpoint_faults_before = self._proof.findings_by_kind[FindingKind.CHECKPOINT]
        self._checkpoints.check_topics(last, checkpoint)
        self._checkpoint_offsets = self._checkpoints.get_next_offsets(checkpoint)
        self._replay_transaction(transaction, checkpoint)
        self._last_checkpoint = checkpoint
        self._checkpoints.check_position(last, checkpoint, self._replay.state_machine.seq, self._cursors.next_offsets)
        self._proof.counts["transactions"] += 1
        if self._replay.state_machine.seq == self._table.checkpoint_seq:
            is_checkpoint_valid = self._proof.findings_by_kind[FindingKind.CHECKPOINT] == checkpoint_faults_before
            expected = checkpoint if is_checkpoint_valid else None
            self._proof.table_calls += self._replay.compare_stored_state(self._table, expected)

    def _replay_transaction(self, transaction: list[LoggedDecision], checkpoint: Checkpoint) -> None:
        """Check each decision, expire calls as the processor did, then check the hash chain and the expiry clock."""
        replay = self._replay
        last = transaction[-1]
        assert last.decision is not None
        clock_ms = last.decision.decided_at_ms  # read it now, before `strip_unhashed_fields` zeroes it
        parameters = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        replay.begin_transaction(parameters)
        if _is_configuration_change(transaction, replay.state_machine.parameters, parameters):
            self._proof.note_parameters(
                ParametersStated(self._partition, checkpoint.seq, parameters.retention_ms, parameters.max_body_bytes)
            )
        self._chain.detect_erasure(transaction, checkpoint)
        if self._chain.is_erased:  # archived without its user data, so it can be neither hashed nor replayed
            replay.filter.skip_existing_ledgers(checkpoint.seq, self._checkpoint_offsets)

        deleted_before = self._inputs.deleted_count
        for logged in transaction:
            self._check_decision(logged)
        self._repairs.end_transaction(self._checkpoint_offsets)

        newest_ms = max(logged.decision.input.timestamp_ms for logged in transaction if logged.decision is not None)
        expired_ids = replay.end_transaction(checkpoint, parameters, newest_ms)
        self._invariants.evict(expired_ids)
        has_deleted_inputs = self._inputs.deleted_count > deleted_before
        self._chain.check_and_advance(transaction, checkpoint, has_deleted_inputs)
        replay.check_stream_time(last, checkpoint, newest_ms, clock_ms)

    def _check_decision(self, logged: LoggedDecision) -> None:
        decision = logged.decision
        assert decision is not None
        if decision.rules_version > RULES_VERSION:
            raise UsageError(
                f"{self._layout.decisions_topic}[{self._partition}]@{logged.offset} was decided under "
                f"rules_version {decision.rules_version}, but this version supports up to {RULES_VERSION}: use a newer "
                "epochfence to verify it"
            )
        self._counter.count(decision)
        call_predates_verified_range = self._replay.begin_decision(logged.offset, decision)
        chain = self._chain
        hashed_bytes = chain.strip_unhashed_fields(logged, decision)  # clears `decided_at_ms` and `checkpoint` in place
        chain.running_hashes.add_decision(hashed_bytes)
        event = None
        if decision.reason is Reason.REPAIRED:  # written by `epochfence repair`, without an input
            self._repairs.add(logged, decision)
            self._replay.check_repair(logged.offset, decision)
        else:
            matched_input, is_input_lost = self._inputs.consume_input(logged, decision)
            if matched_input is not None and not chain.is_erased:
                chain.add_input(self._encoded_topics[matched_input.topic_index], matched_input.record)
            event = self._replay.check_input(logged.offset, decision, matched_input, is_input_lost or chain.is_erased)
        self._replay.end_decision(decision)

        def add_finding(kind: FindingKind, violation: str) -> None:
            self._findings.add(kind, logged.offset, decision, violation)

        is_late_result = self._invariants.check(
            decision, event, logged.offset, logged.timestamp_ms, add_finding, call_predates_verified_range
        )
        self._undos.add(decision, event, logged.offset)
        if is_late_result:
            self._proof.counts["late_answers"] += 1

    def _finish(self, has_void_tail: bool) -> None:
        proof = self._proof
        replay = self._replay
        self._counter.finish()
        proof.refolded += replay.replayed_count
        hashes = self._chain.running_hashes.head
        end = ReplayEnd(
            partition=self._partition,
            seq=replay.state_machine.seq,
            decisions_hash=hashes.decisions,
            inputs_hash=hashes.inputs,
            start_seq=replay.filter.start_seq,
            is_last_transaction_incomplete=has_void_tail,
            is_consistent=proof.contradictions == self._initial_contradiction_count,
            earliest_offset=self._bounds.earliest,
        )
        if end.seq:
            proof.heads.append(end.head)
        check_export_head(end, self._log.partitions[self._partition].ends_at, self._findings)
        check_table_position(end, self._table, self._layout.table_topic, self._findings)
        topic = self._layout.decisions_topic
        deleted_inputs = self._inputs.deleted_count
        record_unverified(
            self._findings, end, topic, replay.filter.skipped_calls, deleted_inputs, replay.inputs_by_unknown_schema
        )
        record_erased(self._findings, self._partition, self._chain.erased_count)


def _is_configuration_change(transaction: list[LoggedDecision], old: Parameters, new: Parameters) -> bool:
    """Whether an operator changed the parameters.

    That excludes `epochfence archive`, which expires old calls by briefly lowering a log file's unlimited retention.
    It sends no-op Timeouts to get the checkpoints that record this.
    """
    if new == old:
        return False
    if new.max_body_bytes != old.max_body_bytes or RETAIN_UNTIL_ARCHIVED_MS not in (new.retention_ms, old.retention_ms):
        return True
    return not all(logged.decision is not None and is_for_noop_timeout(logged.decision) for logged in transaction)
