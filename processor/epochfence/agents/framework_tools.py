"""Apply `fenced(undo=…)` to a framework's tool object, returning a copy with the same name, schema and settings.

If the tool runs a Python function, that function is fenced, so the framework's validation still runs first. Otherwise,
as with MCP or OpenAPI tools, requests go through a generated *stub*: a fenced function that takes `**arguments`. Tools
are recognized by class name, to avoid importing frameworks that are not in use.

A *refusal* is an error that proves that the tool had no effect. After any other error, the effect may exist.
"""

import asyncio
import copy
import inspect
import json
import traceback
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from typing import Any

from epochfence.agents.tool_options import FencedTool, Undo, tool_of
from epochfence.agents.undo_signature import check_callback
from epochfence.clients.function_runner import call_function
from epochfence.errors import UsageError
from epochfence.system.annotations import wraps

FENCED_AS = "epochfence_tool"
"""The metadata key under which a tool in a Pydantic AI toolset carries its name in the log."""

Send = Callable[[dict[str, Any]], Awaitable[Any]]

_SEND: ContextVar[Send] = ContextVar("epochfence_send")
"""The stub's callback for the current call. It carries the framework's context, which is not a tool argument."""

_IS_MCP_ERROR: ContextVar[bool] = ContextVar("epochfence_is_mcp_error")
"""Whether the last MCP result that OpenAI Agents received in this task had `isError` set."""


_ERROR_ANSWERS = {
    ("fastmcp", "ToolError"),
    ("httpx", "HTTPStatusError"),
    ("httpx2", "HTTPStatusError"),
    ("langchain_core", "ToolException"),
    ("pydantic_ai", "ModelRetry"),
    ("pydantic_ai", "ToolFailed"),
}
"""(top-level package, class name) of the exceptions that frameworks raise for a server's error response."""


class ToolRefusedError(Exception):
    """The tool had no effect: the framework rejected its arguments, or `refused` matched the server's error."""


class ToolReportedError(Exception):
    """The tool returned an error, possibly after having an effect."""


@dataclass(frozen=True)
class Question:
    """Marks an ADK result that requests user input or reports the user's denial. The tool had no effect."""

    answer: Any


@dataclass(frozen=True)
class FenceOptions:
    """The options passed to `fenced` (`declaration`), and the callback that builds a fenced wrapper (`wrap`)."""

    declared: FencedTool
    wrap: Callable[[FencedTool], Any]
    own_lookup: Callable[..., object] | None = None

    def fence(self, function: Callable[..., Any]) -> Any:
        """Return `function` fenced with these options."""
        no_effect = (*self.declared.no_effect, ToolRefusedError)
        tool = replace(self.declared, function=function, no_effect=no_effect, fences=[], warned=set())
        check_callback(tool, "lookup", self.own_lookup)
        return self.wrap(tool)

    def with_answers_of_lookup(self, as_answer: Callable[[Any], Any]) -> "FenceOptions":
        """Return a copy that passes `lookup` results through `convert`, for tools with a fixed result type."""
        own_lookup = self.declared.lookup
        if own_lookup is None:
            return self

        async def lookup(call: Undo) -> Any:
            found = await call_function(own_lookup, call)
            if found is None:
                return None
            self.declared.require_answer(found)
            return as_answer(found)

        return replace(self, declared=replace(self.declared, lookup=lookup), own_lookup=own_lookup)


def is_tool_object(given: object) -> bool:
    """Return whether `make_fenced_copy` supports this object."""
    return _copier_of(given) is not None


def has_many_tools(given: object) -> bool:
    """Return whether the object is a list of tools, a toolkit, or an MCP server or client."""
    return isinstance(given, list | tuple) or hasattr(given, "get_tools") or hasattr(given, "list_tools")


def fenced_copy(given: Any, options: FenceOptions) -> Any:
    """Return a fenced copy of a framework's tool. Raises UsageError if it is already fenced."""
    copier = _copier_of(given)
    assert copier is not None
    if not has_many_tools(given) and tool_of(given) is not None:
        raise UsageError(f"{given.name} is fenced already: fence the tool or its function, and not both")
    return copier(given, options)


