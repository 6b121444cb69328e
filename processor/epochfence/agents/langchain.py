"""A fence for the tools of a LangChain or LangGraph agent.

    create_agent(model, [tool(book)], checkpointer=saver, middleware=[FenceMiddleware(fence)])

Put middleware that retries tools before this one in the list. In your own graph, use `ToolNode([tool(book)],
wrap_tool_call=fenced.wrap_tool_call, awrap_tool_call=fenced.awrap_tool_call)`.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeAlias

from epochfence.agents.fence import Fence
from epochfence.agents.model_messages import FenceAwayError, NotDone
from epochfence.agents.tools import CallIdentity, ErrorAnswer
from epochfence.errors import UsageError, extra

with extra("langchain"):
    from langchain.agents.middleware import AgentMiddleware
    from langchain_core.messages import AIMessage, ToolMessage
    from langgraph.errors import GraphBubbleUp
    from langgraph.prebuilt.tool_node import ToolCallRequest
    from langgraph.types import Command

Answer: TypeAlias = ToolMessage | Command[Any]

_ASKS = (GraphBubbleUp,)
_KEPT = {"content", "name", "artifact", "status"}


class RunEndsError(FenceAwayError, GraphBubbleUp):
    """FenceAwayError as a signal of LangGraph. Middleware that retries tools or reports errors to the model lets it
    pass."""


class FenceMiddleware(AgentMiddleware):
    """Fences the tools that the fence was opened with. Other tools run without a fence.

    If a run was interrupted, cancelled or killed, resume it with its `thread_id`. It then finds its calls.
    """

    def __init__(self, fence: Fence) -> None:
        super().__init__()
        self._fence = fence

    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[Answer]]
    ) -> Answer:
        """See AgentMiddleware."""

        async def execute() -> Any:
            return _kept(await handler(request))

        tool, call = self._fence.tool_of(request.tool), request.tool_call
        identity = partial(_identity_of, request)
        try:
            if tool is None:
                with self._fence.unfenced_tool(identity):
                    return await handler(request)
            kept = await self._fence.run(tool, call["args"], execute, identity=identity, asks=_ASKS)
        except NotDone as error:
            return _refusal(request, error)
        except FenceAwayError as error:
            raise RunEndsError(str(error)) from error
        return ToolMessage(**kept, tool_call_id=call["id"])

    def wrap_tool_call(self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Answer]) -> Answer:
        """See AgentMiddleware."""

        def execute() -> Any:
            return _kept(handler(request))

        tool, call = self._fence.tool_of(request.tool), request.tool_call
        identity = partial(_identity_of, request)
        try:
            if tool is None:
                with self._fence.unfenced_tool(identity):
                    return handler(request)
            kept = self._fence.run_blocking(tool, call["args"], execute, identity=identity, asks=_ASKS)
        except NotDone as error:
            return _refusal(request, error)
        except FenceAwayError as error:
            raise RunEndsError(str(error)) from error
        return ToolMessage(**kept, tool_call_id=call["id"])


def _kept(answer: Answer) -> dict[str, Any] | ErrorAnswer:
    """The parts of a message that are the tool's answer. Its ids belong to the run."""
    if not isinstance(answer, ToolMessage):
        raise UsageError("a fenced tool must return a value, not a Command: its answer is read from the log")
    kept = answer.model_dump(include=_KEPT)
    return ErrorAnswer(kept) if answer.status == "error" else kept


def _refusal(request: ToolCallRequest, error: NotDone) -> ToolMessage:
    call = request.tool_call
    return ToolMessage(str(error), name=call["name"], tool_call_id=call["id"], status="error")


def _identity_of(request: ToolCallRequest) -> CallIdentity:
    """The identity: the thread, the model's message, and the number of the call among those with the same id."""
    thread = request.runtime.config.get("configurable", {}).get("thread_id")
    if thread is None:
        raise UsageError('give the agent a checkpointer, and its run config={"configurable": {"thread_id": …}}')
    state = request.state
    messages = state if isinstance(state, list) else state["messages"] if isinstance(state, dict) else state.messages
    call_id = request.tool_call["id"]
    asked = request.tool_call["name"], request.tool_call["args"]
    for at, message in reversed(list(enumerate(messages))):
        same = [call for call in getattr(message, "tool_calls", ()) if call["id"] == call_id]
        if isinstance(message, AIMessage) and same:
            ordinal = next((number for number, call in enumerate(same) if (call["name"], call["args"]) == asked), 0)
            return CallIdentity(str(thread), message.id or f"message {at}", call_id or "none", ordinal)
    raise UsageError(f"no message of the state has a tool call with the id {call_id!r}")
