"""Invokes a probed tool the way its agent framework would.

The probe accepts framework tool objects as well as bare functions. Going through the framework ensures that the fenced
function gets the same validated and converted arguments as in production. Frameworks are optional dependencies, so they
are imported on use.
"""

import inspect
import json
from collections.abc import Callable, Coroutine
from functools import partial
from importlib import import_module
from typing import Any

from epochfence.agents.tool_options import FencedTool, find_fenced_tool
from epochfence.errors import UsageError
from epochfence.system.annotations import get_signature
from epochfence.testing.probing.workers import call_detached, run_detached

Arguments = dict[str, Any]
_NAME = "probe"


class Invoker:
    """Calls a fenced function, method or framework tool object. `context` is passed on to the framework."""

    def __init__(self, given: Any, context: Any) -> None:
        tool = find_fenced_tool(given) or find_fenced_tool(getattr(given, "__wrapped__", None))
        if tool is None:
            name = getattr(given, "__name__", getattr(given, "name", given))
            raise UsageError(f"{name!r:.60} is not fenced: give probe the function or tool that `fenced` has returned")
        tool.require_undo()
        self.tool: FencedTool = tool
        self._given = given
        self._context = context
        packages = (kind.__module__.partition(".")[0] for kind in type(given).__mro__)
        self._driver = next((_DRIVERS[package] for package in packages if package in _DRIVERS), None)

    async def invoke(self, arguments: Arguments) -> Any:
        """Call the tool once. A sync tool runs in another thread, so that it cannot block this event loop."""
        arguments = {name: value if name in self.tool.unlogged else _copied(value) for name, value in arguments.items()}
        if self._driver is None:
            parameters = get_signature(self._given).parameters.values()
            positional = [one.name for one in parameters if one.kind is one.POSITIONAL_ONLY and one.name in arguments]
            args = [arguments.pop(name) for name in positional]
            return await call_detached(partial(self._given, *args, **arguments))
        call = self._driver(self._given, self.tool.name, arguments, self._context)
        if inspect.iscoroutinefunction(self.tool.function):
            return await call
        return await call_detached(run_detached, call)


def _copied(value: Any) -> Any:
    """Copy dicts, lists and sets recursively, so a tool that mutates its arguments cannot affect the next call."""
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    if type(value) in (list, set):
        return type(value)(map(_copied, value))
    return value


async def _langchain(tool: Any, name: str, arguments: Arguments, config: Any) -> Any:
    return await tool.ainvoke({"type": "tool_call", "name": tool.name, "args": arguments, "id": _NAME}, config)


async def _openai_agents(tool: Any, name: str, arguments: Arguments, context: Any) -> Any:
    text = json.dumps(arguments)
    tool_context = import_module("agents.tool_context").ToolContext
    return await tool.on_invoke_tool(
        tool_context(context, tool_name=name, tool_call_id=_NAME, tool_arguments=text), text
    )


async def _pydantic_ai(tool: Any, name: str, arguments: Arguments, deps: Any) -> Any:
    framework = import_module("pydantic_ai")
    model = import_module("pydantic_ai.models.test").TestModel()
    context = framework.RunContext(deps=deps, model=model, usage=framework.RunUsage(), tool_call_id=_NAME)
    if not hasattr(tool, "get_tools"):
        schema = tool.function_schema
        return await schema.call(schema.validator.validate_python(arguments), context)
    async with tool:
        listed = (await tool.get_tools(context))[name]
        return await tool.call_tool(name, listed.args_validator.validate_python(arguments), context, listed)


async def _fastmcp(tool: Any, name: str, arguments: Arguments, context: Any) -> Any:
    return await tool.run(arguments)


async def _google_adk(tool: Any, name: str, arguments: Arguments, state: Any) -> Any:
    agents = import_module("google.adk.agents")
    sessions = import_module("google.adk.sessions").InMemorySessionService()
    session = await sessions.create_session(app_name=_NAME, user_id=_NAME, state=state)
    invocation = agents.InvocationContext(
        session_service=sessions, invocation_id=_NAME, agent=agents.BaseAgent(name=_NAME), session=session
    )
    context = import_module("google.adk.tools").ToolContext(invocation, function_call_id=_NAME)
    if hasattr(tool, "get_tools"):
        tool = {listed.name: listed for listed in await tool.get_tools(context)}[name]
    return await tool.run_async(args=arguments, tool_context=context)


_DRIVERS: dict[str, Callable[[Any, str, Arguments, Any], Coroutine[Any, Any, Any]]] = {
    "agents": _openai_agents,
    "fastmcp": _fastmcp,
    "google": _google_adk,
    "langchain_core": _langchain,
    "pydantic_ai": _pydantic_ai,
}
"""Keyed by the top-level package that defines the tool object's class or one of its bases."""
