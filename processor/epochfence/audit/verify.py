"""Implements `epochfence audit verify`: replays a log in one pass and reports every inconsistency.

The processor writes one decision per input event, computed by a pure function (the *fold*). Each transaction ends with
a checkpoint, which holds the input offsets and a hash chain over all decisions and inputs. Decisions that no valid
checkpoint follows are *void*, and are listed but not checked. `prove` is the entry point, and `Proof` is its report.

For each decision, it checks that:

1. Its `seq` is the next one.
2. It refers to the next record of its input topic.
3. It satisfies the per-call invariants (call_rules.py).
4. Replaying the input through the fold gives the same decision.

At each checkpoint, it checks that:

5. The recomputed hash chain matches.
6. The epoch table (the stored state of each call) equals the replayed state, if it was written at this checkpoint.

Finally it checks the order of undo calls across partitions. After a mismatch it adopts the logged state, so that each
fault is reported once.

Incomplete logs are verified as far as possible. With deleted inputs, checks 1, 3 and 5 still run. With erased payloads,
checks 1 to 3 do. If the oldest decisions are missing, verification starts after the first checkpoint, and older calls
and ledgers (append-only lists in the log) are not replayed.

Memory holds one transaction, the encoded epoch table, the unexpired calls, and a small entry per undo call. `on_disk`
moves the table and the closed calls to temporary files.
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

from epochfence.audit.archive import Archive, Extent, absent_partitions, decision_reader
from epochfence.audit.call_rules import CallRules
from epochfence.audit.erasure import NOT_RECOMPUTED, is_marked
from epochfence.audit.export_reading import DirectoryArchive
from epochfence.audit.unfoldable_calls import UnfoldableLedgers, Unverifiable
from epochfence.audit.verify_findings import (
    NEED_INPUTS,
    ChainHead,
    Finding,
    FindingKind,
    Notes,
    ParametersStated,
    Proof,
    VoidDecisions,
    difference,
    first_difference,
)
from epochfence.audit.verify_on_disk import FoldedCalls
from epochfence.audit.verify_snapshots import SnapshotCheck
from epochfence.audit.verify_table import TableCheck
from epochfence.audit.verify_undo_order import UndoCall, UndoCalls, early_undos, second_undos
from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.archive_marks import is_of_archive
from epochfence.log.interface import TopicFacts
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import UNTIL_ARCHIVED_MS, Parameters
from epochfence.protocol.decisions import Chain, Checkpoint, Decision
from epochfence.protocol.events import Event
from epochfence.protocol.ledgers import is_about_ledger, is_ledger_key, key_in_table
from epochfence.protocol.partition import Partition
from epochfence.protocol.seal import Head
from epochfence.protocol.vocabulary import RULES_VERSION, Reason, Verdict
from epochfence.replay.sealed_runs import LoggedDecision
from epochfence.replay.walk import FoldInput, Inputs, InputSearch, Skipped, Walk, unknown_schema
from epochfence.system.gc_tuning import spare_the_collector
from epochfence.wire.codec import (
    EventDecoder,
    OutputDecoder,
    event_decoders,
)
from epochfence.wire.schemas import INPUT_TOPICS

# ---- counting ---------------------------------------------------------------------------------------------------


_COUNTED: Final = {Verdict.OPEN: "calls", Verdict.COMMIT: "commits", Verdict.REJECT: "rejections"}


class Counting:
    """Adds one partition's statistics to `proof`."""

    def __init__(self, proof: Proof) -> None:
        self._proof = proof
        self.newest_ms = 0
        """The largest broker timestamp of the decided inputs."""

    def count(self, decision: Decision) -> None:
        counts = self._proof.counts
        counts["decisions"] += 1
        counted = _COUNTED.get(decision.verdict)
        if counted is not None and (decision.call_seq or not is_about_ledger(decision)):
            counts[counted] += 1
        if decision.orphaned_effect:
            counts["orphaned_effects"] += 1
        if decision.dispatch is not None:
            counts["dispatches"] += 1
        timestamp_ms = decision.input.timestamp_ms
        if decision.reason is Reason.REPAIRED:
            # A repair has no input record, and so no timestamp.
            return
        if timestamp_ms < self.newest_ms:
            # Decided out of timestamp order.
            self._proof.departures += 1
            self._proof.largest_departure_ms = max(self._proof.largest_departure_ms, self.newest_ms - timestamp_ms)
        else:
            self.newest_ms = timestamp_ms


# ---- matching decisions to inputs ------------------------------------------------------------------------------------


