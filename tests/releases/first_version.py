"""A slot of the first version, in its own process: `python first_version.py LOG`, with that version on the path.

It takes over a partition from a log in a file, decides one more event, and writes the log back. All imports have the
names of the first version. It must not import these tests, because they belong to another version.
"""

import pickle
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from epochfence.engine.history import Bounds, LogRecord
from epochfence.engine.recovery import Recovery

from epochfence.engine.task import PartitionTask, TopicFacts, event_decoders
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause
from epochfence.wire.codec import (
    CHECKPOINT_KEY,
    NoLookup,
    OutputDecoder,
    encode_checkpoint,
    encode_event,
    encode_record,
)

TIMEOUTS = 1


class Log:
    """A PartitionHistory and a Sink."""

    def __init__(self, topics: dict[str, list[tuple[Any, ...]]]) -> None:
        self.topics = {name: [LogRecord(*record) for record in records] for name, records in topics.items()}

    def bounds(self, topic: str) -> Bounds:
        records = self.topics[topic]
        return Bounds(records[0].offset if records else 0, records[-1].offset + 1 if records else 0)

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return iter([record for record in self.topics[topic] if start <= record.offset < end])

    def append(self, topic: str, timestamp_ms: int, key: bytes | None, value: bytes | None) -> LogRecord:
        record = LogRecord(self.bounds(topic).high_watermark, timestamp_ms, key, value)
        self.topics[topic].append(record)
        return record


class Sink:
    """Where the task writes."""

    def __init__(self, log: Log, facts: TopicFacts, now_ms: int) -> None:
        self.log, self.facts, self.now_ms = log, facts, now_ms

    def decision(self, partition: int, key: bytes, value: bytes) -> None:
        self.log.append(self.facts.decisions_topic, self.now_ms, key, value)

    def table(self, partition: int, key: bytes, value: bytes | None) -> None:
        self.log.append(self.facts.table_topic, self.now_ms, key, value)


class Registered(NoLookup):
    """The topic `schemas`: fingerprint -> JSON text."""

    def __init__(self, texts: dict[bytes, str]) -> None:
        self.texts = texts

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        return self.texts.get(fingerprint)


def take_over(path: Path, call_id: str, epoch: int) -> None:
    """Recover the partition, and decide a timeout."""
    told = pickle.loads(path.read_bytes())  # written by the test that has started this
    log, facts, now_ms = Log(told["topics"]), TopicFacts(*told["facts"]), told["now_ms"]
    sink, lookup = Sink(log, facts, now_ms), Registered(told["schemas"])
    decoders, outputs = event_decoders(lookup), OutputDecoder(lookup)
    recovered = Recovery(0, log, facts, Parameters(), decoders, outputs, (0,) * 4).run()
    if recovered.rewrite is not None:
        for key, record in recovered.rewrite.records.items():
            sink.table(0, key.encode(), None if record is None else encode_record(record))
        sink.table(0, CHECKPOINT_KEY, encode_checkpoint(recovered.rewrite.checkpoint))
    task = PartitionTask(0, facts, Parameters(), decoders, recovered.state)
    event = encode_event(Timeout("old", call_id, epoch, None, Cause.DEADLINE, "", now_ms))
    said = log.append(facts.input_topics[TIMEOUTS], now_ms, call_id.encode(), event)
    task.merge.offer(TIMEOUTS, now_ms, said.offset, said.key, said.value)
    for number in range(4):
        task.merge.reached_end(number)
    assert task.decide(9, now_ms, sink) == 1
    task.seal(now_ms, sink)
    told["topics"] = {name: [tuple(record) for record in records] for name, records in log.topics.items()}
    path.write_bytes(pickle.dumps(told))


if __name__ == "__main__":
    take_over(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