def _copier_of(given: object) -> Callable[[Any, FenceOptions], Any] | None:
    return next((_COPIERS[kind] for kind in _classes_of(given) if kind in _COPIERS), None)


def _classes_of(given: object) -> list[tuple[str, str]]:
    """Return (top-level package, class name) for each class in the object's MRO."""
    return [(kind.__module__.partition(".")[0], kind.__name__) for kind in type(given).__mro__]


# ---- error responses -------------------------------------------------------------------------------------------------


def _is_refusal(answer: Any, declared: FencedTool) -> bool:
    return declared.refused is not None and bool(declared.refused(answer))


def _raise_unless_refused(error_answer: Any, declared: FencedTool) -> None:
    """Raise for a server error that the framework returned as a normal value, so it is not logged as a success."""
    if not _is_refusal(error_answer, declared):
        raise ToolReportedError(_read_error_text(error_answer))


def _read_error_text(answer: Any) -> str:
    if isinstance(answer, list):
        return " ".join(map(_read_error_text, answer))
    for name in ("error", "content", "text"):
        part = answer.get(name) if isinstance(answer, dict) else getattr(answer, name, None)
        if part is not None:
            return _read_error_text(part)
    return answer if isinstance(answer, str) else ""


@contextmanager
def _noticing_refusals(options: FenceOptions) -> Iterator[None]:
    """Convert a raised server error to ToolRefusedError if `refused` matches its message."""
    try:
        yield
    except Exception as error:
        if _is_error_answer(error) and _is_refusal(str(error), options.declared):
            raise ToolRefusedError(str(error)) from error
        raise


def _is_error_answer(error: BaseException) -> bool:
    """Check the root cause, because frameworks wrap connection failures in the same exception classes."""
    if error.__cause__ is not None:
        return _is_error_answer(error.__cause__)
    return not _ERROR_ANSWERS.isdisjoint(_classes_of(error))


# ---- functions ------------------------------------------------------------------------------------------------------


def _fenced_function(function: Callable[..., Any], name: str, options: FenceOptions) -> Any:
    """Fence a tool's function under the tool's name, which becomes its name in the log."""

    async def awaited(*args: Any, **named: Any) -> Any:
        with _noticing_refusals(options):
            return await function(*args, **named)

    def plain(*args: Any, **named: Any) -> Any:
        with _noticing_refusals(options):
            return function(*args, **named)

    is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
    renamed = wraps(function)(awaited if is_async else plain)
    renamed.__name__ = name
    return options.fence(renamed)


def _fenced_request(name: str, options: FenceOptions, returns: type | None = None) -> Callable[..., Awaitable[Any]]:

    async def request(**arguments):  # type: ignore[no-untyped-def]  # an annotation would claim to rebuild each value
        with _noticing_refusals(options):
            return await _SEND.get()(arguments)

    request.__name__ = name
    if returns is not None:
        request.__annotations__["return"] = returns
    return options.fence(request)


async def requested(request: Callable[..., Awaitable[Any]], arguments: dict[str, Any], send: Send) -> Any:
    """Call a stub created by `_make_fenced_stub`. It invokes `send` once per attempt."""
    token = _SEND.set(send)
    try:
        return await request(**arguments)
    finally:
        _SEND.reset(token)


def _blocking(function: Callable[..., Any]) -> Callable[..., Any]:
    """Derive a tool's sync entry point from its fenced async one, so that both count as the same tool."""

    @wraps(function)
    def blocking(*args: Any, **named: Any) -> Any:
        return asyncio.run(function(*args, **named))

    return blocking


# ---- LangChain ------------------------------------------------------------------------------------------------------


def _of_langchain(tool: Any, options: FenceOptions) -> Any:
    made = tool.model_copy()
    if tool.response_format == "content_and_artifact":
        options = options.with_answers_of_lookup(_with_artifact)
    if getattr(tool, "coroutine", None) or getattr(tool, "func", None):
        of_async = "coroutine"
        of_plain = "func"
        is_async = tool.coroutine is not None
    else:
        of_async = "_arun"
        of_plain = "_run"
        is_async = not type(tool)._arun.__module__.startswith("langchain_core.")
    if not is_async:
        vars(made)[of_plain] = _fenced_function(getattr(tool, of_plain), tool.name, options)
        return made
    vars(made)[of_async] = _fenced_function(getattr(tool, of_async), tool.name, options)
    if getattr(tool, of_plain) is not None:
        vars(made)[of_plain] = _blocking(getattr(made, of_async))
    return made


