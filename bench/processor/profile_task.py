"""The CPU time of an event in the engine's own code, without Kafka.

The tasks get their records in the batches of a worker, in transactions of its largest size, and write to nowhere. Run
it with the compiled package, also under `perf record`.

    python -m bench.processor.profile_task [--mix small|large|fenced|registered] [--events 200000]
"""

import argparse
import gc
import statistics
import time
from collections.abc import Iterator
from typing import NamedTuple

from bench.harness.registry import RegistryLookup
from bench.harness.report import positive
from bench.harness.workload import FENCED, LARGE, PARTITIONS, REGISTERED, SMALL, START_MS, Sent, records
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.log.interface import TopicLayout
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.partition import Partition
from epochfence.system.gc_tuning import reduce_gc_frequency
from epochfence.wire.codec import build_event_decoders
from epochfence.wire.schemas import INPUT_TOPICS

MIXES = {"small": SMALL, "large": LARGE, "fenced": FENCED, "registered": REGISTERED}
PARAMETERS = Parameters()
_BATCH = 1_000
_BATCHES_IN_A_TRANSACTION = 10
_FACTS = TopicLayout(
    tuple(f"epochfence.{name}" for name in INPUT_TOPICS),
    tuple(f"id-of-{name}-topic-22" for name in INPUT_TOPICS),
    "epochfence.decisions",
    "id-of-decisions-topic",
    "epochfence.epoch-table",
    PARTITIONS,
)
Fetched = tuple[int, int, int, bytes, bytes]
"""(input, timestamp_ms, offset, key, value)."""


class Profile(NamedTuple):
    """One pass over all records."""

    cpu_s: float
    decisions: int


class Nowhere:
    """A sink that counts decisions."""

    def __init__(self) -> None:
        self.decisions = 0

    def write_decision(self, partition: int, key: bytes, value: bytes) -> None:
        self.decisions += 1

    def write_table_row(self, partition: int, key: bytes, value: bytes | None) -> None:
        pass


def by_partition(sent: Iterator[Sent]) -> list[list[Fetched]]:
    """The records of each partition, in the order of sending."""
    parts: list[list[Fetched]] = [[] for _ in range(PARTITIONS)]
    offsets: dict[tuple[int, int], int] = {}
    for record in sent:
        place = record.input, record.partition
        offset = offsets[place] = offsets.get(place, -1) + 1
        parts[record.partition].append((record.input, START_MS + record.when, offset, record.key, record.value))
    return parts


def profile(parts: list[list[Fetched]]) -> Profile:
    """Decide all records."""
    sink = Nowhere()
    decoders = build_event_decoders(RegistryLookup())
    began_s = time.thread_time()
    for number, part in enumerate(parts):
        state = TaskState(Partition(PARAMETERS), RunningChain(), [0] * len(INPUT_TOPICS))
        task = PartitionTask(number, _FACTS, PARAMETERS, decoders, state)
        for batch, first in enumerate(range(0, len(part), _BATCH), 1):
            for record in part[first : first + _BATCH]:
                task.merge.offer(*record)
            for input in range(len(INPUT_TOPICS)):
                task.merge.mark_end(input)
            task.decide(_BATCH, START_MS, sink)
            if batch % _BATCHES_IN_A_TRANSACTION == 0 or first + _BATCH >= len(part):
                task.seal(START_MS, sink)
                task.on_commit()
    return Profile(time.thread_time() - began_s, sink.decisions)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--events", type=positive, default=200_000)
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--mix", choices=sorted(MIXES), default="small")
    given = parser.parse_args()
    parts = by_partition(records(MIXES[given.mix], given.events))
    gc.freeze()  # the records are the bench's own, so the collector's walks over them are no cost of a task
    reduce_gc_frequency()
    cpu_s = statistics.median(profile(parts).cpu_s for _ in range(given.rounds))
    print(f"{cpu_s / given.events * 1e6:.1f} CPU µs/event")


if __name__ == "__main__":
    main()
