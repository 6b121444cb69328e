"""Runs the processor of a file log, either spawned by a client or in the foreground by `epochfence run`."""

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
    """Serve until stopped, or idle for `idle_timeout_s`, then release `lock`. `on_ready` receives the partitions.

    Raises LogError if the log is inconsistent, and UsageError or ClusterError if the file cannot be written.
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
    # Imported lazily, because it would double the startup time.
    from epochfence.engine.file.status import served

    return served(decider, options.metrics_address, stopping, must_serve=must_serve)


def decide_until_stopped(
    path: Path, settings: "Settings", announce: Callable[[str], None], stopping: Callable[[], bool]
) -> None:
    """Wait for any other processor of the log to exit, then serve until stopped.

    `announce` receives the `ready …` line that scripts wait for. Raises the errors of `run_file_processor`.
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
    """Acquire the log's processor lock, or return None if stopped first."""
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
