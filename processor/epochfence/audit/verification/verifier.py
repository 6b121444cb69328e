"""Implements `epochfence audit verify`: replays a log in one pass and reports every inconsistency.

The processor writes one decision per input event, computed by a pure function (the *fold*). So if a bug or an edit
made the log accept a late result, running that function over the same inputs exposes it. Each transaction ends with a
checkpoint, which holds the input offsets and a hash chain over all decisions and inputs. A torn transaction has no
valid checkpoint. All readers ignore its decisions as *void*, and they are only listed here.

Start reading at `prove`, which runs a `_PartitionVerifier` per partition. Its `_check_decision` checks that:

1. The decision's `seq` is the partition's next one.
2. It refers to the next record of its input topic (`InputVerifier`).
3. Replaying that input gives the same decision (`_ReplayChecker`).
4. It satisfies the per-call invariants (`CallInvariantChecker`).

At each checkpoint, `_check_transaction` checks that:

5. The recomputed hash chain (`_ChainChecker`) and input offsets (`CheckpointChecker`) match.
6. The epoch table (the stored state of each call) equals the replayed state, if it was written at this checkpoint.
7. The snapshot (a list of unfinished calls for clients to start from), if any, is correct (`SnapshotChecker`).

A decision's `call_seq` counts from 1 within its call. So 0 means that it belongs to no call, as for a ledger request.

Finally `_check_undos` checks the order of undos across partitions. After a mismatch, a checker adopts the logged value
or stops comparing that call, so that each fault is reported once.

An incomplete log is verified as far as possible. The report (`Proof`) lists the gaps in `unverified`, and the affected
checks in `partly`:

    inputs were deleted                                  check 1 and parts of 4 and 5 still run
    payloads were *erased* (`archive --without-bodies`)  checks 1, 2 and 4 still run
    the oldest decisions were deleted                    starts after a checkpoint, and replays only newer calls
"""

import sqlite3
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import fields, replace
from functools import partial
from hashlib import sha256
from multiprocessing import get_context
from typing import Final, NamedTuple

from epochfence.audit.archive import Extent, LogSource, create_decision_reader
from epochfence.audit.erasure import NOT_RECOMPUTED, is_marked_erased
from epochfence.audit.export_source import ExportSource
from epochfence.audit.missing_data import format_missing_partitions
from epochfence.audit.unreplayable_calls import UnreplayableCalls, UnreplayableLedgers
from epochfence.audit.verification.call_rules import CallInvariantChecker
from epochfence.audit.verification.findings import (
    CHECKS_NEEDING_INPUTS,
    ChainHead,
    Finding,
    FindingKind,
    FindingReporter,
    ParametersStated,
    Proof,
    VoidDecisions,
    describe_difference,
    find_first_difference,
)
from epochfence.audit.verification.on_disk import ReplayedCalls
from epochfence.audit.verification.snapshots import SnapshotChecker
from epochfence.audit.verification.table import TableChecker
from epochfence.audit.verification.undo_order import (
    UndoCall,
    UndoCallCollector,
    find_duplicate_undos,
    find_premature_undos,
)
from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.archive_marks import is_archive_query
from epochfence.log.interface import TopicFacts
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import RETAIN_UNTIL_ARCHIVED_MS, Parameters
from epochfence.protocol.decisions import Chain, Checkpoint, Decision
from epochfence.protocol.events import Event
from epochfence.protocol.ledgers import is_ledger_decision, is_ledger_key, to_table_key
from epochfence.protocol.partition import Partition
from epochfence.protocol.seal import SealHead
from epochfence.protocol.vocabulary import RULES_VERSION, Reason, Verdict
from epochfence.replay.input_matching import (
    FoldInput,
    InputCursors,
    InputMatcher,
    InputStatus,
    SkippedRecords,
    describe_unknown_schema,
)
from epochfence.replay.sealed_runs import LoggedDecision
from epochfence.system.gc_tuning import reduce_gc_frequency
from epochfence.wire.codec import EventDecoder, OutputDecoder, build_event_decoders
from epochfence.wire.schemas import INPUT_TOPICS

_DECISION_FIELDS: Final = tuple(field.name for field in fields(Decision))
_COUNTER_BY_VERDICT: Final = {Verdict.OPEN: "calls", Verdict.COMMIT: "commits", Verdict.REJECT: "rejections"}


class DecisionCounter:
    def __init__(self, proof: Proof) -> None:
        self._proof = proof
        self.newest_ms = 0

    def count(self, decision: Decision) -> None:
        counts = self._proof.counts
        counts["decisions"] += 1
        counter_name = _COUNTER_BY_VERDICT.get(decision.verdict)
        is_about_call = decision.call_seq != 0  # a call's decisions are numbered from 1
        if counter_name is not None and (is_about_call or not is_ledger_decision(decision)):
            counts[counter_name] += 1
        if decision.orphaned_effect:
            counts["orphaned_effects"] += 1
        if decision.dispatch is not None:
            counts["dispatches"] += 1
        timestamp_ms = decision.input.timestamp_ms
        if decision.reason is Reason.REPAIRED:
            # A repair has no input record, and so no timestamp.
            return
        if timestamp_ms < self.newest_ms:
            self._proof.departures += 1  # decided out of timestamp order
            self._proof.largest_departure_ms = max(self._proof.largest_departure_ms, self.newest_ms - timestamp_ms)
        else:
            self.newest_ms = timestamp_ms


