"""Adapter for FastMCP servers.

Retries and rollback notices work as in `epochfence.agents.mcp`. Register retry middleware before `FenceMiddleware`.

Example:

    import asyncio

    from fastmcp import Client, FastMCP

    from epochfence import Fence, fenced
    from epochfence.agents.fastmcp import FenceMiddleware

    @fenced(undo=None, key=None)
    def book(seat: int) -> str:
        return "booked"

    async def main():
        async with Fence.open([book]) as fence:
            async with Client(FastMCP("bookings", tools=[book], middleware=[FenceMiddleware(fence)])) as client:
                return await client.call_tool("book", {"seat": 12})

    assert asyncio.run(main()).data == "booked"
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from epochfence.agents.fence import Fence
from epochfence.agents.frameworks.fastmcp.nesting import ACTIVE_CALL, ActiveCall, find_parent_call
from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.scope.call_sites import SCOPE_FINDERS
from epochfence.errors import extra

with extra("fastmcp"):
    from fastmcp import Context, __version__

    from epochfence.agents.mcp import McpToolRequest
    from epochfence.agents.mcp_versions import IS_VERSION_1, InputRequiredResult, get_meta_and_handle, require_version

    require_version("fastmcp", __version__, minimum=(3, 4))

    from fastmcp.exceptions import ToolError
    from fastmcp.server.middleware import CallNext, Middleware, MiddlewareContext
    from fastmcp.tools import ToolResult
    from mcp.types import CallToolRequestParams

    from epochfence.agents.frameworks.fastmcp.background import find_task_call_scope, reject_ignored_meta

if TYPE_CHECKING or not IS_VERSION_1:  # the version of the `mcp` package
    from fastmcp.tools.base import InputRequiredToolResult
else:
    InputRequiredToolResult = InputRequiredResult

SCOPE_FINDERS.append(find_task_call_scope)  # identifies calls in background workers, where no middleware runs


class FenceMiddleware(Middleware):
    """Fences the tools passed to `Fence.open`. Other tools run unfenced."""

    def __init__(self, fence: Fence) -> None:
        self._fence = fence

    async def on_call_tool(
        self, context: MiddlewareContext[CallToolRequestParams], call_next: CallNext[CallToolRequestParams, ToolResult]
    ) -> ToolResult:
        """Run a tool call through the fence, and append the conversation's rollback notices to the result.

        This is re-entered, with a `parent`, if a tool calls another through the server or a mounted server takes over.
        """
        name = context.message.name
        origin = _read_origin(context.fastmcp_context)
        request = McpToolRequest(self._fence, name, origin.meta, origin.request_handle)
        call = request.to_model_call(context.message.arguments)
        server = None if context.fastmcp_context is None else context.fastmcp_context.fastmcp
        parent = find_parent_call(origin.request_handle)
        if parent is None:
            if origin.client_context is not None:
                await reject_ignored_meta(self._fence, name, request, origin.client_context)
            active = ActiveCall(origin.request_handle, server, call)
        else:
            active = parent.add_child(call, server, has_idempotency_key=request.has_idempotency_key)

        token = ACTIVE_CALL.set(active)
        try:
            result: Any = await request.run_fenced(active.call, lambda: call_next(context))
        except NotDone as error:  # the call has no result, for example after a timeout
            is_safe_to_retry = error.is_without_effect and error.__cause__ is not None
            if is_safe_to_retry:
                if parent is not None:
                    parent.remove_child(active.call)  # so that the retry gets the same identity
                raise ToolError(str(error)) from error.__cause__  # RetryMiddleware looks at the cause
            result = ToolResult(str(error), is_error=True)
        finally:
            ACTIVE_CALL.reset(token)

        is_final_result = isinstance(result, ToolResult) and not isinstance(result, InputRequiredToolResult)
        if parent is None and is_final_result:
            return result.model_copy(update={"content": [*result.content, *await request.fetch_notices()]})
        return result


class _CallOrigin(NamedTuple):
    request_handle: object  # the same object for all calls that one request causes
    meta: Mapping[str, Any] | None  # the request's `_meta`, which carries the idempotency key
    client_context: Context | None  # None unless an MCP client sent the request


def _read_origin(fastmcp_context: Context | None) -> _CallOrigin:
    if fastmcp_context is None or fastmcp_context.request_context is None:
        # There is no MCP request, as when the application calls `server.call_tool()` directly.
        return _CallOrigin(request_handle=fastmcp_context, meta=None, client_context=None)
    meta, request_handle = get_meta_and_handle(fastmcp_context.request_context)
    return _CallOrigin(request_handle, meta, fastmcp_context)
