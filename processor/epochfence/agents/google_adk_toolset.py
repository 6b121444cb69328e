"""Fence one tool of a Google ADK toolset, such as that of an MCP server."""

from collections.abc import Awaitable, Callable
from typing import Any

from epochfence.agents.tool_copies import route_adk_tool
from epochfence.agents.tool_options import find_fenced_tool
from epochfence.agents.toolset_support import build_unknown_tool_error
from epochfence.errors import extra

with extra("google-adk"):
    from google.adk import Context
    from google.adk.models import LlmRequest
    from google.adk.tools import BaseTool
    from google.adk.tools.base_toolset import BaseToolset


class FencedToolset(BaseToolset):
    """Returned by `fenced(name=…)(toolset)`. Fences the named tool and passes the others through."""

    def __init__(self, wrapped: BaseToolset, tool_name: str, stub: Callable[..., Awaitable[Any]]) -> None:
        super().__init__(disable_invocation_cache=True)  # the wrapped toolset has its own
        self._wrapped = wrapped
        self._tool_name = tool_name
        self._stub = stub  # the `@fenced` function through which the tool's calls are routed
        self.__fenced__ = find_fenced_tool(stub)

    async def get_tools(self, readonly_context: Any = None) -> list[BaseTool]:
        """Return the tools with prefixed names. Raises UsageError if the fenced tool is not among them."""
        tools = {tool.name: tool for tool in await self._wrapped.get_tools_with_prefix(readonly_context)}
        if self._tool_name not in tools:
            raise build_unknown_tool_error(self._tool_name, tools)
        tools[self._tool_name] = route_adk_tool(self._stub, tools[self._tool_name])
        return list(tools.values())

    async def process_llm_request(self, *, tool_context: Context, llm_request: LlmRequest) -> None:
        await self._wrapped.process_llm_request(tool_context=tool_context, llm_request=llm_request)

    def get_auth_config(self) -> Any:
        return self._wrapped.get_auth_config()

    async def close(self) -> None:
        await self._wrapped.close()