class InputVerifier:
    """Pairs each decision with its input record, and reports inputs that are missing, skipped or decided twice."""

    def __init__(
        self, partition: int, metadata: TopicFacts, matcher: InputMatcher, reporter: FindingReporter, proof: Proof
    ) -> None:
        self._partition = partition
        self._topics = metadata.input_topics
        self._matcher = matcher
        self._report = reporter.report_decision
        self._proof = proof
        self.deleted_count = 0

    def find(self, logged: LoggedDecision, decision: Decision) -> tuple[FoldInput | None, bool]:
        """Return the decision's input, and whether it is lost. One that was already consumed gives (None, False)."""
        ref = decision.input
        topic_index = self._matcher.find_topic_index(decision.input)
        expected_offset = 0 if topic_index is None else self._matcher.inputs.next_offsets[topic_index]
        status, fold_input, skipped = self._matcher.match(decision)
        self.report_undecided(skipped)
        if status is InputStatus.WRONG_TOPIC_PARTITION:
            self._report_foreign_input(logged, decision)
        elif status is InputStatus.ALREADY_CONSUMED:
            detail = f"{ref.topic}@{ref.offset} was decided before, or skipped"
            diff = describe_difference("input.offset", ref.offset, expected_offset)
            self._report(FindingKind.DOUBLE_DECISION, logged.offset, decision, detail, *diff)
        elif status is InputStatus.DELETED:
            self.deleted_count += 1
        elif status is InputStatus.MISSING:
            assert topic_index is not None
            detail = f"it answers {ref.topic}@{ref.offset}, where there is no record"
            diff = describe_difference("input.offset", ref.offset, self._matcher.inputs.peek_offset(topic_index))
            self._report(FindingKind.MISSING_INPUT, logged.offset, decision, detail, *diff)
        elif fold_input is not None and fold_input.record.timestamp_ms != ref.timestamp_ms:
            record_ms = fold_input.record.timestamp_ms
            detail = f"it answers {ref.topic}@{ref.offset} at {ref.timestamp_ms} ms, and the record has {record_ms} ms"
            diff = describe_difference("input.timestamp_ms", ref.timestamp_ms, record_ms)
            self._report(FindingKind.MISSING_INPUT, logged.offset, decision, detail, *diff)
        return fold_input, fold_input is None and status is not InputStatus.ALREADY_CONSUMED

    def _report_foreign_input(self, logged: LoggedDecision, decision: Decision) -> None:
        ref = decision.input
        detail = f"it answers a record of {ref.topic}[{ref.partition}], which is not an input of this partition"
        if ref.topic in self._topics:
            diff = describe_difference("input.partition", ref.partition, self._partition)
        else:
            diff = describe_difference("input.topic", ref.topic, ", ".join(self._topics))
        self._report(FindingKind.MISSING_INPUT, logged.offset, decision, detail, *diff)

    def check_remaining(self, checkpoint_offsets: list[int], at_rest: bool) -> None:
        """Report the inputs that are left over. In a live log, those after the last checkpoint count as lag instead."""
        cursors = self._matcher.inputs
        for topic_index, checkpoint_offset in enumerate(checkpoint_offsets):
            self.report_undecided(cursors.skip_until(topic_index, None if at_rest else checkpoint_offset))
            if (lag := cursors.skip_until(topic_index, None)) is not None:
                self._proof.undecided += lag.record_count
        self._proof.counts["inputs"] += cursors.consumed_count

    def report_undecided(self, skipped: SkippedRecords | None) -> None:
        if skipped is None:
            return
        for offset in skipped.first_offsets:
            self._add_undecided_finding(skipped.topic, offset, "no decision answers it")
        remaining = skipped.record_count - len(skipped.first_offsets)
        if remaining:
            detail = f"no decision answers the {remaining} records that end here"
            self._add_undecided_finding(skipped.topic, skipped.last_offset, detail)

    def _add_undecided_finding(self, topic: str, offset: int, detail: str) -> None:
        self._proof.add(Finding(FindingKind.UNDECIDED_INPUT, topic, self._partition, offset, None, detail))


class CheckpointChecker:
    """Checks the checkpoints of one partition. `last` is the decision that carries the checkpoint."""

    def __init__(self, metadata: TopicFacts, reporter: FindingReporter) -> None:
        self._metadata = metadata
        self._report = reporter.report_decision
        self._reported_topics: set[str] = set()

    def check_topics(self, last: LoggedDecision, checkpoint: Checkpoint) -> None:
        """Check that the checkpoint belongs to these topics. Run this first: a mismatch explains later findings."""
        metadata = self._metadata
        detail = "the topics had another partition count"
        self._check_equal(last, detail, "partition_count", checkpoint.partition_count, metadata.partition_count)
        names = tuple(position.topic for position in checkpoint.inputs)
        self._check_equal(last, "it is of other inputs", "inputs", names, metadata.input_topics)
        current_ids = dict(zip(metadata.input_topics, metadata.input_topic_ids, strict=True))
        current_ids[metadata.decisions_topic] = metadata.decisions_topic_id
        logged_ids = checkpoint.topic_ids(metadata.decisions_topic)
        for topic, topic_id in logged_ids.items():
            if topic_id != current_ids.get(topic, topic_id) and topic not in self._reported_topics:
                self._reported_topics.add(topic)
                detail = f"{topic} is not the topic that was decided: it was deleted and created again"
                self._check_equal(last, detail, f"{topic} topic_id", topic_id, current_ids[topic])

    def check_position(
        self, last: LoggedDecision, checkpoint: Checkpoint, seq: int, next_offsets: Sequence[int]
    ) -> None:
        self._check_equal(last, "its seq is not that of its decision", "seq", checkpoint.seq, seq)
        offset_by_topic = dict(zip(self._metadata.input_topics, next_offsets, strict=True))
        for position in checkpoint.inputs:
            offset = offset_by_topic.get(position.topic, position.next_offset)
            detail = "its next offset is not that after its decisions"
            self._check_equal(last, detail, f"{position.topic} next_offset", position.next_offset, offset)

    def get_next_offsets(self, checkpoint: Checkpoint) -> list[int]:
        offset_by_topic = {position.topic: position.next_offset for position in checkpoint.inputs}
        return [offset_by_topic.get(topic, 0) for topic in self._metadata.input_topics]

    def _check_equal(self, last: LoggedDecision, detail: str, name: str, logged: object, expected: object) -> None:
        if logged != expected:
            diff = describe_difference(name, logged, expected)
            self._report(FindingKind.CHECKPOINT, last.offset, last.decision, detail, *diff)


