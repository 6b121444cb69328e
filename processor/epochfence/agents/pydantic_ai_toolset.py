"""Fence one tool of a Pydantic AI toolset, and find the function behind a tool's name."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any

from epochfence.agents.framework_tools import call_fenced_stub
from epochfence.agents.tool_options import FencedTool, find_fenced_tool
from epochfence.agents.toolset_support import FENCED_NAME_KEY, build_unknown_tool_error
from epochfence.errors import extra

with extra("pydantic-ai"):
    from pydantic_ai import RunContext
    from pydantic_ai.toolsets import ToolsetTool, WrapperToolset


@dataclass
class FencedToolset(WrapperToolset[Any]):
    """Returned by `fenced(name=…)(toolset)`. Fences the named tool and passes the others through."""

    tool_name: str
    stub: Callable[..., Awaitable[Any]]  # the `@fenced` function through which the tool's calls are routed

    @property
    def __fenced__(self) -> FencedTool | None:
        return find_fenced_tool(self.stub)

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        """Return the tools, tagging the fenced one in its metadata. Raises UsageError if it is missing."""
        tools = dict(await self.wrapped.get_tools(ctx))
        if self.tool_name not in tools:
            raise build_unknown_tool_error(self.tool_name, tools)
        tool = tools[self.tool_name]
        metadata = {**(tool.tool_def.metadata or {}), FENCED_NAME_KEY: self.tool_name}
        tools[self.tool_name] = replace(tool, tool_def=replace(tool.tool_def, metadata=metadata))
        return tools

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        """Call a tool, routing the fenced one through its stub function."""

        async def send(arguments: dict[str, Any]) -> Any:
            return await self.wrapped.call_tool(name, arguments, ctx, tool)

        if name != self.tool_name:
            return await send(tool_args)
        return await call_fenced_stub(self.stub, tool_args, send)


def find_tool_function(ctx: RunContext[Any], name: str) -> object:
    """Return a tool's underlying function, its name if a FencedToolset tagged it, or None."""
    tool: Any = (getattr(ctx.tool_manager, "tools", None) or {}).get(name)
    if tool is not None and FENCED_NAME_KEY in (tool.tool_def.metadata or {}):
        return tool.tool_def.metadata[FENCED_NAME_KEY]
    while hasattr(tool, "source_tool"):  # unwrap the tools of combined toolsets
        tool = tool.source_tool
    schema = getattr(getattr(tool, "call_func", None), "__self__", None)
    return getattr(schema, "function", None)
