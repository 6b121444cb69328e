"""Runs the processor of a file log, either spawned by a client or in the foreground by `epochfence run`."""

import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

from epochfence.engine.file.decider import Decider
from epochfence.engine.file.server import Server
from epochfence.engine.hot_path import get_hot_path_mode
from epochfence.log.file.file_system_checks import validate_log_path
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.logger import Logger

if TYPE_CHECKING:
    from epochfence.settings import Settings

log = Logger()

_LOCK_POLL_INTERVAL_S = 0.1


def run_file_processor(
    path: Path,
    lock: ProcessorLock,
    options: ProcessorOptions,
    on_ready: Callable[[tuple[int, ...]], None],
    should_stop: Callable[[], bool],
    idle_timeout_s: float | None,
) -> None:
    """Serve until stopped, or idle for `idle_timeout_s`, then release `lock`. `on_ready` receives the partitions.

    Raises LogError if the log is inconsistent, and UsageError or ClusterError if the file cannot be written.
    """
    is_foreground = idle_timeout_s is None
    try:
        with (
            closing(Decider(path, options.prefix, options.parameters, options.watchdog_grace_ms)) as decider,
            _serve_metrics_if_enabled(decider, options, should_stop, required=is_foreground) as check_stop,
        ):
            server = Server(decider, path, idle_timeout_s)
            try:
                on_ready(tuple(range(decider.topic_metadata.partition_count)))
            except BaseException:
                server.close()
                raise
            server.run(check_stop)
    finally:
        lock.release()


def _serve_metrics_if_enabled(
    decider: Decider, options: ProcessorOptions, should_stop: Callable[[], bool], *, required: bool
) -> AbstractContextManager[Callable[[], bool]]:
    if not options.metrics_address:
        return nullcontext(should_stop)
    # Imported lazily, because it would double the startup time.
    from epochfence.engine.file.status import serve_status

    return serve_status(decider, options.metrics_address, should_stop, required=required)


def run_in_foreground(
    path: Path, settings: "Settings", announce: Callable[[str], None], should_stop: Callable[[], bool]
) -> None:
    """Wait for any other processor of the log to exit, then serve until stopped.

    `announce` receives the `ready …` line that scripts wait for. Raises the errors of `run_file_processor`.
    """
    validate_log_path(path)
    lock = wait_for_lock(path, should_stop)
    if lock is None:
        return

    def on_ready(partitions: tuple[int, ...]) -> None:
        log.info("ready", path=str(path), process=os.getpid(), hot_path=get_hot_path_mode())
        announce(f"ready slot={settings.slot}-0 partitions={','.join(map(str, partitions))}")

    run_file_processor(path, lock, ProcessorOptions.from_settings(settings), on_ready, should_stop, idle_timeout_s=None)


def wait_for_lock(path: Path, should_stop: Callable[[], bool]) -> ProcessorLock | None:
    """Acquire the log's processor lock, or return None if stopped first."""
    has_logged = False
    while not should_stop():
        lock = ProcessorLock.try_acquire(path)
        if lock is not None:
            return lock
        if not has_logged:
            log.info("another process decides on this log: waiting for its end", path=str(path))
            has_logged = True
        time.sleep(_LOCK_POLL_INTERVAL_S)
    return None