class RepairChecker:
    """Checks the REPAIRED decisions with which `epochfence repair` skips inputs that were deleted while undecided."""

    def __init__(
        self, partition: int, matcher: InputMatcher, verifier: InputVerifier, reporter: FindingReporter, proof: Proof
    ) -> None:
        self._partition = partition
        self._matcher = matcher
        self._verifier = verifier
        self._report = reporter.report_decision
        self._proof = proof
        self._pending: list[tuple[LoggedDecision, Decision]] = []
        """The current transaction's repairs. Only its checkpoint shows how far they skip."""

    def add(self, logged: LoggedDecision, decision: Decision, expected: Decision) -> None:
        """Compare a REPAIRED decision with the expected one, and queue it. Unhashed fields must be stripped."""
        self._pending.append((logged, decision))
        if decision != expected:
            diff = find_first_difference(_DECISION_FIELDS, decision, expected)
            self._report(FindingKind.REFOLD, logged.offset, decision, "it contains more than a gap", *diff)

    def end_transaction(self, next_offsets: list[int]) -> None:
        for logged, decision in self._pending:
            self._check_skipped_records(logged, decision, next_offsets)
        self._pending = []

    def _check_skipped_records(self, logged: LoggedDecision, decision: Decision, next_offsets: list[int]) -> None:
        ref = decision.input
        topic_index = self._matcher.find_topic_index(ref)
        inputs = self._matcher.inputs
        if topic_index is None or next_offsets[topic_index] <= ref.offset:
            location = f"{ref.topic}[{ref.partition}]"
            detail = f"it skips records of {location} from offset {ref.offset} on, and there are none to skip"
            self._report(FindingKind.CHECKPOINT, logged.offset, decision, detail)
            return
        end = next_offsets[topic_index]
        if ref.offset != inputs.next_offsets[topic_index]:
            detail = f"it skips records from offset {ref.offset} on, and {inputs.next_offsets[topic_index]} is the next"
            self._report(FindingKind.DOUBLE_DECISION, logged.offset, decision, detail)
        self._verifier.report_undecided(inputs.skip_until(topic_index, end))  # records that still exist
        inputs.skip_deleted(topic_index, end - 1)
        self._proof.partly |= {FindingKind.UNDECIDED_INPUT, FindingKind.MISSING_INPUT}  # the checks left incomplete
        self._proof.unverified.append(
            f"{self._partition}: a repair at seq {decision.seq} skipped {ref.topic} from offset {ref.offset} to "
            f"{end - 1}: these records were deleted before their decision, and their content is unknown"
        )


class _ChainChecker:
    """Recomputes the hash chain. Per transaction, call `detect_erasure`, add its records to `running`, then `check`."""

    def __init__(self, log: LogSource, reporter: FindingReporter) -> None:
        self._decoder = OutputDecoder(log.lookup)
        self._report = reporter.report_decision
        self.running = RunningChain()
        self.is_erased = False
        """Whether the current transaction's payloads were erased, so that its hashes cannot match."""
        self.erased_count = 0

    def strip_unhashed_fields(self, logged: LoggedDecision, decision: Decision) -> bytes:
        """Clear the fields that the hash chain does not cover, in place, and return the bytes that it does."""
        hashed_bytes = self._decoder.extract_chain_bytes(logged.value, decision)
        decision.decided_at_ms = 0
        decision.checkpoint = None
        return hashed_bytes

    def detect_erasure(self, transaction: list[LoggedDecision], checkpoint: Checkpoint) -> None:
        """Set `is_erased`. Erasure marks the event ids, but a client could forge that, so the hash must differ too."""
        self.is_erased = False
        if not any(logged.decision is not None and is_marked_erased(logged.decision) for logged in transaction):
            return
        parts = [
            self._decoder.extract_chain_bytes(logged.value, logged.decision)
            for logged in transaction
            if logged.decision
        ]
        if self._compute_digest(parts) != checkpoint.chain.decisions:
            self.is_erased = True
            self.erased_count += len(transaction)

    def check_void_batch(self, batch: list[LoggedDecision], checkpoint: Checkpoint) -> None:
        """Report void decisions that hash correctly: their checkpoint's link to its predecessor must be corrupt."""
        parts = [self.strip_unhashed_fields(logged, logged.decision) for logged in batch if logged.decision is not None]
        if self._compute_digest(parts) == checkpoint.chain.decisions:
            detail = "it names another chain value as its predecessor than the one that it was made from"
            self._report(FindingKind.CHECKPOINT, batch[-1].offset, batch[-1].decision, detail)

    def _compute_digest(self, parts: list[bytes]) -> bytes:
        return sha256(self.running.head.decisions + b"".join(parts)).digest()

    def check(self, transaction: list[LoggedDecision], checkpoint: Checkpoint, has_deleted_inputs: bool) -> None:
        first = transaction[0]
        last = transaction[-1]
        assert first.decision is not None
        assert last.decision is not None
        computed = self.running.compute_next_head()
        detail = f"it breaks in the transaction of seq {first.decision.seq} to {last.decision.seq}"
        if not self.is_erased and computed.decisions != checkpoint.chain.decisions:
            diff = describe_difference("chain.decisions", checkpoint.chain.decisions, computed.decisions)
            self._report(FindingKind.DECISIONS_CHAIN, last.offset, last.decision, detail, *diff)
        if not self.is_erased and not has_deleted_inputs and computed.inputs != checkpoint.chain.inputs:
            diff = describe_difference("chain.inputs", checkpoint.chain.inputs, computed.inputs)
            self._report(FindingKind.INPUTS_CHAIN, last.offset, last.decision, detail, *diff)
        # Adopt the logged value, so that one break does not fail every later checkpoint.
        self.running.commit(checkpoint.chain)


