"""Explain a framework adapter that is missing, or that was given something other than a fence."""

import sys
from types import FunctionType, MethodType

from epochfence.clients.misuse import warn_of_argument

_ADAPTER_BY_MODULE = {
    "langgraph": "middleware=[FenceMiddleware(fence)] from epochfence.agents.langchain",
    "pydantic_ai": "capabilities=[FenceCapability(fence)] from epochfence.agents.pydantic_ai",
    "agents.run": "run_config=fenced_run(fence, CONVERSATION) from epochfence.agents.openai_agents",
    "google.adk": "plugins=[FencePlugin(fence)] from epochfence.agents.google_adk",
}
_SERVER_ADAPTER_BY_MODULE = {
    "fastmcp": "middleware=[FenceMiddleware(fence)] from epochfence.agents.fastmcp",
    "mcp.server": "FencedTools(fence) from epochfence.agents.mcp",
}


def suggest_adapter() -> str:
    """Name the adapters of the imported frameworks. MCP comes last, because agent frameworks import it too."""
    for adapters in (_ADAPTER_BY_MODULE, _SERVER_ADAPTER_BY_MODULE):
        if usages := [usage for module, usage in adapters.items() if module in sys.modules]:
            return ", or ".join(usages)
    return "ToolLoop from epochfence.agents.loop, for a hand-written loop"


def warn_if_not_fence(adapter: str, fence: object) -> None:
    """Look only at the type, so that mocks and lazy proxies are left alone."""
    if issubclass(type(fence), type | str | list | tuple | dict | FunctionType | MethodType):
        warn_of_argument(
            f"{adapter} got a {type(fence).__name__} as its fence. Check the order of the arguments, and pass the "
            "fence from `with Fence.start([tool]) as fence` or `async with Fence.open([tool]) as fence`"
        )
