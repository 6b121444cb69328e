"""Restores a partition's state at startup, or raises LogError if the log is inconsistent. Writes to no topic.

The `decisions` topic is the source of truth. Each transaction writes a *run* of decisions, the last of which carries a
checkpoint that *seals* the run. Decisions after the last seal are *void*: they come from a torn (partly visible)
transaction and are decided again. See docs/protocol.md, "Checkpoint" and "The seal".

The `epoch-table` topic caches the state of each call and has its own checkpoint:
- If that is the last sealed checkpoint, recovery just loads the table.
- If it is older, recovery replays the later decisions from their inputs and verifies them against the log.
- If it is missing or matches no sealed decision, recovery rebuilds the table from all decisions. If the oldest are
  archived, it starts at the *cut*, the checkpoint where the archive ends (log/archive_marks.py).

An optional local store (closed_calls_on_disk.py) caches the table in turn. If the store is recent and the table is up
to date, only the end of `epoch-table` is read.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TypeVar

from epochfence.engine.closed_calls_in_memory import MemoryTable
from epochfence.engine.closed_calls_on_disk import TableStore, keep
from epochfence.engine.table_catch_up import Refold
from epochfence.engine.table_topic import (
    PROGRESS_EVERY,
    Progress,
    Table,
    TableTopic,
    refusal,
)
from epochfence.engine.task import TaskState
from epochfence.errors import LogError
from epochfence.log.archive_marks import TIMEOUTS, stated_cuts
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory, TopicFacts, further_back
from epochfence.log.running_hash import START, RunningChain
from epochfence.logger import Log
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.partition import Partition, TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.protocol.seal import Seal
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.replay.sealed_runs import DecisionReader, LoggedDecision
from epochfence.wire.codec import EventDecoder, OutputDecoder
from epochfence.wire.errors import DecodeError
from epochfence.wire.schemas import INPUT_TOPICS

log = Log()

Read = TypeVar("Read")

_WAY_OUT = "restore the topic from a copy, or begin with an empty log under another topic_prefix"


@dataclass(frozen=True, slots=True)
class TableRewrite:
    """The writes that bring `epoch-table` up to date.

    A record of None deletes its key. `checkpoint` is None if the partition has no sealed decision yet.
    """

    records: dict[str, CallRecord | None]
    checkpoint: Checkpoint | None


@dataclass(frozen=True, slots=True)
class Recovered:
    """A partition's restored state. `rewrite` is None if `epoch-table` was up to date."""

    state: TaskState
    rewrite: TableRewrite | None


class GapError(LogError):
    """Inputs were deleted before they were decided. An operator may accept that."""