class _ReplayChecker:
    """Decides each input again, and compares the result with the logged decision.

    The state consists of calls and *ledgers* (named lists that clients append to). If one lacks an earlier input, its
    replayed state is wrong and valid decisions would be reported. So it is skipped as *unreplayable* until it expires:

    - if it was created before the verified part (`is_opened_before_range`);
    - if one of its inputs is lost, erased, or has an unknown schema (`_mark_unreplayable`).
    """

    def __init__(
        self, log: LogSource, chain: _ChainChecker, reporter: FindingReporter, proof: Proof, on_disk: bool
    ) -> None:
        self._schemas = log.lookup
        self._topic_bytes = tuple(topic.encode() for topic in log.facts.input_topics)
        self._chain = chain
        self._report = reporter.report_decision
        self._proof = proof
        self.state = Partition(Parameters())
        self._calls = ReplayedCalls(self.state, on_disk)
        self._diverged_keys: set[str] = set()
        self._unreplayable_ledgers = UnreplayableLedgers()
        self.unreplayable_calls = UnreplayableCalls(on_disk)
        self.inputs_by_unknown_schema: Counter[str] = Counter()
        self.base_seq = 0
        """The seq before the first verified decision; 0 if the log is complete from its beginning."""
        self._table_base_seq = 0
        """The table's records up to this seq are not compared."""
        self._min_call_incarnation = self._min_ledger_incarnation = 0
        """An *incarnation* is the `tool-calls` offset that created a call or ledger. Lower ones are unreplayable."""
        self._has_replayed_since_drop = False
        """Only a replay adds ledgers. Without one since it last ran, `drop_all_ledgers` can skip its full scan."""

    def start_after(self, checkpoint: Checkpoint, next_offsets: list[int]) -> None:
        self.base_seq = self._table_base_seq = self.state.seq = checkpoint.seq
        self._min_call_incarnation = self._min_ledger_incarnation = next_offsets[INPUT_TOPICS.index("tool-calls")]
        self.state.stream_time_ms = checkpoint.stream_time_ms
        self.state.parameters = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        self.state.commit()

    def drop_all_ledgers(self, checkpoint: Checkpoint, next_offsets: list[int]) -> None:
        """Stop replaying all existing ledgers, since an erased request no longer shows which one it changed."""
        self._min_ledger_incarnation = next_offsets[INPUT_TOPICS.index("tool-calls")]
        self._table_base_seq = checkpoint.seq
        if self._has_replayed_since_drop:
            for key in [key for key in self._calls if is_ledger_key(key)]:
                self._calls.drop_ledger(key)
        self._has_replayed_since_drop = False

    def is_opened_before_range(self, decision: Decision) -> bool:
        continues_call = decision.call_seq > 1
        if not self.base_seq or not continues_call or decision.call_id in self._calls:
            return False
        return decision.incarnation is None or decision.incarnation < self._min_call_incarnation

    def check(
        self, logged: LoggedDecision, decision: Decision, fold_input: FoldInput | None, is_input_lost: bool
    ) -> Event | None:
        """Add the input to the hash chain and replay it, as far as it is intact. Return its event, if available."""
        if is_input_lost or self._chain.is_erased:
            self._mark_unreplayable(decision)
        if fold_input is None:
            return None
        if self._chain.is_erased:
            return fold_input.event
        record = fold_input.record
        topic = self._topic_bytes[fold_input.topic_index]
        self._chain.running.add_input(topic, record.offset, record.key, record.value)
        # The processor could decode this input and we cannot. That is no fault of the log if the schema is gone.
        unreadable = fold_input.event is None and decision.reason is not Reason.UNDECODABLE
        if unreadable and (schema := describe_unknown_schema(record.value, self._schemas)) is not None:
            self.inputs_by_unknown_schema[schema] += 1
            self._mark_unreplayable(decision)
            return None
        self._replay_and_compare(logged, decision, fold_input)
        return fold_input.event

    def _mark_unreplayable(self, decision: Decision) -> None:
        is_about_call = decision.call_seq != 0
        if is_about_call:
            self.unreplayable_calls.add_missing_input(decision.call_id, self.state.get_record(decision.call_id))
        elif is_ledger_decision(decision):
            # A missing input makes a ledger of any age unreplayable, so `first_incarnation` is ignored.
            can_replay = self._unreplayable_ledgers.apply(decision, first_incarnation=0, is_input_missing=True)
            if not can_replay:
                self._calls.drop_ledger(to_table_key(decision.call_id))

    def _replay_and_compare(self, logged: LoggedDecision, decision: Decision, fold_input: FoldInput) -> None:
        """Report if the fold decides differently. `decision` must have its unhashed fields stripped."""
        key = decision.call_id
        is_about_ledger = not decision.call_seq and is_ledger_decision(decision)
        if is_about_ledger:
            key = to_table_key(key)
            ledgers = self._unreplayable_ledgers
            can_replay = ledgers.apply(decision, self._min_ledger_incarnation, is_input_missing=False)
            if not can_replay:
                return
        elif key in self.unreplayable_calls:
            return
        replayed = fold_input.replay(self.state, decision)
        self._proof.refolded += 1
        self._has_replayed_since_drop = True
        if replayed == decision or key in self._diverged_keys:
            return
        self._diverged_keys.add(key)
        diff = find_first_difference(_DECISION_FIELDS, decision, replayed)
        detail = f"{diff.field}: the log says {diff.logged}, the fold {diff.computed}"
        self._report(FindingKind.REFOLD, logged.offset, decision, detail, *diff)

    def end_transaction(self, checkpoint: Checkpoint, parameters: Parameters, newest_input_ms: int) -> tuple[str, ...]:
        """Commit the replayed state, and return the ids of the calls that expire now."""
        state = self.state
        # Decisions that could not be replayed also advance stream time, the clock by which calls expire.
        state.stream_time_ms = max(state.stream_time_ms, min(newest_input_ms, checkpoint.stream_time_ms))
        changes = state.end_transaction(checkpoint.stream_time_ms, parameters)
        self._calls.commit(changes)
        retention_ms = state.parameters.retention_ms
        unreplayable_ids, expired_ids = self.unreplayable_calls.end_transaction(state.stream_time_ms, retention_ms)
        for call_id in unreplayable_ids:
            self._calls.drop_call(call_id)
        self._diverged_keys.difference_update(changes.expired)
        return (*changes.expired, *expired_ids)

    def compare_table(self, table: TableChecker, checkpoint: Checkpoint | None) -> None:
        self._proof.table_calls += table.compare(checkpoint, self._calls, self._has_unknown_state, self._table_base_seq)

    def _has_unknown_state(self, key: str) -> bool:
        return key in self._diverged_keys or key in self.unreplayable_calls or key in self._unreplayable_ledgers


