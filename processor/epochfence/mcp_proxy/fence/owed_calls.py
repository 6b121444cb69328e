"""The calls of a daemon that are not over, in a file for `status`. The log has the truth, but it may not answer."""

import json
from contextlib import suppress
from typing import NamedTuple

from epochfence.compat.mcp_proxy.stored_state import ReleasedNotes
from epochfence.mcp_proxy.state_directory import DaemonFiles


class Owed(NamedTuple):
    """A call that is not over. `waits`: the sentence that says what its undo waits for."""

    call_id: str
    tool: str
    since_ms: int
    waits: str | None = None


def owed_in(files: DaemonFiles) -> list[Owed]:
    """The calls that are not over by the daemon's file, or else by the notes of version 0.2.0. The daemon may run."""
    with suppress(OSError, ValueError, TypeError):
        return [Owed(*fields) for fields in json.loads(files.owed.read_text("utf-8"))]
    return [Owed(call_id, *call) for call_id, call in ReleasedNotes(files.folder).not_over.items()]
