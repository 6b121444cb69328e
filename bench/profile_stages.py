"""Where the time of a decision goes: the engine's own code over records in memory, without Kafka.

Two passes over the same records, each in batches as the worker takes them, in transactions of the worker's size:

- *task*: `PartitionTask` whole, writing to nowhere. This is what counts.
- *stages*: the same functions one after the other, each timed over a batch. Their sum is less than the task: what is
  left is the task's own work between them. CPU time of this thread, so that others on the machine disturb it little.

    python -m bench.profile_stages --events 200000 [--mix small|large] [--json FILE]
"""

import argparse
import gc
import json
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.report import positive
from bench.workload import LARGE, PARTITIONS, SMALL, START_MS, Mix, Sent, records
from epochfence.engine.merge import InputRecord, Merge
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.log.interface import TopicFacts
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import Parameters, refusal
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Input
from epochfence.protocol.fold import fold
from epochfence.protocol.invariants import check_step
from epochfence.protocol.partition import Partition
from epochfence.wire.codec import DecisionEncoder, NoLookup, encode_record, event_decoders
from epochfence.wire.routing import lies_in
from epochfence.wire.schemas import INPUT_TOPICS

BATCH = 4_000
TRANSACTION = 40_000
PARAMETERS = Parameters()
FACTS = TopicFacts(
    tuple(f"epochfence.{name}" for name in INPUT_TOPICS),
    tuple(f"id-of-{name}-topic-22" for name in INPUT_TOPICS),
    "epochfence.decisions",
    "id-of-decisions-topic",
    "epochfence.epoch-table",
    PARTITIONS,
)
Fetched = tuple[int, int, int, bytes, bytes]
"""(input, timestamp_ms, offset, key, value)."""
STAGES = ("offer", "merge", "decode", "route", "admit", "fold", "invariants", "encode", "chain", "table")


class Nowhere:
    """A sink that counts."""

    def __init__(self) -> None:
        self.decisions = self.records = self.bytes = 0

    def decision(self, partition: int, key: bytes, value: bytes) -> None:
        self.decisions += 1
        self.bytes += len(value)

    def table(self, partition: int, key: bytes, value: bytes | None) -> None:
        self.records += 1


def by_partition(sent: Iterator[Sent]) -> list[list[Fetched]]:
    """Of each partition (input, timestamp_ms, offset, key, value), in the order of sending."""
    parts: list[list[Fetched]] = [[] for _ in range(PARTITIONS)]
    offsets: dict[tuple[int, int], int] = {}
    for record in sent:
        place = record.input, record.partition
        offset = offsets[place] = offsets.get(place, -1) + 1
        parts[record.partition].append((record.input, START_MS + record.when, offset, record.key, record.value))
    return parts


def time_task(parts: list[list[Fetched]]) -> float:
    """Seconds that the tasks take for all of it, offering included."""
    sink = Nowhere()
    tasks = [
        PartitionTask(
            number,
            FACTS,
            PARAMETERS,
            event_decoders(NoLookup()),
            TaskState(Partition(PARAMETERS), RunningChain(), [0] * len(INPUT_TOPICS)),
        )
        for number in range(PARTITIONS)
    ]
    total = sum(map(len, parts))
    began = time.thread_time()
    since = begin = 0
    while sink.decisions < total:
        for task, part in zip(tasks, parts, strict=True):
            for record in part[begin : begin + BATCH]:
                task.merge.offer(*record)
            for number in range(len(INPUT_TOPICS)):
                task.merge.reached_end(number)
            since += task.decide(BATCH, START_MS, sink)
        begin += BATCH
        if since >= TRANSACTION or begin >= max(map(len, parts)):
            since = 0
            for task in tasks:
                task.seal(START_MS, sink)
                task.committed()
    took = time.thread_time() - began
    assert sink.decisions == total
    return took


class StageTimer:
    """Seconds by stage."""

    def __init__(self) -> None:
        self.seconds = dict.fromkeys(STAGES, 0.0)

    @contextmanager
    def of(self, stage: str) -> Iterator[None]:
        began = time.thread_time()
        yield
        self.seconds[stage] += time.thread_time() - began


