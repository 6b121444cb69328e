"""Deduplicate the calls of tools that FastMCP runs as background tasks.

FastMCP hands such a call to Docket, its task queue, which may deliver it more than once. The worker runs no middleware
and cannot see the request's idempotency key, so the call is identified by its task id instead.
"""

import sys
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from epochfence.agents.adapter import CallIdentity
from epochfence.agents.fence import Fence
from epochfence.agents.mcp import McpToolRequest
from epochfence.agents.scope.call_sites import CallScope, ModelCall, create_model_call_scope
from epochfence.agents.tool_options import FenceInterface
from epochfence.errors import extra

with extra("fastmcp"):
    from fastmcp import Context
    from fastmcp.exceptions import ToolError

    from epochfence.agents.mcp_versions import IS_VERSION_1, InputRequiredResult

if TYPE_CHECKING or not IS_VERSION_1:  # the version of the `mcp` package
    from fastmcp.utilities.tasks import TASKS_EXTENSION_ID

    _TASK_CONTEXT_MODULE = "fastmcp_tasks.context"

    def _may_run_as_task(fastmcp_context: Context) -> bool:
        return fastmcp_context.client_extension_settings(TASKS_EXTENSION_ID) is not None

else:
    _TASK_CONTEXT_MODULE = "fastmcp.server.tasks.context"

    def _may_run_as_task(fastmcp_context: Context) -> bool:
        return fastmcp_context.request_context.experimental.is_task


async def reject_ignored_meta(fence: Fence, name: str, request: McpToolRequest, fastmcp_context: Context) -> None:
    """Raise ToolError if the idempotency key or the conversation that a client has sent would be ignored.

    Every request creates a new task, so a retry would duplicate the effect. A tool with `@fenced(key=…)` is safe,
    because it derives a key from its arguments.
    """
    has_meta = request.has_idempotency_key or request.conversation is not None
    if not has_meta or not _may_run_as_task(fastmcp_context):
        return
    tool: Any = await fastmcp_context.fastmcp.get_tool(name)
    if tool is None or not tool.task_config.supports_tasks():
        return
    # Follow mounted servers down to the original tool.
    while getattr(tool, "_server", None) is not None:
        tool = await tool._server.get_tool(tool._original_name)
    fenced = fence.tool_of(tool)
    if fenced is not None and request.conversation is not None:
        raise ToolError(
            f"{name} is a background task, which no rollback of a conversation would find, and was not started. Send "
            "the request without the conversation, or not as a task"
        )
    if fenced is not None and fenced.key is None:
        raise ToolError(
            f"{name} is a background task, which cannot keep an idempotency key, and was not started. Send the "
            "request without the key, or give the tool one: @fenced(key=…)"
        )


_SCOPE_BY_DELIVERY: WeakKeyDictionary[object, CallScope] = WeakKeyDictionary()


def find_task_call_scope(fence: FenceInterface) -> CallScope | None:
    """Return the context from which `@fenced` functions derive their call ids, or None outside a background task."""
    tasks = sys.modules.get(_TASK_CONTEXT_MODULE)
    if tasks is None or (task := tasks.get_task_context()) is None:
        return None
    delivery = sys.modules["docket.dependencies"].current_execution.get()
    # The task id is stable across redeliveries and requests for input. The other two values are fixed labels.
    identity = CallIdentity(scope="mcp task", step=task.task_id, tool_call_id="task")
    call = ModelCall(
        lambda: identity,
        name="",
        asks=(InputRequiredResult,),
        questions=(InputRequiredResult,),
        conversation=lambda: None,
    )
    return _SCOPE_BY_DELIVERY.setdefault(delivery, create_model_call_scope(fence, call))
