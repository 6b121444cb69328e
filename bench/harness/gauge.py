"""Follows a shared machine's speed, which can halve within a second, so that runs at different times can be compared.

A thread on each core times the same small task fifty times a second. A run's times are then given in such tasks.
"""

import json
import os
import statistics
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

_PAUSE_S = 0.02
_DOCUMENT = json.dumps([{"number": number, "text": str(number) * 5} for number in range(300)])


class Gauge:
    def __init__(self) -> None:
        self._samples: list[tuple[float, float]] = []
        """When a task has ended, and its CPU seconds."""

    def task_s(self, began_s: float, ended_s: float) -> float:
        """The CPU seconds of a task between two monotonic times."""
        return statistics.harmonic_mean([cpu_s for at_s, cpu_s in self._samples if began_s <= at_s <= ended_s])

    def sample(self, core: int, stopped: threading.Event) -> None:
        os.sched_setaffinity(0, {core})  # only this thread
        while not stopped.wait(_PAUSE_S):
            json.loads(_DOCUMENT)  # warms the caches
            began_s = time.thread_time()
            for _ in range(3):
                json.loads(_DOCUMENT)
            self._samples.append((time.monotonic(), time.thread_time() - began_s))


@contextmanager
def gauged() -> Iterator[Gauge]:
    gauge, stopped = Gauge(), threading.Event()
    for core in os.sched_getaffinity(0):
        threading.Thread(target=gauge.sample, args=(core, stopped), daemon=True).start()
    try:
        yield gauge
    finally:
        stopped.set()
