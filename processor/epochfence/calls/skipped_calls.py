"""Searches the decisions that a start from a snapshot or a journal has skipped.

A late answer opens a finished call again, and its undo must not remove the effect of an equal call made since. A
replica that began after the call does not know these. The case is rare, so it reads them only then.
"""

from collections.abc import Mapping

from epochfence.calls.open_calls import Target, target_of
from epochfence.calls.tools import Tool
from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.log_reader import reader_of
from epochfence.protocol.conventions.relations import is_undo
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Verdict


async def find_equal_calls(
    connection: Connection, tools: Mapping[str, Tool], target: Target, since_ms: int
) -> list[str]:
    """The calls with this target that have opened after a time. Raises ClusterError and LogError."""
    found = []
    async for batch in connection.read(await reader_of(connection).offsets_at(since_ms)):
        later = (committed.decision for committed in batch.decisions if committed.timestamp_ms > since_ms)
        found += [decision.call_id for decision in later if _opened_target(decision, tools) == target]
        if batch.caught_up:
            break
    return found


def _opened_target(decision: Decision, tools: Mapping[str, Tool]) -> Target | None:
    dispatch = decision.dispatch
    if dispatch is None or decision.verdict is not Verdict.OPEN or is_undo(decision.call_id):
        return None
    return target_of(tools[dispatch.tool], dispatch.arguments) if dispatch.tool in tools else None
