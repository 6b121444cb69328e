"""Checks that keep `mcp probe` from damaging the user's data while it tests a tool's undo on a real MCP server.

An undo's arguments are templates with JSON paths into the call's `values`, which have three roots: `$.arguments`,
`$.result`, and `$.before`, the response of a read tool that ran first. A `ServerState` is what the server's read tools
returned at one moment.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from epochfence.errors import UsageError
from epochfence.mcp_proxy.authoring import server_state
from epochfence.mcp_proxy.authoring.config_mistakes import find_dropped_options
from epochfence.mcp_proxy.authoring.not_found_detection import NotFoundFormat
from epochfence.mcp_proxy.authoring.server_state import ServerState
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence import undo_plan
from epochfence.mcp_proxy.fence.undo_plan import CallValues, NeedsPersonError, ToolRequest, was_absent
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, is_optional, iter_paths, parse_path, uses_root
from epochfence.mcp_proxy.transport.tool_hints import ListedTool


def require_undoable(
    config: ToolConfig,
    values: CallValues,
    arguments: Collection[str],
    tool: ListedTool,
    tools: Mapping[str, ListedTool],
) -> None:
    """Before the call: raise UsageError if its undo would lack a value."""
    advice = "so the probe could not undo this call. It changed nothing"
    try:
        _, template = undo_plan.select_undo(config, values)
    except NeedsPersonError as error:
        suggestion = "one that exists" if config.undo else "one that does not exist"
        raise UsageError(f"{error}, {advice}. Probe another object: {suggestion}") from None
    for path in iter_paths(template):
        is_known_before_call = parse_path(path)[0] not in ("result", "item")  # `$.item` is a loop variable
        if is_known_before_call and not is_optional(path) and fill_template(path, values) is MISSING:
            raise UsageError(f"{path} has no value, {advice}")
    for key, name in find_dropped_options(tool, config, tools):
        if name in arguments:
            raise UsageError(f"`{key}_arguments` does not pass {name!r} on, {advice}")


def would_store_not_found(config: ToolConfig, not_found: NotFoundFormat, arguments: dict[str, Any]) -> bool:
    """Before the call: whether the undo would write the server's "not found" message back as the old value.

    Comparing states cannot catch this, because a stored "not found" looks the same as a real one.
    """
    samples = (sample | {"arguments": arguments} for sample in not_found.samples)
    return any(not was_absent(config, values) and _can_undo(config, values) for values in samples)


def require_new_object(config: ToolConfig, values: CallValues, tool: ListedTool, state: ServerState) -> None:
    """Before the call: raise UsageError if the object to create exists already, since the undo would remove it."""
    if not _undo_uses_only_arguments(config) or not tool.has_create_verb:
        return
    undo_arguments = fill_template(config.undo_arguments, values)
    if undo_arguments is not MISSING and server_state.is_listed_in(state, undo_arguments):
        raise UsageError(f"this object seems to exist, and {config.undo} would remove it. Name a new one")


def would_remove_existing_object(config: ToolConfig, values: CallValues, state: ServerState) -> bool:
    """After a call that changed nothing, like creating an existing directory: whether the undo would delete that."""
    if not _undo_uses_only_arguments(config):
        return False
    return server_state.is_listed_in(state, build_undo_or_placeholder(config, values).arguments)


def describe_preexisting_target(
    config: ToolConfig, values: CallValues, old_state: ServerState, new_state: ServerState
) -> str | None:
    """After the call: if the undo would take an older object's id from the result, return a message that says so."""
    templates = config.undo_arguments
    if not any(uses_root(path, "result") for path in iter_paths(templates)) or not _can_undo(config, values):
        return None
    request = build_undo_or_placeholder(config, values)
    result_values = [request.arguments[name] for name in templates if uses_root(templates[name], "result")]
    argument_values = server_state.collect_scalars(values["arguments"])
    for value in server_state.collect_scalars(result_values):
        if server_state.is_preexisting_id(value, argument_values, old_state, new_state):
            return f"{request.tool} would get {value!r}, which existed before the call"
    return None


def build_undo_or_placeholder(config: ToolConfig, values: CallValues) -> ToolRequest:
    """Return the undo request, or an empty one if the call created nothing."""
    return undo_plan.build_undo_request(config, values) or ToolRequest("", {})


def _can_undo(config: ToolConfig, values: CallValues) -> bool:
    with suppress(NeedsPersonError):
        return undo_plan.build_undo_request(config, values) is not None
    return False


def _undo_uses_only_arguments(config: ToolConfig) -> bool:
    """Such an undo cannot tell whether the call really created the object that it removes."""
    return config.before is None and not uses_root(config.undo_arguments, "result")
