"""Restore a partition's state at startup, or raise LogError if records were lost. Writes to no topic.

The `decisions` topic is the source of truth, and `seq` numbers its records from 1. Replaying all of them would be slow,
so the `epoch-table` topic caches the state of each call. A write to either topic ends with a *checkpoint*: the seq,
input offsets and hash reached so far. After a crash, `decisions` may be at seq 1000 and the table at seq 900.
`Recovery.run` then works as follows:

1. `DecisionsTopic.scan_tail` finds the checkpoint to resume from, at seq 1000.
2. The table is loaded from its topic or from local disk (`_restore_from_disk`), unless a standby has it already.
3. `_validate_and_restore` checks for lost records and recreated topics. Clients may have acted on a lost decision,
   so deciding its input again would be unsafe.
4. `_advance_table` replays 901 to 1000, and returns the state and the table rows that the caller must write. If the
   table has lost rows (protocol/table_checksum.py), it replays all decisions instead.

Not every inconsistency is a loss. A delayed commit or abort request can leave a Kafka transaction *torn*, only partly
visible. Readers ignore a transaction's decisions (a *run*) until a valid checkpoint *seals* them, so the inputs of a
torn one are safely decided again.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from epochfence.engine.closed_calls_in_memory import MemoryCallStore
from epochfence.engine.closed_calls_on_disk import TableStore, iter_table_records, write_to_store
from epochfence.engine.decisions_topic import RESTORE_HINT, DecisionsTopic
from epochfence.engine.table_catch_up import TableReplayer
from epochfence.engine.table_topic import LoadedTable, ProgressCallback, TableTopic, startup_error
from epochfence.engine.task import TaskState
from epochfence.errors import LogError
from epochfence.log.archive_marks import TIMEOUTS_INDEX, read_cut_checkpoints
from epochfence.log.interface import Bounds, PartitionHistory, TopicLayout
from epochfence.log.replay.sealed_runs import LoggedDecision
from epochfence.log.running_hash import INITIAL_CHAIN, RunningChain
from epochfence.logger import Logger
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.partition import Partition, TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.protocol.table_checksum import (
    EMPTY_TABLE,
    Completeness,
    TableChecksum,
    describe_difference,
    judge_table,
)
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.text.formatting import pluralize
from epochfence.wire.codec import EventDecoder, OutputDecoder
from epochfence.wire.schemas import INPUT_TOPICS

log = Logger()


@dataclass(frozen=True, slots=True)
class TableRewrite:
    """The writes that bring `epoch-table` up to date."""

    records: dict[str, CallRecord | None]  # None deletes the key
    checkpoint: Checkpoint | None  # None if the partition has no sealed decision yet
    checksum: TableChecksum | None = None  # of the whole table after these writes


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """A partition's restored state. `rewrite` is None if `epoch-table` was up to date."""

    state: TaskState
    rewrite: TableRewrite | None
    was_table_incomplete: bool = False
    had_no_checkpoint: bool = False
    """The table was emptied, or had not been written yet."""


class UnusableCopyError(LogError):
    """A standby's copy cannot replace a load of the table."""


class GapError(LogError):
    """Inputs were deleted before they were decided. An operator may accept that."""


