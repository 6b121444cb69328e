"""Translate LangChain's `ToolCallRequest` for `FenceMiddleware`, which records tool calls in a durable log.

A call's identity is derived from the checkpointed messages alone. A graph that resumes after a crash therefore derives
the same identity, and gets the logged result instead of executing the tool again.
"""

from functools import partial
from types import SimpleNamespace
from typing import Any

from epochfence.agents.adapter import CallIdentity
from epochfence.agents.fence import Fence
from epochfence.agents.history import langchain_turns, langgraph_runs
from epochfence.agents.history.langchain_messages import get_messages
from epochfence.agents.history.langchain_tool_replay import has_artifact
from epochfence.agents.scope.call_sites import ModelCall
from epochfence.errors import UsageError, extra

with extra("langchain"):
    from langchain_core.messages import AIMessage, ToolCall
    from langchain_core.runnables import RunnableConfig
    from langchain_core.tools import BaseTool
    from langgraph.errors import GraphBubbleUp
    from langgraph.prebuilt.tool_node import ToolCallRequest


def to_model_tool_call(fence: Fence, request: ToolCallRequest, method: str) -> ModelCall:
    """Describe the request. `method` is "_run" or "_arun": a subclass of BaseTool may have `@fenced` on each."""
    tool = fence.tool_of(getattr(request.tool, method, None)) or fence.tool_of(request.tool)
    tool_call = request.tool_call
    # Parallel agents on the same thread must not mistake this call for one that their own history has lost.
    langgraph_runs.record_call(request.runtime.config, tool_call["id"] or "", tool_call["name"])
    return ModelCall(
        partial(_build_identity, request),
        tool_call["name"],
        tool_call["id"] or "",
        tool_call["args"],
        tool=tool,
        asks=(GraphBubbleUp,),  # an interrupt requests user input before the tool has any effect
        rebuild=tuple if has_artifact(request.tool) else None,  # a stored (content, artifact) is a JSON list
        turn=partial(langchain_turns.find_turn, request.state, request.runtime.config),
        exclusive_run=langgraph_runs.find_exclusive_run(request.runtime.config),
    )


def _build_identity(request: ToolCallRequest) -> CallIdentity:
    """Identify a call by its thread, its model message, and its position among calls with the same id."""
    thread_id = langgraph_runs.get_thread_id(request.runtime.config)
    if thread_id is None:
        raise UsageError('invoke the agent with config={"configurable": {"thread_id": …}}')
    tool_call_id = request.tool_call["id"]
    name_and_args = request.tool_call["name"], request.tool_call["args"]
    messages = get_messages(request.state)
    for index in reversed(range(len(messages))):
        message = messages[index]
        candidates = [call for call in getattr(message, "tool_calls", ()) if call["id"] == tool_call_id]
        if isinstance(message, AIMessage) and candidates:
            ordinal = next((i for i, call in enumerate(candidates) if (call["name"], call["args"]) == name_and_args), 0)
            return CallIdentity(thread_id, message.id or f"message {index}", tool_call_id or "none", ordinal)
    raise UsageError(f"no message of the state has a tool call with the id {tool_call_id!r}")


def should_end_turn(request: ToolCallRequest) -> bool:
    """Whether this call ends the work on a user message, as no model reply follows a `return_direct` tool."""
    if not getattr(request.tool, "return_direct", False):
        return False
    turn = langchain_turns.find_turn(request.state, request.runtime.config)
    return turn is not None and turn.texts() is not None  # None if the history has no user message


def build_tool_request(tool: BaseTool, call: ToolCall, state: Any, config: RunnableConfig) -> ToolCallRequest:
    # `config` is the only ToolRuntime attribute that the fence reads.
    runtime: Any = SimpleNamespace(config=config)
    return ToolCallRequest(tool_call={**call, "type": "tool_call"}, tool=tool, state=state, runtime=runtime)


def invoke_tool(request: Any) -> Any:
    return request.tool.invoke(request.tool_call, request.runtime.config)


async def ainvoke_tool(request: Any) -> Any:
    return await request.tool.ainvoke(request.tool_call, request.runtime.config)
