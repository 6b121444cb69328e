"""Run a step of an import for each partition, in a process for each core.

A worker ends as soon as the import does, however that ends. One that went on writing would ruin the next attempt.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import FIRST_EXCEPTION, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from multiprocessing import get_context
from multiprocessing.connection import Connection
from multiprocessing.queues import SimpleQueue
from typing import TypeVar

from epochfence.audit.export_manifest import Manifest
from epochfence.errors import EpochfenceError
from epochfence.system.gc_tuning import reduce_gc_frequency

ProgressCallback = Callable[[str], None]
Item = TypeVar("Item")
Result = TypeVar("Result")

_MIN_RECORDS_PER_WORKER = 25_000  # with fewer, starting a worker takes longer than it saves
_PROGRESS_INTERVAL_S = 0.1
_progress_queue: "SimpleQueue[str]"  # only in a worker


def choose_worker_count(manifest: Manifest, requested: int | None) -> int:
    core_count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    useful_count = sum(file.records for file in manifest.files) // _MIN_RECORDS_PER_WORKER
    return max(1, min(requested or min(core_count, useful_count), manifest.partition_count))


class Workers:
    """With a `count` of 1, all runs in this process. Otherwise, close it."""

    def __init__(self, count: int, progress: ProgressCallback) -> None:
        self.count = count
        self._progress = progress
        self._pool: ProcessPoolExecutor | None = None
        if count > 1:
            context = get_context("spawn")  # librdkafka's threads do not survive a fork
            self._queue: SimpleQueue[str] = context.SimpleQueue()
            watched, self._lifeline = context.Pipe(duplex=False)
            self._pool = ProcessPoolExecutor(count, context, _start_worker, (watched, self._queue))

    def map(self, step: Callable[[Item, ProgressCallback], Result], items: Iterable[Item]) -> list[Result]:
        """`step`, the items and the results must be picklable. Raises EpochfenceError if a worker is killed."""
        if self._pool is None:
            return [step(item, self._progress) for item in items]
        try:
            futures = [self._pool.submit(step, item, _report_progress) for item in items]
            self._wait(futures)
            return [future.result() for future in futures]
        except BrokenProcessPool:
            raise EpochfenceError(
                f"one of {self.count} worker processes was killed. The usual reason is too little memory, because "
                "each process needs its own: import again with fewer --workers, or more memory"
            ) from None

    def _wait(self, futures: list[Future[Result]]) -> None:
        """Raise the first error at once."""
        while futures:
            done, pending = wait(futures, _PROGRESS_INTERVAL_S, FIRST_EXCEPTION)
            while not self._queue.empty():
                self._progress(self._queue.get())
            for future in done:
                future.result()
            futures = list(pending)

    def close(self) -> None:
        if self._pool is not None:
            self._lifeline.close()
            self._pool.shutdown(cancel_futures=True)


def _start_worker(lifeline: Connection, queue: "SimpleQueue[str]") -> None:
    global _progress_queue
    _progress_queue = queue
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a terminal sends Ctrl-C to all, and the import handles it
    reduce_gc_frequency()
    threading.Thread(target=_exit_when_closed, args=(lifeline,), daemon=True).start()


def _exit_when_closed(lifeline: Connection) -> None:
    lifeline.poll(None)
    os._exit(1)


def _report_progress(message: str) -> None:
    _progress_queue.put(message)
