"""Invokes a tool the way its agent framework would, for `probe`, which tests the tool's undo on a real backend.

The fenced function thus gets the same validated and converted arguments as in production. Frameworks are optional
dependencies, so they are imported on use.
"""

import inspect
import json
from collections.abc import Callable, Coroutine
from functools import partial
from importlib import import_module
from typing import Any

from epochfence.agents.adapter_hints import require_single_tool
from epochfence.agents.tool_options import FencedTool, find_fenced_tool
from epochfence.agents.values.arguments import CallArguments
from epochfence.errors import UsageError
from epochfence.system.introspection import get_signature
from epochfence.testing.direct_calls import PassThroughFence
from epochfence.testing.probing.calls import ProbedCall, bind_arguments
from epochfence.testing.probing.workers import call_without_blocking, run_in_new_loop

Arguments = dict[str, Any]
_PLACEHOLDER_ID = "probe"


class ToolInvoker:
    """Calls a fenced function, method or framework tool object. `context` is passed on to the framework."""

    def __init__(self, target: Any, context: Any) -> None:
        tool = find_fenced_tool(target) or find_fenced_tool(getattr(target, "__wrapped__", None))
        if tool is None:
            require_single_tool(target, "probe", 'probe(book, {"seat": 12}, observe=…) for each tool')
            name = getattr(target, "__name__", getattr(target, "name", target))
            raise UsageError(
                f"{name!r:.60} is not fenced: decorate it with @fenced(undo=…), and pass the decorated tool to probe"
            )
        tool.require_undo()
        self.tool: FencedTool = tool
        self._target = target
        self._context = context
        packages = (base.__module__.partition(".")[0] for base in type(target).__mro__)
        drivers = (_DRIVER_BY_PACKAGE[package] for package in packages if package in _DRIVER_BY_PACKAGE)
        self._driver = next(drivers, None)

    async def invoke(self, arguments: Arguments) -> Any:
        """Call the tool once. A sync tool runs in another thread, so that it cannot block this event loop."""
        unlogged = self.tool.unlogged  # these may be shared state, which must keep its identity
        arguments = {name: value if name in unlogged else _copy_containers(value) for name, value in arguments.items()}
        if self._driver is None:
            parameters = get_signature(self._target).parameters.values()
            positional = [param.name for param in parameters if param.kind is param.POSITIONAL_ONLY]
            args = [arguments.pop(name) for name in positional if name in arguments]
            return await call_without_blocking(partial(self._target, *args, **arguments))
        coroutine = self._driver(self._target, self.tool.name, arguments, self._context)
        if inspect.iscoroutinefunction(self.tool.function):
            return await coroutine
        return await call_without_blocking(run_in_new_loop, coroutine)


def _copy_containers(value: Any) -> Any:
    """Copy dicts, lists and sets recursively, so a tool that mutates its arguments cannot affect the next call."""
    if type(value) is dict:
        return {key: _copy_containers(item) for key, item in value.items()}
    if type(value) in (list, set):
        return type(value)(map(_copy_containers, value))
    return value


async def _invoke_langchain(tool: Any, name: str, arguments: Arguments, config: Any) -> Any:
    tool_call = {"type": "tool_call", "name": tool.name, "args": arguments, "id": _PLACEHOLDER_ID}
    return await tool.ainvoke(tool_call, config)


async def _invoke_openai_agents(tool: Any, name: str, arguments: Arguments, context: Any) -> Any:
    arguments_json = json.dumps(arguments)
    context_type = import_module("agents.tool_context").ToolContext
    tool_context = context_type(context, tool_name=name, tool_call_id=_PLACEHOLDER_ID, tool_arguments=arguments_json)
    return await tool.on_invoke_tool(tool_context, arguments_json)


async def _invoke_pydantic_ai(tool: Any, name: str, arguments: Arguments, deps: Any) -> Any:
    framework = import_module("pydantic_ai")
    model = import_module("pydantic_ai.models.test").TestModel()
    context = framework.RunContext(deps=deps, model=model, usage=framework.RunUsage(), tool_call_id=_PLACEHOLDER_ID)
    if not hasattr(tool, "get_tools"):
        schema = tool.function_schema
        return await schema.call(schema.validator.validate_python(arguments), context)
    async with tool:
        toolset_tool = (await tool.get_tools(context))[name]
        return await tool.call_tool(name, toolset_tool.args_validator.validate_python(arguments), context, toolset_tool)


async def _invoke_fastmcp(tool: Any, name: str, arguments: Arguments, context: Any) -> Any:
    return await tool.run(arguments)


async def _invoke_google_adk(tool: Any, name: str, arguments: Arguments, state: Any) -> Any:
    agents = import_module("google.adk.agents")
    sessions = import_module("google.adk.sessions").InMemorySessionService()
    session = await sessions.create_session(app_name=_PLACEHOLDER_ID, user_id=_PLACEHOLDER_ID, state=state)
    agent = agents.BaseAgent(name=_PLACEHOLDER_ID)
    invocation = agents.InvocationContext(
        session_service=sessions, invocation_id=_PLACEHOLDER_ID, agent=agent, session=session
    )
    context = import_module("google.adk.tools").ToolContext(invocation, function_call_id=_PLACEHOLDER_ID)
    if hasattr(tool, "get_tools"):
        tool = {toolset_tool.name: toolset_tool for toolset_tool in await tool.get_tools(context)}[name]
    return await tool.run_async(args=arguments, tool_context=context)


_DRIVER_BY_PACKAGE: dict[str, Callable[[Any, str, Arguments, Any], Coroutine[Any, Any, Any]]] = {
    "agents": _invoke_openai_agents,
    "fastmcp": _invoke_fastmcp,
    "google": _invoke_google_adk,
    "langchain_core": _invoke_langchain,
    "pydantic_ai": _invoke_pydantic_ai,
}
"""Keyed by the top-level package that defines the tool object's class or one of its bases."""


async def invoke_and_intercept(invoker: ToolInvoker, arguments: Arguments, call: ProbedCall | None) -> CallArguments:
    """Invoke the tool through its framework, and return the converted arguments that its function receives.

    The function runs as an attempt of `call`, or not at all if `call` is None.
    """
    interceptor = _Interceptor(call)
    result = None
    try:
        with interceptor.intercept_calls():
            result = await invoker.invoke(arguments)
    except* _Intercepted:
        pass
    if interceptor.arguments is None:
        raise UsageError(f"the framework did not call the function of {invoker.tool.name}: {result!s:.300}")
    return interceptor.arguments


class _Intercepted(BaseException):
    """Unwinds the framework's stack. As a BaseException it bypasses the framework's retries and error handlers."""


class _Interceptor(PassThroughFence):
    """Stands in for the fence: captures the tool's arguments, and runs an attempt of `call` if one is given."""

    def __init__(self, call: ProbedCall | None) -> None:
        self.arguments: CallArguments | None = None
        self._call = call

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        self.arguments = bind_arguments(tool, args, named)
        if self._call is None:
            raise _Intercepted
        await self._call.attempt(args, named)
        return _get_result_or_unwind(self._call)

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        self.arguments = bind_arguments(tool, args, named)
        if self._call is None:
            raise _Intercepted
        if self._call.is_on_loop_thread and tool.wraps_coroutine_function:
            # A sync decorator around an `async def`: the framework will await the returned coroutine.
            return self.call_function(tool, args, named)
        self._call.attempt_blocking(args, named)
        return _get_result_or_unwind(self._call)


def _get_result_or_unwind(call: ProbedCall) -> Any:
    if call.error is not None:
        raise _Intercepted
    return call.return_value
