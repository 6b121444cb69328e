"""One partition of a `MemoryCluster`: its log, the production `PartitionTask`, and a watchdog.

The cluster calls `append` for each input event and then `decide`, which stands in for one Kafka transaction of the
processor. The watchdog produces Timeout events for calls that are still open `grace_ms` after their deadline.
"""

from collections.abc import Iterable
from concurrent.futures import Future

from epochfence.engine import snapshots
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.engine.watchdog import Watchdog, build_watchdog_timeout
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import Bounds, TopicLayout
from epochfence.log.memory import MemoryLog
from epochfence.log.running_hash import INITIAL_CHAIN, RunningChain
from epochfence.log.snapshots import OpenWork, fetch_snapshot_work, find_newest_snapshot
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event, Timeout
from epochfence.protocol.ledgers import is_ledger_key
from epochfence.protocol.partition import Partition
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import NoLookup, OutputDecoder, build_event_decoders, encode_event
from epochfence.wire.schemas import INPUT_TOPICS

_DECIDE_BATCH_SIZE = 1_000


class MemoryPartition:
    """Partition `index` of every topic. `grace_ms=None` disables the watchdog."""

    def __init__(
        self,
        index: int,
        topic_metadata: TopicLayout,
        parameters: Parameters,
        grace_ms: int | None,
        snapshot_interval: int = snapshots.SNAPSHOT_INTERVAL,
    ) -> None:
        self.index = index
        self.log = MemoryLog(topic_metadata)
        self.decisions: list[CommittedDecision] = []
        self._topic_metadata = topic_metadata
        self._records: dict[str, CallRecord] = {}
        state = TaskState(Partition(parameters), RunningChain(INITIAL_CHAIN), [0] * len(INPUT_TOPICS))
        snapshot_writer = snapshots.SnapshotWriter(self._restore_snapshot_entries, snapshot_interval)
        decoders = build_event_decoders(NoLookup())
        self._task = PartitionTask(index, topic_metadata, parameters, decoders, state, snapshots=snapshot_writer)
        self._watchdog = None if grace_ms is None else Watchdog(grace_ms, records=(), now_s=0.0)
        self._decoder = OutputDecoder(NoLookup())

    def _restore_snapshot_entries(
        self, lost_entries: list[snapshots.CallToRestore], until_seq: int
    ) -> Future[snapshots.EntriesByIncarnation]:
        topic = self._topic_metadata.decisions_topic
        restored: Future[snapshots.EntriesByIncarnation] = Future()
        restored.set_result(snapshots.read_entries(self.log, topic, self._decoder, lost_entries, until_seq))
        return restored

    def find_open_work(self, start_offset: int, tool_prefix: str) -> OpenWork | None:
        """Return the unfinished calls' decisions from the latest snapshot at or after `start_offset`, if any."""
        topic = self._topic_metadata.decisions_topic
        bounds = Bounds(start_offset, self.log.end_offsets[topic])
        snapshot = find_newest_snapshot(self.log, topic, self._decoder, bounds)
        if snapshot is None:
            return None
        work = fetch_snapshot_work(snapshot, lambda seqs: [self.decisions[seq - 1] for seq in seqs], tool_prefix)
        if work is None or work.read_from <= start_offset:
            return None
        return OpenWork([committed for committed in work.decisions if committed.offset >= start_offset], work.read_from)

    def append(self, topic: str, event: Event, now_ms: int) -> int:
        """Append an event with the broker timestamp `now_ms`, and return its offset."""
        key = event.call_id.encode()
        value = encode_event(event)
        offset = self.log.end_offsets[topic]
        self.log.append(topic, offset, now_ms, key, value)
        self._task.merge.offer(self._topic_metadata.input_topics.index(topic), now_ms, offset, key, value)
        return offset

    def decide(self, now_ms: int, now_s: float) -> list[CommittedDecision]:
        """Decide all pending events in one transaction, and return the new decisions.

        `now_ms` is the broker time, and `now_s` the event loop time.
        """
        # No records are in flight, so the timestamp merge need not wait for any input topic.
        for topic_index in range(len(INPUT_TOPICS)):
            self._task.merge.mark_end(topic_index)
        while self._task.decide(_DECIDE_BATCH_SIZE, now_ms, self.log):
            pass
        if not self._task.has_uncommitted:
            return []
        self._task.seal(now_ms, self.log)  # ends the transaction with a checkpoint
        self.log.commit(now_ms)
        changes = self._task.on_commit().table_changes
        self._records.update(changes.changed)
        for call_id in changes.expired:
            self._records.pop(call_id, None)
        if self._watchdog is not None:
            self._watchdog.observe(changes.changed.values(), now_s)
            self._watchdog.remove_expired(changes.expired)
        decode = self._decoder.decode_decision
        new_decisions = [
            CommittedDecision(decode(record.value), self.index, record.offset, record.timestamp_ms)
            for record in self.log.topics[self._topic_metadata.decisions_topic][len(self.decisions) :]
        ]
        self.decisions += new_decisions
        return new_decisions

    @property
    def records(self) -> Iterable[CallRecord]:
        return (record for key, record in self._records.items() if not is_ledger_key(key))

    @property
    def next_due_s(self) -> float | None:
        """The earliest event loop time at which a watchdog timeout may be due."""
        return None if self._watchdog is None else self._watchdog.next_due_s

    def collect_due_timeouts(self, now_s: float, now_ms: int) -> list[Timeout]:
        if self._watchdog is None:
            return []
        overdue_records = self._watchdog.poll_due(now_s, self._task.stream_time_ms)
        return [build_watchdog_timeout(record, "watchdog in memory", now_ms) for record in overdue_records]
