"""A fence for the tools of an MCP server.

    server = MCPServer("bookings", extensions=[FencedTools(fence)])
    server.add_tool(book)

If a client may repeat a request after a timeout or a crash, it names the call in the request's `_meta`: `await
client.call_tool("book", {"seat": 12}, meta={"dev.epochfence/idempotency-key": "trip-7/3/call_0"})`. Without this key,
each request is a new call, and it is undone if its client cancels it.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, ClassVar
from weakref import WeakKeyDictionary

from pydantic import BaseModel

from epochfence.agents.fence import Fence
from epochfence.agents.model_messages import NotDone
from epochfence.agents.tools import CallIdentity, ErrorAnswer, FencedTool
from epochfence.clients import call_ids
from epochfence.clients.token import MCP_KEY
from epochfence.errors import EpochfenceError, extra

with extra("mcp"):
    from mcp.server.auth.middleware.auth_context import get_access_token
    from mcp.server.context import CallNext, HandlerResult, ServerRequestContext
    from mcp.server.extension import Extension
    from mcp.shared.exceptions import MCPError
    from mcp_types import INTERNAL_ERROR, CallToolRequestParams, CallToolResult, InputRequiredResult, TextContent


class FencedTools(Extension):
    """Fences the tools that the fence was opened with. Other tools run without a fence."""

    identifier = "dev.epochfence/fence"

    def __init__(self, fence: Fence) -> None:
        self._fence = fence

    async def intercept_tool_call(
        self, params: CallToolRequestParams, ctx: ServerRequestContext[Any, Any], call_next: CallNext
    ) -> HandlerResult:
        """See Extension."""
        request = Request(self._fence, params.name, ctx.meta, ctx.session)
        tool = self._fence.tool_of(params.name)
        if tool is None:
            with self._fence.unfenced_tool(lambda: request.identity):
                return await call_next(ctx)

        async def execute() -> Any:
            result = await call_next(ctx)
            if isinstance(result, InputRequiredResult):
                raise AsksClientError(result)
            answer = result.model_dump(mode="json", by_alias=True) if isinstance(result, BaseModel) else result
            return ErrorAnswer(answer) if getattr(result, "is_error", False) else answer

        try:
            answer = await request.run(tool, params.arguments or {}, execute)
        except AsksClientError as asks:
            return asks.question
        except NotDone as error:
            return CallToolResult(content=[TextContent(type="text", text=str(error))], is_error=True)
        return CallToolResult.model_validate(answer)


class AsksClientError(Exception):
    """The tool needs more from its client before it does anything."""

    @property
    def question(self) -> Any:
        """The question for the client."""
        return self.args[0]

    def __str__(self) -> str:
        return "the tool asks its client"


class Request:
    """A client's request to call a tool. `one` is an object that only this request has."""

    _ids: ClassVar[WeakKeyDictionary[Any, str]] = WeakKeyDictionary()

    def __init__(self, fence: Fence, name: str, meta: Mapping[str, Any] | None, one: Any) -> None:
        self._fence = fence
        key = (meta or {}).get(MCP_KEY)
        self._may_come_again = isinstance(key, str) and bool(key)
        user = get_access_token()
        scope = "mcp" if user is None else f"mcp {user.client_id} {user.subject or ''}"
        self.identity = CallIdentity(scope, str(key) if self._may_come_again else self._id_of(one), fence.in_log(name))

    def _id_of(self, one: Any) -> str:
        """An id for the request. A retry within the server gets the same id."""
        return self._ids.setdefault(one, call_ids.mint())

    async def run(self, tool: FencedTool, arguments: dict[str, Any], execute: Callable[[], Awaitable[Any]]) -> Any:
        """Run the tool. See `Fence.run`. Raises MCPError if the log does not answer, because that is not an answer of
        the tool."""
        asks = (AsksClientError, InputRequiredResult)
        undo = not self._may_come_again
        try:
            return await self._fence.run(
                tool, arguments, execute, identity=lambda: self.identity, asks=asks, undo_if_cancelled=undo
            )
        except EpochfenceError as error:
            raise MCPError(INTERNAL_ERROR, str(error)) from error
