"""Fences a framework's tool object: `fenced(undo=…)(tool)` returns a copy with the same name, schema and settings.

If the object runs a Python function, the copy has this function behind the fence, after the framework's validation.
Otherwise, as for a tool of an MCP server or an OpenAPI file, a fenced function with `**arguments` makes the request.
No framework is imported here, unless the object is one of its own.
"""

import asyncio
import copy
import inspect
import json
import traceback
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial, wraps
from importlib import import_module
from typing import Any

from epochfence.agents.declared import tool_of
from epochfence.errors import UsageError

FENCED_AS = "epochfence_tool"
"""In the metadata of a tool of a Pydantic AI toolset: its name in the log."""

Send = Callable[[dict[str, Any]], Awaitable[Any]]

_SEND: ContextVar[Send] = ContextVar("epochfence_send")
"""Makes the request of the present call. It holds the framework's context, which is no argument of the call."""

_IS_MCP_ERROR: ContextVar[bool] = ContextVar("epochfence_is_mcp_error")
"""Whether the newest answer that OpenAI Agents got from an MCP server in this task had `isError`."""


class ArgumentsRefusedError(Exception):
    """The framework has refused the arguments, and has not started the tool."""


class ToolReportedError(Exception):
    """A tool has answered with an error. It may have had an effect before that."""


@dataclass(frozen=True)
class Options:
    """The parts of a call of `fenced` that matter here. `fence` puts a function behind the fence with all options."""

    fence: Callable[[Callable[..., Any]], Any]
    name: str | None
    refused: Callable[[Any], object] | None


def is_tool_object(given: object) -> bool:
    """Whether `fenced_copy` knows this kind of object."""
    return _copier_of(given) is not None


def fenced_copy(given: Any, options: Options) -> Any:
    """A copy of a framework's tool, behind the fence. Raises UsageError if the tool is fenced already."""
    copier = _copier_of(given)
    assert copier is not None
    if copier is not _of_toolset and tool_of(given) is not None:
        raise UsageError(f"{given.name} is fenced already: fence the tool or its function, and not both")
    return copier(given, options)


def _copier_of(given: object) -> Callable[[Any, Options], Any] | None:
    kinds = ((kind.__module__.partition(".")[0], kind.__name__) for kind in type(given).__mro__)
    return next((_COPIERS[kind] for kind in kinds if kind in _COPIERS), None)


# ---- functions ------------------------------------------------------------------------------------------------------


def _named(function: Callable[..., Any], name: str) -> Callable[..., Any]:
    """The function under the tool's name, which is also its name in the log."""

    async def awaited(*args: Any, **named: Any) -> Any:
        return await function(*args, **named)

    def plain(*args: Any, **named: Any) -> Any:
        return function(*args, **named)

    is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
    renamed = wraps(function)(awaited if is_async else plain)
    renamed.__name__ = name
    return renamed


def fenced_request(name: str, options: Options, returns: type | None = None) -> Callable[..., Awaitable[Any]]:
    """The fenced function of a tool that has no Python function. Call it through `requested`."""

    async def request(**arguments):  # type: ignore[no-untyped-def]  # an annotation would claim to rebuild each value
        return await _SEND.get()(arguments)

    request.__name__ = name
    if returns is not None:
        request.__annotations__["return"] = returns
    return options.fence(request)


async def requested(request: Callable[..., Awaitable[Any]], arguments: dict[str, Any], send: Send) -> Any:
    """Call a function of `fenced_request`. It calls `send` at most once, when the fence allows it."""
    token = _SEND.set(send)
    try:
        return await request(**arguments)
    finally:
        _SEND.reset(token)


def _blocking(function: Callable[..., Any]) -> Callable[..., Any]:
    """The plain face of a tool that has both. One fenced function serves both, so that they are one tool."""

    @wraps(function)
    def blocking(*args: Any, **named: Any) -> Any:
        return asyncio.run(function(*args, **named))

    return blocking


# ---- LangChain ------------------------------------------------------------------------------------------------------


def _of_langchain(tool: Any, options: Options) -> Any:
    made = tool.model_copy()
    if getattr(tool, "coroutine", None) or getattr(tool, "func", None):
        of_async, of_plain = "coroutine", "func"
        is_async = tool.coroutine is not None
    else:
        of_async, of_plain = "_arun", "_run"
        is_async = not type(tool)._arun.__module__.startswith("langchain_core.")
    if not is_async:
        vars(made)[of_plain] = options.fence(_named(getattr(tool, of_plain), tool.name))
        return made
    vars(made)[of_async] = options.fence(_named(getattr(tool, of_async), tool.name))
    if getattr(tool, of_plain) is not None:
        vars(made)[of_plain] = _blocking(getattr(made, of_async))
    return made


# ---- OpenAI Agents --------------------------------------------------------------------------------------------------


def invoker_of(tool: Any) -> tuple[Any, str]:
    """The object and the attribute with a FunctionTool's own work, within the framework's handling of errors."""
    holder = tool.on_invoke_tool
    while hasattr(holder, "_invoke"):
        holder = holder._invoke
    if hasattr(holder, "_invoke_tool_impl"):
        return holder, "_invoke_tool_impl"
    return tool, "on_invoke_tool"


