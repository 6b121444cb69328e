"""A fence for the tools of a FastMCP server.

    server = FastMCP("bookings", tools=[book])
    server.add_middleware(FenceMiddleware(fence))

Add middleware that retries before this one. `epochfence.agents.mcp` says how a client repeats a request.
"""

from typing import Any

from pydantic import TypeAdapter

from epochfence.agents.fence import Fence
from epochfence.agents.model_messages import NotDone
from epochfence.agents.tools import ErrorAnswer
from epochfence.errors import extra

with extra("fastmcp"):
    from fastmcp.server.middleware import CallNext, Middleware, MiddlewareContext
    from fastmcp.tools import ToolResult
    from fastmcp.tools.base import InputRequiredToolResult
    from mcp_types import CallToolRequestParams, ContentBlock

    from epochfence.agents.mcp import AsksClientError, Request

_CONTENT: TypeAdapter[Any] = TypeAdapter(list[ContentBlock])


class FenceMiddleware(Middleware):
    """Fences the tools that the fence was opened with. Other tools run without a fence."""

    def __init__(self, fence: Fence) -> None:
        self._fence = fence

    async def on_call_tool(
        self, context: MiddlewareContext[CallToolRequestParams], call_next: CallNext[CallToolRequestParams, ToolResult]
    ) -> ToolResult:
        """See Middleware."""
        params, here = context.message, context.fastmcp_context
        sent = None if here is None else here.request_context
        request = Request(self._fence, params.name, sent.meta if sent else None, sent.session if sent else here)
        tool = self._fence.tool_of(params.name)
        if tool is None:
            with self._fence.unfenced_tool(lambda: request.identity):
                return await call_next(context)

        async def execute() -> Any:
            result = await call_next(context)
            if isinstance(result, InputRequiredToolResult):
                raise AsksClientError(result)
            answer = result.model_dump(mode="json", by_alias=True, exclude_none=True)
            return ErrorAnswer(answer) if result.is_error else answer

        try:
            answer = await request.run(tool, params.arguments or {}, execute)
        except AsksClientError as asks:
            question: ToolResult = asks.question
            return question
        except NotDone as error:
            return ToolResult(str(error), is_error=True)  # an exception would make RetryMiddleware try again
        return ToolResult(**answer | {"content": _CONTENT.validate_python(answer["content"])})
