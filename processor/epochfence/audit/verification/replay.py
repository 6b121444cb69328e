"""Checks a partition's logged decisions by running the processor's state machine over their inputs again.

Suppose a bug or an edit made the log accept a result that arrived after its timeout. The replay rejects that result,
and the first field in which the two decisions differ is reported as a finding.

The log consists of transactions. Each ends with a checkpoint, which records the processor's parameters and clock.
The caller drives `ReplayChecker` in this order:

    start_after                      only if the beginning of the log is missing
    for each transaction:
        begin_transaction
        for each decision:
            begin_decision
            check_input or check_repair
            end_decision
        end_transaction
        check_stream_time
        compare_stored_state         only if the processor stored its state at this checkpoint

A call with a missing input would replay wrongly even in a valid log. `ReplayFilter` tracks which ones to skip.
"""

from collections import Counter
from dataclasses import fields
from typing import Final

from epochfence.audit.unreplayable_calls import UnreplayableCalls
from epochfence.audit.verification.findings import (
    FindingKind,
    PartitionFindings,
    describe_difference,
    find_first_difference,
)
from epochfence.audit.verification.on_disk import ReplayedCalls
from epochfence.audit.verification.replay_filter import ReplayFilter, to_record_key
from epochfence.audit.verification.table import TableChecker
from epochfence.log.replay.input_matching import ReplayInput, describe_unknown_schema
from epochfence.log.replay.sealed_runs import LoggedDecision
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import Event
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Reason
from epochfence.wire.codec import SchemaLookup

_DECISION_FIELDS: Final = tuple(field.name for field in fields(Decision))


class ReplayChecker:
    """Replays one partition. `offset` is always the decision's offset in the log, for use in findings."""

    def __init__(self, schemas: SchemaLookup, findings: PartitionFindings, on_disk: bool) -> None:
        self._schemas = schemas
        self._findings = findings
        self.state_machine = Partition(Parameters())
        self.records = ReplayedCalls(self.state_machine, on_disk)
        self.filter = ReplayFilter(self.records, UnreplayableCalls(on_disk))
        self._diverged_keys: set[str] = set()  # later differences only follow from the first, so are not reported
        self.replayed_count = 0
        self.inputs_by_unknown_schema: Counter[str] = Counter()

    def start_after(self, checkpoint: Checkpoint, next_offsets: list[int]) -> None:
        self.filter.start_after(checkpoint.seq, next_offsets)
        self.state_machine.seq = checkpoint.seq
        self.state_machine.stream_time_ms = checkpoint.stream_time_ms
        self.state_machine.parameters = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        self.state_machine.commit()

    def begin_transaction(self, parameters: Parameters) -> None:
        # A checkpoint's parameters apply from the next transaction on, except in the very first one.
        if self.state_machine.seq == 0:
            self.state_machine.parameters = parameters

    def begin_decision(self, offset: int, decision: Decision) -> bool:
        """Check the decision's sequence number, and return whether its call opened before the verified range."""
        expected_seq = self.state_machine.seq + 1
        if decision.seq != expected_seq:
            detail = f"seq {decision.seq} where {expected_seq} should be"
            diff = describe_difference("seq", decision.seq, expected_seq)
            self._findings.add(FindingKind.SEQ_GAP, offset, decision, detail, *diff)
            self.state_machine.seq = decision.seq - 1
        return self.filter.begin_decision(decision)

    def check_input(
        self, offset: int, decision: Decision, matched_input: ReplayInput | None, is_input_missing: bool
    ) -> Event | None:
        """Replay the decision's input if it is intact. Return its event, if available."""
        if is_input_missing:
            self.filter.add_missing_input(decision)
            return None if matched_input is None else matched_input.event
        if matched_input is None:  # an earlier decision consumed it
            return None
        # The processor could decode this input and we cannot. That is no fault of the log if the schema is gone.
        is_unreadable = matched_input.event is None and decision.reason is not Reason.UNDECODABLE
        unknown_schema = describe_unknown_schema(matched_input.record.value, self._schemas) if is_unreadable else None
        if unknown_schema is not None:
            self.inputs_by_unknown_schema[unknown_schema] += 1
            self.filter.add_missing_input(decision)
            return None
        if self.filter.track_and_should_replay(decision):
            self._replay_and_compare(offset, decision, matched_input)
        return matched_input.event

    def _replay_and_compare(self, offset: int, decision: Decision, matched_input: ReplayInput) -> None:
        """The caller has cleared `decision.decided_at_ms` and `decision.checkpoint`, which a replay does not set."""
        replayed = matched_input.replay(self.state_machine, decision)
        self.replayed_count += 1
        if replayed == decision:
            return
        key = to_record_key(decision)
        if key in self._diverged_keys:
            return
        self._diverged_keys.add(key)
        diff = find_first_difference(_DECISION_FIELDS, decision, replayed)
        self._findings.add_replay_mismatch(offset, decision, diff)

    def check_repair(self, offset: int, decision: Decision) -> None:
        """Check a decision of `epochfence repair`, which may only record that deleted inputs were skipped."""
        self.state_machine.rules_version = decision.rules_version
        expected = self.state_machine.decide_repair(decision.input)
        if decision != expected:
            diff = find_first_difference(_DECISION_FIELDS, decision, expected)
            self._findings.add_replay_mismatch(offset, decision, diff, detail="it contains more than a gap")

    def end_decision(self, decision: Decision) -> None:
        self.filter.end_decision(decision)
        self.state_machine.seq = decision.seq

    def end_transaction(self, checkpoint: Checkpoint, parameters: Parameters, newest_input_ms: int) -> tuple[str, ...]:
        """Commit the replayed state, and return the ids of the calls that expire now."""
        state = self.state_machine
        # Decisions that could not be replayed also advance stream time, the clock by which calls expire.
        state.stream_time_ms = max(state.stream_time_ms, min(newest_input_ms, checkpoint.stream_time_ms))
        changes = state.end_transaction(checkpoint.stream_time_ms, parameters)
        self.records.commit(changes)
        expired_skipped_ids = self.filter.end_transaction(state.stream_time_ms, state.parameters.retention_ms)
        self._diverged_keys.difference_update(changes.expired)
        return (*changes.expired, *expired_skipped_ids)

    def check_stream_time(
        self, last: LoggedDecision, checkpoint: Checkpoint, newest_input_ms: int, clock_ms: int
    ) -> None:
        # Stream time is capped by the processor's clock, but never decreases.
        stream_time_ms = max(self.state_machine.stream_time_ms, min(newest_input_ms, clock_ms))
        if stream_time_ms != checkpoint.stream_time_ms:
            detail = "it states another stream time than its inputs give"
            diff = describe_difference("stream_time_ms", checkpoint.stream_time_ms, stream_time_ms)
            self._findings.add(FindingKind.CHECKPOINT, last.offset, last.decision, detail, *diff)
            self.state_machine.stream_time_ms = checkpoint.stream_time_ms

    def compare_stored_state(self, stored: TableChecker, checkpoint: Checkpoint | None) -> int:
        """Compare the processor's stored state with the replayed one, and return the number of records compared."""
        base_seq = self.filter.complete_after_seq
        return stored.compare(checkpoint, self.records, self._has_unknown_state, base_seq)

    def _has_unknown_state(self, key: str) -> bool:
        return key in self._diverged_keys or self.filter.is_skipped(key)
