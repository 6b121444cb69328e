"""Adapter for FastMCP servers.

A client that times out and retries could book twice. So `FenceMiddleware` gives each call an identity, and a retry with
the same idempotency key gets the first result (see `epochfence.agents.mcp`). Register retry middleware before it.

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

from epochfence.agents.adapter import CallIdentity
from epochfence.agents.adapter_hints import warn_if_not_fence
from epochfence.agents.fence import Fence
from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.scope.call_sites import ModelToolCall, create_model_tool_call
from epochfence.agents.scope.current_site import SITE_FINDERS
from epochfence.agents.scope.site import CallSite
from epochfence.agents.scope.site_builders import create_model_call_site
from epochfence.agents.tool_options import FenceInterface
from epochfence.errors import extra
from epochfence.system.usage_hints import explain_arguments

with extra("fastmcp"):
    from fastmcp import Context, __version__

    from epochfence.agents.mcp import McpToolRequest
    from epochfence.agents.mcp_versions import IS_VERSION_1, InputRequiredResult, get_meta_and_handle, require_version

    require_version("fastmcp", __version__, minimum=(3, 4))

    from fastmcp.exceptions import ToolError
    from fastmcp.server.middleware import CallNext, Middleware, MiddlewareContext
    from fastmcp.tools import ToolResult
    from mcp.types import CallToolRequestParams

if TYPE_CHECKING or not IS_VERSION_1:  # the version of the `mcp` package
    from fastmcp.tools.base import InputRequiredToolResult
    from fastmcp.utilities.tasks import TASKS_EXTENSION_ID

    _TASK_CONTEXT_MODULE = "fastmcp_tasks.context"

    def _may_run_as_task(fastmcp_context: Context) -> bool:
        return fastmcp_context.client_extension_settings(TASKS_EXTENSION_ID) is not None

else:
    InputRequiredToolResult = InputRequiredResult
    _TASK_CONTEXT_MODULE = "fastmcp.server.tasks.context"

    def _may_run_as_task(fastmcp_context: Context) -> bool:
        return fastmcp_context.request_context.experimental.is_task


@dataclass(frozen=True)
class _ServedCall:
    """A call in progress. `nested_counts` counts, by digest, the calls that its tool made through the server."""

    request_handle: object  # unique to the client's request
    server: object
    call: ModelToolCall
    is_nested: bool
    nested_counts: Counter[str] = field(default_factory=Counter)

    def add_child(self, call: ModelToolCall, server: object, *, has_key: bool) -> "_ServedCall":
        """Count a call made during this one. Give it an identity of its own, unless it is this call being forwarded."""
        digest = _hash_call(call)
        occurrence = self.nested_counts[digest]
        self.nested_counts[digest] += 1
        if occurrence == 0 and _is_forwarded_client_call(call, server, parent=self):
            return _ServedCall(self.request_handle, server, call, is_nested=False)
        nested_call = _to_nested_call(call, self.call, digest, occurrence, has_key)
        return _ServedCall(self.request_handle, server, nested_call, is_nested=True)

    def remove_child(self, call: ModelToolCall) -> None:
        """Stop counting a call that had no effect, so that its retry gets the same identity."""
        self.nested_counts[_hash_call(call)] -= 1


_CURRENT_CALL: ContextVar[_ServedCall | None] = ContextVar("epochfence_fastmcp_call", default=None)


class FenceMiddleware(Middleware):
    """Fences the tools passed to `Fence.open`. Other tools run unfenced."""

    @explain_arguments("middleware=[FenceMiddleware(fence)]")
    def __init__(self, fence: Fence) -> None:
        warn_if_not_fence("FenceMiddleware", fence)
        self._fence = fence

    async def on_call_tool(
        self, context: MiddlewareContext[CallToolRequestParams], call_next: CallNext[CallToolRequestParams, ToolResult]
    ) -> ToolResult:
        """Run a tool call through the fence, and append the conversation's rollback notices to the result.

        This is re-entered, with a `parent`, if a tool calls another through the server or a mounted server takes over.
        """
        params = context.message
        fastmcp_context = context.fastmcp_context
        request_context = None if fastmcp_context is None else fastmcp_context.request_context
        meta, request_handle = get_meta_and_handle(request_context) if request_context else (None, fastmcp_context)
        request = McpToolRequest(self._fence, params.name, meta, request_handle)
        call = request.to_model_call(params.arguments)
        parent = _find_parent(request_handle)
        is_client_request = parent is None and request_context is not None
        if is_client_request and request.has_idempotency_key and fastmcp_context is not None:
            await self._reject_keyless_task(params.name, fastmcp_context)
        server = None if fastmcp_context is None else fastmcp_context.fastmcp
        if parent is None:
            served = _ServedCall(request_handle, server, call, is_nested=False)
        else:
            served = parent.add_child(call, server, has_key=request.has_idempotency_key)
        token = _CURRENT_CALL.set(served)
        try:
            result: Any = await request.run_fenced(served.call, lambda: call_next(context))
        except NotDone as error:
            if error.is_without_effect and error.__cause__ is not None:
                if parent is not None:
                    parent.remove_child(served.call)
                raise ToolError(str(error)) from error.__cause__  # RetryMiddleware looks at the cause
            result = ToolResult(str(error), is_error=True)
        finally:
            _CURRENT_CALL.reset(token)
        if parent is None and isinstance(result, ToolResult) and not isinstance(result, InputRequiredToolResult):
            return result.model_copy(update={"content": [*result.content, *await request.fetch_notices()]})
        return result

    async def _reject_keyless_task(self, name: str, fastmcp_context: Context) -> None:
        """Reject a request's idempotency key if the tool would run as a background task and has no `key` option.

        Every request creates a new task, whose worker cannot read `_meta`, so a retry would duplicate the effect.
        """
        if not _may_run_as_task(fastmcp_context):
            return
        tool: Any = await fastmcp_context.fastmcp.get_tool(name)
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


_SITE_BY_DELIVERY: WeakKeyDictionary[object, CallSite] = WeakKeyDictionary()


def _find_task_call_site(fence: FenceInterface) -> CallSite | None:
    """Supply the call site (the source of call identities) in a background worker, where middleware does not run."""
    tasks = sys.modules.get(_TASK_CONTEXT_MODULE)
    if tasks is None or (task := tasks.get_task_context()) is None:
        return None
    delivery = sys.modules["docket.dependencies"].current_execution.get()
    # The task id is stable across redeliveries and requests for input.
    identity = CallIdentity(scope="mcp task", step=task.task_id, tool_call_id="task")
    call = create_model_tool_call(
        lambda: identity, name="", interrupt_types=(InputRequiredResult,), conversation=lambda: None
    )
    return _SITE_BY_DELIVERY.setdefault(delivery, create_model_call_site(fence, call))


SITE_FINDERS.append(_find_task_call_site)


def _find_parent(request_handle: object) -> _ServedCall | None:
    current = _CURRENT_CALL.get()
    return current if current is not None and current.request_handle is request_handle else None


def _is_forwarded_client_call(call: ModelToolCall, server: object, parent: _ServedCall) -> bool:
    """Whether this is still the client's own call, as when `trips_book` reaches a mounted server as `book`."""
    if server is parent.server or call.arguments != parent.call.arguments:
        return False
    return f"_{parent.call.name}".endswith(f"_{call.name}") and not parent.is_nested


def _hash_call(call: ModelToolCall) -> str:
    return hashlib.sha256(json.dumps([call.name, call.arguments], sort_keys=True, default=repr).encode()).hexdigest()


def _to_nested_call(
    call: ModelToolCall, parent: ModelToolCall, digest: str, occurrence: int, has_key: bool
) -> ModelToolCall:
    """Nested calls share the request's idempotency key, so identify them by parent, content and occurrence instead."""
    identity = CallIdentity(parent.identity().call_id, step=digest, tool_call_id="inside", ordinal=occurrence)
    # Version 0.2.0 did use the key, so a retry may find the first occurrence logged under it.
    legacy_identities = [call.identity()] if has_key and not occurrence else []
    return replace(call, identity=lambda: identity, earlier=lambda: legacy_identities)
