"""Checks and writes the files that options such as --html name."""

from pathlib import Path

from epochfence.cli._streams import notify
from epochfence.errors import UsageError, build_write_error
from epochfence.system.files import write_private
from epochfence.text.input import is_database


def check_output_file(option: str, path: Path | None) -> None:
    """Raise UsageError if writing the file would destroy a log or journal."""
    if path is None:
        return
    if is_database(path):
        raise UsageError(
            f"{option} would overwrite the database {path}: name a new file. To read a log file, use --log file:PATH"
        )
    if str(path).startswith("--"):
        notify(f"{option} takes {str(path)!r} as its file name. If that is an option, write {option} FILE before it")


def write_output_file(path: Path, content: bytes) -> None:
    try:
        write_private(path, content)
    except OSError as error:
        raise build_write_error(path, error) from None
