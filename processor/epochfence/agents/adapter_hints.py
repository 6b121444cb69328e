"""Explain a framework adapter that is missing, or that was given the wrong kind of argument."""

import inspect
import sys
from collections.abc import Iterable
from types import CoroutineType, FunctionType, MethodType

from epochfence.clients.misuse import warn_of_argument
from epochfence.errors import UsageError

TOOL_NODE_USAGE = "ToolNode(tools, wrap_tool_call=guard.wrap_tool_call, awrap_tool_call=guard.awrap_tool_call)"
_MODEL_NODE_USAGE = "guard.model_node(model.bind_tools(tools))"
MIDDLEWARE_USAGE = (
    "With guard = FenceMiddleware(fence), write create_agent(model, tools, middleware=[guard]). "
    f"A StateGraph needs two nodes: {_MODEL_NODE_USAGE} and {TOOL_NODE_USAGE}."
)
LOOP_USAGE = (
    "A ToolLoop does not call the model, and needs no `with`. In your own loop, await loop.restore() before each "
    "request, loop.call(…) for each tool call, and loop.end_turn() at the end. Each has a _blocking version."
)
_ADAPTER_BY_MODULE = {
    "langgraph": "middleware=[FenceMiddleware(fence)] from epochfence.agents.langchain; in a StateGraph, pass both "
    f"its wrap_tool_call and its awrap_tool_call to ToolNode, as in {TOOL_NODE_USAGE}",
    "pydantic_ai": "capabilities=[FenceCapability(fence)] from epochfence.agents.pydantic_ai",
    "agents.run": "run_config=fenced_run(fence, CONVERSATION) from epochfence.agents.openai_agents",
    "google.adk": "plugins=[FencePlugin(fence)] from epochfence.agents.google_adk",
    "epochfence.agents.loop": "loop.call(name, arguments, …) of a ToolLoop from epochfence.agents.loop, "
    "in place of the direct call",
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


def require_single_tool(tool: object, function_name: str, example: str) -> None:
    if isinstance(tool, list | tuple | set):
        raise UsageError(f"{function_name} takes one tool, not a {type(tool).__name__}: write {example}")


def warn_if_not_fence(adapter: str, fence: object) -> None:
    """Look only at the type, so that mocks and lazy proxies are left alone."""
    kind = type(fence)
    if "Fence.open()" in kind.__name__:  # named by `explain_context`
        warn_of_argument(
            f"{adapter} got a fence that is not open yet. Pass the fence from `async with Fence.open([tool]) as "
            "fence`, or from `with Fence.start([tool]) as fence` in synchronous code"
        )
    elif kind.__name__ == "RunContext":  # Pydantic AI treats a class as a factory
        warn_of_argument(f"the agent got the class {adapter}: write capabilities=[{adapter}(fence)]")
    elif issubclass(kind, type | str | list | tuple | dict | FunctionType | MethodType):
        actual = f"the class {fence.__name__}" if isinstance(fence, type) else f"a {kind.__name__}"
        warn_of_argument(
            f"{adapter} got {actual} as its fence. Check the order of the arguments, and pass the "
            "fence from `with Fence.start([tool]) as fence` or `async with Fence.open([tool]) as fence`"
        )


def warn_if_not_model(model: object) -> None:
    is_plain_value = type(model) in (str, list, dict, FunctionType, MethodType)  # leave lazy proxies alone
    if is_plain_value and not (hasattr(model, "invoke") or hasattr(model, "ainvoke")):
        warn_of_argument(
            f"model_node got a {type(model).__name__}, but takes a chat model and returns the node: "
            f'write graph.add_node("model", {_MODEL_NODE_USAGE})'
        )


def warn_if_wrong_messages(messages: Iterable[object], api: str) -> None:
    """Warn of items that a ToolLoop would silently ignore."""
    for message in messages:
        if isinstance(message, FunctionType | MethodType):
            warn_of_argument("ToolLoop got tools as its messages: write ToolLoop(fence, conversation, messages, tools)")
        elif isinstance(message, str):
            warn_of_argument('ToolLoop got a str as a message: write {"role": "user", "content": TEXT}')
        elif isinstance(message, dict):
            content = message.get("content", message.get("output"))
            if isinstance(content, CoroutineType):
                warn_of_argument("a message contains a coroutine: write `await loop.call(…)`, or loop.call_blocking(…)")
            if (actual := _detect_result_api(message)) not in (None, api):
                warn_of_argument(f'ToolLoop has api="{api}", but a tool result has another format: pass api="{actual}"')


def _detect_result_api(message: dict[str, object]) -> str | None:
    if message.get("role") == "tool":
        return "chat.completions"
    if message.get("type") == "function_call_output":
        return "responses"
    blocks = content if isinstance(content := message.get("content"), list) else []
    has_result = any(isinstance(block, dict) and block.get("type") == "tool_result" for block in blocks)
    return "anthropic" if has_result else None


def warn_if_not_functions(tools: object) -> None:
    for name, tool in tools.items() if isinstance(tools, dict) else ():
        if tool is not None and not callable(tool):
            warn_of_argument(
                f"ToolLoop got a {type(tool).__name__} as the tool {name!r:.60}: "
                'pass the functions themselves, as {"book": book}'
            )


def warn_if_wrong_render(render: object) -> None:
    if inspect.isfunction(render) and render.__code__.co_argcount < 2 and not inspect.getfullargspec(render).varargs:
        warn_of_argument("render must take two arguments: write render=lambda name, answer: str(answer)")