def _with_artifact(found: Any) -> tuple[Any, Any]:
    if isinstance(found, tuple) and len(found) == 2:
        return found
    return found, None


# ---- OpenAI Agents --------------------------------------------------------------------------------------------------


def invoker_of(tool: Any) -> tuple[Any, str]:
    """Return (object, attribute name) of a FunctionTool's implementation, beneath the framework's error handling."""
    holder = tool.on_invoke_tool
    while hasattr(holder, "_invoke"):
        holder = holder._invoke
    if hasattr(holder, "_invoke_tool_impl"):
        return holder, "_invoke_tool_impl"
    return tool, "on_invoke_tool"


def _of_openai_agents(tool: Any, options: FenceOptions) -> Any:
    made = copy.copy(tool)
    holder, attribute = invoker_of(made)
    invoke = getattr(holder, attribute)
    request = _fenced_request(tool.name, options)
    server = None
    if tool._mcp_server_ref is not None:
        server = tool._mcp_server_ref()
    if server is not None:
        _refuse_retries(server, tool.name, options)
        _watch_errors(server)

    async def send(context: Any, text: str, arguments: dict[str, Any]) -> Any:
        _IS_MCP_ERROR.set(False)
        try:
            answer = await invoke(context, text)
        except Exception as error:
            if not tool._is_agent_tool and _is_refusal_of_arguments(error):
                raise ToolRefusedError(str(error)) from error
            raise
        if server is not None and _IS_MCP_ERROR.get():
            _raise_unless_refused(answer, options.declared)
        return answer

    async def invoke_in_the_fence(context: Any, text: str) -> Any:
        return await requested(request, json.loads(text or "{}"), partial(send, context, text))

    vars(invoke_in_the_fence).update(getattr(invoke, "__dict__", {}))
    setattr(holder, attribute, invoke_in_the_fence)
    made.__fenced__ = tool_of(request)
    return made


@dataclass(frozen=True)
class _ErrorWatcher:
    """A `custom_data_extractor` that records `isError`, then delegates to the server's original extractor."""

    own: Callable[[Any], Any] | None

    def __call__(self, result: Any) -> Any:
        _IS_MCP_ERROR.set(bool(result.is_error))
        if self.own is None:
            return None
        return self.own(result)


def _refuse_retries(server: Any, name: str, options: FenceOptions) -> None:
    if getattr(server, "max_retry_attempts", 0) and not options.declared.idempotent:
        raise UsageError(
            f"the client of {name} would send a lost request again, and the fence would not see that: leave out "
            "max_retry_attempts, or write idempotent=True if a second request has no second effect"
        )


def _watch_errors(server: Any) -> None:
    """The framework returns an MCP error like a success. Only the server's `custom_data_extractor` sees the flag."""
    if not isinstance(server.custom_data_extractor, _ErrorWatcher):
        server.custom_data_extractor = _ErrorWatcher(server.custom_data_extractor)


