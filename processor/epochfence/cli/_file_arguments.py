"""Recognizes a file that was passed in the wrong place, and writes the files that options such as --html name."""

import os
from pathlib import Path

from epochfence.cli._streams import notify
from epochfence.errors import UsageError, build_write_error
from epochfence.system.files import write_private
from epochfence.text.input import PACKED_SUFFIXES, is_database

SEND_ADVICE = "use `epochfence send < FILE`"
_USAGE_BY_SUFFIX = {
    ".toml": "Pass a settings file with --config FILE, or an MCP config as `epochfence mcp status FILE`",
    ".jsonl": f"To add events to the log, {SEND_ADVICE}",
    **dict.fromkeys(PACKED_SUFFIXES, "If this is an export, unpack it and pass --from DIR to an `audit` command"),
    ".py": "Start your own program with `python FILE`",
}


def explain_file(word: str) -> str:
    """Return a sentence on where this kind of file belongs, or ""."""
    if word.startswith("file:") or word.endswith((".epochfence", ".db", ".sqlite")):
        return "To read a log file, use --log file:PATH"
    if word and os.path.lexists(Path(word, "manifest.json")):
        return "To read an export, pass --from DIR to an `audit` command"
    return _USAGE_BY_SUFFIX.get(Path(word).suffix, "") if os.path.lexists(word) else ""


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