# ---- final checks of a partition -------------------------------------------------------------------------------------


_MAX_SCHEMAS_SHOWN: Final = 3


class ReplayEnd(NamedTuple):
    """The state after a partition's last decision was replayed."""

    partition: int
    seq: int
    chain: Chain
    base_seq: int  # the seq after which verification started; 0 for a complete log
    has_void_tail: bool  # the log ends with a torn transaction
    is_consistent: bool  # no contradiction was found in this partition
    log_start: int  # the first offset of `decisions` that still exists

    @property
    def head(self) -> ChainHead:
        return ChainHead(self.partition, self.seq, self.chain.decisions.hex(), self.chain.inputs.hex())


def check_export_head(end: ReplayEnd, extent: Extent, report: Callable[..., None]) -> None:
    """Check that the hash chain ends at the head recorded in the export's manifest."""
    manifest_head = extent.ends_at
    if manifest_head is None or manifest_head == end.head:
        return
    for name in ("seq", "decisions", "inputs"):
        if getattr(manifest_head, name) != getattr(end.head, name):
            diff = describe_difference(name, getattr(manifest_head, name), getattr(end.head, name))
            report(FindingKind.HEAD, None, None, "it does not end as its export has noted", *diff)
            return


def check_table_position(
    end: ReplayEnd, table: TableChecker, topic: str, proof: Proof, reporter: FindingReporter
) -> None:
    """Report an epoch table that is ahead of or behind the decisions, or that could not be compared.

    The table is written with or after its decisions. So it may lag a little, but can be ahead only if the last
    transaction was torn. It is compared when the replay reaches its seq.
    """
    position = f"{topic}[{end.partition}] ends at seq {table.checkpoint_seq}"
    table_seq = table.checkpoint_seq
    is_before_verified_part = table_seq is not None and 0 < table_seq <= end.base_seq
    if table_seq is None:
        _report_table_without_checkpoint(end, table, topic, proof, reporter)
    elif table_seq > end.seq and end.has_void_tail:
        proof.partly.add(FindingKind.TABLE)
        proof.unverified.append(f"{position}, which no sealed decision has: the next start builds it again")
    elif table_seq > end.seq:
        reporter.report_table(None, "it is ahead of the last decision: decisions were lost", "seq", table_seq, end.seq)
    elif not table.compared and end.is_consistent and not is_before_verified_part:
        reporter.report_table(None, "no transaction ends at its seq", "seq", table_seq, None)
    elif table.is_behind(end.seq):
        detail = "it is behind the last decision: its newest records were lost"
        reporter.report_table(None, detail, "seq", table_seq, end.seq)
    elif not table.compared and end.is_consistent:
        proof.unverified.append(f"{position}, before the verified part: it was not compared")
    elif not table.compared:  # a fault that is already reported may be the reason
        proof.partly.add(FindingKind.TABLE)


def _report_table_without_checkpoint(
    end: ReplayEnd, table: TableChecker, topic: str, proof: Proof, reporter: FindingReporter
) -> None:
    if not table.readable:
        return  # already reported
    if end.seq:
        reason = "has no checkpoint" if table.exists else "was not exported, since the range ends before the log"
        proof.unverified.append(f"{topic}[{end.partition}] {reason}: it was not compared")
        proof.partly.add(FindingKind.TABLE)
    elif table.record_count:
        detail = "it has calls, but there is no decision: decisions were lost"
        reporter.report_table(None, detail, "calls", table.record_count, 0)


