"""Checks that each input record of a partition has exactly one decision, for `audit verify`.

Each decision names the topic and offset of the record that it answers. Within an input topic, records must be decided
in offset order. The checkpoint at the end of each transaction stores the next offset of every input topic.
"""

from typing import Final

from epochfence.audit.verification.findings import Finding, FindingKind, PartitionFindings, Proof, describe_difference
from epochfence.log.interface import TopicLayout
from epochfence.log.replay.input_matching import InputMatcher, InputStatus, ReplayInput, SkippedRecords
from epochfence.log.replay.sealed_runs import LoggedDecision
from epochfence.protocol.decisions import Decision

SKIPPED_BUT_KEPT: Final = "they were not deleted here, which is right only in a backup or a log restored from one"


class InputChecker:
    """Pairs each decision with its input record, and reports inputs that are missing, skipped or decided twice."""

    def __init__(
        self, partition: int, layout: TopicLayout, matcher: InputMatcher, findings: PartitionFindings, proof: Proof
    ) -> None:
        self._partition = partition
        self._topics = layout.input_topics
        self._matcher = matcher
        self._findings = findings
        self._proof = proof
        self.deleted_count = 0

    def consume_input(self, logged: LoggedDecision, decision: Decision) -> tuple[ReplayInput | None, bool]:
        """Advance to the decision's input, and return (input, is_lost). One already consumed gives (None, False)."""
        ref = decision.input
        topic_index = self._matcher.find_topic_index(ref)
        expected_offset = 0 if topic_index is None else self._matcher.inputs.next_offsets[topic_index]
        status, matched_input, skipped = self._matcher.match(decision)
        self.report_undecided(skipped)
        if status is InputStatus.WRONG_TOPIC_PARTITION:
            self._report_foreign_input(logged, decision)
        elif status is InputStatus.ALREADY_CONSUMED:
            detail = f"{ref.topic}@{ref.offset} was decided before, or skipped"
            diff = describe_difference("input.offset", ref.offset, expected_offset)
            self._findings.add(FindingKind.DOUBLE_DECISION, logged.offset, decision, detail, *diff)
        elif status is InputStatus.DELETED:
            self.deleted_count += 1
        elif status is InputStatus.MISSING:
            assert topic_index is not None
            detail = f"it answers {ref.topic}@{ref.offset}, where there is no record"
            diff = describe_difference("input.offset", ref.offset, self._matcher.inputs.peek_offset(topic_index))
            self._findings.add(FindingKind.MISSING_INPUT, logged.offset, decision, detail, *diff)
        elif matched_input is not None and matched_input.record.timestamp_ms != ref.timestamp_ms:
            record_ms = matched_input.record.timestamp_ms
            detail = f"it answers {ref.topic}@{ref.offset} at {ref.timestamp_ms} ms, and the record has {record_ms} ms"
            diff = describe_difference("input.timestamp_ms", ref.timestamp_ms, record_ms)
            self._findings.add(FindingKind.MISSING_INPUT, logged.offset, decision, detail, *diff)
        is_lost = matched_input is None and status is not InputStatus.ALREADY_CONSUMED
        return matched_input, is_lost

    def _report_foreign_input(self, logged: LoggedDecision, decision: Decision) -> None:
        ref = decision.input
        detail = f"it answers a record of {ref.topic}[{ref.partition}], which is not an input of this partition"
        if ref.topic in self._topics:
            diff = describe_difference("input.partition", ref.partition, self._partition)
        else:
            diff = describe_difference("input.topic", ref.topic, ", ".join(self._topics))
        self._findings.add(FindingKind.MISSING_INPUT, logged.offset, decision, detail, *diff)

    def check_remaining(self, checkpoint_offsets: list[int], is_processor_stopped: bool) -> None:
        """Report the inputs that are left over. In a live log, those after the last checkpoint count as lag instead."""
        cursors = self._matcher.inputs
        for topic_index, checkpoint_offset in enumerate(checkpoint_offsets):
            self.report_undecided(cursors.skip_until(topic_index, None if is_processor_stopped else checkpoint_offset))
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


class RepairChecker:
    """Checks the REPAIRED decisions with which `epochfence repair` skips inputs that were deleted while undecided."""

    def __init__(
        self, partition: int, matcher: InputMatcher, input_checker: InputChecker, findings: PartitionFindings
    ) -> None:
        self._partition = partition
        self._matcher = matcher
        self._input_checker = input_checker
        self._findings = findings
        self._pending: list[tuple[LoggedDecision, Decision]] = []
        """The current transaction's repairs. Only its checkpoint shows how far they skip."""

    def add(self, logged: LoggedDecision, decision: Decision) -> None:
        self._pending.append((logged, decision))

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
            self._findings.add(FindingKind.CHECKPOINT, logged.offset, decision, detail)
            return
        end = next_offsets[topic_index]
        if ref.offset != inputs.next_offsets[topic_index]:
            detail = f"it skips records from offset {ref.offset} on, and {inputs.next_offsets[topic_index]} is the next"
            self._findings.add(FindingKind.DOUBLE_DECISION, logged.offset, decision, detail)
        existing = inputs.skip_until(topic_index, end)
        if inputs.earliest_offsets[topic_index] <= ref.offset:
            reason = SKIPPED_BUT_KEPT  # copied before their deletion
        else:
            reason = "these records were deleted before their decision, and their content is unknown"
            self._input_checker.report_undecided(existing)
        inputs.skip_deleted(topic_index, end - 1)
        self._findings.mark_partly_checked({FindingKind.UNDECIDED_INPUT, FindingKind.MISSING_INPUT})
        self._findings.add_unverified(
            f"{self._partition}: a repair at seq {decision.seq} skipped {ref.topic} from offset {ref.offset} to "
            f"{end - 1}: {reason}"
        )
