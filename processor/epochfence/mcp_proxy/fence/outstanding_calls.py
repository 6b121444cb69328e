"""The daemon's snapshot file of unfinished calls, which lets `mcp status` work while the log is unavailable."""

import json
from contextlib import suppress
from typing import NamedTuple

from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.stored_state import LegacyCallJournal


class OutstandingCall(NamedTuple):
    """An unfinished call. `waits` describes what its undo is waiting for. The field names appear in JSON output."""

    call_id: str
    tool: str
    since_ms: int
    waits: str | None = None


def read_outstanding_calls(files: DaemonFiles) -> list[OutstandingCall]:
    """Read the snapshot, falling back to the call journal of 0.2.0. Safe while the daemon is running."""
    with suppress(OSError, ValueError, TypeError):
        return [OutstandingCall(*fields) for fields in json.loads(files.pending_calls.read_text("utf-8"))]
    return [OutstandingCall(call_id, *call) for call_id, call in LegacyCallJournal(files.directory).unfinished.items()]
