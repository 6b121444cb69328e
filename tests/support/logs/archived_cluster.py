"""A Kafka log in memory for backups: the processor's own task decides it, and the archiver's own rule cuts it.

It keeps what it has deleted, and the table after each transaction, so that a test can judge any restore.
"""

from collections import Counter
from pathlib import Path

from epochfence.audit.archive import default_extents
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.errors import LogError
from epochfence.log.archive_marks import build_noop_timeout
from epochfence.log.interface import Bounds
from epochfence.log.memory import MemoryLog, build_memory_metadata
from epochfence.log.running_hash import RunningChain
from epochfence.log.topics import DECISIONS, INPUT_TOPICS
from epochfence.operations.archiving.cuts import CutFinder
from epochfence.operations.archiving.table_reader import TableReader
from epochfence.protocol.admission import Parameters
from epochfence.protocol.partition import Partition
from epochfence.wire.codec import CHECKPOINT_KEY, NoLookup, OutputDecoder, build_event_decoders, encode_event
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS
from tests.support.logs.file_clock import DAY_MS, PREFIX, FastLog
from tests.support.logs.memory_archive import own_schema_records

DECODER = OutputDecoder(NoLookup())
TOPICS = (DECISIONS, *INPUT_TOPICS)


def read_rows(records):
    """The calls and ledgers of a table's records, as after compaction."""
    rows = {record.key: record.value for record in records if record.key != CHECKPOINT_KEY}
    return {key: DECODER.decode_record(value) for key, value in rows.items() if value is not None}


class _Partition(MemoryLog):
    def __init__(self, number, facts, prefix, retention_ms):
        super().__init__(facts)
        self.starts = Counter()
        self.tables = {0: {}}  # by seq
        self.topics[prefix + "schemas"] = own_schema_records()
        self.end_offsets[prefix + "schemas"] = len(self.topics[prefix + "schemas"])
        parameters = Parameters(retention_ms=retention_ms)
        state = TaskState(Partition(parameters), RunningChain(), [0] * len(INPUT_TOPICS))
        self.task = PartitionTask(number, facts, parameters, build_event_decoders(ArchivedCluster.lookup), state)

    def bounds(self, topic):
        return Bounds(self.starts[topic], self.end_offsets[topic])

    def read(self, topic, start, end):
        if start < min(end, self.starts[topic]):
            raise LogError(f"{topic}: records were deleted while they were read")
        return super().read(topic, start, end)


class ArchivedCluster:
    """`between_requests` is called before each partition's end offset is taken, as if each had its own broker."""

    is_file = False
    lookup = NoLookup()

    def __init__(self, partition_count=3, prefix=PREFIX, retention_ms=DAY_MS):
        self.prefix = prefix
        self.facts = build_memory_metadata(prefix, partition_count)
        self.partitions = default_extents(self.facts)
        self._partitions = [_Partition(number, self.facts, prefix, retention_ms) for number in self.partitions]
        self.events = FastLog(Path("unused"), 400)  # builds events, and has the clock
        self.archive_directory = None
        self.between_requests = lambda: None

    def partition(self, number):
        return self._partitions[number]

    def fetch_layout(self):
        return self.facts

    def fetch_start_offsets(self):
        return {(topic, n): self.partition(n).starts[self.prefix + topic] for topic in TOPICS for n in self.partitions}

    def fetch_end_offsets(self):
        ends = {}
        for topic in (*INPUT_TOPICS, DECISIONS):
            for number in self.partitions:
                self.between_requests()
                ends[topic, number] = self.partition(number).end_offsets[self.prefix + topic]
        return ends

    def close(self):
        pass

    def append(self, event, *, skipped_offsets=0):
        """Return its partition. A sender's transaction leaves `skipped_offsets` after it."""
        key, value, topic = event.call_id.encode(), encode_event(event), TOPIC_BY_EVENT_CLASS[type(event)]
        number = partition_for_key(key, self.facts.partition_count)
        partition = self.partition(number)
        self.events.now_ms += 1
        offset = partition.end_offsets[self.prefix + topic]
        partition.append(self.prefix + topic, offset, self.events.now_ms, key, value)
        partition.end_offsets[self.prefix + topic] += skipped_offsets
        partition.task.merge.offer(INPUT_TOPICS.index(topic), self.events.now_ms, offset, key, value)
        return number

    def decide(self, number):
        """Decide all that the partition has in one transaction, and return the last decision."""
        partition, now_ms = self.partition(number), self.events.now_ms
        for index in range(len(INPUT_TOPICS)):
            partition.task.merge.mark_end(index)
        while partition.task.decide(100, now_ms, partition):
            pass
        if not partition.task.has_uncommitted:
            return None
        partition.task.seal(now_ms, partition)
        partition.commit(now_ms)
        partition.task.on_commit()
        decision = DECODER.decode_decision(partition.topics[self.facts.decisions_topic][-1].value)
        partition.tables[decision.seq] = len(partition.topics[self.facts.table_topic])
        return decision

    def send(self, event, **options):
        return self.decide(self.append(event, **options))

    def call(self, call_id, body=b"{}"):
        return self.send(self.events.result(self.send(self.events.tool_call(call_id, body))))

    def get_table(self, number, seq):
        partition = self.partition(number)
        return read_rows(partition.topics[self.facts.table_topic][: partition.tables[seq]] if seq else [])

    def archive(self, *, stop_after=None):
        """As `ClusterArchiver` does, with an age of two days. `stop_after` is the number of topics that it cuts."""
        count, now_ms = self.facts.partition_count, self.events.now_ms
        finder = CutFinder(self, DECODER, TableReader(self, DECODER))
        deletions = []
        for number in self.partitions:
            self.send(build_noop_timeout(number, count, now_ms))
            cut = finder.find_cut(number, now_ms - 2 * DAY_MS, now_ms, set())
            if cut.checkpoint is not None:
                self.send(build_noop_timeout(number, count, now_ms, cut.checkpoint))
                deletions.append((number, self.facts.decisions_topic, cut.end_offset))
                deletions += [(number, position.topic, position.next_offset) for position in cut.checkpoint.inputs]
        for number, topic, offset in deletions[:stop_after]:
            self.archive_directory = Path("/an archive on another host")
            self.partition(number).starts[topic] = offset
