"""Fence the code behind a framework's tool, so that its calls are logged and can be undone.

`tool_copies` uses this to build a fenced copy of the tool. `fence_function` wraps the tool's Python function. If it has
none, as with an MCP tool, `make_fenced_stub` generates a *stub* to fence in its place:

    framework -> the copy -> call_fenced_stub -> the fence -> stub -> send -> the original tool

A failed booking may still exist, unless the error is a *refusal* such as "sold out", which the user's `refused`
callback recognizes. Some frameworks raise a server's errors, and others return them:

    error     handled by              a refusal          any other
    raised    _detect_refusals        ToolRefusedError   propagates
    returned  raise_unless_refused    is returned        ToolReportedError
"""

import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any

from epochfence.agents.callback_signatures import check_callback
from epochfence.agents.tool_options import FencedTool, Undo
from epochfence.clients.function_runner import call_function
from epochfence.clients.tool_errors.returned_errors import ToolReportedError
from epochfence.errors import UsageError
from epochfence.system.introspection import wraps
from epochfence.text.names import suggest_name

Send = Callable[[dict[str, Any]], Awaitable[Any]]

_SEND: ContextVar[Send] = ContextVar("epochfence_send")
"""The stub's callback for the current call. It carries the framework's context, which is not a tool argument."""

_ERROR_RESPONSE_CLASSES = {
    ("fastmcp", "ToolError"),
    ("httpx", "HTTPStatusError"),
    ("httpx2", "HTTPStatusError"),
    ("langchain_core", "ToolException"),
    ("pydantic_ai", "ModelRetry"),
    ("pydantic_ai", "ToolFailed"),
}
"""(top-level package, class name) of the exceptions that frameworks raise for a server's error response."""

FENCED_NAME_KEY = "epochfence_tool"
"""The metadata key under which a tool in a Pydantic AI toolset carries its name in the log."""


class ToolRefusedError(Exception):
    """The tool had no effect: the framework rejected its arguments, or `refused` matched the server's error."""


@dataclass(frozen=True)
class WrapOptions:
    """The options of `fenced(framework_tool, undo=…)`, ready to be applied to the function behind that tool."""

    settings: FencedTool  # its `function` is still the framework's tool
    decorate: Callable[[FencedTool], Any]  # builds the wrapper that logs each call, as `@fenced` does
    original_lookup: Callable[..., object] | None = None  # set by `with_lookup_converter`, to validate its signature

    def fence(self, function: Callable[..., Any]) -> Any:
        """Return `function` as if decorated with `@fenced` and these options."""
        no_effect = (*self.settings.no_effect, ToolRefusedError)  # the errors that need no undo
        # The copy gets its own mutable state: where it is registered, and which warnings it has logged.
        tool = replace(self.settings, function=function, no_effect=no_effect, fences=[], warned=set())
        check_callback(tool, "lookup", self.original_lookup)
        return self.decorate(tool)

    def with_lookup_converter(self, convert: Callable[[Any], Any]) -> "WrapOptions":
        """Return a copy whose `lookup`, which recovers a lost result from the backend, returns the tool's type."""
        original_lookup = self.settings.lookup
        if original_lookup is None:
            return self

        async def lookup(call: Undo) -> Any:
            value = await call_function(original_lookup, call)
            if value is None:
                return None
            # Reject [], which could mean "not found" or an empty result, before `convert` hides it.
            self.settings.require_answer(value)
            return convert(value)

        return replace(self, settings=replace(self.settings, lookup=lookup), original_lookup=original_lookup)


def list_class_names(obj: object) -> list[tuple[str, str]]:
    return [(cls.__module__.partition(".")[0], cls.__name__) for cls in type(obj).__mro__]


def _is_refusal(result: Any, tool: FencedTool) -> bool:
    return tool.refused is not None and bool(tool.refused(result))


def raise_unless_refused(error_result: Any, tool: FencedTool) -> None:
    """Raise for a server error that the framework returned as a normal value, so it is not logged as a success."""
    # A refusal is returned as it is. `ToolInvocation` applies `refused` again, and logs it as a definite failure.
    if not _is_refusal(error_result, tool):
        error = ToolReportedError(_read_error_text(error_result))
        error.result = error_result
        raise error


def _read_error_text(result: Any) -> str:
    if isinstance(result, list):
        return " ".join(map(_read_error_text, result))
    for name in ("error", "content", "text"):
        part = result.get(name) if isinstance(result, dict) else getattr(result, name, None)
        if part is not None:
            return _read_error_text(part)
    return result if isinstance(result, str) else ""


@contextmanager
def _detect_refusals(options: WrapOptions) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if _is_error_response(error) and _is_refusal(str(error), options.settings):
            raise ToolRefusedError(str(error)) from error
        raise


def _is_error_response(error: BaseException) -> bool:
    """Check the root cause, because frameworks wrap connection failures in the same exception classes."""
    if error.__cause__ is not None:
        return _is_error_response(error.__cause__)
    return not _ERROR_RESPONSE_CLASSES.isdisjoint(list_class_names(error))


def fence_function(function: Callable[..., Any], name: str, options: WrapOptions) -> Any:
    """Fence a tool's function under the tool's name, which becomes its name in the log."""

    async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
        with _detect_refusals(options):
            return await function(*args, **kwargs)

    def sync_wrapper(*args: Any, **kwargs: Any) -> Any:
        with _detect_refusals(options):
            return function(*args, **kwargs)

    is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
    renamed = wraps(function)(async_wrapper if is_async else sync_wrapper)
    renamed.__name__ = name
    return options.fence(renamed)


def make_fenced_stub(name: str, options: WrapOptions, returns: type | None = None) -> Callable[..., Awaitable[Any]]:
    """Return a fenced function that only forwards its arguments to the `send` given to `call_fenced_stub`."""

    async def stub(**arguments):  # type: ignore[no-untyped-def]  # annotations decide how values are serialized
        with _detect_refusals(options):
            return await _SEND.get()(arguments)

    stub.__name__ = name
    # `ToolParameters.digest` hashes this into the log. With another value, an upgrade would look like a changed tool.
    stub.__qualname__ = "_fenced_request.<locals>.request"
    if returns is not None:
        stub.__annotations__["return"] = returns
    return options.fence(stub)


async def call_fenced_stub(stub: Callable[..., Awaitable[Any]], arguments: dict[str, Any], send: Send) -> Any:
    """Call a stub created by `make_fenced_stub`. It invokes `send` once per attempt."""
    token = _SEND.set(send)
    try:
        return await stub(**arguments)
    finally:
        _SEND.reset(token)


@dataclass(frozen=True)
class AdkInterrupt:
    """Marks an ADK result that requests user input or reports the user's denial. The tool had no effect."""

    result: Any


def build_unknown_tool_error(name: str, available: Iterable[str]) -> UsageError:
    """Build the error for a name missing from a toolset. Ignoring a typo would leave the real tool unfenced."""
    return UsageError(f"fenced(name={name!r}) names no tool of its toolset. {suggest_name(name, available)}")
