"""The calls of a keeper that are not over, in a file for `status`. The log has the truth, but it may not answer.

Version 0.2.0 kept notes of its own in `calls.jsonl`. They are only read.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.mcp_proxy.state_directory import KeeperFiles
from epochfence.system.files import replace_file


class Owed(NamedTuple):
    """A call that is not over. `waits`: the sentence that says what its undo waits for."""

    call_id: str
    tool: str
    since_ms: int
    waits: str | None = None


def write_owed(files: KeeperFiles, calls: list[Owed]) -> None:
    """Store the calls that are not over in the keeper's file. Raises OSError."""
    replace_file(files.owed, json.dumps(calls))


def owed_in(files: KeeperFiles) -> list[Owed]:
    """The calls that are not over by the keeper's file, or else by the notes of version 0.2.0. The keeper may run."""
    with suppress(OSError, ValueError, TypeError):
        return [Owed(*fields) for fields in json.loads(files.owed.read_text("utf-8"))]
    return ReleasedNotes(files.notes).not_over


class ReleasedNotes:
    """The notes of version 0.2.0: a line for each call that it has started, has undone after its end, or has ended."""

    def __init__(self, path: Path) -> None:
        entries = list(_entries(path))
        started = {entry["call_id"]: entry for entry in entries if "call_id" in entry}
        over = {entry.get("over") for entry in entries}
        self.not_over = [
            Owed(call_id, entry["tool"], int(entry["at_s"] * 1000))
            for call_id, entry in started.items()
            if call_id not in over
        ]
        self._to_undo = started.keys() - {entry.get("undone") for entry in entries}

    def needs_undo(self, call_id: str) -> bool:
        """False if the server never got the call, or if it was undone after its end."""
        return call_id in self._to_undo


def _entries(path: Path) -> Iterator[dict[str, Any]]:
    """The JSON objects in the lines of a file. A missing file has none."""
    with suppress(FileNotFoundError):
        for line in path.read_bytes().splitlines():
            with suppress(ValueError):  # the last line of a killed keeper
                yield json.loads(line)
