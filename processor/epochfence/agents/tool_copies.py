"""Apply `fenced(undo=…)` to a framework's tool object, returning a copy with the same name, schema and settings.

The framework is recognized by class name, without importing it. If the tool has a Python function, the copy gets a
fenced one. Otherwise, as with an MCP tool, the copy calls a fenced *stub*, which calls back a `send` function to run
the original tool (see framework_tools.py).
"""

import asyncio
import copy
import json
import traceback
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from typing import Any

from epochfence.agents.framework_tools import (
    AdkInterrupt,
    ToolRefusedError,
    WrapOptions,
    call_fenced_stub,
    fence_function,
    list_class_names,
    make_fenced_stub,
    raise_unless_refused,
)
from epochfence.agents.secret_parameters import reject_secrets_in_schema
from epochfence.agents.tool_options import find_fenced_tool
from epochfence.errors import UsageError
from epochfence.system.introspection import wraps

_SCHEMA_ATTRIBUTES = ("params_json_schema", "args_schema", "parameters")
"""Where OpenAI Agents, LangChain and FastMCP keep the JSON Schema of a tool's arguments."""


def is_tool_object(obj: object) -> bool:
    return _find_copier(obj) is not None


def is_tool_collection(obj: object) -> bool:
    """Return whether the object is a list of tools, a toolkit, or an MCP server or client."""
    return isinstance(obj, list | tuple) or hasattr(obj, "get_tools") or hasattr(obj, "list_tools")


def make_fenced_copy(obj: Any, options: WrapOptions) -> Any:
    """Return a fenced copy of a framework's tool. Raises UsageError if it is already fenced."""
    copier = _find_copier(obj)
    assert copier is not None
    if not is_tool_collection(obj) and find_fenced_tool(obj) is not None:
        raise UsageError(f"{obj.name} is fenced already: fence the tool or its function, not both")
    clone = copier(obj, options)
    tool = find_fenced_tool(clone)
    if tool is not None and tool.parameters.kwargs_name is not None:  # so only the schema names its parameters
        for attribute in _SCHEMA_ATTRIBUTES:
            if isinstance(schema := getattr(obj, attribute, None), dict):
                reject_secrets_in_schema(tool, schema)
    return clone


def _find_copier(obj: object) -> Callable[[Any, WrapOptions], Any] | None:
    return next((_COPIERS[name] for name in list_class_names(obj) if name in _COPIERS), None)


# ---- LangChain ------------------------------------------------------------------------------------------------------


def _fence_langchain_tool(tool: Any, options: WrapOptions) -> Any:
    clone = tool.model_copy()
    if tool.response_format == "content_and_artifact":
        options = options.with_lookup_converter(_to_content_and_artifact)
    if getattr(tool, "coroutine", None) or getattr(tool, "func", None):  # made from a function
        async_attribute = "coroutine"
        sync_attribute = "func"
        is_async = tool.coroutine is not None
    else:  # a BaseTool subclass, which is async only if it overrides `_arun`
        async_attribute = "_arun"
        sync_attribute = "_run"
        is_async = not type(tool)._arun.__module__.startswith("langchain_core.")
    if not is_async:
        vars(clone)[sync_attribute] = fence_function(getattr(tool, sync_attribute), tool.name, options)
        return clone
    vars(clone)[async_attribute] = fence_function(getattr(tool, async_attribute), tool.name, options)
    if getattr(tool, sync_attribute) is not None:
        vars(clone)[sync_attribute] = _to_blocking(getattr(clone, async_attribute))
    return clone


def _to_blocking(function: Callable[..., Any]) -> Callable[..., Any]:
    """Derive a tool's sync entry point from its fenced async one, so that both count as the same tool."""

    @wraps(function)
    def blocking(*args: Any, **kwargs: Any) -> Any:
        return asyncio.run(function(*args, **kwargs))

    return blocking


def _to_content_and_artifact(value: Any) -> tuple[Any, Any]:
    if isinstance(value, tuple) and len(value) == 2:
        return value
    return value, None


