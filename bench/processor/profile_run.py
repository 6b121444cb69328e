"""`epochfence run` with a clock at its large parts: where the time of a whole run goes, Kafka included.

    python -m bench.processor.profile_run SECONDS_FILE run --prefix p. …

At the end it writes one JSON object: by part the CPU seconds of the worker's own thread and the seconds by the wall
(time spent in a part that another part calls is the other's), and the CPU seconds of librdkafka's threads.
"""

import functools
import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from epochfence.cli.main import main as epochfence
from epochfence.engine.kafka.fetching import Fetcher
from epochfence.engine.kafka.transactions import ProducerSink, Transactions
from epochfence.engine.process.worker import Worker
from epochfence.engine.task import PartitionTask

PARTS: list[tuple[type, str, str]] = [
    (Worker, "_run_once", "the loop itself"),
    (Fetcher, "fetch", "fetch"),
    (PartitionTask, "decide", "decide"),
    (PartitionTask, "seal", "seal"),
    (ProducerSink, "write_decision", "produce"),
    (ProducerSink, "write_table_row", "produce"),
    (Transactions, "commit", "commit"),
]


class Clock:
    """Own time of each part, in the order in which they are called."""

    def __init__(self) -> None:
        self.cpu_s: dict[str, float] = {}
        self.wall_s: dict[str, float] = {}
        self._inner: list[list[float]] = [[0.0, 0.0]]

    def timed(self, part: str, call: Callable[..., Any]) -> Callable[..., Any]:
        """`call`, whose own time counts for `part`."""

        @functools.wraps(call)
        def wrapper(*arguments: Any, **named: Any) -> Any:
            cpu, wall = time.thread_time(), time.perf_counter()
            self._inner.append([0.0, 0.0])
            try:
                return call(*arguments, **named)
            finally:
                cpu, wall = time.thread_time() - cpu, time.perf_counter() - wall
                inner = self._inner.pop()
                self.cpu_s[part] = self.cpu_s.get(part, 0.0) + cpu - inner[0]
                self.wall_s[part] = self.wall_s.get(part, 0.0) + wall - inner[1]
                self._inner[-1][0] += cpu
                self._inner[-1][1] += wall

        return wrapper


def main() -> None:
    file = Path(sys.argv[1])
    clock = Clock()
    for kind, name, part in PARTS:
        setattr(kind, name, clock.timed(part, getattr(kind, name)))
    sys.argv = ["epochfence", *sys.argv[2:]]
    began = time.process_time() - time.thread_time()
    try:
        epochfence()
    finally:
        others = time.process_time() - time.thread_time() - began
        file.write_text(json.dumps({"cpu_s": clock.cpu_s, "wall_s": clock.wall_s, "other_threads_cpu_s": others}))


if __name__ == "__main__":
    main()
