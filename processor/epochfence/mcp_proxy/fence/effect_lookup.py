"""Checks whether an MCP tool call that has no result took effect, by calling the tool's configured `lookup`.

If `create_issue` timed out, `get_issue` may find the issue. With `in_doubt = "undo"` the call runtime then deletes it.
With `in_doubt = "finish"` (*forward recovery*) the issue stays, and the lookup's result stands in for the lost one.

An inconclusive lookup raises `NotCompensated` to be retried, `CannotUndoNow` to wait for credentials, or `PersonNeeded`
to escalate the call to an operator.
"""

from epochfence.calls import Effect, PersonNeeded
from epochfence.calls.tools import CannotUndoNow
from epochfence.clients import NotCompensated
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import not_found_patterns
from epochfence.mcp_proxy.fence.lookups import Evidence, LookupExchange, classify_by_config, classify_by_control
from epochfence.mcp_proxy.fence.server_errors import get_error_text
from epochfence.mcp_proxy.fence.undo_plan import CallValues, ToolRequest
from epochfence.mcp_proxy.fence.undo_tool_calls import McpUndoer
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, iter_paths


async def look_up_effect(undoer: McpUndoer, server: ServerConfig, tool: ToolConfig, effect: Effect) -> bytes | None:
    """Return the lookup's encoded result if the effect exists, or None if no effect is known so far."""
    assert tool.lookup is not None
    values = undoer.load_values(effect)
    state = undoer.find_request_state(values)
    if undoer.needs_no_undo(effect, values):  # never sent, or already undone
        return None
    if tool.in_doubt == "finish" and state is not None and state.is_awaited:
        return None  # the server's own response may still come, and a lookup's result must not replace it
    undoer.require_same_backend(server, values)
    arguments = fill_template(tool.lookup_arguments, values)
    if arguments is MISSING:
        raise PersonNeeded(f"{tool.lookup} needs a value that the call did not have")
    try:
        response = await undoer.call_tool(effect, values, ToolRequest(tool.lookup, arguments))
        evidence = await _classify_lookup(undoer, tool, effect, values, LookupExchange(arguments, response))
    except CannotUndoNow:
        if tool.in_doubt == "undo":
            raise
        # In forward recovery, report a failed attempt, so that the runtime retries the lookup with backoff.
        raise NotCompensated(undoer.waiting[effect.call_id].reason) from None
    if evidence is Evidence.ABSENT:
        return None
    if (error := get_error_text(response)) is not None:
        raise NotCompensated(f"{tool.lookup} said: {error}")
    if evidence is Evidence.UNKNOWN:
        raise PersonNeeded(f"it is not clear whether {tool.lookup} has found the effect: see `lookup_absent`")
    body = await undoer.body_store.encode(response.result)
    await undoer.body_store.add_references(effect.call_id, body)
    return body


async def _classify_lookup(
    undoer: McpUndoer, tool: ToolConfig, effect: Effect, values: CallValues, lookup: LookupExchange
) -> Evidence:
    """Classify by the configured not-found pattern (`lookup_absent`), or compare with a lookup of a random name."""
    assert tool.lookup is not None
    if (evidence := classify_by_config(tool.lookup_absent, lookup)) is not None:
        return evidence
    # Of the parameters that are filled from the call, take the last to name the object, as in (repo, title).
    id_parameters = [name for name, template in tool.lookup_arguments.items() if any(iter_paths(template))]
    fake_arguments = not_found_patterns.build_control_arguments(lookup.arguments, id_parameters[-1:])
    control = None
    if fake_arguments is not None:
        response = await undoer.call_tool(effect, values, ToolRequest(tool.lookup, fake_arguments))
        control = LookupExchange(fake_arguments, response)
    return classify_by_control(lookup, control, matches_absent_pattern=tool.lookup_absent is not None)