class Answers:
    """Pairs each decision with its input record, and reports inputs that are missing, skipped or decided twice."""

    def __init__(self, number: int, facts: TopicFacts, walk: Walk, notes: Notes, proof: Proof) -> None:
        self._number = number
        self._topics = facts.input_topics
        self._walk = walk
        self._report = notes.decision
        self._proof = proof
        self.deleted = 0

    def find(self, logged: LoggedDecision, decision: Decision) -> tuple[FoldInput | None, bool]:
        """Return the decision's input (or None), and whether the input is lost rather than already consumed."""
        at = decision.input
        number = self._walk.number_of(decision.input)
        expected = 0
        if number is not None:
            expected = self._walk.inputs.next_offsets[number]
        place, said, skipped = self._walk.answer(decision)
        self.undecided(skipped)
        if place is InputSearch.NO_INPUT:
            self._no_input(logged, decision)
        elif place is InputSearch.DECIDED:
            what = f"{at.topic}@{at.offset} was decided before, or skipped"
            differing = difference("input.offset", at.offset, expected)
            self._report(FindingKind.DOUBLE_DECISION, logged.offset, decision, what, *differing)
        elif place is InputSearch.DELETED:
            self.deleted += 1
        elif place is InputSearch.NOWHERE:
            assert number is not None
            what = f"it answers {at.topic}@{at.offset}, where there is no record"
            differing = difference("input.offset", at.offset, self._walk.inputs.head_offset(number))
            self._report(FindingKind.MISSING_INPUT, logged.offset, decision, what, *differing)
        elif said is not None and said.record.timestamp_ms != at.timestamp_ms:
            came_ms = said.record.timestamp_ms
            what = f"it answers {at.topic}@{at.offset} at {at.timestamp_ms} ms, and the record has {came_ms} ms"
            differing = difference("input.timestamp_ms", at.timestamp_ms, came_ms)
            self._report(FindingKind.MISSING_INPUT, logged.offset, decision, what, *differing)
        return said, said is None and place is not InputSearch.DECIDED

    def _no_input(self, logged: LoggedDecision, decision: Decision) -> None:
        at = decision.input
        what = f"it answers a record of {at.topic}[{at.partition}], which is not an input of this partition"
        if at.topic in self._topics:
            differing = difference("input.partition", at.partition, self._number)
        else:
            differing = difference("input.topic", at.topic, ", ".join(self._topics))
        self._report(FindingKind.MISSING_INPUT, logged.offset, decision, what, *differing)

    def undecided(self, skipped: Skipped | None) -> None:
        if skipped is None:
            return
        for offset in skipped.first_offsets:
            self._undecided(skipped.topic, offset, "no decision answers it")
        more = skipped.records - len(skipped.first_offsets)
        if more:
            self._undecided(skipped.topic, skipped.last_offset, f"no decision answers the {more} records that end here")

    def _undecided(self, topic: str, offset: int, detail: str) -> None:
        self._proof.add(Finding(FindingKind.UNDECIDED_INPUT, topic, self._number, offset, None, detail))


# ---- checkpoints ------------------------------------------------------------------------------------------------


class Checkpoints:
    """Checks the checkpoints of one partition. `last` is the decision that carries the checkpoint."""

    def __init__(self, facts: TopicFacts, notes: Notes) -> None:
        self._facts = facts
        self._report = notes.decision
        self._made_anew: set[str] = set()
        """Already reported. Otherwise every checkpoint would repeat the finding."""

    def compare_topics(self, last: LoggedDecision, stated: Checkpoint) -> None:
        """Check that the checkpoint belongs to these topics. Run this first: a mismatch explains later findings."""
        facts = self._facts
        self._differs(
            last,
            "the topics had another partition count",
            "partition_count",
            stated.partition_count,
            facts.partition_count,
        )
        names = tuple(position.topic for position in stated.inputs)
        self._differs(last, "it is of other inputs", "inputs", names, facts.input_topics)
        ids = dict(zip(facts.input_topics, facts.input_topic_ids, strict=True))
        ids[facts.decisions_topic] = facts.decisions_topic_id
        were = stated.topic_ids(facts.decisions_topic)
        for topic, topic_id in were.items():
            if topic_id != ids.get(topic, topic_id) and topic not in self._made_anew:
                self._made_anew.add(topic)
                what = f"{topic} is not the topic that was decided: it was deleted and created again"
                self._differs(last, what, f"{topic} topic_id", topic_id, ids[topic])

    def compare_place(self, last: LoggedDecision, stated: Checkpoint, seq: int, next_offsets: Sequence[int]) -> None:
        self._differs(last, "its seq is not that of its decision", "seq", stated.seq, seq)
        are = dict(zip(self._facts.input_topics, next_offsets, strict=True))
        for position in stated.inputs:
            offset = are.get(position.topic, position.next_offset)
            what = "its next offset is not that after its decisions"
            self._differs(last, what, f"{position.topic} next_offset", position.next_offset, offset)

    def _differs(self, last: LoggedDecision, what: str, name: str, logged: object, ours: object) -> None:
        if logged != ours:
            self._report(FindingKind.CHECKPOINT, last.offset, last.decision, what, *difference(name, logged, ours))


# ---- repairs ----------------------------------------------------------------------------------------------------


