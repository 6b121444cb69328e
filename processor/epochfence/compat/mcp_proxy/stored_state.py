"""Reads the state that MCP proxies 0.2.0 to 0.4.0 stored, so that their calls survive an upgrade."""

import json
import re
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.protocol.events import ToolCall

_NAMES_A_TARGET = re.compile(r"(?!PIP_|UV_)\w+_(HOST|HOSTNAME|USER|USERNAME|PASSWORD|API_KEY|API_TOKEN)")


def is_digest_of_0_4_ambiguous(ignored_variables: Iterable[str]) -> bool:
    """Whether the `environment` digest of 0.3.0 and 0.4.0 ignored a variable that may select a different backend.

    If so, the client cannot claim those releases' calls: a client with a different `SSH_HOST` had the same digest.
    """
    return any(map(_NAMES_A_TARGET.fullmatch, ignored_variables))


class UntoldCall(NamedTuple):
    """A 0.4.0 call whose outcome never reached a client. `result` is None unless it succeeded."""

    call_id: str
    tool: str
    arguments: dict[str, Any]
    environment: str
    age_s: float
    result: dict[str, Any] | None = None

    @classmethod
    def of_open_call(cls, opening: ToolCall, body: dict[str, Any], now_ms: int) -> "UntoldCall":
        """Build from the log's event, for a call that has no file because its daemon was killed while it ran."""
        tool = opening.tool.partition("/")[2]
        age_s = (now_ms - opening.occurred_at_ms) / 1000
        return cls(opening.call_id, tool, body.get("arguments", {}), body.get("environment", ""), age_s)


def untold_calls_of_0_4(folder: Path) -> list[tuple[Path, UntoldCall]]:
    """Return each file in 0.4.0's `untold/` directory with its call, oldest first. Skip unreadable files."""
    calls = []
    for file in folder.glob("untold/*.json"):
        with suppress(OSError, ValueError, TypeError, KeyError):
            stored = json.loads(file.read_bytes())
            result = stored["answer"]["result"] if stored["fate"] == "succeeded" else None
            call = stored["call_id"], stored["tool"], stored["arguments"], stored["environment"]
            calls.append((file, UntoldCall(*call, time.time() - stored["since_s"], result)))
    return sorted(calls, key=lambda found: -found[1].age_s)


class ReleasedNotes:
    """The `calls.jsonl` of 0.2.0. Each line records that a call started, was undone, or finished (`over`)."""

    def __init__(self, folder: Path) -> None:
        entries = list(_json_lines(folder / "calls.jsonl"))
        started = {entry["call_id"]: entry for entry in entries if "call_id" in entry}
        over = {entry.get("over") for entry in entries}
        self.not_over: dict[str, tuple[str, int]] = {
            call_id: (entry["tool"], int(entry["at_s"] * 1000))
            for call_id, entry in started.items()
            if call_id not in over
        }
        """Call id -> (tool, start time in Unix milliseconds)."""
        self._to_undo = started.keys() - {entry.get("undone") for entry in entries}

    def needs_undo(self, call_id: str) -> bool:
        """False if the call was never sent, or was already undone after its tool finished."""
        return call_id in self._to_undo


def _json_lines(path: Path) -> Iterator[dict[str, Any]]:
    with suppress(FileNotFoundError):
        for line in path.read_bytes().splitlines():
            # A killed daemon may have left a partial last line.
            with suppress(ValueError):
                yield json.loads(line)
