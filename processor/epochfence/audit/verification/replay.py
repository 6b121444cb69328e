"""Replays each input of a partition, and reports where the result differs from the logged decision.

To replay is to run the processor's state machine ("the fold") again. A difference is a finding of the kind REFOLD.
A decision's `seq` counts within the partition. Its `call_seq` counts from 1 within its tool call, and is 0 if it has
none, as for a request to a *ledger* (a named list that clients append to).

If a call or ledger lacks an earlier input, its replayed state is wrong and valid decisions would be reported. So it is
skipped as *unreplayable* until it expires. That happens if it was created before the verified range, or if one of its
inputs is lost, has an unknown schema, or had its user data erased by archiving.
"""

from collections import Counter
from dataclasses import fields
from typing import Final

from epochfence.audit.archive import LogSource
from epochfence.audit.unreplayable_calls import UnreplayableCalls, UnreplayableLedgers
from epochfence.audit.verification.findings import (
    FindingKind,
    PartitionFindings,
    describe_difference,
    find_first_difference,
)
from epochfence.audit.verification.on_disk import ReplayedCalls
from epochfence.audit.verification.table import TableChecker
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import Event
from epochfence.protocol.ledgers import is_ledger_decision, is_ledger_key, to_table_key
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Reason
from epochfence.replay.input_matching import ReplayInput, describe_unknown_schema
from epochfence.replay.sealed_runs import LoggedDecision
from epochfence.wire.schemas import INPUT_TOPICS

_DECISION_FIELDS: Final = tuple(field.name for field in fields(Decision))