class Repairs:
    """Checks REPAIRED decisions, which skip inputs that were deleted before they were decided.

    The skipped range is listed as unverified. Skipping a record that still exists is a finding.
    """

    def __init__(self, number: int, walk: Walk, answers: Answers, notes: Notes, proof: Proof) -> None:
        self._number = number
        self._walk = walk
        self._answers = answers
        self._report = notes.decision
        self._proof = proof
        self._open: list[tuple[LoggedDecision, Decision]] = []
        """The current transaction's repairs. Only its checkpoint shows how far they skip."""

    def note(self, logged: LoggedDecision, said: Decision, ours: Decision, names: tuple[str, ...]) -> None:
        """Compare a REPAIRED decision with the expected one, and queue it. Unhashed fields must be stripped."""
        self._open.append((logged, said))
        if said != ours:
            differing = first_difference(names, said, ours)
            self._report(FindingKind.REFOLD, logged.offset, said, "it contains more than a gap", *differing)

    def end(self, stated: list[int]) -> None:
        """Check the repairs of the transaction against the next offsets in its checkpoint."""
        for logged, said in self._open:
            self._check_skipped_records(logged, said, stated)
        self._open = []

    def _check_skipped_records(self, logged: LoggedDecision, said: Decision, stated: list[int]) -> None:
        """Check that a repair starts at the next undecided offset, and list the skipped range as unverified."""
        at = said.input
        number = self._walk.number_of(at)
        inputs = self._walk.inputs
        if number is None or stated[number] <= at.offset:
            what = (
                f"it skips records of {at.topic}[{at.partition}] from offset {at.offset} on, and there are none to skip"
            )
            self._report(FindingKind.CHECKPOINT, logged.offset, said, what)
            return
        end = stated[number]
        if at.offset != inputs.next_offsets[number]:
            what = f"it skips records from offset {at.offset} on, and {inputs.next_offsets[number]} is the next"
            self._report(FindingKind.DOUBLE_DECISION, logged.offset, said, what)
        self._answers.undecided(inputs.skip(number, end))  # records that still exist
        inputs.pass_by(number, end - 1)
        self._proof.partly |= {FindingKind.UNDECIDED_INPUT, FindingKind.MISSING_INPUT}
        self._proof.unverified.append(
            f"{self._number}: a repair at seq {said.seq} skipped {at.topic} from offset {at.offset} to {end - 1}: "
            "these records were deleted before their decision, and their content is unknown"
        )


# ---- setup -----------------------------------------------------------------------------------------------------------


def begin_proof(archive: Archive) -> Proof:
    """Create an empty report, with any missing partitions listed as unverified.

    Raises LogError if a file of an export does not match its manifest.
    """
    proof = Proof(archive.prefix)
    if isinstance(archive, DirectoryArchive):
        archive.check_files()
    absent = absent_partitions(archive)
    if absent:
        proof.partly |= set(FindingKind)
        proof.unverified.append(
            f"of the {archive.facts.partition_count} partitions of {archive.facts.decisions_topic} these are missing: "
            f"{absent}"
        )
    return proof


# ---- final checks of a partition -------------------------------------------------------------------------------------
# `proof.unverified` describes what could not be checked, and `proof.partly` holds the kinds of check affected.


_SCHEMAS_NAMED: Final = 3


class WalkEnd(NamedTuple):
    """The state after a partition's last decision was replayed."""

    number: int
    seq: int
    chain: Chain
    begun_after: int
    """The seq after which verification started; 0 for a complete log."""
    has_tail: bool
    sound: bool
    log_start: int
    """The first offset of `decisions` that still exists."""

    @property
    def head(self) -> ChainHead:
        return ChainHead(self.number, self.seq, self.chain.decisions.hex(), self.chain.inputs.hex())


def compare_end(end: WalkEnd, extent: Extent, report: Callable[..., None]) -> None:
    """Check that the hash chain ends at the head recorded in the export's manifest."""
    noted = extent.ends_at
    if noted is None or noted == end.head:
        return
    for name in ("seq", "decisions", "inputs"):
        if getattr(noted, name) != getattr(end.head, name):
            differing = difference(name, getattr(noted, name), getattr(end.head, name))
            report(FindingKind.HEAD, None, None, "it does not end as its export has noted", *differing)
            return


def end_of_table(end: WalkEnd, table: TableCheck, topic: str, proof: Proof, notes: Notes) -> None:
    """Report an epoch table that is ahead of or behind the decisions, or that could not be compared."""
    at_seq = table.at_seq
    if at_seq is None:
        _without_checkpoint(end, table, topic, proof, notes)
    elif at_seq > end.seq and end.has_tail:
        proof.partly.add(FindingKind.TABLE)
        proof.unverified.append(
            f"{topic}[{end.number}] ends at seq {at_seq}, which no sealed decision has: the next start builds it again"
        )
    elif at_seq > end.seq:
        notes.table(None, "it is ahead of the last decision: decisions were lost", "seq", at_seq, end.seq)
    elif not table.compared and end.sound and not 0 < at_seq <= end.begun_after:
        notes.table(None, "no transaction ends at its seq", "seq", at_seq, None)
    elif table.is_behind(end.seq):
        what = "it is behind the last decision: its newest records were lost"
        notes.table(None, what, "seq", at_seq, end.seq)
    elif not table.compared and end.sound:
        proof.unverified.append(
            f"{topic}[{end.number}] ends at seq {at_seq}, before the verified part: it was not compared"
        )
    elif not table.compared:
        proof.partly.add(FindingKind.TABLE)


