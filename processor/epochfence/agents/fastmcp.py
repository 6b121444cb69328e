"""Adapter for FastMCP servers.

Register retry middleware before `FenceMiddleware`. See `epochfence.agents.mcp` for how clients retry safely.

Example:

    import asyncio

    from fastmcp import Client, FastMCP

    from epochfence import Fence, fenced
    from epochfence.agents.fastmcp import FenceMiddleware

    @fenced(undo=None)
    def book(seat: int) -> str:
        return "booked"

    async def main():
        async with Fence.open([book]) as fence:
            async with Client(FastMCP("bookings", tools=[book], middleware=[FenceMiddleware(fence)])) as client:
                return await client.call_tool("book", {"seat": 12})

    assert asyncio.run(main()).data == "booked"
"""

import hashlib
import json
import sys
from collections import Counter
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from epochfence.agents.adapter import CallIdentity, ModelCall
from epochfence.agents.fence import Fence
from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.scope import call_sites
from epochfence.agents.tool_options import FenceInterface
from epochfence.errors import extra

with extra("fastmcp"):
    from fastmcp import Context, __version__

    from epochfence.agents.mcp import McpToolRequest
    from epochfence.agents.mcp_versions import IS_VERSION_1, InputRequiredResult, require, sender_of

    require("fastmcp", __version__, lowest=(3, 4))

    from fastmcp.exceptions import ToolError
    from fastmcp.server.middleware import CallNext, Middleware, MiddlewareContext
    from fastmcp.tools import ToolResult
    from mcp.types import CallToolRequestParams

if TYPE_CHECKING or not IS_VERSION_1:
    from fastmcp.tools.base import InputRequiredToolResult
    from fastmcp.utilities.tasks import TASKS_EXTENSION_ID

    _MODULE_OF_TASKS = "fastmcp_tasks.context"

    def _may_become_a_task(here: Context) -> bool:
        return here.client_extension_settings(TASKS_EXTENSION_ID) is not None

else:
    InputRequiredToolResult = InputRequiredResult
    _MODULE_OF_TASKS = "fastmcp.server.tasks.context"

    def _may_become_a_task(here: Context) -> bool:
        return here.request_context.experimental.is_task


@dataclass(frozen=True)
class _ServedCall:
    """A call in progress. `nested_counts` counts, by digest, the calls that its tool made through the server."""

    request: object
    server: object
    call: ModelCall
    is_inside: bool
    made: Counter[str] = field(default_factory=Counter)


_RUNNING: ContextVar[_ServedCall | None] = ContextVar("epochfence_fastmcp_call", default=None)


class FenceMiddleware(Middleware):
    """Fences the tools passed to `Fence.open`. Other tools run unfenced."""

    def __init__(self, fence: Fence) -> None:
        self._fence = fence

    async def on_call_tool(
        self, context: MiddlewareContext[CallToolRequestParams], call_next: CallNext[CallToolRequestParams, ToolResult]
    ) -> ToolResult:
        """Run a tool call through the fence, and append the conversation's rollback notices to the result."""
        params = context.message
        here = context.fastmcp_context
        sent = None if here is None else here.request_context
        meta, one = sender_of(sent) if sent else (None, here)
        request = McpToolRequest(self._fence, params.name, meta, one)
        call = of_the_client = request.call(params.arguments)
        outer = _RUNNING.get()
        if outer is not None and outer.request is not one:
            outer = None
        if outer is None and here is not None and sent is not None and request.may_come_again:
            await self._refuse_a_task_without_a_key(params.name, here)
        server = None if here is None else here.fastmcp
        if outer is not None:
            call = _inside(outer, server, call, request.may_come_again)
        token = _RUNNING.set(_ServedCall(one, server, call, is_inside=call is not of_the_client))
        try:
            result: Any = await request.around(call, lambda: call_next(context))
        except NotDone as error:
            if error.is_without_effect and error.__cause__ is not None:
                if outer is not None:
                    # Undo the count, so that a retry gets the same identity.
                    outer.made[_digest_of(call)] -= 1
                raise ToolError(str(error)) from error.__cause__  # RetryMiddleware looks at the cause
            result = ToolResult(str(error), is_error=True)
        finally:
            _RUNNING.reset(token)
        if outer is None and isinstance(result, ToolResult) and not isinstance(result, InputRequiredToolResult):
            return result.model_copy(update={"content": [*result.content, *await request.notes()]})
        return result

    async def _refuse_a_task_without_a_key(self, name: str, here: Context) -> None:
        """Reject a request's idempotency key if the tool would run as a background task and has no `key` option.

        Every request creates a new task, whose worker cannot read `_meta`, so a retry would duplicate the effect.
        """
        if not _may_become_a_task(here):
            return
        tool: Any = await here.fastmcp.get_tool(name)
        if tool is None or not tool.task_config.supports_tasks():
            return
        # Follow mounted servers down to the original tool.
        while getattr(tool, "_server", None) is not None:
            tool = await tool._server.get_tool(tool._original_name)
        fenced = self._fence.tool_of(tool)
        if fenced is not None and fenced.key is None:
            raise ToolError(
                f"{name} is a background task, which cannot keep an idempotency key, and was not started. Send the "
                "request without the key, or give the tool one: @fenced(key=…)"
            )


_TASKS: WeakKeyDictionary[object, call_sites.CallSite] = WeakKeyDictionary()


def _place_of_task(fence: FenceInterface) -> call_sites.CallSite | None:
    """Supply the call site (the source of call identities) in a background worker, where middleware does not run.

    It is based on the task id, which is stable across redeliveries and requests for input.
    """
    tasks = sys.modules.get(_MODULE_OF_TASKS)
    if tasks is None or (task := tasks.get_task_context()) is None:
        return None
    delivery = sys.modules["docket.dependencies"].current_execution.get()
    identity = CallIdentity("mcp task", task.task_id, "task")
    call = ModelCall(lambda: identity, "", asks=(InputRequiredResult,), conversation=lambda: None)
    return _TASKS.setdefault(delivery, call_sites.of_model_call(fence, call))


call_sites.SITE_FINDERS.append(_place_of_task)


def _is_mounted(call: ModelCall, outer: ModelCall) -> bool:
    """Return whether `call` is `parent` forwarded to a mounted server, which strips the name's prefix."""
    return call.arguments == outer.arguments and f"_{outer.name}".endswith(f"_{call.name}")


def _digest_of(call: ModelCall) -> str:
    return hashlib.sha256(json.dumps([call.name, call.arguments], sort_keys=True, default=repr).encode()).hexdigest()


def _inside(outer: _ServedCall, server: object, call: ModelCall, may_come_again: bool) -> ModelCall:
    """Identify a call that a tool makes through its server by parent, tool, arguments and occurrence.

    Version 0.2.0 identified it like a client request, so only the first occurrence can exist under that identity.
    """
    site = _digest_of(call)
    occurrence = outer.made[site]
    outer.made[site] += 1
    is_passed_on = server is not outer.server and not occurrence and _is_mounted(call, outer.call)
    if is_passed_on and not outer.is_inside:
        return call
    identity = CallIdentity(outer.call.identity().call_id, site, "inside", occurrence)
    released = [call.identity()] if may_come_again and not occurrence else []
    return replace(call, identity=lambda: identity, earlier=lambda: released)
