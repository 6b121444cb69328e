"""Computes a call's resource names, and explains to the model which call is blocking it.

A resource is a lock key for the data that a call changes, configured as in `resource = "$.arguments.path"`. The call
runtime serializes calls that share one.
"""

from collections.abc import Iterable
from typing import Any

from epochfence.calls import Calls
from epochfence.calls.call_log import is_settled
from epochfence.clients import Escalated, Permit
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.core_terms import digest_of
from epochfence.mcp_proxy.json_paths import fill
from epochfence.protocol.conventions import ledgers
from epochfence.stories.commands import command

NOT_OVER = "an earlier call on the same object is not over yet"
UNKNOWN_BLOCKER = f"either {NOT_OVER}, or the log is slow"


def resources_of(server: str, account: str, tool: ToolConfig, request: dict[str, Any]) -> list[str]:
    """Return the hashed resource names for a request, given as its `arguments` and `meta`.

    If no `resource` is configured, the arguments of the `before` tool identify the resource.
    """
    things: list[Any] = []
    if isinstance(tool.resource, dict):
        for kind, templates in tool.resource.items():
            things += [{kind: value} for value in _values_of(templates, request)]
    else:
        things += _values_of(tool.resource, request)
    if not things and tool.before is not None:
        things = [fill(tool.before_arguments, request)]
    return sorted({f"{server}/{digest_of([account, thing]).hex()[:32]}" for thing in things})


def _values_of(templates: list[str], request: dict[str, Any]) -> list[Any]:
    """Evaluate literals and JSON paths, flattening lists."""
    values = []
    for template in templates:
        value = fill(template, request)
        values += value if isinstance(value, list) else [value]
    return values


async def newest_claimants(calls: Calls, resources: Iterable[str]) -> list[str]:
    """Return the id of the last call to claim each resource. Raises ClusterError."""
    call_ids = []
    for name in resources:
        claim = await calls.log.ledger(ledgers.resource(name)).fetch_newest_entry()
        if claim is not None:
            call_ids.append(claim.call.call_id)
    return call_ids


async def why_blocked(calls: Calls, candidates: Iterable[str]) -> str:
    """Query the log, and describe the first candidate that is still unfinished. Raises ClusterError."""
    for call_id in candidates:
        state = await calls.log.fetch_state(call_id)
        if is_settled(state) and calls.unfinished.is_tool_running(call_id):
            return f"{NOT_OVER}: the call {call_id} hangs, and blocks the object until its server answers or ends"
        if is_settled(state):
            continue
        if isinstance(state, Escalated):
            resolve = f"`{command('resolve', call_id, '--keep')}` (`--done` if the call's effect is gone)"
            return f"{NOT_OVER}: the call {call_id} is flagged for an operator, who can free the object with {resolve}"
        doing = "is running" if isinstance(state, Permit) else "is being undone or checked"
        return f"{NOT_OVER}: the call {call_id} {doing}"
    return f"{UNKNOWN_BLOCKER}. `epochfence mcp status` shows the calls that are not over"