def _of_openai_agents(tool: Any, options: Options) -> Any:
    made = copy.copy(tool)
    holder, attribute = invoker_of(made)
    invoke = getattr(holder, attribute)
    request = fenced_request(tool.name, options)
    _watch_server_of(tool)

    async def send(context: Any, text: str, arguments: dict[str, Any]) -> Any:
        _IS_MCP_ERROR.set(False)
        try:
            answer = await invoke(context, text)
        except Exception as error:
            if not tool._is_agent_tool and _is_refusal_of_arguments(error):
                raise ArgumentsRefusedError(str(error)) from error
            raise
        if tool._mcp_server_ref is not None and _IS_MCP_ERROR.get():
            _raise_unless_refused(answer, options)
        return answer

    async def invoke_in_the_fence(context: Any, text: str) -> Any:
        return await requested(request, json.loads(text or "{}"), partial(send, context, text))

    vars(invoke_in_the_fence).update(getattr(invoke, "__dict__", {}))
    setattr(holder, attribute, invoke_in_the_fence)
    made.__fenced__ = tool_of(request)
    return made


@dataclass(frozen=True)
class _ErrorWatcher:
    """A `custom_data_extractor` that notes `isError`, and then asks the server's own extractor."""

    own: Callable[[Any], Any] | None

    def __call__(self, result: Any) -> Any:
        _IS_MCP_ERROR.set(bool(result.is_error))
        return None if self.own is None else self.own(result)


def _watch_server_of(tool: Any) -> None:
    """The framework returns an MCP error like a success. Only the server's `custom_data_extractor` sees the flag."""
    server = None if tool._mcp_server_ref is None else tool._mcp_server_ref()
    if server is not None and not isinstance(server.custom_data_extractor, _ErrorWatcher):
        server.custom_data_extractor = _ErrorWatcher(server.custom_data_extractor)


def _is_refusal_of_arguments(error: Exception) -> bool:
    """The framework validates within the tool. Its error is a refusal only if no code of the tool has been entered."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    packages = {frame.f_globals.get("__name__", "").partition(".")[0] for frame in frames}
    return type(error).__name__ == "ModelBehaviorError" and packages <= {"agents", "epochfence"}


# ---- Pydantic AI ----------------------------------------------------------------------------------------------------


def _of_pydantic_ai(tool: Any, options: Options) -> Any:
    made = copy.copy(tool)
    made.function = options.fence(_named(tool.function, tool.name))
    made.function_schema = replace(tool.function_schema, function=made.function)
    return made


def _of_toolset(toolset: Any, options: Options) -> Any:
    if options.name is None:
        raise UsageError('a toolset has many tools: say which one to fence, with fenced(name="…", undo=…)(toolset)')
    adapter = import_module("epochfence.agents.pydantic_ai")
    return adapter.FencedToolset(toolset, options.name, fenced_request(options.name, options))


# ---- Google ADK -----------------------------------------------------------------------------------------------------


def _of_google_adk(tool: Any, options: Options) -> Any:
    made = copy.copy(tool)
    vars(made).pop("run_async", None)  # the plugin's wrapper of the original
    if callable(getattr(tool, "func", None)):
        made.func = options.fence(_named(tool.func, tool.name))
        return made
    request = fenced_request(tool.name, options)

    async def send(context: Any, arguments: dict[str, Any]) -> Any:
        answer = await type(tool).run_async(made, args=arguments, tool_context=context)
        if _reports_an_error(answer) and not _is_with_a_person(context):
            _raise_unless_refused(answer, options)
        return answer

    async def run_async(*, args: dict[str, Any], tool_context: Any) -> Any:
        return await requested(request, args, partial(send, tool_context))

    made.run_async = run_async
    made.__fenced__ = tool_of(request)
    return made


def _reports_an_error(answer: Any) -> bool:
    """ADK's tools for MCP and OpenAPI return their errors, also a lost connection and HTTP 500."""
    if not isinstance(answer, dict):
        return False
    return answer.keys() == {"error"} or answer.get("isError") is True or answer.get("is_error") is True


def _is_with_a_person(context: Any) -> bool:
    """Whether the tool has asked a person, or the person has refused. ADK words both as errors."""
    if context.actions.requested_tool_confirmations or context.actions.requested_auth_configs:
        return True
    return context.tool_confirmation is not None and not context.tool_confirmation.confirmed


def _raise_unless_refused(answer: Any, options: Options) -> None:
    if options.refused is None or not options.refused(answer):
        raise ToolReportedError


# ---- FastMCP --------------------------------------------------------------------------------------------------------


def _of_fastmcp(tool: Any, options: Options) -> Any:
    made = tool.model_copy()
    if callable(getattr(tool, "fn", None)):
        vars(made)["fn"] = options.fence(_named(tool.fn, tool.name))
        return made
    request = fenced_request(tool.name, options, import_module("fastmcp.tools").ToolResult)

    async def send(arguments: dict[str, Any]) -> Any:
        answer = await tool.run(arguments)
        if answer.is_error:
            _raise_unless_refused(answer, options)
        return answer

    async def run(arguments: dict[str, Any]) -> Any:
        return await requested(request, arguments, send)

    vars(run)["__fenced__"] = tool_of(request)
    vars(made)["run"] = run
    return made


_COPIERS: dict[tuple[str, str], Callable[[Any, Options], Any]] = {
    ("agents", "FunctionTool"): _of_openai_agents,
    ("fastmcp", "Tool"): _of_fastmcp,
    ("google", "BaseTool"): _of_google_adk,
    ("langchain_core", "BaseTool"): _of_langchain,
    ("pydantic_ai", "AbstractToolset"): _of_toolset,
    ("pydantic_ai", "Tool"): _of_pydantic_ai,
}
"""The top package and the name of a base class -> the function that copies its objects."""
