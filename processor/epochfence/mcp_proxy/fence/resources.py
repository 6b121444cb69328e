"""Computes a call's resource names, and explains to the model which call is blocking it.

A resource is a lock key for the data that a call changes, configured as in `resource = "$.arguments.path"`. The call
runtime serializes calls that share one.
"""

from collections.abc import Iterable
from typing import Any

from epochfence.calls import ledgers
from epochfence.calls.call_states import is_settled
from epochfence.calls.runtime import Calls
from epochfence.clients import Escalated
from epochfence.clients.outcomes import Permit
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.runtime_mapping import hash_normalized
from epochfence.mcp_proxy.json_paths import fill_template
from epochfence.stories.commands import format_command

BLOCKED_MESSAGE = "an earlier call on the same object is not over yet"
UNKNOWN_BLOCKER = f"either {BLOCKED_MESSAGE}, or the log is slow"


def compute_resource_names(server: str, account: str, tool: ToolConfig, request: dict[str, Any]) -> list[str]:
    """Return the hashed resource names for a request, given as its `arguments` and `meta`."""
    identifiers: list[Any] = []
    if isinstance(tool.resource, dict):
        for kind, templates in tool.resource.items():
            identifiers += [{kind: value} for value in _expand_templates(templates, request)]
    else:
        identifiers += _expand_templates(tool.resource, request)
    if not identifiers and tool.before is not None:  # `before` reads the data that the call overwrites
        identifiers = [fill_template(tool.before_arguments, request)]
    return sorted({f"{server}/{hash_normalized([account, identifier]).hex()[:32]}" for identifier in identifiers})


def _expand_templates(templates: list[str], request: dict[str, Any]) -> list[Any]:
    values = []
    for template in templates:
        value = fill_template(template, request)
        values += value if isinstance(value, list) else [value]
    return values


async def fetch_last_lock_holders(runtime: Calls, resources: Iterable[str]) -> list[str]:
    """Return the id of the last call to claim each resource. Raises ClusterError."""
    call_ids = []
    for name in resources:
        claim = await runtime.log.ledger(ledgers.resource_claims(name)).fetch_newest_entry()
        if claim is not None:
            call_ids.append(claim.call.call_id)
    return call_ids


async def explain_blocker(runtime: Calls, candidate_ids: Iterable[str]) -> str:
    """Query the log, and describe the first candidate that is still unfinished. Raises ClusterError."""
    for call_id in candidate_ids:
        state = await runtime.log.fetch_state(call_id)
        if is_settled(state):  # finished in the log, but its request may still be running in this process
            if not runtime.unfinished.is_tool_running(call_id):
                continue
            status = "hangs, and blocks the object until its server answers or ends"
        elif isinstance(state, Escalated):
            resolve_hint = (
                f"`{format_command('resolve', call_id, '--keep')}` (`--no-effect` if the call's effect is gone)"
            )
            status = f"is flagged for an operator, who can free the object with {resolve_hint}"
        else:
            status = "is running" if isinstance(state, Permit) else "is being undone or checked"
        return f"{BLOCKED_MESSAGE}: the call {call_id} {status}"
    return f"{UNKNOWN_BLOCKER}. `epochfence mcp status` shows the calls that are not over"
