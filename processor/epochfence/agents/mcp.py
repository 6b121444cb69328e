"""Adapter for servers built on the `mcp` package.

A client that may retry after a timeout or crash sends an idempotency key in the request's `_meta`. Without one, every
request is a new call, which is undone if the client cancels it. Adding `"dev.epochfence/conversation": "trip-7"` to
`_meta` assigns the call to a conversation.

Example:

    import asyncio

    from mcp import Client
    from mcp.server.mcpserver import MCPServer

    from epochfence import Fence, fenced
    from epochfence.agents.mcp import FencedTools

    @fenced(undo=None)
    def book(seat: int) -> str:
        return "booked"

    async def main():
        async with Fence.open([book]) as fence:
            server = MCPServer("bookings", extensions=[FencedTools(fence)])
            server.add_tool(book)
            async with Client(server) as client:
                return await client.call_tool("book", {"seat": 12}, meta={"dev.epochfence/idempotency-key": "order-7"})

    assert asyncio.run(main()).content[0].text == "booked"
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, ClassVar
from weakref import WeakKeyDictionary

from pydantic import BaseModel, TypeAdapter, ValidationError

from epochfence.agents.adapter import CallIdentity, ErrorAnswer, ModelCall
from epochfence.agents.fence import Fence
from epochfence.agents.history.missed_calls import Audience
from epochfence.agents.history.model_messages import FenceAwayError, NotDone, mask_like_server
from epochfence.agents.mcp_versions import (
    IS_VERSION_1,
    CallNext,
    Extension,
    HandlerResult,
    InputRequiredResult,
    ServerRequestContext,
    is_error,
    protocol_error,
    sender_of,
    subject_of,
)
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.advice.rules import Advice
from epochfence.calls.advice.texts import ADVICE
from epochfence.clients import call_ids
from epochfence.clients.token import MCP_KEY, MCP_PREFIX
from epochfence.clients.tool_errors.table import class_names
from epochfence.errors import EpochfenceError, UsageError, extra
from epochfence.system.bounded_dict import BoundedDict

with extra("mcp"):
    from mcp import types
    from mcp.server.auth.middleware.auth_context import get_access_token
    from mcp.types import CallToolRequestParams, CallToolResult, ContentBlock, TextContent

MCP_CONVERSATION = f"{MCP_PREFIX}conversation"

_MOST_BOOKMARKS = 10_000
_ERRORS_FOR_CLIENTS = {"fastmcp.ToolError", "mcp.ToolError"}
"""Servers never mask the messages of these exceptions."""
_OWN_TYPES: TypeAdapter[Any] = TypeAdapter(ContentBlock | CallToolResult)


class FencedTools(Extension):
    """Fences the tools passed to `Fence.open`. Other tools run unfenced."""

    identifier = "dev.epochfence/fence"

    def __init__(self, fence: Fence) -> None:
        self._fence = fence

    async def intercept_tool_call(
        self, params: CallToolRequestParams, ctx: ServerRequestContext[Any, Any], call_next: CallNext
    ) -> HandlerResult:
        """Run a tool call through the fence, and append the conversation's rollback notices to the result."""
        request = McpToolRequest(self._fence, params.name, *sender_of(ctx))
        try:
            result = await request.around(request.call(params.arguments), lambda: call_next(ctx))
        except NotDone as error:
            result = CallToolResult.model_validate({"content": [{"type": "text", "text": str(error)}], "isError": True})
        if isinstance(result, CallToolResult):
            return result.model_copy(update={"content": [*result.content, *await request.notes()]})
        return result

    def add_to(self, server: Any) -> None:
        """Install the fence on a `mcp.server.fastmcp.FastMCP` from mcp 1.x, which does not support extensions."""
        if not IS_VERSION_1:
            raise UsageError("with version 2 of mcp, write MCPServer(…, extensions=[FencedTools(fence)])")
        inner = server._mcp_server
        handler = inner.request_handlers[types.CallToolRequest]
        wrapped: Any = types.ServerResult

        async def handle(request: types.CallToolRequest) -> Any:
            async def call_next(context: Any) -> Any:
                return (await handler(request)).root

            return wrapped(await self.intercept_tool_call(request.params, inner.request_context, call_next))

        inner.request_handlers[types.CallToolRequest] = handle


class AsksClientError(Exception):
    """Raised by the `execute` callback of `McpToolRequest.run` to request client input before having any effect."""

    @property
    def question(self) -> Any:
        """The question for the client."""
        return self.args[0]