class Recovery:
    """Recovers one partition.

    - `group_offsets`: the consumer group's committed offsets, in INPUT_TOPICS order.
    - `group_seq`: the checkpoint seq in the metadata of those offsets. Legacy releases did not record it.
    - `store`: where closed calls are stored, or None to keep them in memory.
    - `trust_table=False` ignores the table's records, and `accept_gaps` tolerates inputs that were deleted before being
      decided. Both are for `epochfence repair`.

    In the methods below, `bounds` is the offset range of `decisions`, `last` the last sealed decision or its
    checkpoint, and `base` the checkpoint to roll forward from.
    """

    def __init__(
        self,
        number: int,
        history: PartitionHistory,
        facts: TopicFacts,
        configured: Parameters,
        decoders: tuple[EventDecoder, ...],
        outputs: OutputDecoder,
        group_offsets: tuple[int, ...],
        progress: Progress = lambda topic, done, total: None,
        *,
        believe_table: bool = True,
        accept_gaps: bool = False,
        stored: TableStore | None = None,
        named_seq: int | None = None,
    ) -> None:
        self._named_seq = named_seq
        self._is_torn = False
        """Whether `decisions` ends with void decisions."""
        self._believe_table = believe_table
        self._accept_gaps = accept_gaps
        self._number = number
        self._history = history
        self._facts = facts
        self._configured = configured
        self._decoders = decoders
        self._outputs = outputs
        self._group_offsets = group_offsets
        self._progress = progress
        self._table_topic = TableTopic(number, history, facts, outputs, progress)
        self._stored = stored

    def run(self) -> Recovered:
        """Restore the partition. Raises LogError if the log is inconsistent, ClusterError if it is unreachable."""
        bounds = self._history.bounds(self._facts.decisions_topic)
        last = self._last_sealed(bounds)
        if last is not None:
            self._refuse_newer_rules(last)
        self._refuse_lost_end(last)
        checkpoint = None if last is None else last.checkpoint
        if self._stored is None:
            recovered = self._from(bounds, checkpoint, self._table_topic.load(believe=self._believe_table))
        else:
            recovered = self._with_store(self._stored, bounds, checkpoint)
        decided_under = 0 if last is None else last.rules_version
        recovered.state.partition.rules_version = max(decided_under, self._configured.rules_version)
        return recovered

    def _from(self, bounds: Bounds, last: Checkpoint | None, table: Table) -> Recovered:
        if last is None:
            return self._first_start(bounds, table)
        self._refuse_lost_beginning(bounds)
        self._refuse_other_topics(last)
        self._refuse_missing_inputs([position.next_offset for position in last.inputs])
        return self._with_table(table, last, bounds)

    # ---- reading decisions -------------------------------------------------------------------------------------------

    def _last_sealed(self, bounds: Bounds) -> Decision | None:
        """Return the newest decision whose checkpoint seals a run.

        The search widens until it includes the previous checkpoint, because a run that does not continue it is void.
        """
        for start in further_back(bounds):
            seal: Seal[LogRecord] = Seal()
            last, runs, missing = None, 0, None
            for record in self._history.read(self._facts.decisions_topic, start, bounds.high_watermark):
                seen = self._readable(record, self._outputs.glance)
                if seal.take(record, seen.seq, seen.checkpoint):
                    last, runs, missing = record, runs + 1, missing or seal.missing
            if runs > 1 or start == bounds.earliest:
                if self._named_seq is None:
                    # With a group seq, `_require_last_decisions` detects this loss instead.
                    missing = missing or seal.cut_off
                if missing is not None:
                    raise self._gap(f"seq {missing} is missing")
                self._is_torn = bool(seal.unsealed or seal.take_void())
                return None if last is None else self._readable(last, self._outputs.decision)
        return None

    def _refuse_lost_end(self, last: Decision | None) -> None:
        """Raise LogError if the group's offsets refer to a later checkpoint than the last sealed one."""
        seq = 0 if last is None else last.seq
        if self._named_seq is not None and self._named_seq > seq:
            raise self._refusal(
                self._facts.decisions_topic,
                f"the last sealed decision has seq {seq}, and the group's offsets were committed after seq "
                f"{self._named_seq}: decisions were lost",
                _WAY_OUT,
            )

    def _refuse_lost_beginning(self, bounds: Bounds) -> None:
        """Raise LogError if `decisions` does not start at seq 1. Without a replay, nothing else would notice."""
        if bounds.earliest > 0:
            # The broker reports the oldest records as deleted, so a later seq is expected.
            return
        record = next(iter(self._history.read(self._facts.decisions_topic, 0, bounds.high_watermark)), None)
        if record is not None:
            first = self._readable(record, self._outputs.glance)
            if first.seq != 1:
                raise self._gap(f"seq {first.seq} is its first decision, at offset {record.offset}")

    def _gap(self, why: str) -> LogError:
        return self._refusal(self._facts.decisions_topic, why, "`epochfence audit verify` names every place")

    def _readable(self, record: LogRecord, decode: Callable[[bytes | None], Read]) -> Read:
        try:
            return decode(record.value)
        except DecodeError as error:
            raise self._no_decision(record.offset, error) from None

    def _no_decision(self, offset: int, why: object) -> LogError:
        return self._refusal(
            self._facts.decisions_topic,
            f"offset {offset} is no decision: {why}",
            "only the processor may write there, so take this right away from all other programs",
        )

    def _decisions_after(self, base: Checkpoint | None, bounds: Bounds) -> Iterator[list[LoggedDecision]] | None:
        """Return the sealed runs after `base` (all runs if `base` is None), or None if no run ends with `base`.

        Raises LogError if the decisions directly after `base` were deleted.
        """
        seq, first_seq = 0 if base is None else base.seq, None
        for start in [bounds.earliest] if base is None else further_back(bounds):
            runs, first_seq = self._sealed_from(start, bounds), None
            for run in runs:
                first, last = run[0].decision, run[-1].decision
                assert first is not None
                assert last is not None
                first_seq = first.seq if first_seq is None else first_seq
                if last.checkpoint == base:
                    # The iterator is now positioned just after `base`.
                    return runs
                if last.seq > seq:
                    break
            if first_seq is not None and first_seq <= seq:
                return None
        if first_seq != seq + 1:
            why = f"epoch-table ends at seq {seq}, and the decisions after it are gone: offsets begin at"
            raise self._refusal(self._facts.decisions_topic, f"{why} {bounds.earliest}", _WAY_OUT)
        return self._sealed_from(bounds.earliest, bounds)

    def _sealed_from(self, start: int, bounds: Bounds) -> Iterator[list[LoggedDecision]]:
        """Yield the sealed runs from offset `start`. The first one may be truncated."""
        topic, end = self._facts.decisions_topic, bounds.high_watermark
        count, next_count = 0, 0
        for run in DecisionReader(self._history, topic, self._outputs).runs(Bounds(start, end)):
            last = run.decisions[-1]
            if last.decision is None:
                raise self._no_decision(last.offset, last.wrong)
            if count >= next_count:
                self._progress(topic, last.offset - start, end - start)
                next_count = count + PROGRESS_EVERY
            count += len(run.decisions)
            if run.counts:
                yield run.decisions

    # ---- restoring from a local store --------------------------------------------------------------------------------

    def _with_store(self, stored: TableStore, bounds: Bounds, last: Checkpoint | None) -> Recovered:
        """Restore from the local store, refilling it if it is stale or invalid."""
        if last is None or not self._table_topic.is_complete(last):
            return self._in_memory_first(stored, bounds, last)
        table = self._table_topic.already_in(stored, last)
        if table is not None:
            try:
                return Recovered(self._from(bounds, last, table).state, None)
            except GapError:
                raise  # not a fault of the store
            except LogError as error:
                log.warning("the store is wrong and is filled again", partition=self._number, why=str(error))
        return self._from(bounds, last, self._table_topic.load_into(stored, last))

    def _in_memory_first(self, stored: TableStore, bounds: Bounds, last: Checkpoint | None) -> Recovered:
        """Restore in memory and then fill the store. Used when `epoch-table` itself is not up to date."""
        recovered = self._from(bounds, last, self._table_topic.load(believe=self._believe_table))
        state = recovered.state
        stored.clear()
        if last is not None:
            keep(stored, TableChanges(Table(last, state.partition.calls, state.stored).all_records(), []), last)
        state.partition.keep_closed_in(stored)
        state.stored = stored
        return recovered

    # ---- restoring from epoch-table ----------------------------------------------------------------------------------

    def _first_start(self, bounds: Bounds, table: Table) -> Recovered:
        """Restore a partition without sealed decisions, discarding any table rows from a torn first transaction."""
        stale = table.all_records()
        self._refuse_emptied(bounds, table.checkpoint, bool(stale))
        offsets = [0] * len(INPUT_TOPICS)
        self._refuse_missing_inputs(offsets)
        rewrite = TableRewrite(dict.fromkeys(stale), None) if stale or table.checkpoint else None
        return Recovered(TaskState(Partition(self._configured), RunningChain(), offsets), rewrite)

    def _refuse_emptied(self, bounds: Bounds, base: Checkpoint | None, has_records: bool) -> None:
        """Raise LogError if a partition without sealed decisions once had some.

        Table rows or committed offsets indicate a loss, unless a torn first transaction can explain them. Legacy
        offsets have no group seq, so for those it takes visible void decisions to assume a torn transaction.
        """
        decided, of_this_topic = max(self._group_offsets, default=0), True
        if base is not None:
            name, topic_id = self._facts.decisions_topic, self._facts.decisions_topic_id
            of_this_topic = base.topic_ids(name)[name] == topic_id
        traces = base is not None or has_records or decided > 0
        is_torn = self._is_torn or self._named_seq is not None
        if bounds.earliest == 0 and of_this_topic and (is_torn or not traces):
            return
        where = f"seq {base.seq}" if base is not None else "an unknown seq"
        raise self._refusal(
            self._facts.decisions_topic,
            f"it has no decision, but epoch-table ends at {where} and the group has decided up to offset {decided}: "
            "decisions were lost, or the topic was created again",
            _WAY_OUT,
        )

    def _with_table(self, table: Table, last: Checkpoint, bounds: Bounds) -> Recovered:
        base = table.checkpoint
        if base == last and self._believe_table:
            return Recovered(self._state(last, table), None)
        if base is not None and base.seq > last.seq and self._named_seq is None and not self._is_torn:
            # Legacy offsets have no group seq, so a table that is ahead is the only evidence of lost decisions.
            raise self._refusal(
                self._facts.decisions_topic,
                f"epoch-table ends at seq {base.seq}, and the last decision has seq {last.seq}, before offset "
                f"{bounds.high_watermark}: decisions were lost",
                _WAY_OUT,
            )
        missing = None if base is None or not self._believe_table else self._decisions_after(base, bounds)
        if base is not None and missing is not None:
            return self._rolled_forward(self._state(base, table), {}, missing, last)
        if base is not None:
            log.warning("the table is built again: no sealed decision has its checkpoint", partition=self._number)
        # Without a valid checkpoint the table's records are of unknown age, so all are discarded.
        cut = self._cut(bounds, last)
        if cut is not None and (missing := self._decisions_after(cut, bounds)) is not None:
            empty = self._state(cut, Table(cut, {}, MemoryTable()))
            return self._rolled_forward(empty, table.all_records(), missing, last, cut)
        state = TaskState(Partition(self._configured), RunningChain(START), [0] * len(INPUT_TOPICS))
        return self._rolled_forward(state, table.all_records(), self._decisions_after(None, bounds) or iter(()), last)

    def _cut(self, bounds: Bounds, last: Checkpoint) -> Checkpoint | None:
        """Return the oldest archive cut after which all decisions are still in the log."""
        first = next(self._history.read(self._facts.decisions_topic, *bounds), None) if bounds.earliest else None
        if first is None:
            return None
        lowest = self._readable(first, self._outputs.glance).seq - 1
        cuts = stated_cuts(self._history, self._facts, self._decoders[TIMEOUTS], self._outputs)
        return min((cut for cut in cuts if lowest <= cut.seq < last.seq), key=lambda cut: cut.seq, default=None)

    def _state(self, checkpoint: Checkpoint, table: Table) -> TaskState:
        parameters = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        partition = Partition(parameters, checkpoint.seq, checkpoint.stream_time_ms)
        partition.load(table.records.values())
        partition.keep_closed_in(table.stored)
        offsets = [position.next_offset for position in checkpoint.inputs]
        return TaskState(partition, RunningChain(checkpoint.chain), offsets, table.stored)

    def _rolled_forward(
        self,
        state: TaskState,
        stale: Mapping[str, CallRecord],
        runs: Iterator[list[LoggedDecision]],
        last: Checkpoint,
        cut: Checkpoint | None = None,
    ) -> Recovered:
        """Replay `runs` onto `state`. The `stale` table records are deleted unless the replay recreates them."""
        self._refuse_to_fold_without(state.next_offsets)
        refold = Refold(self._number, self._history, self._facts, self._decoders, self._outputs, state, last, cut)
        changed = refold.run(runs)
        if state.partition.seq != last.seq:
            raise self._gap(f"seq {state.partition.seq + 1} is missing before seq {last.seq}")
        rewrite: dict[str, CallRecord | None] = dict.fromkeys(stale)
        rewrite.update({call_id: state.partition.record(call_id) for call_id in changed})
        return Recovered(state, TableRewrite(rewrite, last))

    # ---- validation --------------------------------------------------------------------------------------------------

    def _refuse_newer_rules(self, last: Decision) -> None:
        if last.rules_version > RULES_VERSION:
            raise self._refusal(
                self._facts.decisions_topic,
                f"seq {last.seq} was decided under rules_version {last.rules_version}, and this version of epochfence "
                f"knows {RULES_VERSION}: a partition never goes back to older rules",
                "run the newer version, as the other slots do",
            )

    def _refuse_other_topics(self, checkpoint: Checkpoint) -> None:
        facts = self._facts
        if checkpoint.partition_count != facts.partition_count:
            raise self._refusal(
                facts.decisions_topic,
                f"the topics have {facts.partition_count} partitions, and had {checkpoint.partition_count} when their "
                "events were decided: calls now belong to other partitions",
                "a partition count must never change: copy the calls into new topics",
            )
        were = checkpoint.topic_ids(facts.decisions_topic)
        are = dict(zip(facts.input_topics, facts.input_topic_ids, strict=True))
        are[facts.decisions_topic] = facts.decisions_topic_id
        for topic, topic_id in are.items():
            if were.get(topic) != topic_id:
                raise self._refusal(
                    topic,
                    f"it is not the topic that was decided at seq {checkpoint.seq}: it has the id {topic_id}, and had "
                    f"{were.get(topic)}; it was deleted and created again",
                    _WAY_OUT,
                )

    def _refuse_missing_inputs(self, next_offsets: list[int]) -> None:
        for topic, next_offset in zip(self._facts.input_topics, next_offsets, strict=True):
            earliest, high_watermark = self._history.bounds(topic)
            if earliest > next_offset and not self._accept_gaps:
                raise self._refusal(
                    topic,
                    f"the records from offset {next_offset} to {earliest - 1} are gone and were never decided",
                    "`epochfence repair` shows the way out",
                    GapError,
                )
            if high_watermark < next_offset:
                raise self._refusal(
                    topic,
                    f"it ends at offset {high_watermark}, but events up to offset {next_offset} were decided: records "
                    "were lost",
                    _WAY_OUT,
                )

    def _refuse_to_fold_without(self, next_offsets: list[int]) -> None:
        for topic, next_offset in zip(self._facts.input_topics, next_offsets, strict=True):
            earliest = self._history.bounds(topic).earliest
            if earliest > next_offset:
                raise self._refusal(
                    topic,
                    f"epoch-table lacks the decisions about the records from offset {next_offset} on, and the records "
                    f"up to offset {earliest - 1} are gone: they cannot be folded again",
                    _WAY_OUT,
                )

    def _refusal(self, topic: str, why: str, way_out: str, kind: type[LogError] = LogError) -> LogError:
        return refusal(topic, self._number, why, way_out, kind)
