"""Pass a recorded tool result through LangChain's middleware without running the tool again.

Other middleware, for redaction say, must see a result from the log before the model does. So the call goes down the
usual chain of handlers, with a stub in place of the tool.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

from epochfence.agents import restoring
from epochfence.agents.adapter import MissedCall
from epochfence.agents.fence import Fence
from epochfence.agents.frameworks.langchain.replay import find_replayed_call
from epochfence.agents.history import recorded_result
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import ToolMessage, convert_to_messages
    from langchain_core.tools import StructuredTool
    from langgraph.prebuilt.tool_node import ToolCallRequest
    from langgraph.types import Command

_T = TypeVar("_T")


def replay_tool_call(
    fence: Fence, request: ToolCallRequest, handler: Callable[[ToolCallRequest], _T]
) -> _T | ToolMessage:
    call = find_replayed_call(fence, request.runtime.config, request.tool_call["id"])
    if call is None:  # another process began the replay, and only that one has loaded the result
        return _build_placeholder(request)
    try:
        # Middleware may swap the real tool back in, so that must return the recorded result too.
        with recorded_result.replay_result(call.tool, call.answer):
            return handler(_substitute_stub(request, call))
    except Exception as error:  # noqa: BLE001 - middleware may raise anything
        restoring.warn_hook_failed(call, error)
    return _build_placeholder(request)


async def areplay_tool_call(
    fence: Fence, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[_T]]
) -> _T | ToolMessage:
    call = find_replayed_call(fence, request.runtime.config, request.tool_call["id"])
    if call is None:
        return _build_placeholder(request)
    try:
        with recorded_result.replay_result(call.tool, call.answer):
            return await handler(_substitute_stub(request, call))
    except Exception as error:  # noqa: BLE001 - middleware may raise anything
        restoring.warn_hook_failed(call, error)
    return _build_placeholder(request)


def _substitute_stub(request: ToolCallRequest, call: MissedCall) -> ToolCallRequest:
    """The stub accepts any arguments, because those that were kept out of the log are not available."""
    real_tool = request.tool
    output = _split_content_and_artifact(call, real_tool)

    async def return_output(**arguments: Any) -> Any:
        return output

    stub_tool = StructuredTool(
        name=call.name,
        description=getattr(real_tool, "description", ""),
        metadata=getattr(real_tool, "metadata", None),
        tags=getattr(real_tool, "tags", None),
        args_schema={"type": "object", "properties": {}},
        response_format="content_and_artifact",
        func=lambda **arguments: output,
        coroutine=return_output,
    )
    return request.override(tool=stub_tool)


def _build_placeholder(request: ToolCallRequest) -> ToolMessage:
    """Return a filler for a failed replay. The model node treats it as no result, so the model never sees it."""
    tool_call = request.tool_call
    return ToolMessage("not restored", name=tool_call["name"], tool_call_id=tool_call["id"], status="error")


def has_artifact(tool: object) -> bool:
    return getattr(tool, "response_format", None) == "content_and_artifact"


def _split_content_and_artifact(call: MissedCall, tool: object) -> tuple[Any, Any]:
    """From a Command, keep only the tool message. Its other updates and its `goto` belong to a finished run."""
    content = call.answer
    artifact = None
    if has_artifact(tool) and isinstance(content, list | tuple) and len(content) == 2:
        content, artifact = content
    if isinstance(content, Command):
        updated = content.update.get("messages", ()) if isinstance(content.update, Mapping) else ()
        content = next((item for item in convert_to_messages(updated) if isinstance(item, ToolMessage)), "done")
    if isinstance(content, ToolMessage):
        content = content.content
    return content, artifact
