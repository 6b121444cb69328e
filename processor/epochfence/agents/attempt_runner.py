"""Execute a tool and its `before` callback where the tool's caller expects them to run.

The call runtime invokes both from the fence's event loop. But an async tool may use objects that are bound to its
caller's loop, so it runs on that loop. A sync tool would block, so it runs in a thread.

`before` is an optional callback that reads the state which the tool will overwrite, so that an undo can restore it.
"""

import inspect
from asyncio import AbstractEventLoop
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from epochfence.agents.conflict_watch import may_undo_by_name, run_and_watch
from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.tool_invocation import ToolInvocation
from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.shapes import has_omitted_fields
from epochfence.calls.run_state import ExecutionContext
from epochfence.clients.bodies import to_ordered_bytes
from epochfence.clients.function_runner import LoopBoundFunction, needs_thread, run_and_capture, with_early_slot_release
from epochfence.clients.lazy_results import await_fully
from epochfence.errors import UsageError


class BeforeFailedError(Exception):
    """The tool's `before` callback failed. `__cause__` is the original exception."""


def serialize_before(tool: FencedTool, value: Any) -> bytes:
    """Serialize the value returned by `before`. Raises UsageError if part of it would be omitted from the log."""
    tool.declared_results.check_old_state(value)
    # `shape` and `type_tag` describe what the JSON lacks to rebuild the Python value.
    json_value, shape, type_tag = tool.form_of_before.serialize(value)
    if has_omitted_fields(shape):
        tool.warn_once("before= gave a secret or an excluded field, which is not stored: no undo could restore it")
        raise UsageError("the value of before= has a secret or an excluded field, which the log does not store")
    return to_ordered_bytes({"kind": type_tag, "shape": shape, "value": json_value})


class AttemptRunner:
    """Serves one call. Async functions run on `caller_loop`, or on the fence's loop if that is None."""

    def __init__(
        self, invocation: ToolInvocation, bridge: RuntimeBridge, caller_loop: AbstractEventLoop | None
    ) -> None:
        self.tool = invocation.tool
        self._invocation = invocation
        self._bridge = bridge
        self._fence_loop = bridge.owner.loop
        self.caller_loop = caller_loop

    async def run_attempt(self, tool_body: Callable[[ExecutionContext], Any], call: ExecutionContext) -> bytes:
        """Run the tool once."""
        attempt = partial(self._run_with_slot, tool_body)
        if may_undo_by_name(self.tool):
            return await run_and_watch(self._bridge.runtime.log, self._invocation, attempt, call)
        return await attempt(call)

    async def _run_with_slot(self, tool_body: Callable[[ExecutionContext], Any], call: ExecutionContext) -> bytes:
        """`slot` is a permit to use a thread, so hold it only while using one."""
        slot = call.run.slot
        if slot is None or not needs_thread(tool_body):
            call.run.release_slot()  # if there is one, only `before` needed it
            return await self._run_in_caller_context(tool_body, call)
        with slot:
            return await self._run_in_caller_context(with_early_slot_release(tool_body, slot), call)

    async def _run_in_caller_context(self, function: Callable[[Any], Any], argument: Any) -> bytes:
        """Run `function` with the caller's contextvars, and return its value encoded as bytes."""
        try:
            if self.caller_loop is not None and self.caller_loop is not self._fence_loop:
                return await LoopBoundFunction(function, self.caller_loop)(argument) or b""
            outcome = await run_and_capture(function, argument)
            if outcome.error is not None:
                raise outcome.error
        except BaseException as error:
            self._invocation.withhold_sensitive_message(error)
            raise
        return outcome.payload or b""

    async def read_before(self) -> bytes:
        before = self.tool.before
        assert before is not None
        serialize = partial(serialize_before, self.tool)

        async def await_and_serialize(value: Awaitable[Any]) -> bytes:
            return serialize(await await_fully(value))

        def read_sync(values: dict[str, Any]) -> Any:
            value = before(values)
            return await_and_serialize(value) if inspect.isawaitable(value) else serialize(value)

        async def read_async(values: dict[str, Any]) -> bytes:
            return await await_and_serialize(before(values))

        read = read_async if inspect.iscoroutinefunction(before) else read_sync
        try:
            return await self._run_in_caller_context(read, self._invocation.arguments.values)
        except Exception as error:
            raise BeforeFailedError from error