def report_unverified(
    proof: Proof,
    end: ReplayEnd,
    topic: str,
    calls: UnreplayableCalls,
    deleted_inputs: int,
    unknown_schemas: Counter[str],
) -> None:
    if end.base_seq:
        proof.partly |= set(FindingKind)
        proof.unverified.append(
            f"{topic}[{end.partition}] is verified after seq {end.base_seq} only: the decisions before are missing, "
            f"and {calls.opened_before_count} calls that opened before were not folded again"
        )
    if not end.seq and end.log_start:
        proof.partly |= set(FindingKind)
        proof.unverified.append(
            f"{topic}[{end.partition}] has no decision left: all before offset {end.log_start} were deleted"
        )
    if deleted_inputs:
        proof.partly |= CHECKS_NEEDING_INPUTS
        proof.unverified.append(
            f"{end.partition}: the inputs of {deleted_inputs} decisions were deleted, so {calls.missing_input_count} "
            "calls were not folded again; seq, call_seq and the chain over the decisions were checked"
        )
    if unknown_schemas:
        proof.partly |= CHECKS_NEEDING_INPUTS
        schema_names = ", ".join(list(unknown_schemas)[:_MAX_SCHEMAS_SHOWN])
        proof.unverified.append(
            f"{end.partition}: the schemas of {unknown_schemas.total()} inputs cannot be found any more "
            f"({schema_names}), so their calls were not folded again"
        )


# ---- verification ----------------------------------------------------------------------------------------------------


_CHECKS_NEEDING_BODIES: Final = {
    FindingKind.DECISIONS_CHAIN,
    FindingKind.INPUTS_CHAIN,
    FindingKind.REFOLD,
    FindingKind.TABLE,
    FindingKind.UNDONE_EARLY,
    FindingKind.UNDONE_TWICE,
}

ProgressCallback = Callable[[int, int, int], None]
"""Called periodically with (partition, offsets read, total offsets) of `decisions`."""
_NO_PROGRESS: Final[ProgressCallback] = lambda partition, done, total: None  # noqa: E731
_PROGRESS_INTERVAL_DECISIONS: Final = 2_000


def prove(
    archive: LogSource,
    partitions: Iterable[int] | None = None,
    *,
    at_rest: bool = True,
    progress: ProgressCallback = _NO_PROGRESS,
    on_disk: bool = False,
) -> Proof:
    """Verify the given partitions of a log, or all of them.

    `at_rest` asserts that no processor is running, so an undecided input is a finding instead of lag. `on_disk` is
    slower, but saves memory by moving the epoch table and the closed calls to temporary files.

    Raises ClusterError if the cluster is unreachable, LogError if records are deleted while reading or an export file
    was modified, and UsageError for a newer rules version.
    """
    proof = create_proof(archive)
    partition_ids = archive.partitions if partitions is None else partitions
    try:
        verify_partitions(proof, archive, partition_ids, at_rest, progress, on_disk)
    except sqlite3.Error as error:
        raise UsageError(
            f"cannot write a temporary file ({error}): set TMPDIR to a directory with free space"
        ) from None
    _check_undos(proof, archive.facts.decisions_topic)
    return proof


def create_proof(log: LogSource) -> Proof:
    """Start a report, with any missing partitions listed as unverified. Raises LogError for a modified export."""
    proof = Proof(log.prefix)
    if isinstance(log, ExportSource):
        log.check_files()
    if missing := format_missing_partitions(log):
        proof.partly |= set(FindingKind)
        count = log.facts.partition_count
        proof.unverified.append(
            f"of the {count} partitions of {log.facts.decisions_topic} these are missing: {missing}"
        )
    return proof


def _check_undos(proof: Proof, topic: str) -> None:
    def report(kind: FindingKind, undo: UndoCall, detail: str) -> None:
        proof.add(Finding(kind, topic, undo.partition, undo.offset, undo.call_id, detail, undo.seq))

    undos = proof.undos
    proof.undos = []
    for undo, earlier in find_duplicate_undos(undos):
        report(FindingKind.UNDONE_TWICE, undo, f"the same success was taken back at seq {earlier.seq}")
    for undo, later in find_premature_undos(undos):
        detail = f"it began at {undo.opened_ms} ms, and {later.call_id!r} was not over before {later.open_until_ms} ms"
        report(FindingKind.UNDONE_EARLY, undo, detail)


def verify_partitions(
    proof: Proof,
    log: LogSource,
    partitions: Iterable[int],
    at_rest: bool,
    progress: ProgressCallback = _NO_PROGRESS,
    on_disk: bool = False,
) -> None:
    decoders = build_event_decoders(log.lookup)
    for partition in partitions:
        _PartitionVerifier(log, partition, decoders, proof, on_disk).run(at_rest, progress)


