"""One partition of a `MemoryCluster`: its log, the production `PartitionTask`, and a watchdog.

The cluster calls `append` for each input event and then `decide`, which stands in for one Kafka transaction of the
processor. The watchdog produces Timeout events for calls that are still open `grace_ms` after their deadline.
"""

from collections.abc import Iterable
from concurrent.futures import Future

from epochfence.engine.snapshots import (
    SNAPSHOT_INTERVAL,
    EntriesByIncarnation,
    PartialEntry,
    SnapshotWriter,
    read_entries,
)
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.engine.watchdog import Watchdog, build_watchdog_timeout
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import Bounds, TopicFacts
from epochfence.log.memory import MemoryLog
from epochfence.log.running_hash import INITIAL_CHAIN, RunningChain
from epochfence.log.snapshots import OpenWork, fetch_snapshot_work, find_newest_snapshot
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event, Timeout
from epochfence.protocol.ledgers import is_ledger_key
from epochfence.protocol.partition import Partition
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import NoLookup, OutputDecoder, encode_event, event_decoders
from epochfence.wire.schemas import INPUT_TOPICS

_LIMIT = 1_000


class MemoryPartition:
    """Partition `index` of every topic. `grace_ms=None` disables the watchdog."""

    def __init__(
        self,
        number: int,
        facts: TopicFacts,
        parameters: Parameters,
        grace_ms: int | None,
        snapshot_interval: int = SNAPSHOT_INTERVAL,
    ) -> None:
        self.number = number
        self.log = MemoryLog(facts)
        self.decisions: list[CommittedDecision] = []
        self._facts = facts
        self._records: dict[str, CallRecord] = {}
        state = TaskState(Partition(parameters), RunningChain(INITIAL_CHAIN), [0] * len(INPUT_TOPICS))
        snapshots = SnapshotWriter(self._restore, snapshot_interval)
        self._task = PartitionTask(number, facts, parameters, event_decoders(NoLookup()), state, snapshots=snapshots)
        self._watchdog = None if grace_ms is None else Watchdog(grace_ms, (), 0.0)
        self._decoder = OutputDecoder(NoLookup())

    def _restore(self, lost: list[PartialEntry], until_seq: int) -> "Future[EntriesByIncarnation]":
        restored: Future[EntriesByIncarnation] = Future()
        restored.set_result(read_entries(self.log, self._facts.decisions_topic, self._decoder, lost, until_seq))
        return restored

    def open_work(self, start: int, tool_prefix: str) -> OpenWork | None:
        """Return the unfinished calls' decisions from the latest snapshot at or after `start_offset`, if any."""
        topic = self._facts.decisions_topic
        found = find_newest_snapshot(self.log, topic, self._decoder, Bounds(start, self.log.end_offsets[topic]))
        if found is None:
            return None
        work = fetch_snapshot_work(found, lambda seqs: [self.decisions[seq - 1] for seq in seqs], tool_prefix)
        if work is None or work.read_from <= start:
            return None
        return OpenWork([listed for listed in work.decisions if listed.offset >= start], work.read_from)

    def append(self, topic: str, event: Event, now_ms: int) -> int:
        """Append an event with the broker timestamp `now_ms`, and return its offset."""
        key = event.call_id.encode()
        value = encode_event(event)
        offset = self.log.end_offsets[topic]
        self.log.append(topic, offset, now_ms, key, value)
        self._task.merge.offer(self._facts.input_topics.index(topic), now_ms, offset, key, value)
        return offset

    def decide(self, now_ms: int, now_s: float) -> list[CommittedDecision]:
        """Decide all pending events in one transaction, and return the new decisions.

        `now_ms` is the broker time, and `now_s` the event loop time.
        """
        # No records are in flight, so the timestamp merge need not wait for any input topic.
        for number in range(len(INPUT_TOPICS)):
            self._task.merge.mark_end(number)
        while self._task.decide(_LIMIT, now_ms, self.log):
            pass
        if not self._task.has_uncommitted:
            return []
        self._task.seal(now_ms, self.log)
        self.log.commit(now_ms)
        ended = self._task.on_commit().table_changes
        self._records.update(ended.changed)
        for call_id in ended.expired:
            self._records.pop(call_id, None)
        if self._watchdog is not None:
            self._watchdog.observe(ended.changed.values(), now_s)
            self._watchdog.remove_expired(ended.expired)
        new = [
            CommittedDecision(self._decoder.decision(record.value), self.number, record.offset, record.timestamp_ms)
            for record in self.log.topics[self._facts.decisions_topic][len(self.decisions) :]
        ]
        self.decisions += new
        return new

    @property
    def records(self) -> Iterable[CallRecord]:
        return (record for key, record in self._records.items() if not is_ledger_key(key))

    @property
    def next_due_s(self) -> float | None:
        """The earliest event loop time at which a watchdog timeout may be due."""
        if self._watchdog is None:
            return None
        return self._watchdog.next_due_s

    def watchdog_timeouts(self, now_s: float, now_ms: int) -> list[Timeout]:
        if self._watchdog is None:
            return []
        due = self._watchdog.poll_due(now_s, self._task.stream_time_ms)
        return [build_watchdog_timeout(record, "watchdog in memory", now_ms) for record in due]