def _without_checkpoint(end: WalkEnd, table: TableCheck, topic: str, proof: Proof, notes: Notes) -> None:
    if not table.readable:
        return  # already reported
    if end.seq:
        why = "has no checkpoint" if table.there else "was not exported, since the range ends before the log"
        proof.unverified.append(f"{topic}[{end.number}] {why}: it was not compared")
        proof.partly.add(FindingKind.TABLE)
    elif table.records:
        notes.table(None, "it has calls, but there is no decision: decisions were lost", "calls", table.records, 0)


def tell_unverified(
    proof: Proof, end: WalkEnd, topic: str, calls: Unverifiable, deleted_inputs: int, unknown_schemas: Counter[str]
) -> None:
    if end.begun_after:
        proof.partly |= set(FindingKind)
        proof.unverified.append(
            f"{topic}[{end.number}] is verified after seq {end.begun_after} only: the decisions before are missing, "
            f"and {calls.opened_before} calls that opened before were not folded again"
        )
    if not end.seq and end.log_start:
        proof.partly |= set(FindingKind)
        proof.unverified.append(
            f"{topic}[{end.number}] has no decision left: all before offset {end.log_start} were deleted"
        )
    if deleted_inputs:
        proof.partly |= NEED_INPUTS
        proof.unverified.append(
            f"{end.number}: the inputs of {deleted_inputs} decisions were deleted, so {calls.seen} calls were not "
            "folded again; seq, call_seq and the chain over the decisions were checked"
        )
    if unknown_schemas:
        proof.partly |= NEED_INPUTS
        named = ", ".join(list(unknown_schemas)[:_SCHEMAS_NAMED])
        proof.unverified.append(
            f"{end.number}: the schemas of {unknown_schemas.total()} inputs cannot be found any more ({named}), so "
            "their calls were not folded again"
        )


# ---- verification ----------------------------------------------------------------------------------------------------


_NEED_BODIES: Final = {
    FindingKind.DECISIONS_CHAIN,
    FindingKind.INPUTS_CHAIN,
    FindingKind.REFOLD,
    FindingKind.TABLE,
    FindingKind.UNDONE_EARLY,
    FindingKind.UNDONE_TWICE,
}
_FIELDS: Final = tuple(field.name for field in fields(Decision))

Progress = Callable[[int, int, int], None]
"""Called periodically with (partition, offsets read, total offsets) of `decisions`."""
_SILENT: Final[Progress] = lambda partition, done, total: None  # noqa: E731
_PROGRESS_EVERY: Final = 2_000


def prove(
    archive: Archive,
    partitions: Iterable[int] | None = None,
    *,
    at_rest: bool = True,
    progress: Progress = _SILENT,
    on_disk: bool = False,
) -> Proof:
    """Verify the given partitions of a log, or all of them.

    `at_rest` asserts that no processor is running, so an undecided input is a finding instead of lag. `on_disk` is
    slower, but keeps memory use independent of the number of calls.

    Raises ClusterError if the cluster is unreachable, LogError if records are deleted while reading or an export file
    was modified, and UsageError for a newer rules version.
    """
    proof = begin_proof(archive)
    try:
        prove_into(proof, archive, archive.partitions if partitions is None else partitions, at_rest, progress, on_disk)
    except sqlite3.Error as error:
        raise UsageError(f"cannot write a temporary file ({error}): set TMPDIR to a folder with more room") from None
    _check_undos(proof, archive.facts.decisions_topic)
    return proof


def _check_undos(proof: Proof, topic: str) -> None:
    def report(kind: FindingKind, undo: UndoCall, detail: str) -> None:
        proof.add(Finding(kind, topic, undo.partition, undo.offset, undo.call_id, detail, undo.seq))

    undos = proof.undos
    proof.undos = []
    for undo, earlier in second_undos(undos):
        report(FindingKind.UNDONE_TWICE, undo, f"the same success was taken back at seq {earlier.seq}")
    for undo, later in early_undos(undos):
        what = f"it began at {undo.opened_ms} ms, and {later.call_id!r} was not over before {later.open_until_ms} ms"
        report(FindingKind.UNDONE_EARLY, undo, what)


def prove_into(
    proof: Proof,
    archive: Archive,
    partitions: Iterable[int],
    at_rest: bool,
    progress: Progress = _SILENT,
    on_disk: bool = False,
) -> None:
    """Verify some partitions and add the result to `proof`. Raises the errors of `prove`."""
    decoders = event_decoders(archive.lookup)
    for number in partitions:
        _PartitionProof(archive, number, decoders, proof, at_rest, on_disk).run(progress)


