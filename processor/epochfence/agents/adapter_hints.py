"""Names the adapter that a program lacks, and refuses the arguments that an adapter would misread in silence."""

import inspect
import sys
from collections.abc import Callable, Iterable
from types import CoroutineType, FunctionType, MethodType, NoneType
from typing import Any, NamedTuple
from uuid import UUID

from epochfence.errors import UsageError
from epochfence.system.introspection import accepts_arguments, is_mock

_TOOL_NODE_USAGE = "ToolNode(tools, wrap_tool_call=guard.wrap_tool_call, awrap_tool_call=guard.awrap_tool_call)"
_ADAPTER_BY_MODULE = {
    "langgraph": "middleware=[FenceMiddleware(fence)] from epochfence.agents.langchain; in a StateGraph, pass both "
    f"its wrap_tool_call and its awrap_tool_call to ToolNode, as in {_TOOL_NODE_USAGE}",
    "pydantic_ai": "capabilities=[FenceCapability(fence)] from epochfence.agents.pydantic_ai",
    "agents.run": "run_config=fenced_run(fence, CONVERSATION, turn=MESSAGE_ID) from epochfence.agents.openai_agents",
    "google.adk": "plugins=[FencePlugin(fence)] from epochfence.agents.google_adk",
    "epochfence.agents.loop": "loop.call(name, arguments, …) of a ToolLoop from epochfence.agents.loop, "
    "in place of the direct call",
}
_SERVER_ADAPTER_BY_MODULE = {
    "fastmcp": "middleware=[FenceMiddleware(fence)] from epochfence.agents.fastmcp",
    "mcp.server": "extensions=[FencedTools(fence)] from epochfence.agents.mcp (with mcp 1, its add_to(server))",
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


def require_conversation(conversation: object, usage: str) -> None:
    if not isinstance(conversation, str):
        raise UsageError(
            f"conversation is {_describe_type(conversation)}: it must be a str, the id of the chat. Write {usage}"
        )
    if not conversation:
        raise UsageError("conversation is empty: pass a stable id, such as that of the chat or session")


def _describe_type(value: Any) -> str:
    if issubclass(type(value), type):
        return f"the class {value.__name__}"
    name = "async function" if _is_async_function(value) else type(value).__name__
    return "None" if value is None else f"{'an' if name[0] in 'aeioAEIO' else 'a'} {name}"


def _is_async_function(value: object) -> bool:
    return type(value) in (FunctionType, MethodType) and inspect.iscoroutinefunction(value)


def _is_sync_callback(value: object, argument_count: int) -> bool:
    return callable(value) and accepts_arguments(value, argument_count) and not _is_async_function(value)


class _Input(NamedTuple):
    is_wrong: Callable[[Any], bool]
    expected: str


_INPUTS = {
    "tools": _Input(
        lambda names: isinstance(names, list | tuple | set) and not all(isinstance(name, str) for name in names),
        "their names, as in tools=[tool.name for tool in tools]",
    ),
    "scope": _Input(
        lambda scope: scope is not None and not _is_sync_callback(scope, 1),
        'a sync function that returns the conversation id, as in scope=lambda context: "trip-7"',
    ),
    "render": _Input(
        lambda render: render is str or render is repr or not _is_sync_callback(render, 2),
        "a sync function of two arguments, as in render=lambda name, answer: str(answer)",
    ),
    "validate": _Input(lambda validate: not isinstance(validate, int | NoneType), "True, False or None"),
    "response_id": _Input(
        lambda response_id: not isinstance(response_id, str | int | UUID), "a str, as in response_id=response.id"
    ),
}


def reject_wrong_inputs(receiver: str, **values: object) -> None:
    """Raise UsageError for arguments that would be misread, or would fail only within a tool call."""
    for name, value in values.items():
        if not is_mock(value) and _INPUTS[name].is_wrong(value):
            raise UsageError(f"{receiver} got {_describe_type(value)} as its {name}: pass {_INPUTS[name].expected}")


def reject_wrong_messages(messages: Iterable[object], api: str) -> None:
    """Raise UsageError for items that a ToolLoop would silently ignore."""
    for message in messages:
        if isinstance(message, FunctionType | MethodType):
            raise UsageError("ToolLoop got tools as its messages: write ToolLoop(fence, conversation, messages, tools)")
        if isinstance(message, str):
            raise UsageError('ToolLoop got a str as a message: write {"role": "user", "content": TEXT}')
        if isinstance(message, list):
            raise UsageError("ToolLoop got a list as a message: add several with messages.extend(…), not append")
        if isinstance(message, dict):
            content = message.get("content", message.get("output"))
            if isinstance(content, CoroutineType):
                raise UsageError("a message contains a coroutine: write `await loop.call(…)`, or loop.call_blocking(…)")
            if (actual := _detect_result_api(message)) not in (None, api):
                raise UsageError(f'ToolLoop has api="{api}", but a tool result has another format: pass api="{actual}"')


def _detect_result_api(message: dict[str, object]) -> str | None:
    if message.get("role") == "tool":
        return "chat.completions"
    if message.get("type") == "function_call_output":
        return "responses"
    if not isinstance(blocks := message.get("content"), list):
        return None
    has_result = any(isinstance(block, dict) and block.get("type") == "tool_result" for block in blocks)
    return "anthropic" if has_result else None


def require_functions(tools: object) -> None:
    if not isinstance(tools, dict):
        return
    for name, tool in tools.items():
        if tool is not None and not callable(tool):
            raise UsageError(
                f"ToolLoop got a {type(tool).__name__} as the tool {name!r:.60}: "
                'pass the functions themselves, as {"book": book}'
            )
