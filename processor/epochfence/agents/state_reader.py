"""Run a tool's `before` callback, which reads the state that the tool overwrites.

If the tool *rechecks*, its undo calls `before` again, perhaps days later in another process. So every read gets only
what that one will have: the logged arguments, `this_call()`, and no context variables. A `before` that needs more then
fails in the first read, before the tool has had any effect.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any

from epochfence.agents.scope.call_sites import CURRENT_SCOPE, IS_IN_UNDO
from epochfence.agents.tenants import UNDO_TENANT
from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.shapes import has_omitted_fields
from epochfence.agents.values.stored_arguments import StoredArguments
from epochfence.agents.values.undo_arguments import build_undo_arguments
from epochfence.calls.run_state import READING_CALL, ExecutionContext
from epochfence.calls.tools import PersonNeeded
from epochfence.clients.bodies import to_ordered_bytes
from epochfence.clients.function_runner import LoopBoundFunction, call_function, run_and_capture, use_dedicated_threads
from epochfence.clients.lazy_results import await_fully
from epochfence.errors import UsageError
from epochfence.system.threads import NESTING_DEPTH

OPT_OUT_ADVICE = "add recheck=False to its decorator, which lets its undo overwrite later edits"


class BeforeFailedError(Exception):
    """The tool's `before` callback failed. `__cause__` is the original exception."""


class UnsuitableBeforeError(UsageError):
    """`before` needs something that only the tool's caller has."""

    def __init__(self, tool: FencedTool, problem: str) -> None:
        super().__init__(
            f"{tool.name} was not started: its before= also runs before an undo, in any process, but {problem}. "
            f"Let it use only logged arguments, this_call().tenant and clients of its own, or {OPT_OUT_ADVICE}"
        )


def serialize_before(tool: FencedTool, value: Any) -> bytes:
    """Serialize the value returned by `before`. Raises UsageError if part of it would be omitted from the log."""
    tool.declared_results.check_old_state(value)
    # `shape` and `type_tag` describe what the JSON lacks to rebuild the Python value.
    json_value, shape, type_tag = tool.form_of_before.serialize(value)
    if has_omitted_fields(shape):
        tool.warn_once("before= gave a secret or an excluded field, which is not stored: no undo could restore it")
        raise UsageError("the value of before= has a secret or an excluded field, which the log does not store")
    return to_ordered_bytes({"kind": type_tag, "shape": shape, "value": json_value})


def with_serialized_result(tool: FencedTool) -> Callable[[dict[str, Any]], Any]:
    """Wrap `before`, so that it serializes its value in the thread or the event loop in which it runs."""
    before = tool.before
    assert before is not None

    async def await_and_serialize(value: Awaitable[Any]) -> bytes:
        return serialize_before(tool, await await_fully(value))

    def read_sync(values: dict[str, Any]) -> Any:
        value = before(values)
        return await_and_serialize(value) if inspect.isawaitable(value) else serialize_before(tool, value)

    async def read_async(values: dict[str, Any]) -> bytes:
        return await await_and_serialize(before(values))

    return read_async if inspect.iscoroutinefunction(before) else read_sync


def create_detached_context(call: ExecutionContext, *, as_caller: bool = False) -> Context:
    """Return a context with `this_call()` and no enclosing step. Only `as_caller` keeps the program's variables."""
    context = copy_context() if as_caller else Context()
    context.run(CURRENT_SCOPE.set, None)
    context.run(READING_CALL.set, call)
    context.run(IS_IN_UNDO.set, True)
    context.run(UNDO_TENANT.set, call.tenant)
    context.run(NESTING_DEPTH.set, NESTING_DEPTH.get())
    return context


class StateReader:
    """Reads for one call of a tool that rechecks. An async `before` runs on `loop`, or else on the current one."""

    def __init__(self, tool: FencedTool, call: ExecutionContext, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.tool = tool
        self.arguments = StoredArguments.parse(call.arguments)
        self._call = call
        self._loop = loop

    async def read_first(self) -> bytes:
        """Read the state before the tool. Raises UnsuitableBeforeError, or what `before` raises."""
        try:
            return await self.read()
        except PersonNeeded as error:
            raise UnsuitableBeforeError(self.tool, error.reason) from None
        except LookupError as error:
            if error.args and isinstance(variable := error.args[0], ContextVar):
                raise UnsuitableBeforeError(self.tool, f"it reads the context variable {variable.name!r}") from error
            raise

    async def read(self, *, as_caller: bool = False) -> bytes:
        """Return the serialized state. Raises what `before` raises, or PersonNeeded if it lacks an argument."""
        args = build_undo_arguments(self.tool.parameters, self.arguments)
        args.withhold({"self", *self.tool.unlogged, *self.tool.contexts})
        read = partial(run_and_capture, self._call_before, args)
        state, error = await asyncio.create_task(
            read(), context=create_detached_context(self._call, as_caller=as_caller)
        )
        if args.decode_error is not None:  # even if `before` has caught it
            raise args.decode_error
        if error is not None:
            raise error
        assert state is not None
        return state

    async def _call_before(self, args: dict[str, Any]) -> Any:
        read = partial(call_function, with_serialized_result(self.tool))
        with use_dedicated_threads(owner=self.tool, tenant=self._call.tenant):
            if self._loop is None or self._loop is asyncio.get_running_loop():
                return await read(args)
            return await LoopBoundFunction(read, self._loop)(args)