def _is_refusal_of_arguments(error: Exception) -> bool:
    """Return whether argument validation failed, judging by a traceback that contains none of the tool's code."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    packages = {frame.f_globals.get("__name__", "").partition(".")[0] for frame in frames}
    return type(error).__name__ == "ModelBehaviorError" and packages <= {"agents", "epochfence"}


# ---- Pydantic AI ----------------------------------------------------------------------------------------------------


def _of_pydantic_ai(tool: Any, options: FenceOptions) -> Any:
    made = copy.copy(tool)
    made.function = _fenced_function(tool.function, tool.name, options)
    made.function_schema = replace(tool.function_schema, function=made.function)
    return made


# ---- toolsets -------------------------------------------------------------------------------------------------------


def _of_toolset(adapter: str, toolset: Any, options: FenceOptions) -> Any:
    """Wrap the whole toolset and select the tool by name, because a toolset recreates its tools on every run."""
    name = options.declared.given_name
    if name is None:
        raise UsageError('a toolset has many tools: say which one to fence, with fenced(name="…", undo=…)(toolset)')
    wrapper = import_module(f"epochfence.agents.{adapter}").FencedToolset
    return wrapper(toolset, name, _fenced_request(name, options))


def unknown_tool(name: str, known: Iterable[str]) -> UsageError:
    """Build the error for a name missing from a toolset. Ignoring a typo would leave the real tool unfenced."""
    return UsageError(f"fenced(name={name!r}) names no tool of its toolset: {', '.join(known):.300}")


# ---- Google ADK -----------------------------------------------------------------------------------------------------


def _of_google_adk(tool: Any, options: FenceOptions) -> Any:
    if not callable(getattr(tool, "func", None)):
        return adk_tool_behind(_fenced_request(tool.name, options), tool)
    made = _copy_of_adk_tool(tool)
    made.func = _fenced_function(tool.func, tool.name, options)
    return made


def adk_tool_behind(request: Callable[..., Awaitable[Any]], tool: Any) -> Any:
    """Return a copy of an ADK tool whose calls go through a fenced stub."""
    made = _copy_of_adk_tool(tool)
    declared = tool_of(request)
    assert declared is not None

    async def send(context: Any, arguments: dict[str, Any]) -> Any:
        answer = await type(tool).run_async(made, args=arguments, tool_context=context)
        if _asks_a_person(context):
            return Question(answer)
        if _reports_an_error(answer):
            if _is_refused_by_a_person(context):
                return Question(answer)
            _raise_unless_refused(answer, declared)
        return answer

    async def run_async(*, args: dict[str, Any], tool_context: Any) -> Any:
        answer = await requested(request, args, partial(send, tool_context))
        if isinstance(answer, Question):
            return answer.answer
        return answer

    made.run_async = run_async
    made.__fenced__ = declared
    return made


def _copy_of_adk_tool(tool: Any) -> Any:
    made = copy.copy(tool)
    # Drop FencePlugin's wrapper, which is bound to the original tool.
    vars(made).pop("run_async", None)
    return made


def _reports_an_error(answer: Any) -> bool:
    """ADK's MCP and OpenAPI tools return errors instead of raising, even for lost connections and HTTP 500."""
    if not isinstance(answer, dict):
        return False
    return answer.keys() == {"error"} or answer.get("isError") is True or answer.get("is_error") is True


def _asks_a_person(context: Any) -> bool:
    return bool(context.actions.requested_tool_confirmations or context.actions.requested_auth_configs)


def _is_refused_by_a_person(context: Any) -> bool:
    return context.tool_confirmation is not None and not context.tool_confirmation.confirmed


# ---- FastMCP --------------------------------------------------------------------------------------------------------


def _of_fastmcp(tool: Any, options: FenceOptions) -> Any:
    made = tool.model_copy()
    if callable(getattr(tool, "fn", None)):
        vars(made)["fn"] = _fenced_function(tool.fn, tool.name, options)
        return made
    tool_result = import_module("fastmcp.tools").ToolResult

    def as_result(found: Any) -> Any:
        if isinstance(found, tool_result):
            return found
        return tool_result(content=found, structured_content=found if isinstance(found, dict) else {"result": found})

    request = _fenced_request(tool.name, options.with_answers_of_lookup(as_result), tool_result)

    async def send(arguments: dict[str, Any]) -> Any:
        answer = await tool.run(arguments)
        if answer.is_error:
            _raise_unless_refused(answer, options.declared)
        return answer

    async def run(arguments: dict[str, Any]) -> Any:
        return await requested(request, arguments, send)

    vars(run)["__fenced__"] = tool_of(request)
    vars(made)["run"] = run
    return made


_COPIERS: dict[tuple[str, str], Callable[[Any, FenceOptions], Any]] = {
    ("agents", "FunctionTool"): _of_openai_agents,
    ("fastmcp", "Tool"): _of_fastmcp,
    ("google", "BaseTool"): _of_google_adk,
    ("google", "BaseToolset"): partial(_of_toolset, "google_adk"),
    ("langchain_core", "BaseTool"): _of_langchain,
    ("pydantic_ai", "AbstractToolset"): partial(_of_toolset, "pydantic_ai"),
    ("pydantic_ai", "Tool"): _of_pydantic_ai,
}
"""Keyed by (top-level package, base class name)."""
