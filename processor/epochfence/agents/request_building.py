"""Fill in the `Request` with which one invocation of a `@fenced` function is submitted to the call runtime."""

from typing import Any

from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.scope.call_sites import CallSite
from epochfence.agents.tool_options import FencedTool, FenceInterface
from epochfence.calls import Request
from epochfence.errors import UsageError
from epochfence.protocol.conventions.request_metadata import add_run_id


def link_to_site(
    request: Request, site: CallSite, fence: FenceInterface, bridge: RuntimeBridge, tool: FencedTool, *, is_direct: bool
) -> None:
    """Link the request to the parent call, the agent run and the model's tool call that enclose it (its `site`).

    `is_direct` means that the model itself requested `tool`.
    """
    request.outer = site.parent_execution if site.parent_fence is fence else None
    if site.parent_execution is not None and site.parent_fence is not fence:
        tool.warn_once("this tool is called within a call of another fence, and is not undone with that call")
    # The metadata is stored with the call, so that the call can later be matched to the chat history.
    request.note = site.register_request(tool.name, is_direct=is_direct)
    # An *exclusive* agent run may start tools only while it is its conversation's newest. The runtime can check
    # that only if the run was recorded in this fence's log.
    if (agent_run := site.exclusive_run) and agent_run.has_begun_in(bridge.runtime.log):
        request.exclusive_run = agent_run
        if agent_run.conversation == request.conversation:
            request.note = add_run_id(request.note, agent_run.id)


def to_resource_names(tool: FencedTool, resources: Any) -> list[Any]:
    """Normalize what the `resource` callback returned: the names to lock while the tool runs."""
    if resources is None:
        resource_names = []
    elif isinstance(resources, list | set | frozenset | tuple):
        resource_names = list(resources)
    else:
        resource_names = [resources]
    if any(name is None or name == "" for name in resource_names):
        raise UsageError(
            f"{tool.name}: resource= returned None or an empty name. Return a non-empty string for each resource"
        )
    return resource_names