class ReplayChecker:
    """For each decision, call `begin_decision`, then `check_input` or `check_repair`, then `end_decision`."""

    def __init__(self, log: LogSource, findings: PartitionFindings, on_disk: bool) -> None:
        self._schemas = log.lookup
        self._findings = findings
        self.replayed_count = 0
        self.state = Partition(Parameters())
        """The processor's state machine for one partition."""
        self._calls = ReplayedCalls(self.state, on_disk)
        self._diverged_keys: set[str] = set()  # calls and ledgers whose first difference is already reported
        self._unreplayable_ledgers = UnreplayableLedgers()
        self.unreplayable_calls = UnreplayableCalls(on_disk)
        self.inputs_by_unknown_schema: Counter[str] = Counter()
        self.start_seq = 0
        """The seq before the first verified decision; 0 if the log is complete from its beginning."""
        self._compare_table_after_seq = 0
        """Stored records last changed at or before this seq may be absent from the replayed state."""
        # The *incarnation* of a call or ledger is the offset of the input that created it. Lower ones are unreplayable.
        self._min_call_incarnation = 0
        self._min_ledger_incarnation = 0
        self._may_hold_ledgers = False
        """False if nothing was replayed since all ledgers were dropped from `_calls`. Saves a full scan."""

    def start_after(self, checkpoint: Checkpoint, next_offsets: list[int]) -> None:
        self.start_seq = self._compare_table_after_seq = self.state.seq = checkpoint.seq
        self._min_call_incarnation = self._min_ledger_incarnation = next_offsets[INPUT_TOPICS.index("tool-calls")]
        self.state.stream_time_ms = checkpoint.stream_time_ms
        self.state.parameters = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        self.state.commit()

    def begin_erased_transaction(self, checkpoint: Checkpoint, next_offsets: list[int]) -> None:
        """Stop replaying all existing ledgers, since an erased request no longer shows which one it changed."""
        self._min_ledger_incarnation = next_offsets[INPUT_TOPICS.index("tool-calls")]
        self._compare_table_after_seq = checkpoint.seq
        if self._may_hold_ledgers:
            for key in [key for key in self._calls if is_ledger_key(key)]:
                self._calls.drop_ledger(key)
        self._may_hold_ledgers = False

    def begin_transaction(self, parameters: Parameters) -> None:
        # A checkpoint's parameters apply from the next transaction on, except in the very first one.
        if self.state.seq == 0:
            self.state.parameters = parameters

    def begin_decision(self, logged: LoggedDecision, decision: Decision) -> bool:
        """Check the decision's seq, and return whether its call opened before the verified range."""
        expected_seq = self.state.seq + 1
        if decision.seq != expected_seq:
            detail = f"seq {decision.seq} where {expected_seq} should be"
            diff = describe_difference("seq", decision.seq, expected_seq)
            self._findings.add(FindingKind.SEQ_GAP, logged.offset, decision, detail, *diff)
            self.state.seq = decision.seq - 1

        has_missed_opening = self.start_seq != 0 and decision.call_seq > 1 and decision.call_id not in self._calls
        opened_before = has_missed_opening and (
            decision.incarnation is None or decision.incarnation < self._min_call_incarnation
        )
        if opened_before:
            self.unreplayable_calls.add_opened_before(decision.call_id)
        if self.unreplayable_calls.may_have_calls:
            self.unreplayable_calls.drop_if_expired(decision)
        return opened_before

    def end_decision(self, decision: Decision) -> None:
        is_about_call = decision.call_seq != 0
        if is_about_call and decision.call_id in self.unreplayable_calls:
            self.unreplayable_calls.update_retention(decision)
        self.state.seq = decision.seq

    def check_repair(self, logged: LoggedDecision, decision: Decision) -> None:
        """Check a decision of `epochfence repair`, which may only record that deleted inputs were skipped."""
        self.state.rules_version = decision.rules_version
        expected = self.state.decide_repair(decision.input)
        if decision != expected:
            diff = find_first_difference(_DECISION_FIELDS, decision, expected)
            self._findings.add(FindingKind.REFOLD, logged.offset, decision, "it contains more than a gap", *diff)

    def check_input(
        self, logged: LoggedDecision, decision: Decision, matched_input: ReplayInput | None, is_lost_or_erased: bool
    ) -> Event | None:
        """Replay the decision's input if it is intact. Return its event, if available."""
        if is_lost_or_erased:
            self._mark_unreplayable(decision)
            return None if matched_input is None else matched_input.event
        if matched_input is None:  # an earlier decision consumed it
            return None
        # The processor could decode this input and we cannot. That is no fault of the log if the schema is gone.
        unreadable = matched_input.event is None and decision.reason is not Reason.UNDECODABLE
        if unreadable and (schema := describe_unknown_schema(matched_input.record.value, self._schemas)) is not None:
            self.inputs_by_unknown_schema[schema] += 1
            self._mark_unreplayable(decision)
            return None
        self._replay_and_compare(logged, decision, matched_input)
        return matched_input.event

    def _mark_unreplayable(self, decision: Decision) -> None:
        is_about_call = decision.call_seq != 0
        if is_about_call:
            self.unreplayable_calls.add_missing_input(decision.call_id, self.state.get_record(decision.call_id))
        elif is_ledger_decision(decision):
            # A missing input makes a ledger of any age unreplayable, so `min_incarnation` is ignored.
            can_replay = self._unreplayable_ledgers.update_and_check(decision, min_incarnation=0, is_input_missing=True)
            if not can_replay:
                self._calls.drop_ledger(to_table_key(decision.call_id))

    def _replay_and_compare(self, logged: LoggedDecision, decision: Decision, matched_input: ReplayInput) -> None:
        """The caller has cleared `decision.decided_at_ms` and `decision.checkpoint`, which a replay does not set."""
        key = decision.call_id
        is_about_ledger = not decision.call_seq and is_ledger_decision(decision)
        if is_about_ledger:
            key = to_table_key(key)
            ledgers = self._unreplayable_ledgers
            can_replay = ledgers.update_and_check(decision, self._min_ledger_incarnation, is_input_missing=False)
            if not can_replay:
                return
        elif key in self.unreplayable_calls:
            return
        replayed = matched_input.replay(self.state, decision)
        self.replayed_count += 1
        self._may_hold_ledgers = True
        if replayed == decision or key in self._diverged_keys:
            return
        self._diverged_keys.add(key)
        diff = find_first_difference(_DECISION_FIELDS, decision, replayed)
        detail = f"{diff.field}: the log says {diff.logged}, the fold {diff.computed}"
        self._findings.add(FindingKind.REFOLD, logged.offset, decision, detail, *diff)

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

    def check_stream_time(
        self, last: LoggedDecision, checkpoint: Checkpoint, newest_input_ms: int, clock_ms: int
    ) -> None:
        # Stream time is capped by the processor's clock, but never decreases.
        stream_time_ms = max(self.state.stream_time_ms, min(newest_input_ms, clock_ms))
        if stream_time_ms != checkpoint.stream_time_ms:
            detail = "it states another stream time than its inputs give"
            diff = describe_difference("stream_time_ms", checkpoint.stream_time_ms, stream_time_ms)
            self._findings.add(FindingKind.CHECKPOINT, last.offset, last.decision, detail, *diff)
            self.state.stream_time_ms = checkpoint.stream_time_ms

    def compare_table(self, table: TableChecker, checkpoint: Checkpoint | None) -> int:
        """Compare the processor's stored state with the replayed one, and return the number of records compared."""
        return table.compare(checkpoint, self._calls, self._has_unknown_state, self._compare_table_after_seq)

    def _has_unknown_state(self, key: str) -> bool:
        return key in self._diverged_keys or key in self.unreplayable_calls or key in self._unreplayable_ledgers
