"""A log in memory that a task has decided, and the start of another task on it."""

from __future__ import annotations

from epochfence.engine.startup_recovery import Recovery, RecoveryResult
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.log.interface import Bounds, TopicLayout
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.partition import Partition
from epochfence.wire.codec import (
    NoLookup,
    OutputDecoder,
    build_event_decoders,
    encode_event,
)
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.logs.builders import call, result, timeout
from tests.support.logs.memory_log import FACTS, MemoryLog

LATE_MS = 1_000
NO_GROUP = (0,) * len(INPUT_TOPICS)


class ShortenedLog(MemoryLog):
    """A log whose inputs begin later than they did."""

    earliest = 0
    shortened = FACTS.input_topics

    def bounds(self, topic: str) -> Bounds:
        return Bounds(self.earliest if topic in self.shortened else 0, self.end_offsets[topic])


def decided_log(facts: TopicLayout = FACTS) -> ShortenedLog:
    """A call, its timeout and its late result, decided in one transaction."""
    log = ShortenedLog()
    task = PartitionTask(
        0,
        facts,
        Parameters(),
        build_event_decoders(NoLookup()),
        TaskState(Partition(Parameters()), RunningChain(), [0] * len(INPUT_TOPICS)),
    )
    said = (("tool-calls", call()), ("timeouts", timeout(1)), ("results", result(1)))
    for timestamp_ms, (name, event) in enumerate(said):
        topic = facts.input_topics[INPUT_TOPICS.index(name)]
        log.append(topic, 0, timestamp_ms, b"7", encode_event(event))
        task.merge.offer(INPUT_TOPICS.index(name), timestamp_ms, 0, b"7", encode_event(event))
    for number in range(len(INPUT_TOPICS)):
        task.merge.mark_end(number)
    assert task.decide(9, 0, log) == 3
    task.seal(LATE_MS, log)
    log.commit()
    task.on_commit()
    return log


def start(log: MemoryLog, facts: TopicLayout = FACTS, group: tuple[int, ...] = NO_GROUP) -> RecoveryResult:
    decoders, outputs = build_event_decoders(NoLookup()), OutputDecoder(NoLookup())
    return Recovery(0, log, facts, Parameters(), decoders, outputs, group).run()