class StagedTask:
    """The stages of one partition, a batch at a time."""

    def __init__(self, number: int, timer: StageTimer) -> None:
        self._number = number
        self._timer = timer
        self._merge = Merge([0] * len(INPUT_TOPICS))
        self._decoders = event_decoders(NoLookup())
        self._encoder = DecisionEncoder()
        self._chain = RunningChain()
        self._seq = 0
        self._partition = Partition(PARAMETERS)
        self._calls = self._partition.calls
        self._touched: set[str] = set()
        self._topics = tuple(topic.encode() for topic in FACTS.input_topics)

    def batch(self, fetched: list[Fetched]) -> int:
        """Decide what was fetched. Returns how many."""
        of = self._timer.of
        with of("offer"):
            for record in fetched:
                self._merge.offer(*record)
        for number in range(len(INPUT_TOPICS)):
            self._merge.reached_end(number)
        with of("merge"):
            taken = self._merge.take(BATCH)
        with of("decode"):
            events = [self._decoders[record.input](record.key, record.value) for record in taken]
        with of("route"):
            for found in taken:
                lies_in(self._number, found.key, PARTITIONS)
        decisions = self._decide(taken, events)
        with of("encode"):
            tail = self._encoder.tail(START_MS, None)
            bodies = [self._encoder.body(decision) for decision in decisions]
            for body in bodies:
                self._encoder.value(body, tail)
        with of("chain"):
            for found, body in zip(taken, bodies, strict=True):
                self._chain.add_decision(body)
                self._chain.add_input(self._topics[found.input], found.offset, found.key, found.value)
        return len(taken)

    def _decide(self, taken: list[InputRecord], events: list[Event | None]) -> list[Decision]:
        of, calls = self._timer.of, self._calls
        inputs = [
            Input(FACTS.input_topics[record.input], self._number, record.offset, record.timestamp_ms, event.event_id)
            for record, event in zip(taken, events, strict=True)
            if event is not None
        ]
        with of("admit"):
            for record, event, at in zip(taken, events, inputs, strict=True):
                refusal(event, record.key, True, at, PARAMETERS)
        decisions: list[Decision] = []
        steps = []
        with of("fold"):
            for event, at in zip(events, inputs, strict=True):
                assert event is not None
                self._seq += 1
                before = calls.get(event.call_id)
                after, decision = fold(before, event, at, self._seq, PARAMETERS.max_body_bytes)
                if after is not None:
                    calls[event.call_id] = after
                    self._touched.add(event.call_id)
                decisions.append(decision)
                steps.append((before, after, decision))
        with of("invariants"):
            for step in steps:
                check_step(*step)
        return decisions

    def seal(self) -> None:
        """End the transaction."""
        with self._timer.of("chain"):
            self._chain.commit(self._chain.next_head())
        with self._timer.of("table"):
            for call_id in self._touched:
                encode_record(self._calls[call_id])
        self._touched.clear()


def time_stages(parts: list[list[Fetched]]) -> dict[str, float]:
    """Seconds by stage for all of it."""
    timer = StageTimer()
    tasks = [StagedTask(number, timer) for number in range(PARTITIONS)]
    since = 0
    for begin in range(0, max(map(len, parts)), BATCH):
        for task, part in zip(tasks, parts, strict=True):
            since += task.batch(part[begin : begin + BATCH])
        if since >= TRANSACTION:
            since = 0
            for task in tasks:
                task.seal()
    for task in tasks:
        task.seal()
    return timer.seconds


def profile(mix: Mix, events: int, rounds: int) -> dict[str, float]:
    """µs per event: of the task (`total`), and of each stage. They are timed apart, so they do not add up."""
    parts = by_partition(records(mix, events))
    gc.collect()
    gc.freeze()  # the records are the bench's own: the collector's walks over them are no cost of the task
    totals, stages = [], []
    for _ in range(rounds):
        totals.append(time_task(parts))
        gc.collect()
        stages.append(time_stages(parts))
        gc.collect()
    micros = {stage: statistics.median(row[stage] for row in stages) / events * 1e6 for stage in STAGES}
    total = statistics.median(totals) / events * 1e6
    return {"total": total, **micros}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--events", type=positive, default=200_000)
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--mix", choices=["small", "large"], default="small")
    parser.add_argument("--json", type=Path)
    given = parser.parse_args()
    found = profile(SMALL if given.mix == "small" else LARGE, given.events, given.rounds)
    if given.json:
        given.json.write_text(json.dumps(found, indent=1) + "\n")
    for stage, micros in found.items():
        print(f"{stage:12} {micros:7.2f} µs an event")


if __name__ == "__main__":
    main()
