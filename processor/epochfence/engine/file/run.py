"""Runs the processor of a log in a file. A client starts it if there is none, or `epochfence run` does."""

import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

from epochfence.engine.file.decider import Decider
from epochfence.engine.file.server import Server
from epochfence.engine.hot_path import hot_path
from epochfence.log.file.file_system_checks import refuse_unfit
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.logger import Log

if TYPE_CHECKING:
    from epochfence.settings import Settings

log = Log()

_ASK_AGAIN_S = 0.1


def decide_on(
    path: Path,
    lock: ProcessorLock,
    options: ProcessorOptions,
    ready: Callable[[tuple[int, ...]], None],
    stopping: Callable[[], bool],
    linger_s: float | None,
) -> None:
    """Decide until it must stop, or until no client was there for `linger_s`. `ready` gets the partitions.

    Raises LogError if the log contradicts itself, UsageError or ClusterError if the file cannot be written.
    """
    try:
        decider = Decider(path, options.prefix, options.parameters, options.watchdog_grace_ms)
        try:
            with _with_metrics(decider, options, stopping, must_serve=linger_s is None) as turning:
                server = Server(decider, path, linger_s)
                try:
                    ready(tuple(range(decider.facts.partition_count)))
                except BaseException:
                    server.close()
                    raise
                server.run(turning)
        finally:
            decider.close()
    finally:
        lock.release()


def _with_metrics(
    decider: Decider, options: ProcessorOptions, stopping: Callable[[], bool], *, must_serve: bool
) -> AbstractContextManager[Callable[[], bool]]:
    if not options.metrics_address:
        return nullcontext(stopping)
    from epochfence.engine.file.status import served  # its imports would double the time of a start

    return served(decider, options.metrics_address, stopping, must_serve=must_serve)


def decide_until_stopped(
    path: Path, settings: "Settings", announce: Callable[[str], None], stopping: Callable[[], bool]
) -> None:
    """Run `epochfence run` for a log in a file. It waits until no other process decides, and stops on request.

    `announce` gets the line that a script may wait for. Raises the errors of `decide_on`.
    """
    refuse_unfit(path)
    lock = wait_for_lock(path, stopping)
    if lock is None:
        return

    def ready(partitions: tuple[int, ...]) -> None:
        log.info("ready", path=str(path), process=os.getpid(), hot_path=hot_path())
        announce(f"ready slot={settings.slot}-0 partitions={','.join(map(str, partitions))}")

    decide_on(path, lock, ProcessorOptions.of(settings), ready, stopping, None)


def wait_for_lock(path: Path, stopping: Callable[[], bool]) -> ProcessorLock | None:
    """Wait for the lock of the log. Returns None if it must stop before."""
    told = False
    while not stopping():
        lock = ProcessorLock.take(path)
        if lock is not None:
            return lock
        if not told:
            log.info("another process decides on this log: waiting for its end", path=str(path))
            told = True
        time.sleep(_ASK_AGAIN_S)
    return None