class _PartitionVerifier:
    """Reads one partition, and passes each transaction and decision to the checkers in the required order."""

    def __init__(
        self, log: LogSource, partition: int, decoders: tuple[EventDecoder, ...], proof: Proof, on_disk: bool
    ) -> None:
        self._log = log
        self._partition = partition
        self._proof = proof
        reporter = self._reporter = FindingReporter(proof, log.facts, partition)
        self._report = reporter.report_decision
        self._contradictions_before = proof.contradictions

        self._counter = DecisionCounter(proof)
        self._checkpoints = CheckpointChecker(log.facts, reporter)
        self._chain = _ChainChecker(log, reporter)
        self._replay = _ReplayChecker(log, self._chain, reporter, proof, on_disk)
        self._invariants = CallInvariantChecker(on_disk)
        self._snapshots = SnapshotChecker()
        self._undos = UndoCallCollector(partition, proof.undos)

        # A processor may be running. Read the table, then the end offset of the decisions, then those of the inputs, so
        # that whatever one refers to is present in the next.
        self._table = TableChecker(log, partition, reporter.report_table, on_disk)
        self._bounds = log.partition(partition).bounds(log.facts.decisions_topic)
        history = log.partition(partition)
        topics = log.facts.input_topics
        self._cursors = InputCursors(history, topics, [history.bounds(topic) for topic in topics])
        matcher = InputMatcher(partition, log.facts, self._cursors, decoders, recheck_undecodable=True)
        self._inputs = InputVerifier(partition, log.facts, matcher, reporter, proof)
        self._repairs = RepairChecker(partition, matcher, self._inputs, reporter, proof)
        self._checkpoint_offsets = [0] * len(topics)

    def run(self, at_rest: bool, progress: ProgressCallback) -> None:
        bounds = self._bounds
        total_offsets = bounds.high_watermark - bounds.earliest
        starting_checkpoint = self._log.partitions[self._partition].begins_after  # set if the log's start is omitted
        # If old records were deleted without leaving such a checkpoint, the first remaining one has to be trusted.
        needs_starting_checkpoint = starting_checkpoint is None and bounds.earliest > 0
        head = None
        if starting_checkpoint is not None:
            self._start_after(starting_checkpoint)
            head = SealHead(starting_checkpoint.seq, starting_checkpoint.chain.decisions)
        count = 0
        has_void_tail = False
        missing_seq = None
        reader = create_decision_reader(self._log, self._partition)
        # Each batch is a complete (sealed) transaction, a stretch of void decisions, or a single undecodable record.
        for batch in reader.read_runs(bounds, head, self._cursors.refresh_end_offsets):
            first = batch.decisions[0]
            last = batch.decisions[-1]
            if (count + len(batch.decisions)) // _PROGRESS_INTERVAL_DECISIONS > count // _PROGRESS_INTERVAL_DECISIONS:
                progress(self._partition, last.offset - bounds.earliest, total_offsets)
            count += len(batch.decisions)
            has_void_tail = not batch.is_sealed
            missing_seq = batch.trailing_gap_seq
            if last.decision is None:
                self._report(FindingKind.NOT_A_DECISION, last.offset, None, last.error or "")
            elif not batch.is_sealed:
                self._record_void_batch(batch.decisions)
            elif needs_starting_checkpoint and first.decision is not None and first.decision.seq > 1:
                self._start_at_first_checkpoint(last, last.decision)
                needs_starting_checkpoint = False
            elif last.decision.checkpoint is not None:
                self._check_transaction(batch.decisions, last.decision.checkpoint)
                needs_starting_checkpoint = False
        if missing_seq is not None:
            detail = f"seq {missing_seq} is missing, so that nothing after it counts"
            self._report(FindingKind.SEQ_GAP, None, None, detail, *describe_difference("seq", None, missing_seq))
        self._inputs.check_remaining(self._checkpoint_offsets, at_rest)
        self._finish(has_void_tail)
        progress(self._partition, total_offsets, total_offsets)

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
        self._chain.running = RunningChain(checkpoint.chain)
        self._cursors.seek(self._checkpoint_offsets)

    def _record_void_batch(self, batch: list[LoggedDecision]) -> None:
        first = batch[0].decision
        last = batch[-1].decision
        assert first is not None
        assert last is not None
        if last.checkpoint is not None and first.seq == self._replay.state.seq + 1:
            self._chain.check_void_batch(batch, last.checkpoint)
        void = VoidDecisions(self._partition, batch[0].offset, batch[-1].offset, first.seq, last.seq, len(batch))
        self._proof.note_void(void)

    def _check_transaction(self, transaction: list[LoggedDecision], checkpoint: Checkpoint) -> None:
        last = transaction[-1]
        if (fault := self._snapshots.check_transaction(transaction, checkpoint)) is not None:
            self._report(FindingKind.SNAPSHOT, last.offset, last.decision, fault)
        faults_before = self._proof.findings_by_kind[FindingKind.CHECKPOINT]
        self._checkpoints.check_topics(last, checkpoint)
        self._checkpoint_offsets = self._checkpoints.get_next_offsets(checkpoint)
        self._replay_transaction(transaction, checkpoint)
        self._checkpoints.check_position(last, checkpoint, self._replay.state.seq, self._cursors.next_offsets)
        self._proof.counts["transactions"] += 1
        if self._replay.state.seq == self._table.checkpoint_seq:
            is_checkpoint_valid = self._proof.findings_by_kind[FindingKind.CHECKPOINT] == faults_before
            self._replay.compare_table(self._table, checkpoint if is_checkpoint_valid else None)

    def _replay_transaction(self, transaction: list[LoggedDecision], checkpoint: Checkpoint) -> None:
        """Check each decision, expire calls as the processor did, then check the hash chain and the stream time."""
        replay = self._replay
        last = transaction[-1]
        assert last.decision is not None
        clock_ms = last.decision.decided_at_ms  # read it now, because `_check_decision` clears it
        parameters = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        if replay.state.seq == 0:
            # A checkpoint's parameters apply from the next transaction on, except in the very first one.
            replay.state.parameters = parameters
        elif _is_configuration_change(transaction, replay.state.parameters, parameters):
            self._proof.note_parameters(
                ParametersStated(self._partition, checkpoint.seq, parameters.retention_ms, parameters.max_body_bytes)
            )
        self._chain.detect_erasure(transaction, checkpoint)
        if self._chain.is_erased:
            replay.drop_all_ledgers(checkpoint, self._checkpoint_offsets)

        deleted_before = self._inputs.deleted_count
        for logged in transaction:
            self._check_decision(logged)
        self._repairs.end_transaction(self._checkpoint_offsets)

        newest_ms = max(logged.decision.input.timestamp_ms for logged in transaction if logged.decision is not None)
        expired_ids = replay.end_transaction(checkpoint, parameters, newest_ms)
        self._invariants.evict(expired_ids)
        self._chain.check(transaction, checkpoint, has_deleted_inputs=self._inputs.deleted_count > deleted_before)
        # Stream time is capped by the processor's clock, but never decreases.
        stream_time_ms = max(replay.state.stream_time_ms, min(newest_ms, clock_ms))
        if stream_time_ms != checkpoint.stream_time_ms:
            detail = "it states another stream time than its inputs give"
            diff = describe_difference("stream_time_ms", checkpoint.stream_time_ms, stream_time_ms)
            self._report(FindingKind.CHECKPOINT, last.offset, last.decision, detail, *diff)
            replay.state.stream_time_ms = checkpoint.stream_time_ms

    def _check_decision(self, logged: LoggedDecision) -> None:
        """Run checks 1 to 4 on a decision, and add it to the hash chain."""
        decision = logged.decision
        assert decision is not None
        if decision.rules_version > RULES_VERSION:
            raise UsageError(
                f"{self._log.facts.decisions_topic}[{self._partition}]@{logged.offset} was decided under rules_version "
                f"{decision.rules_version}, but this version supports up to {RULES_VERSION}: use a newer epochfence to "
                "verify it"
            )
        self._counter.count(decision)
        state = self._replay.state
        if decision.seq != state.seq + 1:
            detail = f"seq {decision.seq} where {state.seq + 1} should be"
            diff = describe_difference("seq", decision.seq, state.seq + 1)
            self._report(FindingKind.SEQ_GAP, logged.offset, decision, detail, *diff)
            state.seq = decision.seq - 1
        self._chain.running.add_decision(self._chain.strip_unhashed_fields(logged, decision))

        # An unreplayable call is still followed until it expires, since a new call may then reuse its id.
        unreplayable = self._replay.unreplayable_calls
        opened_before = self._replay.is_opened_before_range(decision)
        if opened_before:
            unreplayable.add_opened_before(decision.call_id)
        unreplayable.drop_if_expired(decision)
        event = None
        if decision.reason is Reason.REPAIRED:
            state.rules_version = decision.rules_version
            self._repairs.add(logged, decision, state.decide_repair(decision.input))
        else:
            fold_input, is_input_lost = self._inputs.find(logged, decision)
            event = self._replay.check(logged, decision, fold_input, is_input_lost)
        is_about_call = decision.call_seq != 0
        if is_about_call and decision.call_id in unreplayable:
            unreplayable.apply(decision)

        def report(kind: FindingKind, violation: str) -> None:
            self._report(kind, logged.offset, decision, violation)

        is_stale = self._invariants.check(decision, event, logged.offset, logged.timestamp_ms, report, opened_before)
        self._undos.add(decision, event, logged.offset)
        if is_stale:
            self._proof.counts["late_answers"] += 1
        state.seq = decision.seq

    def _finish(self, has_void_tail: bool) -> None:
        proof = self._proof
        replay = self._replay
        end = ReplayEnd(
            partition=self._partition,
            seq=replay.state.seq,
            chain=self._chain.running.head,
            base_seq=replay.base_seq,
            has_void_tail=has_void_tail,
            is_consistent=proof.contradictions == self._contradictions_before,
            log_start=self._bounds.earliest,
        )
        if end.seq:
            proof.heads.append(end.head)
        check_export_head(end, self._log.partitions[self._partition], self._report)
        check_table_position(end, self._table, self._log.facts.table_topic, proof, self._reporter)
        topic = self._log.facts.decisions_topic
        deleted_inputs = self._inputs.deleted_count
        report_unverified(proof, end, topic, replay.unreplayable_calls, deleted_inputs, replay.inputs_by_unknown_schema)
        if self._chain.erased_count:
            proof.partly |= _CHECKS_NEEDING_BODIES
            proof.unverified.append(f"{self._partition}: {self._chain.erased_count:,} decisions {NOT_RECOMPUTED}")


