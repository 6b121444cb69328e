"""Brings a restored table up to date by replaying the newer decisions, and verifies them against the log.

Recovery calls this when the table is behind `decisions`. Each logged decision refers to its input record, which is
passed through the fold (the deterministic decision function) again, in seq order. A different outcome means that the
log, the inputs or the fold have changed, and raises LogError. A *run* is the decisions of one transaction.
"""

from collections.abc import Iterable, Sequence
from dataclasses import fields
from typing import Final

from epochfence.engine.closed_calls_on_disk import keep
from epochfence.engine.task import TaskState
from epochfence.errors import LogError
from epochfence.log.archive_marks import taken_up
from epochfence.log.interface import Bounds, PartitionHistory, TopicFacts
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.ledgers import key_in_table, ledger_answer
from epochfence.protocol.vocabulary import Reason
from epochfence.replay.sealed_runs import LoggedDecision
from epochfence.replay.walk import FoldInput, Inputs, InputSearch, Walk
from epochfence.wire.codec import EventDecoder, OutputDecoder

_ADVISORY: Final = ("decided_at_ms", "checkpoint")
_COMPARED: Final = tuple(field.name for field in fields(Decision) if field.name not in _ADVISORY)
_PLACES: Final = {
    InputSearch.DELETED: "no record any more",
    InputSearch.DECIDED: "an earlier decision about it",
    InputSearch.NOWHERE: "nothing",
    InputSearch.NO_INPUT: "no such input of this partition",
}


