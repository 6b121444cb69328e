"""Reads the state that MCP proxies 0.2.0 to 0.4.0 stored, so that their calls survive an upgrade."""

import json
import re
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.protocol.events import ToolCall

_BACKEND_VARIABLE = re.compile(r"(?!PIP_|UV_)\w+_(HOST|HOSTNAME|USER|USERNAME|PASSWORD|API_KEY|API_TOKEN)")


def is_legacy_digest_ambiguous(ignored_variables: Iterable[str]) -> bool:
    """Whether the `environment` digest of 0.3.0 and 0.4.0 ignored a variable that may select a different backend.

    If so, the client cannot claim those releases' calls: a client with a different `SSH_HOST` had the same digest.
    """
    return any(map(_BACKEND_VARIABLE.fullmatch, ignored_variables))


class UndeliveredCall(NamedTuple):
    """A 0.4.0 call whose outcome never reached a client. `result` is None unless it succeeded."""

    call_id: str
    tool: str
    arguments: dict[str, Any]
    environment: str
    age_s: float
    result: dict[str, Any] | None = None

    @classmethod
    def from_open_call(cls, event: ToolCall, body: dict[str, Any], now_ms: int) -> "UndeliveredCall":
        """Build from the log's event, for a call that has no file because its daemon was killed while it ran."""
        tool = event.tool.partition("/")[2]
        age_s = (now_ms - event.occurred_at_ms) / 1000
        return cls(event.call_id, tool, body.get("arguments", {}), body.get("environment", ""), age_s)


def read_undelivered_calls(directory: Path) -> list[tuple[Path, UndeliveredCall]]:
    """Return each file in 0.4.0's `untold/` directory with its call, oldest first. Skip unreadable files."""
    calls = []
    for file in directory.glob("untold/*.json"):
        with suppress(OSError, ValueError, TypeError, KeyError):
            stored = json.loads(file.read_bytes())
            result = stored["answer"]["result"] if stored["fate"] == "succeeded" else None
            fields = stored["call_id"], stored["tool"], stored["arguments"], stored["environment"]
            calls.append((file, UndeliveredCall(*fields, time.time() - stored["since_s"], result)))
    return sorted(calls, key=lambda item: -item[1].age_s)


class LegacyCallJournal:
    """The `calls.jsonl` of 0.2.0. Each line records that a call started, was undone, or finished (`over`)."""

    def __init__(self, directory: Path) -> None:
        entries = list(_read_json_lines(directory / "calls.jsonl"))
        started = {entry["call_id"]: entry for entry in entries if "call_id" in entry}
        finished_ids = {entry.get("over") for entry in entries}
        self.unfinished: dict[str, tuple[str, int]] = {
            call_id: (entry["tool"], int(entry["at_s"] * 1000))
            for call_id, entry in started.items()
            if call_id not in finished_ids
        }
        """Call id -> (tool, start time in Unix milliseconds)."""
        self._ids_needing_undo = started.keys() - {entry.get("undone") for entry in entries}

    def needs_undo(self, call_id: str) -> bool:
        """False if the call was never sent, or was already undone after its tool finished."""
        return call_id in self._ids_needing_undo


def _read_json_lines(path: Path) -> Iterator[dict[str, Any]]:
    with suppress(FileNotFoundError):
        for line in path.read_bytes().splitlines():
            with suppress(ValueError):  # a killed daemon may have left a partial last line
                yield json.loads(line)
