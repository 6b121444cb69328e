"""Rules for both state files: the store of outcomes, which `--state` names, and the file of positions beside it.

A file serves one log. The topic prefix is a part of the log's identity, because an old log may have no topic ids.
"""

from contextlib import suppress
from pathlib import Path

from epochfence.errors import UsageError
from epochfence.logger import Log

log = Log()

POSITIONS_SUFFIX = ".decisions"


def check_state_option(path: Path) -> None:
    """Raise UsageError if `--state` names a directory, or the file of positions."""
    with suppress(OSError):  # the code that opens the file reports it
        if path.is_dir():
            raise UsageError(f"{path} is a directory: name a file, as in --state {path / 'publish.db'}")
        if path.suffix == POSITIONS_SUFFIX and _is_json_array(path):
            raise UsageError(
                f"{path} is the file that --decisions adds to the state file: use --state {path.with_suffix('')}"
            )


def _is_json_array(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(1) == b"["


def warn_of_other_log(path: Path) -> None:
    """Report that a file's content is discarded."""
    log.warning(
        "the state file belongs to another log, and is reset",
        state=str(path),
        what_to_do="check the topic prefix and the cluster, and give each log its own --state",
    )
