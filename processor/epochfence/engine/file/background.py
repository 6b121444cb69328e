"""The processor that a client has started. It has no terminal: it sends one line to the client, and writes errors to a
file."""

import os
import sys
from contextlib import suppress
from pathlib import Path

from epochfence.engine.file.run import decide_on
from epochfence.engine.process.supervisor import StopFlag
from epochfence.errors import EpochfenceError
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.log.file.starting import READY, REFUSED
from epochfence.logger import WARNING, Log, configure_logs_later

log = Log()

LINGER_S = 5.0
"""How long it stays without a client, so that a script that runs again finds it."""
_MOST_BYTES = 1 << 20


class _ErrorFile:
    """Writes errors to a file beside the log. The file only exists after an error, and begins again when it is
    large."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def write(self, text: str) -> int:
        try:
            is_full = self._path.exists() and self._path.stat().st_size > _MOST_BYTES
            with self._path.open("w" if is_full else "a", encoding="utf-8") as file:
                return file.write(text)
        except OSError:  # the disk is full, which was the error to write
            return len(text)

    def flush(self) -> None:
        """Do nothing, because nothing is buffered."""


def decide_in_background(path: str, lock: int, options: str) -> None:
    """Decide until no client needs it. Until it is ready or refuses, standard error is a pipe to the client."""
    place = Path(path)
    configure_logs_later(WARNING, _ErrorFile(place.with_name(f"{place.name}-processor.log")))
    stopping = StopFlag()
    told = False

    def tell(line: str) -> None:
        nonlocal told
        if not told:
            told = True
            with suppress(BrokenPipeError):  # the client has ended, and the next one needs a processor too
                print(line, file=sys.stderr, flush=True)
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, 2)
            os.close(nowhere)

    try:
        ours = ProcessorLock(place, lock)
        decide_on(place, ours, ProcessorOptions.of_text(options), lambda _: tell(READY), stopping, LINGER_S)
    except EpochfenceError as error:
        if told:
            log.error("the processor has ended", why=str(error))
        tell(f"{REFUSED} {error.exit_code} {' '.join(str(error).split())}")
        sys.exit(error.exit_code)
    except Exception:
        log.exception("the processor has found a bug in itself")
        raise
