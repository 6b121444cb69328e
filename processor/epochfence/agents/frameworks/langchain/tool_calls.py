"""Translate LangChain's tool requests, outputs and errors for `FenceMiddleware`, which logs each tool call.

A call's identity is derived from the checkpointed messages alone. A graph that resumes after a crash therefore derives
the same identity, and gets the logged result instead of executing the tool again.

An application can write a tool result itself, such as "Stopped", although the booking went through. So a result is
later checked against the log unless it has the tag PASSED_MIDDLEWARE_KEY and lacks the tag NO_FENCED_CALL_KEY.
"""

from collections.abc import Mapping
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any, TypeAlias

from epochfence.agents.adapter import CallIdentity, ErrorAnswer
from epochfence.agents.fence import Fence
from epochfence.agents.frameworks.langchain import langgraph_runs
from epochfence.agents.frameworks.langchain.messages import NO_FENCED_CALL_KEY, PASSED_MIDDLEWARE_KEY, get_messages
from epochfence.agents.frameworks.langchain.tool_replay import has_artifact
from epochfence.agents.frameworks.langchain.turns import find_turn, has_turn_ids
from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.scope.accessors import current_model_call
from epochfence.agents.scope.call_sites import ModelCall, get_current_scope
from epochfence.errors import UsageError, extra

with extra("langchain"):
    from langchain_core.messages import AIMessage, ToolCall, ToolMessage
    from langchain_core.runnables import RunnableConfig
    from langchain_core.tools import BaseTool
    from langgraph.errors import GraphBubbleUp, GraphInterrupt
    from langgraph.prebuilt.tool_node import ToolCallRequest, ToolInvocationError
    from langgraph.types import Command

ToolOutput: TypeAlias = ToolMessage | Command[Any]


def to_model_tool_call(fence: Fence, request: ToolCallRequest, method: str) -> ModelCall:
    """Describe the request. `method` is "_run" or "_arun": a subclass of BaseTool may have `@fenced` on each."""
    tool = fence.tool_of(getattr(request.tool, method, None)) or fence.tool_of(request.tool)
    tool_call = request.tool_call
    langgraph_runs.record_call(request.runtime.config, tool_call["id"] or "", tool_call["name"])  # for parallel agents
    return ModelCall(
        partial(_build_identity, request),
        tool_call["name"],
        tool_call["id"] or "",
        tool_call["args"],
        tool=tool,
        asks=(GraphBubbleUp,),  # the exceptions by which a tool asks for user input, before it has any effect
        questions=(GraphInterrupt,),
        rebuild=tuple if has_artifact(request.tool) else None,  # a stored (content, artifact) is a JSON list
        turn=partial(find_turn, request.state, request.runtime.config),
        exclusive_run=langgraph_runs.get_or_create_run(request.runtime.config),
        is_error=_is_error_message,
    )


def _is_error_message(output: object) -> bool:
    return isinstance(output, ToolMessage) and output.status == "error"


def _build_identity(request: ToolCallRequest) -> CallIdentity:
    """Identify a call by its thread, model message and id. Calls that share an id differ by name and arguments."""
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
    """Whether this call ends a turn or a sub-agent's work, as no model reply follows a `return_direct` tool."""
    if not getattr(request.tool, "return_direct", False):
        return False
    return has_turn_ids(request.runtime.config) or current_model_call() is not None


def build_tool_request(tool: BaseTool, call: ToolCall, state: Any, config: RunnableConfig) -> ToolCallRequest:
    # `config` is the only ToolRuntime attribute that the fence reads.
    runtime: Any = SimpleNamespace(config=config)
    return ToolCallRequest(tool_call={**call, "type": "tool_call"}, tool=tool, state=state, runtime=runtime)


def invoke_tool(request: Any) -> Any:
    return request.tool.invoke(request.tool_call, request.runtime.config)


async def ainvoke_tool(request: Any) -> Any:
    return await request.tool.ainvoke(request.tool_call, request.runtime.config)


def classify_output(output: ToolOutput, request: ToolCallRequest) -> ToolOutput | ErrorAnswer:
    """Tag output that involved no fenced call, and wrap an error message so that `Fence.around` sees the failure."""
    scope = get_current_scope()
    # The innermost entry of `model_tool_calls` is this tool call. It counts the calls to `@fenced` functions within it.
    made_no_fenced_call = scope is not None and not scope.model_tool_calls[-1].request_count
    if made_no_fenced_call:  # e.g. the tool asked for approval first, and the user denied it
        for message in _list_tool_messages(output, request):
            message.response_metadata[NO_FENCED_CALL_KEY] = True
    if _is_error_message(output):
        return ErrorAnswer(output)
    return output


def mark_passed_middleware(output: ToolOutput, request: ToolCallRequest) -> ToolOutput:
    for message in _list_tool_messages(output, request):
        message.response_metadata[PASSED_MIDDLEWARE_KEY] = True
    return output


def _list_tool_messages(output: ToolOutput, request: ToolCallRequest) -> list[ToolMessage]:
    """Return at most one message: this request's result. A handoff Command also carries older results."""
    if isinstance(output, ToolMessage):
        return [output]
    update = getattr(output, "update", None)
    messages = update.get("messages") if isinstance(update, Mapping) else []
    if not isinstance(messages, list):
        messages = [messages]
    tool_messages = [message for message in messages if isinstance(message, ToolMessage)]
    return [message for message in tool_messages if message.tool_call_id == request.tool_call["id"]][-1:]


def build_error_message(call: ToolCall, error: Exception) -> ToolMessage:
    return ToolMessage(str(error), name=call["name"], tool_call_id=call["id"], status="error")


def handle_failed_call(request: ToolCallRequest, error: NotDone) -> ToolMessage:
    """Return an error message for the model, or raise if the call had no effect, so that middleware can retry."""
    cause = error.__cause__
    if error.is_without_effect and isinstance(cause, Exception) and (failure := _to_retriable_error(cause, str(error))):
        raise failure from cause
    return build_error_message(request.tool_call, error)


def _to_retriable_error(cause: Exception, text: str) -> Exception | None:
    """Copy a tool's exception into a class that is also a ToolInvocationError, or return None if that fails.

    Retry middleware matches on the original class. If nothing retries, the tool node shows `text` to the model.
    """
    try:
        cause_class: Any = type(cause)
        error_class = _mix_in_invocation_error(cause_class)
        failure: Exception = error_class.__new__(error_class, *cause.args)
        vars(failure).update(vars(cause), message=text)
    except TypeError:
        return None
    failure.args = (text,)
    return failure if getattr(failure, "message", None) == text else None


@lru_cache(maxsize=256)
def _mix_in_invocation_error(error_class: Any) -> type[Exception]:
    namespace = {"__module__": "epochfence.agents.langchain", "__str__": lambda self: self.message}
    return type(error_class.__name__, (error_class, ToolInvocationError), namespace)