class McpToolRequest:
    """A client's `tools/call` request. `request_handle` is any weakly referenceable object unique to the request."""

    _ids: ClassVar[WeakKeyDictionary[Any, str]] = WeakKeyDictionary()
    _bookmarks: ClassVar[WeakKeyDictionary[Fence, BoundedDict[str, str | None]]] = WeakKeyDictionary()
    """The position up to which each conversation was notified. Kept only in memory, so a restart repeats notices."""

    def __init__(self, fence: Fence, name: str, meta: Mapping[str, Any] | None, one: Any) -> None:
        self._fence = fence
        self._name = name
        key, conversation = (_text_in(meta, field) for field in (MCP_KEY, MCP_CONVERSATION))
        self.may_come_again = key is not None
        user = get_access_token()
        scope = "mcp" if user is None else f"mcp {user.client_id} {subject_of(user) or ''}"
        self.identity = CallIdentity(scope, key or self._id_of(one), fence.in_log(name))
        self.conversation = conversation
        if conversation is not None and user is not None:
            self.conversation = conversation_of(conversation, client_id=user.client_id, subject=subject_of(user))

    def _id_of(self, one: Any) -> str:
        """Return a generated request id that stays the same across server-side retries."""
        return self._ids.setdefault(one, call_ids.mint())

    def call(self, arguments: dict[str, Any] | None) -> ModelCall:
        """Describe the request for `Fence.around`."""
        return ModelCall(
            lambda: self.identity,
            self._name,
            self.identity.step,
            arguments or {},
            tool=self._fence.tool_of(self._name),
            asks=(InputRequiredResult,),
            undo_if_cancelled=not self.may_come_again,
            refuse_changes=True,
            rebuild=_as_returned,
            conversation=lambda: self.conversation,
        )

    async def around(self, call: ModelCall, handler: Callable[[], Awaitable[Any]]) -> Any:
        """Run `handler` in `Fence.around`. An unavailable log raises MCPError instead of producing a tool result."""
        error_texts: list[str] = []

        async def execute() -> Any:
            try:
                result = await handler()
            except Exception as error:
                error_texts.append(str(error))
                raise
            if is_error(result):
                error_texts.extend(part.text for part in result.content if isinstance(part, TextContent))
                return ErrorAnswer(result)
            return result

        with _as_protocol_error(), _masking_like_server(error_texts):
            return await self._fence.around(call, execute)

    async def run(self, tool: FencedTool, arguments: dict[str, Any], execute: Callable[[], Awaitable[Any]]) -> Any:
        """Run the request with the legacy `Fence.run`, for programs written against 0.2.0."""
        asks = (AsksClientError, InputRequiredResult)
        undo = not self.may_come_again
        with _as_protocol_error(), _masking_like_server([]):
            return await self._fence.run(
                tool, arguments, execute, identity=lambda: self.identity, asks=asks, undo_if_cancelled=undo
            )

    async def notes(self) -> list[TextContent]:
        """Fetch notices about the conversation's calls that were rolled back since its previous result."""
        if self.conversation is None:
            return []
        bookmarks = self._bookmarks.setdefault(self._fence, BoundedDict(_MOST_BOOKMARKS))
        try:
            bookmark = bookmarks.get(self.conversation)
            missed = await self._fence.missed(self.conversation, bookmark=bookmark, is_known=lambda *call: True)
        # Do not lose the tool's result over this. The next result will carry the notices.
        except EpochfenceError:
            return []
        bookmarks[self.conversation] = missed.bookmark
        texts = [news.for_a_tool for news in missed.news if news.audience is Audience.EVERY]
        return [TextContent(type="text", text=text) for text in texts]


def conversation_of(name: str, *, client_id: str, subject: str | None) -> str:
    """Return the logged id of an authenticated client's conversation, namespaced so that users cannot collide."""
    return call_ids.for_business_key("mcp", client_id, f"user:{subject or ''}", name).removeprefix("key/")


@contextmanager
def _as_protocol_error() -> Iterator[None]:
    try:
        yield
    except FenceAwayError as error:
        advice = ADVICE[Advice.DO_NOT_REPEAT]
        raise protocol_error(f"{error}. It is not known whether the call was done. {advice}") from error
    except EpochfenceError as error:
        raise protocol_error(str(error)) from error


@contextmanager
def _masking_like_server(error_texts: list[str]) -> Iterator[None]:
    """Hide error details in NotDone if the server hides them too, judging by the `error_texts` that it produced."""
    try:
        yield
    except NotDone as error:
        if _ERRORS_FOR_CLIENTS.isdisjoint(class_names(error.__cause__)):
            mask_like_server(error, "\n".join(error_texts))
        raise


def _text_in(meta: Mapping[str, Any] | None, field: str) -> str | None:
    value = (meta or {}).get(field)
    if isinstance(value, str) and value:
        return value
    return None


def _as_returned(answer: Any) -> Any:
    """Convert stored JSON back to MCP types, such as images, if it round-trips exactly. Other values stay JSON."""
    if isinstance(answer, list):
        return [_as_returned(one) for one in answer]
    with suppress(ValidationError):
        made: BaseModel = _OWN_TYPES.validate_python(answer)
        if answer in (made.model_dump(mode="json"), made.model_dump(mode="json", by_alias=True)):
            return made
    return answer
