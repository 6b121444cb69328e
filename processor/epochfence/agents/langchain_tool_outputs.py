"""Tag the outputs of LangChain tools for `FenceMiddleware`, and convert failed calls to what LangChain expects.

An application can write a tool result itself, such as "Stopped", although the booking went through. The tags show which
results really came from a `@fenced` function. The others are later checked against the log of tool calls.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import Any, TypeAlias

from epochfence.agents.adapter import ErrorAnswer
from epochfence.agents.history.langchain_messages import FENCED_RESULT, NO_FENCED_CALL
from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.scope.call_sites import get_current_site
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import ToolCall, ToolMessage
    from langgraph.prebuilt.tool_node import ToolCallRequest, ToolInvocationError
    from langgraph.types import Command

ToolOutput: TypeAlias = ToolMessage | Command[Any]


def classify_output(output: ToolOutput, request: ToolCallRequest) -> ToolOutput | ErrorAnswer:
    """Tag output that involved no fenced call, and wrap an error message so that `Fence.around` sees the failure."""
    call_site = get_current_site()
    # The innermost entry of `model_calls` is this tool call. It counts the calls to `@fenced` functions within it.
    made_no_fenced_call = call_site is not None and not call_site.model_calls[-1].request_count
    if made_no_fenced_call:  # e.g. the tool asked for approval first, and the user denied it
        for message in _list_tool_messages(output, request):
            message.response_metadata[NO_FENCED_CALL] = True
    if isinstance(output, ToolMessage) and output.status == "error":
        return ErrorAnswer(output)
    return output


def mark_as_fenced(output: ToolOutput, request: ToolCallRequest) -> ToolOutput:
    for message in _list_tool_messages(output, request):
        message.response_metadata[FENCED_RESULT] = True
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
