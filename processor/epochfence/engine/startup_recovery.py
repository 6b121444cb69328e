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
from epochfence.engine.closed_calls_on_disk import TableStore, write_to_store
from epochfence.engine.table_catch_up import TableReplayer
from epochfence.engine.table_topic import PROGRESS_EVERY, LoadedTable, ProgressCallback, TableTopic, startup_error
from epochfence.engine.task import TaskState
from epochfence.errors import LogError
from epochfence.log.archive_marks import TIMEOUTS_INDEX, read_cut_checkpoints
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory, TopicFacts, iter_search_starts
from epochfence.log.running_hash import INITIAL_CHAIN, RunningChain
from epochfence.logger import Logger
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

log = Logger()

_T = TypeVar("_T")

_RESTORE_HINT = "restore the topic from a copy, or begin with an empty log under another topic_prefix"


@dataclass(frozen=True, slots=True)
class TableRewrite:
    """The writes that bring `epoch-table` up to date."""

    records: dict[str, CallRecord | None]  # None deletes the key
    checkpoint: Checkpoint | None  # None if the partition has no sealed decision yet


@dataclass(frozen=True, slots=True)
class RecoveryResult:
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
        partition_id: int,
        history: PartitionHistory,
        topic_metadata: TopicFacts,
        parameters: Parameters,
        decoders: tuple[EventDecoder, ...],
        output_decoder: OutputDecoder,
        group_offsets: tuple[int, ...],
        on_progress: ProgressCallback = lambda topic, done, total: None,
        *,
        trust_table: bool = True,
        accept_gaps: bool = False,
        store: TableStore | None = None,
        group_seq: int | None = None,
    ) -> None:
        self._group_seq = group_seq
        self._has_torn_tail = False
        """Whether `decisions` ends with void decisions."""
        self._trust_table = trust_table
        self._accept_gaps = accept_gaps
        self._partition_id = partition_id
        self._history = history
        self._topic_metadata = topic_metadata
        self._decisions_topic = topic_metadata.decisions_topic
        self._parameters = parameters
        self._decoders = decoders
        self._output_decoder = output_decoder
        self._group_offsets = group_offsets
        self._on_progress = on_progress
        self._table_topic = TableTopic(partition_id, history, topic_metadata, output_decoder, on_progress)
        self._store = store

    def run(self) -> RecoveryResult:
        """Restore the partition. Raises LogError if the log is inconsistent, ClusterError if it is unreachable."""
        bounds = self._history.bounds(self._decisions_topic)
        last = self._find_last_sealed(bounds)
        if last is not None:
            self._require_known_rules(last)
        self._require_last_decisions(last)
        checkpoint = None if last is None else last.checkpoint
        if self._store is None:
            table = self._table_topic.load(trust_records=self._trust_table)
            recovered = self._validate_and_restore(bounds, checkpoint, table)
        else:
            recovered = self._restore_from_store(self._store, bounds, checkpoint)
        logged_rules_version = 0 if last is None else last.rules_version
        recovered.state.partition.rules_version = max(logged_rules_version, self._parameters.rules_version)
        return recovered

    def _validate_and_restore(self, bounds: Bounds, last: Checkpoint | None, table: LoadedTable) -> RecoveryResult:
        if last is None:
            return self._restore_empty(bounds, table)
        self._require_first_decision(bounds)
        self._require_same_topics(last)
        self._require_inputs([position.next_offset for position in last.inputs])
        return self._restore_from_table(table, last, bounds)

    # ---- reading decisions -------------------------------------------------------------------------------------------

    def _find_last_sealed(self, bounds: Bounds) -> Decision | None:
        """Return the newest decision whose checkpoint seals a run.

        The search widens until it includes the previous checkpoint, because a run that does not continue it is void.
        """
        for start in iter_search_starts(bounds):
            seal: Seal[LogRecord] = Seal()
            last_record, sealed_runs, missing_seq = None, 0, None
            for record in self._history.read(self._decisions_topic, start, bounds.high_watermark):
                preview = self._decode_or_raise(record, self._output_decoder.peek)
                if seal.add(record, preview.seq, preview.checkpoint):  # this decision seals a run
                    last_record, sealed_runs, missing_seq = record, sealed_runs + 1, missing_seq or seal.missing_seq
            if sealed_runs > 1 or start == bounds.earliest:
                if self._group_seq is None:
                    # With a group seq, `_require_last_decisions` detects this loss instead.
                    missing_seq = missing_seq or seal.cut_off_seq  # a gap that made all later runs void
                if missing_seq is not None:
                    raise self._decision_gap_error(f"seq {missing_seq} is missing")
                self._has_torn_tail = bool(seal.unsealed or seal.drain_void())
                if last_record is None:
                    return None
                return self._decode_or_raise(last_record, self._output_decoder.decode_decision)
        return None

    def _require_last_decisions(self, last: Decision | None) -> None:
        seq = 0 if last is None else last.seq
        if self._group_seq is not None and self._group_seq > seq:
            raise self._decisions_error(
                f"the last sealed decision has seq {seq}, and the group's offsets were committed after seq "
                f"{self._group_seq}: decisions were lost"
            )

    def _require_first_decision(self, bounds: Bounds) -> None:
        """Raise LogError if `decisions` does not start at seq 1. Without a replay, nothing else would notice."""
        if bounds.earliest > 0:
            # The broker reports the oldest records as deleted, so a later seq is expected.
            return
        record = next(iter(self._history.read(self._decisions_topic, 0, bounds.high_watermark)), None)
        if record is not None:
            first = self._decode_or_raise(record, self._output_decoder.peek)
            if first.seq != 1:
                raise self._decision_gap_error(f"seq {first.seq} is its first decision, at offset {record.offset}")

    def _decision_gap_error(self, reason: str) -> LogError:
        return self._decisions_error(reason, "`epochfence audit verify` names every place")

    def _decode_or_raise(self, record: LogRecord, decode: Callable[[bytes | None], _T]) -> _T:
        try:
            return decode(record.value)
        except DecodeError as error:
            raise self._invalid_decision_error(record.offset, error) from None

    def _invalid_decision_error(self, offset: int, reason: object) -> LogError:
        return self._decisions_error(
            f"offset {offset} is no decision: {reason}",
            "only the processor may write there, so take this right away from all other programs",
        )

    def _find_runs_after(self, base: Checkpoint | None, bounds: Bounds) -> Iterator[list[LoggedDecision]] | None:
        """Return the sealed runs after `base` (all runs if `base` is None), or None if no run ends with `base`.

        Raises LogError if the decisions directly after `base` were deleted.
        """
        base_seq = 0 if base is None else base.seq
        first_seq = None
        # Search backwards in growing windows, until one reaches back to `base_seq`.
        for start in [bounds.earliest] if base is None else iter_search_starts(bounds):
            runs, first_seq = self._read_sealed_runs(start, bounds), None
            for run in runs:
                first, last = run[0].decision, run[-1].decision
                assert first is not None
                assert last is not None
                first_seq = first.seq if first_seq is None else first_seq
                if last.checkpoint == base:
                    # The iterator is now positioned just after `base`.
                    return runs
                if last.seq > base_seq:
                    break
            if first_seq is not None and first_seq <= base_seq:
                return None
        if first_seq != base_seq + 1:
            reason = f"epoch-table ends at seq {base_seq}, and the decisions after it are gone: offsets begin at"
            raise self._decisions_error(f"{reason} {bounds.earliest}")
        return self._read_sealed_runs(bounds.earliest, bounds)

    def _read_sealed_runs(self, start: int, bounds: Bounds) -> Iterator[list[LoggedDecision]]:
        """Yield the sealed runs from offset `start`. The first one may be truncated."""
        topic, end = self._decisions_topic, bounds.high_watermark
        count, next_report_at = 0, 0
        for run in DecisionReader(self._history, topic, self._output_decoder).read_runs(Bounds(start, end)):
            last = run.decisions[-1]
            if last.decision is None:
                raise self._invalid_decision_error(last.offset, last.error)
            if count >= next_report_at:
                self._on_progress(topic, last.offset - start, end - start)
                next_report_at = count + PROGRESS_EVERY
            count += len(run.decisions)
            if run.is_sealed:
                yield run.decisions

    # ---- restoring from a local store --------------------------------------------------------------------------------

    def _restore_from_store(self, store: TableStore, bounds: Bounds, last: Checkpoint | None) -> RecoveryResult:
        """Restore from the local store, refilling it if it is stale or invalid."""
        if last is None or not self._table_topic.is_up_to_date(last):
            return self._restore_then_fill_store(store, bounds, last)
        table = self._table_topic.load_from_store(store, last)
        if table is not None:
            try:
                return RecoveryResult(self._validate_and_restore(bounds, last, table).state, rewrite=None)
            except GapError:
                raise  # not a fault of the store
            except LogError as error:
                log.warning("the store is wrong and is filled again", partition=self._partition_id, why=str(error))
        return self._validate_and_restore(bounds, last, self._table_topic.fill_store(store, last))

    def _restore_then_fill_store(self, store: TableStore, bounds: Bounds, last: Checkpoint | None) -> RecoveryResult:
        recovered = self._validate_and_restore(bounds, last, self._table_topic.load(trust_records=self._trust_table))
        state = recovered.state
        store.clear()
        if last is not None:
            records = LoadedTable(last, state.partition.calls, state.store).collect_records()
            write_to_store(store, TableChanges(records, []), last)
        state.partition.attach_closed_store(store)
        state.store = store
        return recovered

    # ---- restoring from epoch-table ----------------------------------------------------------------------------------

    def _restore_empty(self, bounds: Bounds, table: LoadedTable) -> RecoveryResult:
        """Restore a partition without sealed decisions, discarding any table rows from a torn first transaction."""
        stale = table.collect_records()
        self._require_never_decided(bounds, table.checkpoint, has_records=bool(stale))
        offsets = [0] * len(INPUT_TOPICS)
        self._require_inputs(offsets)
        rewrite = TableRewrite(dict.fromkeys(stale), checkpoint=None) if stale or table.checkpoint else None
        return RecoveryResult(TaskState(Partition(self._parameters), RunningChain(), offsets), rewrite)

    def _require_never_decided(self, bounds: Bounds, base: Checkpoint | None, has_records: bool) -> None:
        """Raise LogError if a partition without sealed decisions once had some.

        Table rows or committed offsets indicate a loss, unless a torn first transaction can explain them. Legacy
        offsets have no group seq, so for those it takes visible void decisions to assume a torn transaction.
        """
        max_offset = max(self._group_offsets, default=0)
        is_same_topic = True
        if base is not None:
            name, topic_id = self._decisions_topic, self._topic_metadata.decisions_topic_id
            is_same_topic = base.topic_ids(name)[name] == topic_id
        has_prior_state = base is not None or has_records or max_offset > 0
        may_be_torn = self._has_torn_tail or self._group_seq is not None
        if bounds.earliest == 0 and is_same_topic and (may_be_torn or not has_prior_state):
            return
        table_end = f"seq {base.seq}" if base is not None else "an unknown seq"
        raise self._decisions_error(
            f"it has no decision, but epoch-table ends at {table_end} and the group has decided up to offset "
            f"{max_offset}: decisions were lost, or the topic was created again"
        )

    def _restore_from_table(self, table: LoadedTable, last: Checkpoint, bounds: Bounds) -> RecoveryResult:
        base = table.checkpoint
        if base == last and self._trust_table:
            return RecoveryResult(self._build_state(last, table), rewrite=None)
        if base is not None and base.seq > last.seq and self._group_seq is None and not self._has_torn_tail:
            # Legacy offsets have no group seq, so a table that is ahead is the only evidence of lost decisions.
            raise self._decisions_error(
                f"epoch-table ends at seq {base.seq}, and the last decision has seq {last.seq}, before offset "
                f"{bounds.high_watermark}: decisions were lost"
            )
        runs = None if base is None or not self._trust_table else self._find_runs_after(base, bounds)
        if base is not None and runs is not None:
            return self._roll_forward(self._build_state(base, table), stale={}, runs=runs, last=last)
        if base is not None:
            log.warning("the table is built again: no sealed decision has its checkpoint", partition=self._partition_id)
        # Without a valid checkpoint the table's records are of unknown age, so all are discarded.
        cut = self._find_archive_cut(bounds, last)
        if cut is not None and (runs := self._find_runs_after(cut, bounds)) is not None:
            state_at_cut = self._build_state(cut, LoadedTable(cut, {}, MemoryTable()))
            return self._roll_forward(state_at_cut, table.collect_records(), runs, last, cut)
        state = TaskState(Partition(self._parameters), RunningChain(INITIAL_CHAIN), [0] * len(INPUT_TOPICS))
        return self._roll_forward(state, table.collect_records(), self._find_runs_after(None, bounds) or iter(()), last)

    def _find_archive_cut(self, bounds: Bounds, last: Checkpoint) -> Checkpoint | None:
        """Return the oldest archive cut after which all decisions are still in the log."""
        if bounds.earliest == 0:
            return None
        first = next(self._history.read(self._decisions_topic, *bounds), None)
        if first is None:
            return None
        min_seq = self._decode_or_raise(first, self._output_decoder.peek).seq - 1
        decode_timeout = self._decoders[TIMEOUTS_INDEX]
        cuts = read_cut_checkpoints(self._history, self._topic_metadata, decode_timeout, self._output_decoder)
        return min((cut for cut in cuts if min_seq <= cut.seq < last.seq), key=lambda cut: cut.seq, default=None)

    def _build_state(self, checkpoint: Checkpoint, table: LoadedTable) -> TaskState:
        parameters = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        partition = Partition(parameters, checkpoint.seq, checkpoint.stream_time_ms)
        partition.load(table.open_records.values())
        partition.attach_closed_store(table.store)
        offsets = [position.next_offset for position in checkpoint.inputs]
        return TaskState(partition, RunningChain(checkpoint.chain), offsets, table.store)

    def _roll_forward(
        self,
        state: TaskState,
        stale: Mapping[str, CallRecord],
        runs: Iterator[list[LoggedDecision]],
        last: Checkpoint,
        cut: Checkpoint | None = None,
    ) -> RecoveryResult:
        """Replay `runs` onto `state`. The `stale` table records are deleted unless the replay recreates them."""
        self._require_replay_inputs(state.next_offsets)
        replayer = TableReplayer(
            self._partition_id,
            self._history,
            self._topic_metadata,
            self._decoders,
            self._output_decoder,
            state,
            last,
            cut,
        )
        changed = replayer.run(runs)
        if state.partition.seq != last.seq:
            raise self._decision_gap_error(f"seq {state.partition.seq + 1} is missing before seq {last.seq}")
        rewrite: dict[str, CallRecord | None] = dict.fromkeys(stale)
        rewrite.update({call_id: state.partition.get_record(call_id) for call_id in changed})
        return RecoveryResult(state, TableRewrite(rewrite, last))

    # ---- validation --------------------------------------------------------------------------------------------------

    def _require_known_rules(self, last: Decision) -> None:
        if last.rules_version > RULES_VERSION:
            raise self._decisions_error(
                f"seq {last.seq} was decided under rules_version {last.rules_version}, and this version of epochfence "
                f"knows {RULES_VERSION}: a partition never goes back to older rules",
                "run the newer version, as the other slots do",
            )

    def _require_same_topics(self, checkpoint: Checkpoint) -> None:
        topic_metadata = self._topic_metadata
        if checkpoint.partition_count != topic_metadata.partition_count:
            raise self._decisions_error(
                f"the topics have {topic_metadata.partition_count} partitions, and had {checkpoint.partition_count} "
                "when their events were decided: calls now belong to other partitions",
                "a partition count must never change: copy the calls into new topics",
            )
        expected_ids = checkpoint.topic_ids(topic_metadata.decisions_topic)
        actual_ids = dict(zip(topic_metadata.input_topics, topic_metadata.input_topic_ids, strict=True))
        actual_ids[topic_metadata.decisions_topic] = topic_metadata.decisions_topic_id
        for topic, topic_id in actual_ids.items():
            if expected_ids.get(topic) != topic_id:
                raise self._startup_error(
                    topic,
                    f"it is not the topic that was decided at seq {checkpoint.seq}: it has the id {topic_id}, and had "
                    f"{expected_ids.get(topic)}; it was deleted and created again",
                    _RESTORE_HINT,
                )

    def _require_inputs(self, next_offsets: list[int]) -> None:
        for topic, next_offset in zip(self._topic_metadata.input_topics, next_offsets, strict=True):
            earliest, high_watermark = self._history.bounds(topic)
            if earliest > next_offset and not self._accept_gaps:
                raise self._startup_error(
                    topic,
                    f"the records from offset {next_offset} to {earliest - 1} are gone and were never decided",
                    "`epochfence repair` shows the way out",
                    GapError,
                )
            if high_watermark < next_offset:
                raise self._startup_error(
                    topic,
                    f"it ends at offset {high_watermark}, but events up to offset {next_offset} were decided: records "
                    "were lost",
                    _RESTORE_HINT,
                )

    def _require_replay_inputs(self, next_offsets: list[int]) -> None:
        for topic, next_offset in zip(self._topic_metadata.input_topics, next_offsets, strict=True):
            earliest = self._history.bounds(topic).earliest
            if earliest > next_offset:
                raise self._startup_error(
                    topic,
                    f"epoch-table lacks the decisions about the records from offset {next_offset} on, and the records "
                    f"up to offset {earliest - 1} are gone: they cannot be folded again",
                    _RESTORE_HINT,
                )

    def _decisions_error(self, reason: str, hint: str = _RESTORE_HINT) -> LogError:
        return self._startup_error(self._decisions_topic, reason, hint)

    def _startup_error(self, topic: str, reason: str, hint: str, error_type: type[LogError] = LogError) -> LogError:
        return startup_error(topic, self._partition_id, reason, hint, error_type)