class Recovery:
    """Recovers one partition.

    - `group_offsets`: the consumer group's committed offsets, in INPUT_TOPICS order.
    - `group_seq`: the seq that was already sealed when those offsets were committed, from their metadata. Kafka stores
      it outside `decisions`, so it reveals a loss there. None if there are no offsets, or a legacy release wrote them.
    - `store`: the table's copy on local disk, which also serves closed calls. None keeps them in memory.
    - `promoted`: the whole table as a standby has read it. If it would have to be rebuilt or loaded after all, which
      can take minutes, `run` raises UnusableCopyError.
    - `trust_table=False` ignores the table's records, and `accept_gaps` tolerates inputs that were deleted before being
      decided. Both are for `epochfence repair`.

    Throughout, `bounds` is the offset range of `decisions`.
    """

    def __init__(
        self,
        partition_id: int,
        history: PartitionHistory,
        topic_metadata: TopicLayout,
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
        promoted: LoadedTable | None = None,
    ) -> None:
        self._partition_id = partition_id
        self._history = history
        self._topic_metadata = topic_metadata
        self._decisions_topic = topic_metadata.decisions_topic
        self._parameters = parameters
        self._decoders = decoders
        self._output_decoder = output_decoder
        self._decisions = DecisionsTopic(partition_id, history, self._decisions_topic, output_decoder, on_progress)
        self._table_topic = TableTopic(partition_id, history, topic_metadata, output_decoder, on_progress)
        self._store = store
        self._promoted = promoted
        self._trust_table = trust_table
        self._accept_gaps = accept_gaps

        # The evidence that tells lost decisions from a torn transaction.
        self._group_offsets = group_offsets
        self._group_seq = group_seq
        self._has_torn_tail = False

    def run(self) -> RecoveryResult:
        """Restore the partition. Raises LogError if the log is inconsistent, ClusterError if it is unreachable."""
        bounds = self._history.bounds(self._decisions_topic)
        # A gap at the very end is a torn transaction or a loss. Without a group seq to tell which, assume a loss.
        tail = self._decisions.scan_tail(bounds, allow_trailing_gap=self._group_seq is not None)
        self._has_torn_tail = tail.has_unsealed
        last_sealed = tail.last_sealed
        if last_sealed is not None:
            self._require_known_rules(last_sealed)
        self._require_no_lost_tail(last_sealed)
        target = None if last_sealed is None else last_sealed.checkpoint
        if self._promoted is not None:
            recovered = self._restore_promoted(self._promoted, bounds, target)
        elif self._store is None:
            table = self._table_topic.load(trust_records=self._trust_table)
            recovered = self._validate_and_restore(bounds, target, table)
        else:
            recovered = self._restore_from_disk(self._store, bounds, target)
        logged_rules_version = 0 if last_sealed is None else last_sealed.rules_version
        recovered.state.partition.rules_version = max(logged_rules_version, self._parameters.rules_version)
        return recovered

    def _validate_and_restore(self, bounds: Bounds, target: Checkpoint | None, table: LoadedTable) -> RecoveryResult:
        """Restore the state at `target`, the last sealed checkpoint, which is None if nothing was sealed yet."""
        if target is None:
            return self._restore_empty(bounds, table)
        self._decisions.require_no_lost_start(bounds)
        self._require_same_topics(target)
        self._require_inputs([position.next_offset for position in target.inputs])
        return self._advance_table(table, target, bounds)

    def _restore_promoted(self, table: LoadedTable, bounds: Bounds, target: Checkpoint | None) -> RecoveryResult:
        if self._store is not None and target is None:
            return self._restore_then_fill_store(self._store, bounds, target)
        if self._store is not None and table.checkpoint != target:
            raise UnusableCopyError("epoch-table needs a replay, and a store on disk must not get ahead of it")
        return self._validate_and_restore(bounds, target, table)

    def _restore_from_disk(self, store: TableStore, bounds: Bounds, target: Checkpoint | None) -> RecoveryResult:
        """Restore with the table's copy on local disk, which saves reading most of `epoch-table`.

        The copy is used only if `epoch-table` needs no replay. If it is too old, invalid or incomplete, it is refilled.
        """
        table_checkpoint, written = (None, None) if target is None else self._table_topic.read_last_checkpoint()
        if target is not None and table_checkpoint is None and (rescued := self._rescue_table(store, bounds, target)):
            return rescued
        if target is None or table_checkpoint != target:
            return self._restore_then_fill_store(store, bounds, target)
        if written is None and self._should_rebuild_unchecked_table(target, bounds):
            return self._restore_then_fill_store(store, bounds, target)
        table = self._table_topic.load_from_store(store, target)
        if table is not None:
            try:
                state = self._validate_and_restore(bounds, target, table).state
                if judge_table(state.partition.checksum, written) is not Completeness.INCOMPLETE:
                    return RecoveryResult(state, rewrite=None)  # only the disk copy can have been behind
                reason = describe_difference(state.partition.checksum, written)
            except GapError:
                raise  # not a fault of the store
            except LogError as error:
                reason = str(error)
            log.warning("the store is wrong and is filled again", partition=self._partition_id, why=reason)
        table = self._table_topic.fill_store(store, target)
        if judge_table(table.checksum, written) is Completeness.INCOMPLETE:
            store.clear()  # or a worker of release 0.8.0 would trust it
            return self._restore_then_fill_store(store, bounds, target)
        return self._validate_and_restore(bounds, target, table)

    def _rescue_table(self, store: TableStore, bounds: Bounds, target: Checkpoint) -> RecoveryResult | None:
        """Take the rows of a topic without a checkpoint from a current store, if they cannot be rebuilt."""
        saved = store.read_saved_checksum()
        if saved is None or self.can_rebuild(target, bounds):
            return None
        table = self._table_topic.load_from_store(store, target)
        if table is None or table.checkpoint != target:
            return None
        records = {record.call_id: record for record in iter_table_records(table.open_records, store)}
        if TableChecksum(len(records), sum(record.seq for record in records.values())) != saved:
            return None
        state = self._validate_and_restore(bounds, target, table).state
        log.warning("epoch-table has no checkpoint: writing it from the store", partition=self._partition_id)
        rewrite: dict[str, CallRecord | None] = dict.fromkeys(
            self._table_topic.load(trust_records=True).collect_records()
        )
        rewrite.update(records)
        return RecoveryResult(state, TableRewrite(rewrite, target, saved), was_table_incomplete=True)

    def _restore_then_fill_store(self, store: TableStore, bounds: Bounds, target: Checkpoint | None) -> RecoveryResult:
        recovered = self._validate_and_restore(bounds, target, self._table_topic.load(trust_records=self._trust_table))
        state = recovered.state
        store.clear()
        if target is not None:
            records = LoadedTable(target, state.partition.calls, state.store).collect_records()
            write_to_store(store, TableChanges(records, []), target, state.partition.checksum)
        state.partition.attach_closed_store(store)
        state.store = store
        return recovered

    def _restore_empty(self, bounds: Bounds, table: LoadedTable) -> RecoveryResult:
        """Restore a partition without sealed decisions, discarding any table rows from a torn first transaction."""
        stale = table.collect_records()
        self._require_never_decided(bounds, table.checkpoint, has_records=bool(stale))
        offsets = [0] * len(INPUT_TOPICS)
        self._require_inputs(offsets)
        rewrite = TableRewrite(dict.fromkeys(stale), checkpoint=None) if stale or table.checkpoint else None
        return RecoveryResult(TaskState(Partition(self._parameters), RunningChain(), offsets), rewrite)

    def _require_never_decided(self, bounds: Bounds, table_checkpoint: Checkpoint | None, has_records: bool) -> None:
        """Raise LogError unless a partition without sealed decisions is really new.

        Its `decisions` topic must be neither truncated nor recreated. Table rows or committed offsets suggest that it
        once had decisions, but a torn first transaction can also leave those behind.
        """
        max_offset = max(self._group_offsets, default=0)
        is_same_topic = True
        if table_checkpoint is not None:
            name, topic_id = self._decisions_topic, self._topic_metadata.decisions_topic_id
            is_same_topic = table_checkpoint.topic_ids(name)[name] == topic_id
        has_prior_state = table_checkpoint is not None or has_records or max_offset > 0
        may_be_torn = self._can_assume_no_loss()  # then a torn first transaction explains any prior state
        if bounds.earliest == 0 and is_same_topic and (may_be_torn or not has_prior_state):
            return
        table_end = f"seq {table_checkpoint.seq}" if table_checkpoint is not None else "an unknown seq"
        raise self._decisions.build_error(
            f"it has no decision, but epoch-table ends at {table_end} and the group has decided up to offset "
            f"{max_offset}: decisions were lost, or the topic was created again"
        )

    def _can_assume_no_loss(self) -> bool:
        """Whether a table or offsets ahead of `decisions` can be put down to a torn transaction rather than a loss.

        With a group seq, `_require_no_lost_tail` has already ruled out a loss. Without one, assume a loss unless
        part of the torn transaction is visible.
        """
        return self._has_torn_tail or self._group_seq is not None

    def _advance_table(self, table: LoadedTable, target: Checkpoint, bounds: Bounds) -> RecoveryResult:
        """Bring the table to `target`, depending on the table's own checkpoint.

        - Any, but rows were lost: rebuild the table.
        - Equal to `target`: use the table as it is.
        - Behind: replay the decisions in between.
        - Ahead: rebuild the table if a torn transaction explains that. Otherwise decisions were lost.
        - Missing, or not in `decisions`: rebuild the table, since there is no known point to replay from.
        """
        table_checkpoint = table.checkpoint
        if table_checkpoint is None:
            return replace(self._rebuild_table(table, target, bounds), had_no_checkpoint=True)
        if table_checkpoint.seq > target.seq and not self._can_assume_no_loss():
            raise self._decisions.build_error(
                f"epoch-table ends at seq {table_checkpoint.seq}, and the last decision has seq {target.seq}, before "
                f"offset {bounds.high_watermark}: decisions were lost"
            )
        if self._trust_table and (loss := self._find_lost_rows(table, target, bounds)) is not None:
            return self._rebuild_incomplete_table(table, target, bounds, loss)
        if table_checkpoint == target and self._trust_table:
            return RecoveryResult(self._build_state(target, table), rewrite=None)
        runs = self._decisions.find_runs_after(table_checkpoint, bounds) if self._trust_table else None
        if runs is not None:
            return self._roll_forward(self._build_state(table_checkpoint, table), stale={}, runs=runs, target=target)
        log.warning("no sealed decision has the table's checkpoint: replaying", partition=self._partition_id)
        return self._rebuild_table(table, target, bounds)

    def _find_lost_rows(self, table: LoadedTable, target: Checkpoint, bounds: Bounds) -> str | None:
        """Return why the table cannot be trusted to have all its rows, or None."""
        completeness = judge_table(table.checksum, table.written_checksum)
        if completeness is Completeness.INCOMPLETE:
            return describe_difference(table.checksum, table.written_checksum)
        if completeness is Completeness.UNKNOWN and self._should_rebuild_unchecked_table(target, bounds):
            return "its oldest records were deleted"
        return None

    def _should_rebuild_unchecked_table(self, target: Checkpoint, bounds: Bounds) -> bool:
        """Judge a table without a checksum by its first offset, which Kafka's compaction does not move.

        The table may have been rebuilt since that offset moved. So this is no reason to refuse it.
        """
        if self._history.bounds(self._topic_metadata.table_topic).earliest == 0:
            return False
        if self.can_rebuild(target, bounds):
            return True
        log.warning(
            "records of epoch-table were deleted, and an earlier release wrote it, so it may lack calls. It is used as "
            "it is, because the log no longer has the records for a rebuild",
            partition=self._partition_id,
        )
        return False

    def find_last_checkpoint(self, bounds: Bounds) -> Checkpoint | None:
        """Return the last sealed checkpoint, for a caller that only examines the log."""
        last_sealed = self._decisions.scan_tail(bounds, allow_trailing_gap=True).last_sealed
        return None if last_sealed is None else last_sealed.checkpoint

    def can_rebuild(self, target: Checkpoint, bounds: Bounds) -> bool:
        """Whether the topics begin early enough for a rebuild. Only the replay itself finds a gap further on."""
        cut = self._find_archive_cut(bounds, target)
        if cut is None and bounds.earliest > 0:
            return False
        starts = [0] * len(INPUT_TOPICS) if cut is None else [position.next_offset for position in cut.inputs]
        inputs = zip(self._topic_metadata.input_topics, starts, strict=True)
        return all(self._history.bounds(topic).earliest <= start for topic, start in inputs)

    def _rebuild_incomplete_table(
        self, table: LoadedTable, target: Checkpoint, bounds: Bounds, loss: str
    ) -> RecoveryResult:
        if table is self._promoted:
            raise UnusableCopyError(f"it is incomplete: {loss}")
        log.warning("the table is incomplete: replaying", partition=self._partition_id, why=loss)
        try:
            return replace(self._rebuild_table(table, target, bounds), was_table_incomplete=True)
        except LogError as error:
            location = f"{self._topic_metadata.table_topic}[{self._partition_id}]"
            raise LogError(f"{location} is incomplete: {loss}. It cannot be rebuilt: {error}") from None

    def _rebuild_table(self, table: LoadedTable, target: Checkpoint, bounds: Bounds) -> RecoveryResult:
        """Discard the table's records and replay the log.

        Archiving deletes the oldest decisions and records the checkpoint where it stopped, the *cut*. The replay starts
        there if there is one, and otherwise at seq 1.
        """
        if table is self._promoted:
            raise UnusableCopyError("epoch-table has no sealed checkpoint")
        cut = self._find_archive_cut(bounds, target)
        if cut is not None and (runs := self._decisions.find_runs_after(cut, bounds)) is not None:
            state_at_cut = self._build_state(cut, LoadedTable(cut, {}, MemoryCallStore(), EMPTY_TABLE))
            return self._roll_forward(state_at_cut, table.collect_records(), runs, target, cut)
        state = TaskState(Partition(self._parameters), RunningChain(INITIAL_CHAIN), [0] * len(INPUT_TOPICS))
        stale = table.collect_records()
        return self._roll_forward(state, stale, self._decisions.find_runs_after(None, bounds) or iter(()), target)

    def _find_archive_cut(self, bounds: Bounds, target: Checkpoint) -> Checkpoint | None:
        """Return the oldest archive cut after which all decisions are still in the log."""
        if bounds.earliest == 0:
            return None
        first = next(self._history.read(self._decisions_topic, *bounds), None)
        if first is None:
            return None
        min_seq = self._decisions.peek_seq(first) - 1
        decode_timeout = self._decoders[TIMEOUTS_INDEX]  # archiving records its cuts in the timeouts topic
        cuts = read_cut_checkpoints(self._history, self._topic_metadata, decode_timeout, self._output_decoder)
        return min((cut for cut in cuts if min_seq <= cut.seq < target.seq), key=lambda cut: cut.seq, default=None)

    def _build_state(self, checkpoint: Checkpoint, table: LoadedTable) -> TaskState:
        parameters = Parameters(checkpoint.retention_ms, checkpoint.max_body_bytes)
        partition = Partition(parameters, checkpoint.seq, checkpoint.stream_time_ms)
        partition.load(table.open_records.values())
        partition.set_checksum(table.checksum)
        partition.attach_closed_store(table.store)
        offsets = [position.next_offset for position in checkpoint.inputs]
        return TaskState(partition, RunningChain(checkpoint.chain), offsets, table.store)

    def _roll_forward(
        self,
        state: TaskState,
        stale: Mapping[str, CallRecord],
        runs: Iterator[list[LoggedDecision]],
        target: Checkpoint,
        cut: Checkpoint | None = None,
    ) -> RecoveryResult:
        """Advance `state` by deciding the inputs of `runs` again, and verify the results against the logged decisions.

        The `stale` table records are deleted unless the replay recreates them.
        """
        self._require_replay_inputs(state.next_offsets)
        replayer = TableReplayer(
            self._partition_id,
            self._history,
            self._topic_metadata,
            self._decoders,
            self._output_decoder,
            state,
            target,
            cut,
        )
        changed = replayer.run(runs)
        if state.partition.seq != target.seq:
            raise self._decisions.build_gap_error(f"seq {state.partition.seq + 1} is missing before seq {target.seq}")
        rewrite: dict[str, CallRecord | None] = dict.fromkeys(stale)
        rewrite.update({call_id: state.partition.get_record(call_id) for call_id in changed})
        return RecoveryResult(state, TableRewrite(rewrite, target, state.partition.checksum))

    # ---- validation --------------------------------------------------------------------------------------------------

    def _require_known_rules(self, last: Decision) -> None:
        if last.rules_version > RULES_VERSION:
            raise self._decisions.build_error(
                f"seq {last.seq} was decided under rules_version {last.rules_version}, and this version of epochfence "
                f"knows {RULES_VERSION}: a partition never goes back to older rules",
                "run the newer version, as the other slots do",
            )

    def _require_no_lost_tail(self, last_sealed: Decision | None) -> None:
        seq = 0 if last_sealed is None else last_sealed.seq
        if self._group_seq is not None and self._group_seq > seq:
            raise self._decisions.build_error(
                f"the last sealed decision has seq {seq}, and the group's offsets were committed after seq "
                f"{self._group_seq}: decisions were lost"
            )

    def _require_same_topics(self, checkpoint: Checkpoint) -> None:
        topic_metadata = self._topic_metadata
        if checkpoint.partition_count != topic_metadata.partition_count:
            raise self._decisions.build_error(
                f"the topics have {pluralize(topic_metadata.partition_count, 'partition')}, "
                f"and had {checkpoint.partition_count} "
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
                )

    def _require_inputs(self, next_offsets: list[int]) -> None:
        for topic, next_offset in zip(self._topic_metadata.input_topics, next_offsets, strict=True):
            earliest, high_watermark = self._history.bounds(topic)
            if earliest > next_offset and not self._accept_gaps:
                raise self._startup_error(
                    topic,
                    f"the records from offset {next_offset} to {earliest - 1} are gone and were never decided",
                    "run `epochfence repair` to see how to recover",
                    GapError,
                )
            if high_watermark < next_offset:
                raise self._startup_error(
                    topic,
                    f"it ends at offset {high_watermark}, but events up to offset {next_offset} were decided: records "
                    "were lost",
                )

    def _require_replay_inputs(self, next_offsets: list[int]) -> None:
        for topic, next_offset in zip(self._topic_metadata.input_topics, next_offsets, strict=True):
            earliest = self._history.bounds(topic).earliest
            if earliest > next_offset:
                raise self._startup_error(
                    topic,
                    f"epoch-table lacks the decisions about the records from offset {next_offset} on, and the records "
                    f"up to offset {earliest - 1} are gone: they cannot be folded again",
                )

    def _startup_error(
        self, topic: str, reason: str, hint: str = RESTORE_HINT, error_type: type[LogError] = LogError
    ) -> LogError:
        return startup_error(topic, self._partition_id, reason, hint, error_type)