# ---- OpenAI Agents --------------------------------------------------------------------------------------------------


_IS_MCP_ERROR: ContextVar[bool] = ContextVar("epochfence_is_mcp_error")
"""Whether the last MCP result that OpenAI Agents received in this task had `isError` set."""


def find_invoker(tool: Any) -> tuple[Any, str]:
    """Return (object, attribute name) of a FunctionTool's implementation, beneath the framework's error handling."""
    holder = tool.on_invoke_tool
    while hasattr(holder, "_invoke"):
        holder = holder._invoke
    if hasattr(holder, "_invoke_tool_impl"):
        return holder, "_invoke_tool_impl"
    return tool, "on_invoke_tool"


def _fence_openai_agents_tool(tool: Any, options: WrapOptions) -> Any:
    """Always use a stub, since these tools take raw JSON. The fence gets it parsed, and the tool gets it unchanged."""
    clone = copy.copy(tool)
    holder, attribute = find_invoker(clone)
    invoke = getattr(holder, attribute)
    stub = make_fenced_stub(tool.name, options)
    server = None if tool._mcp_server_ref is None else tool._mcp_server_ref()
    if server is not None:
        _reject_client_retries(server, tool.name, options)
        if not isinstance(server.custom_data_extractor, _ErrorWatcher):
            server.custom_data_extractor = _ErrorWatcher(server.custom_data_extractor)

    async def send(context: Any, arguments_json: str, arguments: dict[str, Any]) -> Any:
        _IS_MCP_ERROR.set(False)
        try:
            result = await invoke(context, arguments_json)
        except Exception as error:
            if not tool._is_agent_tool and _is_validation_error(error):
                raise ToolRefusedError(str(error)) from error
            raise
        if server is not None and _IS_MCP_ERROR.get():
            raise_unless_refused(result, options.settings)
        return result

    async def invoke_fenced(context: Any, arguments_json: str) -> Any:
        return await call_fenced_stub(stub, json.loads(arguments_json or "{}"), partial(send, context, arguments_json))

    vars(invoke_fenced).update(getattr(invoke, "__dict__", {}))
    setattr(holder, attribute, invoke_fenced)
    clone.__fenced__ = find_fenced_tool(stub)  # lets `find_fenced_tool` recognize the copy
    return clone


@dataclass(frozen=True)
class _ErrorWatcher:
    """The framework returns an MCP error like a success. Only this `custom_data_extractor` hook sees `isError`."""

    wrapped: Callable[[Any], Any] | None

    def __call__(self, result: Any) -> Any:
        _IS_MCP_ERROR.set(bool(result.is_error))
        return None if self.wrapped is None else self.wrapped(result)


def _reject_client_retries(server: Any, name: str, options: WrapOptions) -> None:
    if getattr(server, "max_retry_attempts", 0) and not options.settings.idempotent:
        raise UsageError(
            f"the client of {name} retries lost requests without the fence's knowledge, which can duplicate an "
            "effect: remove max_retry_attempts, or write idempotent=True if a second request has no second effect"
        )


