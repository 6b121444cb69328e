"""Helpers for the publisher's two state files: the outcome store at `--state`, and the position file next to it.

Each file belongs to one log, identified by topic id and topic prefix. The prefix is needed because old logs may have no
topic ids.
"""

from contextlib import suppress
from pathlib import Path

from epochfence.errors import UsageError
from epochfence.logger import Logger

log = Logger()

POSITIONS_SUFFIX = ".decisions"


def check_state_option(path: Path) -> None:
    """Raise UsageError if `--state` points to a directory or to the position file."""
    # I/O errors are reported later, when the file is opened.
    with suppress(OSError):
        if path.is_dir():
            raise UsageError(f"{path} is a directory: name a file, as in --state {path / 'publish.db'}")
        if path.suffix == POSITIONS_SUFFIX and _is_json_array(path):
            raise UsageError(
                f"{path} is the file that --decisions adds to the state file: use --state {path.with_suffix('')}"
            )


def _is_json_array(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(1) == b"["


def warn_state_reset(path: Path) -> None:
    log.warning(
        "the state file belongs to another log, and is reset",
        state=str(path),
        what_to_do="check the topic prefix and the cluster, and give each log its own --state",
    )