def _is_configuration_change(transaction: list[LoggedDecision], old: Parameters, new: Parameters) -> bool:
    """Whether an operator changed the parameters.

    That excludes `epochfence archive`, which expires old calls by briefly lowering a log file's unlimited retention.
    """
    if new == old:
        return False
    if new.max_body_bytes != old.max_body_bytes or RETAIN_UNTIL_ARCHIVED_MS not in (new.retention_ms, old.retention_ms):
        return True
    return not all(logged.decision is not None and is_archive_query(logged.decision) for logged in transaction)


# ---- parallel verification -------------------------------------------------------------------------------------------


def verify_in_parallel(
    workers: int,
    log: LogSource,
    open_log: Callable[[], LogSource],
    partitions: Sequence[int],
    progress: ProgressCallback,
) -> Proof:
    """Verify a possibly live log in worker processes. `progress` is called once per partition.

    Each worker calls `open_log`, which must be picklable, and needs enough memory for one partition. Raises the same
    errors as `prove`, and EpochfenceError if a worker is killed.
    """
    proof = create_proof(log)
    processes = min(workers, max(len(partitions), 1))
    try:
        # Use spawn, because librdkafka's threads do not survive a fork.
        with ProcessPoolExecutor(processes, get_context("spawn")) as pool:
            for count, partial_proof in enumerate(pool.map(partial(_verify_in_worker, open_log), partitions)):
                progress(partitions[count], count + 1, len(partitions))
                proof.add_all(partial_proof)
    except BrokenProcessPool:
        raise EpochfenceError(
            f"one of {processes} worker processes was killed, so nothing is verified. The usual reason is too little "
            "memory, because each process needs its own: use fewer --workers, or more memory"
        ) from None
    _check_undos(proof, log.facts.decisions_topic)
    return proof


def _verify_in_worker(open_log: Callable[[], LogSource], partition: int) -> Proof:
    reduce_gc_frequency()
    log = open_log()
    proof = Proof(log.prefix)
    verify_partitions(proof, log, [partition], at_rest=False)
    return proof


End = ReplayEnd
"""Legacy alias, used up to release 0.3.0."""
