"""Replays a partition's input events unchanged, as the baseline that `audit what-if` compares a change with.

If a booking ends differently under a changed setting, that proves something only if the unchanged replay ends as the
log says. So each replayed decision must equal the logged one, or LogError is raised. A call whose inputs are not all
available, for example because retention deleted its request, cannot meet that test and is skipped.
"""

from collections.abc import Iterator
from dataclasses import fields
from itertools import chain
from typing import NamedTuple

from epochfence.audit.archive import LogSource, read_decisions
from epochfence.audit.erasure import is_marked_erased
from epochfence.audit.verification.findings import find_first_difference
from epochfence.errors import LogError
from epochfence.log.replay.input_matching import (
    InputCursors,
    InputMatcher,
    InputStatus,
    ReplayInput,
    describe_unknown_schema,
)
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Reason
from epochfence.wire.codec import build_event_decoders

_DECISION_FIELDS = tuple(field.name for field in fields(Decision))


class LoggedTransaction(NamedTuple):
    """One transaction. Its `checkpoint` has the processor's clock, settings and offsets, or is None if cut short."""

    decisions: list[Decision]
    checkpoint: Checkpoint | None


def _read_transactions(log: LogSource, partition: int) -> Iterator[LoggedTransaction]:
    decisions: list[Decision] = []
    for record in read_decisions(log, partition):
        decision = record.decision
        checkpoint = decision.checkpoint
        # Clear the fields that a replay does not set, so that decisions can be compared with ==.
        decision.decided_at_ms = 0
        decision.checkpoint = None
        decisions.append(decision)
        if checkpoint is not None:
            yield LoggedTransaction(decisions, checkpoint)
            decisions = []
    if decisions:
        yield LoggedTransaction(decisions, None)


def create_state_machine(start: Checkpoint | None) -> Partition:
    if start is None:
        return Partition(Parameters())
    return Partition(Parameters(start.retention_ms, start.max_body_bytes), start.seq, start.stream_time_ms)


class BaselineReplay:
    """For each decision in `transactions`: `find_input`, then replay or skip it. Then `end_transaction_on_each`."""

    def __init__(self, log: LogSource, partition: int) -> None:
        self._partition = partition
        self._schemas = log.lookup
        self.topics = log.facts
        self.skipped_calls: set[str] = set()
        self._calls_to_drop_at_commit: set[str] = set()

        transactions = _read_transactions(log, partition)
        first = next(transactions, None)
        history = log.partition(partition)
        input_topics = self.topics.input_topics
        inputs = InputCursors(history, input_topics, [history.bounds(topic) for topic in input_topics])
        self.matcher = InputMatcher(partition, self.topics, inputs, build_event_decoders(self._schemas))

        self.start_checkpoint = log.partitions[partition].begins_after  # None at the very beginning of the log
        if self.start_checkpoint is None and first is not None and first.decisions[0].seq > 1:
            # The log is truncated. Skip the first transaction, whose inputs and parameters are only partly known.
            self.start_checkpoint = first.checkpoint
            first = next(transactions, None)
        self.state = create_state_machine(self.start_checkpoint)
        if self.start_checkpoint is not None:
            inputs.seek([position.next_offset for position in self.start_checkpoint.inputs])
        self.transactions = transactions if first is None else chain((first,), transactions)

    def find_input(self, decision: Decision) -> ReplayInput | None:
        """Return the decision's decoded input record, or None if it was deleted or erased, or its schema is lost."""
        if decision.reason is Reason.REPAIRED:
            return None  # it only records that an operator skipped deleted inputs
        status, decoded, _ = self.matcher.match(decision)
        if status is InputStatus.MISSING:
            # The input may have been written after the end offsets were fetched.
            self.matcher.inputs.refresh_end_offsets()
            status, decoded, _ = self.matcher.match(decision)
        if decoded is None and status is not InputStatus.DELETED:
            raise self._build_mismatch_error(decision, "it refers to a record that does not exist")
        if is_marked_erased(decision) or decoded is None:
            return None
        is_no_longer_decodable = decoded.event is None and decision.reason is not Reason.UNDECODABLE
        if is_no_longer_decodable and describe_unknown_schema(decoded.record.value, self._schemas) is not None:
            return None
        return decoded

    def skip_call(self, decision: Decision) -> None:
        """Stop replaying the call of a decision whose input is unavailable."""
        if decision.call_seq:  # numbers a call's decisions from 1, and is 0 if the decision belongs to no call
            self._calls_to_drop_at_commit.add(decision.call_id)
            self.skipped_calls.add(decision.call_id)

    def skip_if_history_missing(self, decision: Decision) -> bool:
        """Skip the call and return True if an earlier decision of it was not replayed."""
        if decision.call_id in self._calls_to_drop_at_commit:
            return True
        has_missed_opening = decision.call_seq > 1 and decision.call_id not in self.state.calls
        if not has_missed_opening:
            return False
        is_gap_expected = self.start_checkpoint is not None or decision.call_id in self.skipped_calls
        if not is_gap_expected:
            raise self._build_mismatch_error(decision, f"call_seq {decision.call_seq} of a call that never opened")
        self.skipped_calls.add(decision.call_id)
        return True

    def replay_or_raise(self, decision: Decision, decoded: ReplayInput) -> None:
        self.state.seq = decision.seq - 1
        replayed = decoded.replay(self.state, decision)
        if replayed != decision:
            diff = find_first_difference(_DECISION_FIELDS, decision, replayed)
            raise self._build_mismatch_error(decision, f"{diff.describe()}, so the change cannot be calculated")

    def end_transaction_on_each(
        self, checkpoint: Checkpoint, *states_and_parameters: tuple[Partition, Parameters]
    ) -> None:
        """End the transaction on the baseline's and the changed state machine, and drop the skipped calls from both."""
        for state, parameters in states_and_parameters:
            # Use the logged clock, so that skipped or dropped events do not change when calls expire.
            state.stream_time_ms = checkpoint.stream_time_ms
            state.end_transaction(checkpoint.stream_time_ms, parameters)
            state.commit()
            for call_id in self._calls_to_drop_at_commit:
                state.calls.pop(call_id, None)
        self._calls_to_drop_at_commit = set()

    def _build_mismatch_error(self, decision: Decision, reason: str) -> LogError:
        ref = decision.input
        topic = self.topics.decisions_topic
        return LogError(
            f"{topic}[{self._partition}] seq {decision.seq} (input {ref.topic}@{ref.offset}, "
            f"call {decision.call_id!r}): {reason}. `epochfence audit verify` shows more"
        )