class _PartitionProof:
    def __init__(
        self,
        archive: Archive,
        number: int,
        decoders: tuple[EventDecoder, ...],
        proof: Proof,
        at_rest: bool,
        on_disk: bool,
    ) -> None:
        self._at_rest = at_rest
        self._on_disk = on_disk
        self._archive = archive
        self._facts = archive.facts
        self._number = number
        self._topic_bytes = tuple(topic.encode() for topic in archive.facts.input_topics)
        self._decoders = decoders
        self._proof = proof
        self._contradictions_before = proof.contradictions
        self._counting = Counting(proof)
        self._notes = Notes(proof, self._facts, number)
        self._report = self._notes.decision
        self._checkpoints = Checkpoints(self._facts, self._notes)
        self._partition = Partition(Parameters())
        self._calls = FoldedCalls(self._partition, on_disk)
        self._chain = RunningChain()
        self._outputs = OutputDecoder(archive.lookup)
        self._rules = CallRules(on_disk)
        self._snapshots = SnapshotCheck()
        self._undos = UndoCalls(number, proof.undos)
        self._diverged: set[str] = set()
        """Table keys of the calls and ledgers whose replay has diverged. Each is reported only once."""
        self._unfoldable_ledgers = UnfoldableLedgers()
        self._unverifiable = Unverifiable(on_disk)
        self._unknown_schemas: Counter[str] = Counter()
        """The number of inputs per writer schema that can no longer be resolved."""
        self._decided_to = [0] * len(self._facts.input_topics)
        self._begun_after = 0
        """The seq before the first verified decision; 0 if the log is complete from its beginning."""
        self._first_incarnation = 0
        """Calls with a lower incarnation (the offset of their ToolCall) opened before the verified range."""
        self._is_erased = False
        """Whether the current transaction's payloads were erased."""
        self._erased = 0
        self._has_folded = False
        self._ledgers_from = 0
        """Ledgers with a lower incarnation are not replayed."""
        self._table_after = 0
        """The table's records up to this seq are not compared."""

    def run(self, progress: Progress) -> None:
        topic = self._facts.decisions_topic
        # A processor may be running. Read the table, then the end offset of the decisions, then those of the inputs, so
        # that whatever one refers to is present in the next.
        self._table = TableCheck(self._archive, self._number, self._notes.table, self._on_disk)
        bounds = self._archive.partition(self._number).bounds(topic)
        history = self._archive.partition(self._number)
        topics = self._facts.input_topics
        self._inputs = Inputs(history, topics, [history.bounds(one) for one in topics])
        walk = Walk(self._number, self._facts, self._inputs, self._decoders, doubts_undecodable=True)
        self._answers = Answers(self._number, self._facts, walk, self._notes, self._proof)
        self._repairs = Repairs(self._number, walk, self._answers, self._notes, self._proof)
        size = bounds.high_watermark - bounds.earliest
        extent = self._archive.partitions[self._number]
        beginning = extent.begins_after is None and bounds.earliest > 0
        if extent.begins_after is not None:
            self._begin_after(extent.begins_after)
        count = 0
        tail = 0
        cut_off = None
        reader = decision_reader(self._archive, self._number)
        for run in reader.runs(bounds, self._head(extent), self._inputs.extend):
            first = run.decisions[0]
            last = run.decisions[-1]
            if (count + len(run.decisions)) // _PROGRESS_EVERY > count // _PROGRESS_EVERY:
                progress(self._number, last.offset - bounds.earliest, size)
            count += len(run.decisions)
            tail = 0 if run.counts else tail + len(run.decisions)
            cut_off = run.cut_off
            if last.decision is None:
                self._report(FindingKind.NOT_A_DECISION, last.offset, None, last.wrong or "")
            elif not run.counts:
                self._note_void(run.decisions)
            elif beginning and first.decision is not None and first.decision.seq > 1:
                self._begin_with(last, last.decision)
                beginning = False
            elif last.decision.checkpoint is not None:
                self._check_snapshot(run.decisions, last.decision.checkpoint)
                told_before = self._proof.findings_by_kind[FindingKind.CHECKPOINT]
                self._checkpoints.compare_topics(last, last.decision.checkpoint)
                self._transaction(run.decisions, last.decision.checkpoint, told_before)
                beginning = False
        if cut_off is not None:
            what = f"seq {cut_off} is missing, so that nothing after it counts"
            self._report(FindingKind.SEQ_GAP, None, None, what, *difference("seq", None, cut_off))
        for number, decided_to in enumerate(self._decided_to):
            self._answers.undecided(self._inputs.skip(number, None if self._at_rest else decided_to))
            lag = self._inputs.skip(number, None)
            if lag is not None:
                self._proof.undecided += lag.records
        self._proof.counts["inputs"] += self._inputs.taken
        self._end(extent, bool(tail), bounds.earliest)
        progress(self._number, size, size)

    def _check_snapshot(self, transaction: list[LoggedDecision], checkpoint: Checkpoint) -> None:
        fault = self._snapshots.fault_in(transaction, checkpoint)
        if fault is not None:
            self._report(FindingKind.SNAPSHOT, transaction[-1].offset, transaction[-1].decision, fault)

    def _head(self, extent: Extent) -> Head | None:
        before = extent.begins_after
        if before is None:
            return None
        return Head(before.seq, before.chain.decisions)

    def _note_void(self, decisions: list[LoggedDecision]) -> None:
        """List void decisions. If they hash correctly, their checkpoint's predecessor link is corrupt: report that."""
        first = decisions[0]
        last = decisions[-1]
        assert first.decision is not None
        assert last.decision is not None
        checkpoint = last.decision.checkpoint
        if checkpoint is not None and first.decision.seq == self._partition.seq + 1:
            bare = [self._bare(logged, logged.decision) for logged in decisions if logged.decision is not None]
            if sha256(self._chain.head.decisions + b"".join(bare)).digest() == checkpoint.chain.decisions:
                what = "it names another chain value as its predecessor than the one that it was made from"
                self._report(FindingKind.CHECKPOINT, last.offset, last.decision, what)
        self._proof.note_void(
            VoidDecisions(
                self._number, first.offset, last.offset, first.decision.seq, last.decision.seq, len(decisions)
            )
        )

    def _begin_with(self, last: LoggedDecision, decision: Decision) -> None:
        """Start verifying a truncated log after its first remaining checkpoint."""
        checkpoint = decision.checkpoint
        assert checkpoint is not None
        self._checkpoints.compare_topics(last, checkpoint)
        self._checkpoints.compare_place(last, checkpoint, decision.seq, self._stated_offsets(checkpoint))
        self._begin_after(replace(checkpoint, seq=decision.seq))

    def _begin_after(self, checkpoint: Checkpoint) -> None:
        """Initialize the replay state from a trusted checkpoint."""
        stated = self._stated_offsets(checkpoint)
        self._begun_after = self._table_after = self._partition.seq = checkpoint.seq
        self._first_incarnation = self._ledgers_from = stated[INPUT_TOPICS.index("tool-calls")]
        self._partition.stream_time_ms = self._counting.newest_ms = checkpoint.stream_time_ms
        self._partition.parameters = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        self._partition.commit()
        self._chain = RunningChain(checkpoint.chain)
        self._decided_to = stated
        self._inputs.begin_at(stated)

    def _stated_offsets(self, checkpoint: Checkpoint) -> list[int]:
        stated = {position.topic: position.next_offset for position in checkpoint.inputs}
        return [stated.get(topic, 0) for topic in self._facts.input_topics]

    def _end(self, extent: Extent, torn: bool, log_start: int) -> None:
        sound = self._proof.contradictions == self._contradictions_before
        end = WalkEnd(self._number, self._partition.seq, self._chain.head, self._begun_after, torn, sound, log_start)
        if end.seq:
            self._proof.heads.append(end.head)
        compare_end(end, extent, self._report)
        end_of_table(end, self._table, self._facts.table_topic, self._proof, self._notes)
        tell_unverified(
            self._proof,
            end,
            self._facts.decisions_topic,
            self._unverifiable,
            self._answers.deleted,
            self._unknown_schemas,
        )
        if self._erased:
            self._proof.partly |= _NEED_BODIES
            self._proof.unverified.append(f"{self._number}: {self._erased:,} decisions {NOT_RECOMPUTED}")

    # ---- per-transaction checks --------------------------------------------------------------------------------------

    def _transaction(self, transaction: list[LoggedDecision], checkpoint: Checkpoint, told_before: int) -> None:
        """Check each decision, expire calls as the processor did, then check the checkpoint and the epoch table."""
        in_force = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        if self._partition.seq == 0:
            # A checkpoint's parameters apply from the next transaction on, except in the very first one.
            self._partition.parameters = in_force
        elif in_force != self._partition.parameters and not self._only_forgets(transaction, in_force):
            stated = ParametersStated(self._number, checkpoint.seq, in_force.retention_ms, in_force.max_body_bytes)
            self._proof.note_parameters(stated)
        first = transaction[0].decision
        last = transaction[-1].decision
        assert first is not None
        assert last is not None
        clock_ms = last.decided_at_ms
        deleted_before = self._answers.deleted
        self._is_erased = self._has_lost_bodies(transaction, checkpoint)
        if self._is_erased:
            self._begin_erased(len(transaction), checkpoint)
        for logged in transaction:
            self._check_decision(logged)
        self._repairs.end(self._stated_offsets(checkpoint))
        lacking = self._is_erased or self._answers.deleted > deleted_before
        # Decisions that could not be replayed also advance stream time.
        newest_ms = max(logged.decision.input.timestamp_ms for logged in transaction if logged.decision is not None)
        moved_ms = min(newest_ms, checkpoint.stream_time_ms)
        self._partition.stream_time_ms = max(self._partition.stream_time_ms, moved_ms)
        ended = self._partition.end_transaction(checkpoint.stream_time_ms, in_force)
        self._calls.commit(ended)
        new, forgotten = self._unverifiable.end_transaction(
            self._partition.stream_time_ms, self._partition.parameters.retention_ms
        )
        for call_id in new:
            self._calls.drop_call(call_id)
        self._rules.forget((*ended.forgotten, *forgotten))
        self._diverged.difference_update(ended.forgotten)
        # Stream time is capped by the processor's clock, but never decreases.
        stream_time_ms = max(self._partition.stream_time_ms, min(newest_ms, clock_ms))
        self._checkpoint(transaction[-1], first.seq, checkpoint, lacking, stream_time_ms)
        self._decided_to = self._stated_offsets(checkpoint)
        self._proof.counts["transactions"] += 1
        if self._partition.seq == self._table.at_seq:
            same = None
            if self._proof.findings_by_kind[FindingKind.CHECKPOINT] == told_before:
                same = checkpoint
            self._proof.table_calls += self._table.compare(same, self._calls, self._untrusted, self._table_after)

    def _only_forgets(self, transaction: list[LoggedDecision], stated: Parameters) -> bool:
        """Whether this is `epochfence archive` briefly shortening a log file's retention, or restoring it."""
        before = self._partition.parameters
        return (
            UNTIL_ARCHIVED_MS in (stated.retention_ms, before.retention_ms)
            and stated.max_body_bytes == before.max_body_bytes
            and all(logged.decision is not None and is_of_archive(logged.decision) for logged in transaction)
        )

    def _has_lost_bodies(self, transaction: list[LoggedDecision], checkpoint: Checkpoint) -> bool:
        """Require both the erasure marker and a hash mismatch, because a client could forge the marker."""
        if not any(logged.decision is not None and is_marked(logged.decision) for logged in transaction):
            return False
        bare = (self._outputs.chained(logged.value, logged.decision) for logged in transaction if logged.decision)
        return sha256(self._chain.head.decisions + b"".join(bare)).digest() != checkpoint.chain.decisions

    def _begin_erased(self, decisions: int, checkpoint: Checkpoint) -> None:
        """Stop replaying all existing ledgers, since an erased request no longer shows which one it changed."""
        self._erased += decisions
        self._ledgers_from = self._stated_offsets(checkpoint)[INPUT_TOPICS.index("tool-calls")]
        self._table_after = checkpoint.seq
        if self._has_folded:
            for key in [key for key in self._calls if is_ledger_key(key)]:
                self._calls.drop_ledger(key)
        self._has_folded = False

    def _untrusted(self, call_id: str) -> bool:
        return call_id in self._diverged or call_id in self._unverifiable or call_id in self._unfoldable_ledgers

    def _checkpoint(
        self, last: LoggedDecision, first_seq: int, stated: Checkpoint, lacking: bool, stream_time_ms: int
    ) -> None:
        """Compare the checkpoint's hash chain, stream time and position with the replayed values."""
        computed = self._chain.next_head()
        where = f"it breaks in the transaction of seq {first_seq} to {self._partition.seq}"

        def differs(kind: FindingKind, detail: str, name: str, logged: object, ours: object) -> None:
            self._report(kind, last.offset, last.decision, detail, *difference(name, logged, ours))

        if not self._is_erased and computed.decisions != stated.chain.decisions:
            differs(FindingKind.DECISIONS_CHAIN, where, "chain.decisions", stated.chain.decisions, computed.decisions)
        if not lacking and computed.inputs != stated.chain.inputs:
            differs(FindingKind.INPUTS_CHAIN, where, "chain.inputs", stated.chain.inputs, computed.inputs)
        # Adopt the logged value, so that one break does not fail every later checkpoint.
        self._chain.commit(stated.chain)
        if stream_time_ms != stated.stream_time_ms:
            differs(
                FindingKind.CHECKPOINT,
                "it states another stream time than its inputs give",
                "stream_time_ms",
                stated.stream_time_ms,
                stream_time_ms,
            )
            self._partition.stream_time_ms = stated.stream_time_ms
        self._checkpoints.compare_place(last, stated, self._partition.seq, self._inputs.next_offsets)

    # ---- per-decision checks -----------------------------------------------------------------------------------------

    def _check_decision(self, logged: LoggedDecision) -> None:
        """Run checks 1 to 4 on a decision, and add it to the hash chain."""
        decision = logged.decision
        assert decision is not None
        if decision.rules_version > RULES_VERSION:
            raise UsageError(
                f"{self._facts.decisions_topic}[{self._number}]@{logged.offset} was decided under rules_version "
                f"{decision.rules_version}, and this version knows {RULES_VERSION}: use a newer epochfence to "
                "verify it"
            )
        self._counting.count(decision)
        expected = self._partition.seq + 1
        if decision.seq != expected:
            what = f"seq {decision.seq} where {expected} should be"
            self._report(FindingKind.SEQ_GAP, logged.offset, decision, what, *difference("seq", decision.seq, expected))
            self._partition.seq = decision.seq - 1
        self._chain.add_decision(self._bare(logged, decision))
        opened_before = self._opened_before(decision)
        if opened_before:
            self._unverifiable.add_opened_before(decision.call_id)
        self._unverifiable.drop_if_forgotten(decision)
        event = None
        if decision.reason is Reason.REPAIRED:
            self._partition.rules_version = decision.rules_version
            self._repairs.note(logged, decision, self._partition.repaired(decision.input), _FIELDS)
        else:
            event = self._answered(logged, decision)
        if decision.call_seq and decision.call_id in self._unverifiable:
            self._unverifiable.follow(decision)
        noted = self._rules.check(
            decision,
            event,
            logged.offset,
            logged.timestamp_ms,
            lambda kind, detail: self._report(kind, logged.offset, decision, detail),
            opened_before,
        )
        self._undos.take(decision, event, logged.offset)
        if noted is not None:
            self._proof.counts[noted] += 1
        self._partition.seq = decision.seq

    def _opened_before(self, decision: Decision) -> bool:
        if not self._begun_after or decision.call_seq < 2 or decision.call_id in self._calls:
            return False
        return decision.incarnation is None or decision.incarnation < self._first_incarnation

    def _bare(self, logged: LoggedDecision, decision: Decision) -> bytes:
        """Clear the fields that the hash chain does not cover, in place, and return the bytes that it does."""
        chained = self._outputs.chained(logged.value, decision)
        decision.decided_at_ms = 0
        decision.checkpoint = None
        return chained

    def _answered(self, logged: LoggedDecision, decision: Decision) -> Event | None:
        """Find the decision's input, then hash and replay it if possible. Returns its event, if available."""
        said, is_lost = self._answers.find(logged, decision)
        if is_lost or self._is_erased:
            self._lose(decision)
        if said is None:
            return None
        if self._is_erased:
            return said.event
        record = said.record
        self._chain.add_input(self._topic_bytes[said.number], record.offset, record.key, record.value)
        unreadable = said.event is None and decision.reason is not Reason.UNDECODABLE
        if unreadable and (schema := unknown_schema(record.value, self._archive.lookup)) is not None:
            self._unknown_schemas[schema] += 1
            self._lose(decision)
            return None
        self._refold(logged, decision, said)
        return said.event

    def _lose(self, decision: Decision) -> None:
        """Stop replaying the decision's call or ledger, because its input is unavailable."""
        if decision.call_seq:
            self._unverifiable.add(decision.call_id, self._partition.record(decision.call_id))
        elif is_about_ledger(decision) and not self._unfoldable_ledgers.follow(decision, 0, is_lost=True):
            self._calls.drop_ledger(key_in_table(decision.call_id))

    def _refold(self, logged: LoggedDecision, logged_bare: Decision, said: FoldInput) -> None:
        """Report if the fold decides differently. `decision` must have its unhashed fields stripped."""
        call_id = logged_bare.call_id
        if not logged_bare.call_seq and is_about_ledger(logged_bare):
            call_id = key_in_table(call_id)
            if not self._unfoldable_ledgers.follow(logged_bare, self._ledgers_from, is_lost=False):
                return
        elif call_id in self._unverifiable:
            return
        folded = said.fold_again(self._partition, logged_bare)
        self._proof.refolded += 1
        self._has_folded = True
        if folded == logged_bare or call_id in self._diverged:
            return
        self._diverged.add(call_id)
        differing = first_difference(_FIELDS, logged_bare, folded)
        self._report(
            FindingKind.REFOLD,
            logged.offset,
            logged_bare,
            f"{differing.field}: the log says {differing.logged}, the fold {differing.computed}",
            *differing,
        )