def _is_validation_error(error: Exception) -> bool:
    """Return whether argument validation failed, judging by a traceback that contains none of the tool's code."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    packages = {frame.f_globals.get("__name__", "").partition(".")[0] for frame in frames}
    return type(error).__name__ == "ModelBehaviorError" and packages <= {"agents", "epochfence"}


# ---- Pydantic AI ----------------------------------------------------------------------------------------------------


def _fence_pydantic_ai_tool(tool: Any, options: WrapOptions) -> Any:
    clone = copy.copy(tool)
    clone.function = fence_function(tool.function, tool.name, options)
    clone.function_schema = replace(tool.function_schema, function=clone.function)
    return clone


# ---- toolsets -------------------------------------------------------------------------------------------------------


def _fence_toolset(adapter: str, toolset: Any, options: WrapOptions) -> Any:
    """Wrap the whole toolset and select the tool by name, because a toolset recreates its tools on every run."""
    name = options.settings.given_name
    if name is None:
        raise UsageError('a toolset has many tools: say which one to fence, with fenced(name="…", undo=…)(toolset)')
    wrapper = import_module(f"epochfence.agents.{adapter}").FencedToolset
    return wrapper(toolset, name, make_fenced_stub(name, options))


# ---- Google ADK -----------------------------------------------------------------------------------------------------


def _fence_adk_tool(tool: Any, options: WrapOptions) -> Any:
    if not callable(getattr(tool, "func", None)):
        return route_adk_tool(make_fenced_stub(tool.name, options), tool)
    clone = _copy_adk_tool(tool)
    clone.func = fence_function(tool.func, tool.name, options)
    return clone


def route_adk_tool(stub: Callable[..., Awaitable[Any]], tool: Any) -> Any:
    """Return a copy of an ADK tool whose calls go through a fenced stub."""
    clone = _copy_adk_tool(tool)
    declaration = find_fenced_tool(stub)
    assert declaration is not None

    async def send(context: Any, arguments: dict[str, Any]) -> Any:
        result = await type(tool).run_async(clone, args=arguments, tool_context=context)
        needs_user_input = context.actions.requested_tool_confirmations or context.actions.requested_auth_configs
        if needs_user_input:
            return AdkInterrupt(result)
        if _is_adk_error_result(result):
            is_denied_by_user = context.tool_confirmation is not None and not context.tool_confirmation.confirmed
            if is_denied_by_user:
                return AdkInterrupt(result)
            raise_unless_refused(result, declaration)
        return result

    async def run_async(*, args: dict[str, Any], tool_context: Any) -> Any:
        result = await call_fenced_stub(stub, args, partial(send, tool_context))
        return result.result if isinstance(result, AdkInterrupt) else result

    clone.run_async = run_async
    clone.__fenced__ = declaration
    return clone


def _copy_adk_tool(tool: Any) -> Any:
    clone = copy.copy(tool)
    vars(clone).pop("run_async", None)  # FencePlugin's wrapper, which is bound to the original tool
    return clone


def _is_adk_error_result(result: Any) -> bool:
    """ADK's MCP and OpenAPI tools return errors instead of raising, even for lost connections and HTTP 500."""
    if not isinstance(result, dict):
        return False
    return result.keys() == {"error"} or result.get("isError") is True or result.get("is_error") is True


# ---- FastMCP --------------------------------------------------------------------------------------------------------


def _fence_fastmcp_tool(tool: Any, options: WrapOptions) -> Any:
    clone = tool.model_copy()
    if callable(getattr(tool, "fn", None)):
        vars(clone)["fn"] = fence_function(tool.fn, tool.name, options)
        return clone
    result_class = import_module("fastmcp.tools").ToolResult

    def to_result(value: Any) -> Any:
        if isinstance(value, result_class):
            return value
        return result_class(content=value, structured_content=value if isinstance(value, dict) else {"result": value})

    stub = make_fenced_stub(tool.name, options.with_lookup_converter(to_result), result_class)

    async def send(arguments: dict[str, Any]) -> Any:
        result = await tool.run(arguments)
        if result.is_error:
            raise_unless_refused(result, options.settings)
        return result

    async def run(arguments: dict[str, Any]) -> Any:
        return await call_fenced_stub(stub, arguments, send)

    vars(run)["__fenced__"] = find_fenced_tool(stub)
    vars(clone)["run"] = run
    return clone


_COPIERS: dict[tuple[str, str], Callable[[Any, WrapOptions], Any]] = {
    ("agents", "FunctionTool"): _fence_openai_agents_tool,
    ("fastmcp", "Tool"): _fence_fastmcp_tool,
    ("google", "BaseTool"): _fence_adk_tool,
    ("google", "BaseToolset"): partial(_fence_toolset, "google_adk"),
    ("langchain_core", "BaseTool"): _fence_langchain_tool,
    ("pydantic_ai", "AbstractToolset"): partial(_fence_toolset, "pydantic_ai"),
    ("pydantic_ai", "Tool"): _fence_pydantic_ai_tool,
}
"""Keyed by (top-level package, base class name)."""
