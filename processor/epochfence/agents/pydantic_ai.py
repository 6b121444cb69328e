"""A fence for the tools of a Pydantic AI agent.

If a tool may raise ModelRetry before it does anything, declare this: `@fenced(no_effect=ModelRetry, …)`.

Example:

    import asyncio

    from pydantic_ai import Agent

    from epochfence import Fence, fenced
    from epochfence.agents.pydantic_ai import FenceCapability

    @fenced(undo=None)
    def book(seat: int) -> str:
        return "booked"

    with Fence.start([book]) as fence:
        agent = Agent("test", tools=[book], capabilities=[FenceCapability(fence)])  # this model calls each tool
        assert "booked" in asyncio.run(agent.run("Seat 12, please", conversation_id="trip-7")).output
"""

import hashlib
import json
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any

from pydantic import TypeAdapter

from epochfence.agents import restoring
from epochfence.agents.adapter import CallIdentity, MissedCall, ModelCall
from epochfence.agents.fence import Fence
from epochfence.agents.model_messages import NotDone
from epochfence.agents.restoring import BOOKMARK, History, Restore, Restored
from epochfence.calls.taking_back import TakenBack
from epochfence.errors import UsageError, extra

with extra("pydantic-ai"):
    from pydantic_ai import ModelRetry, RunContext, ToolReturn
    from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
    from pydantic_ai.exceptions import (
        ApprovalRequired,
        CallDeferred,
        SkipToolExecution,
        ToolFailed,
        ToolFailedError,
        ToolRetryError,
    )
    from pydantic_ai.messages import (
        ModelMessage,
        ModelRequest,
        ModelResponse,
        RetryPromptPart,
        ToolCallPart,
        ToolReturnContent,
        ToolReturnPart,
        UserPromptPart,
    )
    from pydantic_ai.models import ModelRequestContext
    from pydantic_ai.tools import ToolDefinition

_ADDED = "epochfence_restored"
_ASKS = (ApprovalRequired, CallDeferred)
_FOR_THE_FRAMEWORK = (ModelRetry, SkipToolExecution, ToolFailed, ToolFailedError, ToolRetryError)
_RETURNED: TypeAdapter[Any] = TypeAdapter(ToolReturn)
_CONTENT: TypeAdapter[Any] = TypeAdapter(ToolReturnContent)


class FenceCapability(AbstractCapability[Any]):
    """Fences the tools that the fence was opened with. Other tools run without a fence.

    Before each request to the model it adds the calls that the history lacks, and says which calls were taken back.
    `restore`: "notes" adds the calls as a text, and "nothing" leaves the history as it is.
    """

    def __init__(self, fence: Fence, *, restore: Restore = "calls") -> None:
        self._fence = fence
        self._restore = restoring.checked(restore)

    def get_ordering(self) -> CapabilityOrdering:
        """The fence is innermost, so that retries happen outside of it."""
        return CapabilityOrdering(position="innermost")

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: ToolDefinition, args: dict[str, Any], handler: Any
    ) -> Any:
        """See AbstractCapability."""
        identity, tool = partial(_identity_of, ctx, call), self._fence.tool_of(_function_of(ctx, call.tool_name))
        earlier = partial(_released_identities, ctx, call)
        is_renamed = tool is not None and tool.function.__name__ != call.tool_name
        asked = ModelCall(
            (lambda: _of_renamed(identity())) if is_renamed else identity,
            call.tool_name,
            call.tool_call_id,
            args,
            tool=tool,
            asks=_ASKS,
            rebuild=_as_returned,
            earlier=(lambda: map(_of_renamed, earlier())) if is_renamed else earlier,
            conversation=lambda: ctx.conversation_id,
        )
        try:
            return await self._fence.around(asked, lambda: handler(args))
        except NotDone as error:
            if error.is_without_effect and isinstance(error.__cause__, _FOR_THE_FRAMEWORK):
                raise error.__cause__ from None
            raise ToolFailed(str(error)) from error.__cause__

    async def wrap_model_request(
        self, ctx: RunContext[Any], *, request_context: ModelRequestContext, handler: Any
    ) -> ModelResponse:
        """See AbstractCapability. This hook sees the history before a history processor trims it."""
        if not isinstance(ctx.messages[-1], ModelRequest):  # the model continues a response that it has paused
            return await handler(request_context)
        tools = {tool.name for tool in request_context.model_request_parameters.function_tools}
        history = _history_of(ctx.conversation_id, ctx.messages, tools)
        found = await restoring.restored(self._fence, history, self._restore)
        added = _messages_for(found, ctx, ctx.messages[-1].instructions)
        request_context.messages = [*request_context.messages, *added]
        ctx.messages.extend(added)
        _store(found.bookmark, ctx.messages[-1])
        # A UI adapter sends the response's metadata to the browser, but not the added messages.
        has_added = any(one.run_id == ctx.run_id and _ADDED in (one.metadata or {}) for one in ctx.messages)
        response: ModelResponse = await handler(request_context)
        _store(None if has_added else found.bookmark, response)
        return response


async def rollback_to(
    fence: Fence, messages: Sequence[ModelMessage], *, conversation_id: str | None = None
) -> TakenBack:
    """Take back the conversation's calls after these messages, which are an earlier history. See `Fence.rollback`."""
    named = conversation_id or next((one.conversation_id for one in reversed(messages) if one.conversation_id), None)
    return await restoring.rollback_to(fence, _history_of(named, messages))


