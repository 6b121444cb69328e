"""A log in memory of generated events: every row of the table, every reason that one partition can have, and poison."""

import random
from collections.abc import Iterator, Mapping

from epochfence.audit.archive import Extent, default_extents
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.log.interface import Bounds, LogRecord
from epochfence.log.running_hash import INITIAL_CHAIN, RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Compensation, Result
from epochfence.protocol.partition import Partition
from epochfence.simulation.jsonl_fold import LineFold
from epochfence.wire.codec import NoLookup, SchemaLookup, build_event_decoders, encode_event
from epochfence.wire.jsonl import LineError, parse_event_line
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS
from tests.support.independent.generate import Generator
from tests.support.logs.memory_archive import own_schema_records
from tests.support.logs.memory_log import FACTS, PREFIX, MemoryLog

RETENTION_MS = 2_000
SCHEMAS = PREFIX + "schemas"
PARAMETERS = Parameters(retention_ms=RETENTION_MS)


def fill(log: MemoryLog, seed: int, count: int, ledgers: bool = False) -> None:
    """Write generated events into the inputs. An event's offset is its line number, as in `fold`, so that the
    incarnations that the generator aims at are the right ones."""
    rng = random.Random(seed)
    fold = LineFold(PARAMETERS)
    for number, line in enumerate(Generator(seed, RETENTION_MS, ledgers=ledgers).lines(count)):
        fold.decide(line)
        try:
            read = parse_event_line(line, number)
        except LineError:
            topic = PREFIX + rng.choice(INPUT_TOPICS)
            log.append(topic, number, 0, rng.choice([None, b"", b"7", b"\xff"]), rng.choice([None, b"", line]))
            continue
        event = read.event
        if read.incarnation_omitted:
            assert isinstance(event, Result | Compensation)
            record = fold.partition.calls.get(event.call_id)
            event.incarnation = -1 if record is None or record.incarnation is None else record.incarnation
        key = event.call_id.encode() if rng.random() < 0.98 else rng.choice([None, b"elsewhere"])
        log.append(PREFIX + TOPIC_BY_EVENT_CLASS[type(event)], number, read.timestamp_ms, key, encode_event(event))


class GeneratedArchive:
    """Such a log, decided by the processor's own task in transactions of any length, to be read by an audit."""

    def __init__(self, seed: int, count: int, ledgers: bool = False) -> None:
        self.log = MemoryLog()
        self.log.topics[SCHEMAS] = own_schema_records()
        self.log.end_offsets[SCHEMAS] = len(self.log.topics[SCHEMAS])
        self.prefix, self.facts = PREFIX, FACTS
        self.partitions: Mapping[int, Extent] = default_extents(FACTS)
        self.lookup: SchemaLookup = NoLookup()
        self.begin_at: dict[str, int] = {}
        """The log start offset of a topic whose first records were deleted."""
        fill(self.log, seed, count, ledgers)
        self._decide(random.Random(seed))

    def _decide(self, rng: random.Random) -> None:
        state = TaskState(Partition(PARAMETERS), RunningChain(INITIAL_CHAIN), [0] * len(INPUT_TOPICS))
        task = PartitionTask(0, FACTS, PARAMETERS, build_event_decoders(self.lookup), state)
        for number, topic in enumerate(FACTS.input_topics):
            for record in self.log.topics[topic]:
                task.merge.offer(number, record.timestamp_ms, record.offset, record.key, record.value)
            task.merge.mark_end(number)
        while task.decide(rng.randint(1, 12), 2**60, self.log):
            task.seal(2**60, self.log)
            self.log.commit()
            task.on_commit()
        # Generated times lie up to 1,000 s before 1970, and nobody answers before the decision that releases him.
        decisions = self.log.topics[FACTS.decisions_topic]
        decisions[:] = [record._replace(timestamp_ms=-2_000_000) for record in decisions]

    def partition(self, number: int) -> "GeneratedArchive":
        assert number == 0
        return self

    def bounds(self, topic: str) -> Bounds:
        return Bounds(self.begin_at.get(topic, 0), self.log.end_offsets[topic])

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return self.log.read(topic, max(start, self.begin_at.get(topic, 0)), end)