# ---- parallel verification -------------------------------------------------------------------------------------------


def prove_in(
    workers: int, archive: Archive, open_archive: Callable[[], Archive], partitions: Sequence[int], progress: Progress
) -> Proof:
    """Verify a possibly live log in worker processes. `progress` is called once per partition.

    Each worker calls `open_log`, which must be picklable, and needs enough memory for one partition. Raises the same
    errors as `prove`, and EpochfenceError if a worker is killed.
    """
    proof = begin_proof(archive)
    processes = min(workers, max(len(partitions), 1))
    try:
        # Use spawn, because librdkafka's threads do not survive a fork.
        with ProcessPoolExecutor(processes, get_context("spawn")) as pool:
            for count, partial_proof in enumerate(pool.map(partial(_prove_one, open_archive), partitions)):
                progress(partitions[count], count + 1, len(partitions))
                proof.add_all(partial_proof)
    except BrokenProcessPool:
        raise EpochfenceError(
            f"one of {processes} worker processes was killed, so nothing is verified. The usual reason is too little "
            "memory, because each process needs its own: use fewer --workers, or more memory"
        ) from None
    _check_undos(proof, archive.facts.decisions_topic)
    return proof


def _prove_one(open_archive: Callable[[], Archive], number: int) -> Proof:
    spare_the_collector()
    archive = open_archive()
    proof = Proof(archive.prefix)
    prove_into(proof, archive, [number], at_rest=False)
    return proof


End = WalkEnd
"""Legacy alias, used up to release 0.3.0."""