class Refold:
    """Advances `state` to the checkpoint `last`.

    `cut` is the checkpoint up to which decisions were archived; `state` is then empty at that point. Calls opened
    before the cut have expired since, so their decisions are skipped. A ledger (a named list in the log) from before
    the cut is reconstructed from its next entry.
    """

    def __init__(
        self,
        number: int,
        history: PartitionHistory,
        facts: TopicFacts,
        decoders: tuple[EventDecoder, ...],
        outputs: OutputDecoder,
        state: TaskState,
        last: Checkpoint,
        cut: Checkpoint | None = None,
    ) -> None:
        self._first_incarnation = None if cut is None else cut.inputs[0].next_offset
        self._number = number
        self._facts = facts
        self._outputs = outputs
        self._state = state
        state.partition.keep_closed_in(state.stored)
        ends = [position.next_offset for position in last.inputs]
        bounds = [Bounds(*pair) for pair in zip(state.next_offsets, ends, strict=True)]
        inputs = Inputs(history, facts.input_topics, bounds)
        inputs.next_offsets = state.next_offsets
        self._walk = Walk(number, facts, inputs, decoders)

    def run(self, runs: Iterable[Sequence[LoggedDecision]]) -> set[str]:
        """Replay the runs and return the ids of changed or expired calls. Raises LogError at the first difference."""
        touched: set[str] = set()
        for run in runs:
            touched |= self._transaction(run)
        return touched

    def _transaction(self, run: Sequence[LoggedDecision]) -> set[str]:
        partition, last = self._state.partition, run[-1].decision
        assert last is not None
        checkpoint = last.checkpoint
        assert checkpoint is not None
        in_force = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        if partition.seq == 0:
            # No earlier checkpoint exists, so the first transaction uses the parameters in its own.
            partition.parameters = in_force
        for logged in run:
            assert logged.decision is not None
            self._one(logged.decision, checkpoint)
            self._state.chain.add_decision(self._outputs.chained(logged.value, logged.decision))
        # A skipped decision may have advanced the stream time.
        if self._first_incarnation is not None:
            partition.stream_time_ms = max(partition.stream_time_ms, checkpoint.stream_time_ms)
        # The processor capped the stream time at its wall clock. The checkpoint stands in for that clock here.
        ended = partition.end_transaction(checkpoint.stream_time_ms, in_force)
        head = self._state.chain.next_head()
        if partition.stream_time_ms != checkpoint.stream_time_ms:
            raise self._divergence(
                last, f"its stream time is {checkpoint.stream_time_ms}, the fold's is {partition.stream_time_ms}"
            )
        if head != checkpoint.chain:
            which = "decisions" if head.decisions != checkpoint.chain.decisions else "inputs"
            raise self._divergence(last, f"the chain over {which} breaks in the transaction that ends here")
        if self._state.next_offsets != [position.next_offset for position in checkpoint.inputs]:
            raise self._divergence(last, "its checkpoint states other offsets than its decisions name")
        keep(self._state.stored, ended, checkpoint)
        partition.commit()
        self._state.chain.commit(head)
        return {*ended.changed, *ended.forgotten}

    def _one(self, logged: Decision, checkpoint: Checkpoint) -> None:
        partition = self._state.partition
        if logged.seq != partition.seq + 1:
            raise self._divergence(logged, f"seq {partition.seq + 1} is missing before it")
        if logged.reason is Reason.REPAIRED:
            self._passed_over(logged, checkpoint)
            return
        said = self._said(logged)
        if self._first_incarnation is not None and self._skips(logged, said, self._first_incarnation):
            partition.seq = logged.seq
        else:
            self._compare(said.fold_again(partition, logged), logged)
        record = said.record
        self._state.chain.add_input(logged.input.topic.encode(), record.offset, record.key, record.value)

    def _skips(self, logged: Decision, said: FoldInput, first_incarnation: int) -> bool:
        """Return True if the decision cannot be replayed because its call or ledger predates the cut.

        If it appends to such a ledger, restore the ledger instead and return False.
        """
        partition, answer = self._state.partition, ledger_answer(logged)
        if answer is None:
            return logged.call_seq > 1 and partition.record(logged.call_id) is None
        key, incarnation = key_in_table(logged.call_id), answer.ledger.incarnation
        if incarnation is None or incarnation >= first_incarnation or partition.record(key) is not None:
            return False
        if answer.body is None or said.event is None:
            return True
        partition.take_up_ledger(taken_up(answer, said.event, logged.input))
        return False

    def _passed_over(self, logged: Decision, checkpoint: Checkpoint) -> None:
        """Replay a REPAIRED decision, which skips deleted input records up to the offset in `checkpoint`."""
        number = self._walk.number_of(logged.input)
        if number is None:
            raise self._divergence(logged, f"it answers a record of {logged.input.topic}, which is not an input")
        start, end = self._state.next_offsets[number], checkpoint.inputs[number].next_offset
        if logged.input.offset != start or end <= start:
            raise self._divergence(logged, f"it skips the offsets from {start} to before {end}: there are none")
        self._state.partition.rules_version = logged.rules_version
        folded = self._state.partition.repaired(logged.input)
        self._compare(folded, logged)
        self._walk.inputs.pass_by(number, end - 1)

    def _compare(self, folded: Decision, logged: Decision) -> None:
        for name in _COMPARED:
            if getattr(folded, name) != getattr(logged, name):
                raise self._divergence(logged, f"{name} differs: the fold gives another decision than the log")

    def _said(self, logged: Decision) -> FoldInput:
        """Read the decision's input record, which must be the next one in its topic."""
        at = logged.input
        place, said, skipped = self._walk.answer(logged)
        if said is None or skipped is not None or said.record.timestamp_ms != at.timestamp_ms:
            if said is None:
                found = _PLACES[place]
            elif skipped is None:
                found = f"offset {at.offset} at {said.record.timestamp_ms} ms"
            else:
                found = f"{skipped.records} records without a decision before it"
            raise self._divergence(
                logged, f"it answers {at.topic}@{at.offset} at {at.timestamp_ms} ms, where the log has {found}"
            )
        if logged.reason is Reason.UNDECODABLE:
            return said._replace(call_id=logged.call_id)
        if said.event is None:
            raise self._divergence(logged, "its input does not decode any more")
        return said

    def _divergence(self, logged: Decision, why: str) -> LogError:
        at = logged.input
        return LogError(
            f"{self._facts.decisions_topic}[{self._number}] seq {logged.seq} (input {at.topic}@{at.offset}, call "
            f"{logged.call_id!r}): {why}. Nothing was written. `epochfence audit verify` shows more"
        )