def _as_returned(answer: Any) -> Any:
    """Convert JSON back to the framework's own types of answers, such as a picture. Other answers stay JSON."""
    if isinstance(answer, dict) and answer.get("kind") == "tool-return" and "return_value" in answer:
        return _RETURNED.validate_python(answer)
    return _CONTENT.validate_python(answer)


# ---- identity -------------------------------------------------------------------------------------------------------


def _function_of(ctx: RunContext[Any], name: str) -> object:
    """The function of a tool, below all toolsets that wrap it. Only its name, if a toolset does not show it."""
    tool: Any = (getattr(ctx.tool_manager, "tools", None) or {}).get(name)
    while hasattr(tool, "source_tool"):
        tool = tool.source_tool
    schema = getattr(getattr(tool, "call_func", None), "__self__", None)
    return getattr(schema, "function", name)


def _of_renamed(identity: CallIdentity) -> CallIdentity:
    """Version 0.2.0 took a tool with another name for a function inside of an unfenced tool. Its call_id stays."""
    return CallIdentity(identity.call_id, "beside", "inside")


def _identity_of(ctx: RunContext[Any], call: ToolCallPart) -> CallIdentity:
    """The identity: the conversation, the model's response, and the number of the call among those with the same id.

    A response that no run has made comes from a browser or a program, and gets a new time whenever it is loaded. It is
    identified by its number in the history and by the user's words before it.
    """
    at, response, ordinal = _response_with(ctx, call)
    step = _time_of(response)
    if not _is_from_a_run(response):
        before = ctx.messages[:at]
        prompts = [part for message in before for part in message.parts if isinstance(part, UserPromptPart)]
        words = hashlib.sha256(json.dumps([_text_of(part) for part in prompts[-1:]]).encode()).hexdigest()[:32]
        step = f"response {sum(isinstance(message, ModelResponse) for message in before)} {words}"
    return CallIdentity(ctx.conversation_id or "", step, call.tool_call_id, ordinal)


def _released_identities(ctx: RunContext[Any], call: ToolCallPart) -> list[CallIdentity]:
    """Version 0.2.0 identified every response by its time."""
    _, response, ordinal = _response_with(ctx, call)
    identity = CallIdentity(ctx.conversation_id or "", _time_of(response), call.tool_call_id, ordinal)
    return [] if _is_from_a_run(response) else [identity]


def _is_from_a_run(response: ModelResponse) -> bool:
    return response.run_id is not None


def _time_of(response: ModelResponse) -> str:
    return f"{response.timestamp.isoformat()} {response.provider_response_id or ''}"


def _response_with(ctx: RunContext[Any], call: ToolCallPart) -> tuple[int, ModelResponse, int]:
    """The response that has the call, with its position, and the number of the call among those with its id."""
    for at in reversed(range(len(ctx.messages))):
        if isinstance(message := ctx.messages[at], ModelResponse):
            same = [part for part in message.tool_calls if part.tool_call_id == call.tool_call_id]
            if same:
                return at, message, next((number for number, part in enumerate(same) if part.args == call.args), 0)
    raise UsageError(f"no message of the run has a tool call with the id {call.tool_call_id!r}")


# ---- the history ----------------------------------------------------------------------------------------------------


def _history_of(
    conversation: str | None, messages: Sequence[ModelMessage], tools: Collection[str] | None = None
) -> History:
    marks = [(at, mark) for at, one in enumerate(messages) if (mark := (one.metadata or {}).get(BOOKMARK))]
    at, bookmark = marks[-1] if marks else (-1, None)
    parts = [part for message in messages[at + 1 :] for part in message.parts]
    answered = [
        (part.tool_call_id, part.tool_name or "")
        for part in parts
        # The framework closes an interrupted call with an answer of its own, which says nothing about the effect.
        if isinstance(part, RetryPromptPart) or (isinstance(part, ToolReturnPart) and part.outcome != "interrupted")
    ]
    said = [_text_of(part) for part in parts if isinstance(part, UserPromptPart)]
    ids = {part.tool_call_id for message in messages for part in message.parts if isinstance(part, ToolCallPart)}
    return History(conversation, bookmark, answered, said, ids, tools)


def _store(bookmark: str | None, message: ModelMessage) -> None:
    if bookmark is not None:
        message.metadata = {**(message.metadata or {}), BOOKMARK: bookmark}


def _text_of(part: UserPromptPart) -> str:
    parts = [part.content] if isinstance(part.content, str) else part.content
    return "\n".join(one for one in parts if isinstance(one, str))


def _messages_for(found: Restored, ctx: RunContext[Any], instructions: str | None) -> list[ModelMessage]:
    run: dict[str, Any] = {"run_id": ctx.run_id, "conversation_id": ctx.conversation_id}
    request = partial(ModelRequest, instructions=instructions, metadata={_ADDED: True}, **run)
    added: list[ModelMessage] = [request(parts=[UserPromptPart(found.note)])] if found.note else []
    for call in found.calls:
        asked = ToolCallPart(call.name, dict(call.arguments), call.tool_call_id)
        added += [ModelResponse([asked], **run), request(parts=_answer_to(call))]
    return added


def _answer_to(call: MissedCall) -> list[Any]:
    part = partial(ToolReturnPart, call.name, tool_call_id=call.tool_call_id)
    if call.error is not None:
        return [part(str(call.error), outcome="failed")]
    answer = _as_returned(call.answer) if isinstance(call.answer, dict | list) else call.answer
    if not isinstance(answer, ToolReturn):
        return [part(answer)]
    more = [UserPromptPart(answer.content)] if answer.content else []
    return [part(answer.return_value, metadata=answer.metadata), *more]
