"""Runs a file log's processor in the background, for the client that spawned it.

Standard error starts as a pipe to that client, which waits for one line: READY, or REFUSED with an exit code and a
message. Warnings and errors go to `<log>-processor.log`.
"""

import os
import sys
from contextlib import suppress
from pathlib import Path

from epochfence.engine.file.run import run_file_processor
from epochfence.engine.process.supervisor import StopFlag
from epochfence.errors import EpochfenceError
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.processor_launcher import READY, REFUSED
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.logger import WARNING, Logger, configure_logs_lazily

log = Logger()

IDLE_TIMEOUT_S = 5.0
"""How long the processor outlives its last client, so that a rerun script can reuse it."""
_MAX_ERROR_FILE_BYTES = 1 << 20


class _ErrorFile:
    """A log stream whose file is created on the first write and truncated when it grows too large."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def write(self, text: str) -> int:
        try:
            is_full = self._path.exists() and self._path.stat().st_size > _MAX_ERROR_FILE_BYTES
            with self._path.open("w" if is_full else "a", encoding="utf-8") as file:
                return file.write(text)
        except OSError:
            # The error being logged may itself be a full disk.
            return len(text)

    def flush(self) -> None:
        """Do nothing, because nothing is buffered."""


def run_in_background(path: str, lock_fd: int, options_json: str) -> None:
    """Run the processor until it is idle or receives a stop signal."""
    log_path = Path(path)
    configure_logs_lazily(WARNING, _ErrorFile(log_path.with_name(f"{log_path.name}-processor.log")))
    should_stop = StopFlag()
    has_reported = False

    def report_startup(line: str) -> None:
        nonlocal has_reported
        if not has_reported:
            has_reported = True
            # Keep running if the client has exited, as the next client needs a processor too.
            with suppress(BrokenPipeError):
                print(line, file=sys.stderr, flush=True)
            devnull = os.open(os.devnull, os.O_WRONLY)
            os.dup2(devnull, 2)
            os.close(devnull)

    try:
        lock = ProcessorLock(log_path, lock_fd)
        options = ProcessorOptions.from_json(options_json)
        run_file_processor(log_path, lock, options, lambda _: report_startup(READY), should_stop, IDLE_TIMEOUT_S)
    except EpochfenceError as error:
        if has_reported:
            log.error("the processor has ended", why=str(error))
        report_startup(f"{REFUSED} {error.exit_code} {' '.join(str(error).split())}")
        sys.exit(error.exit_code)
    except Exception:
        log.exception("the processor has found a bug in itself")
        raise
