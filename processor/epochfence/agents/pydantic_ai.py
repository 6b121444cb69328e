"""A fence for the tools of a Pydantic AI agent.

    Agent(model, tools=[book], capabilities=[FenceCapability(fence)])

If a tool may raise ModelRetry before it does anything, declare this: `@fenced(no_effect=ModelRetry, …)`.
"""

from functools import partial
from typing import Any

from pydantic import TypeAdapter

from epochfence.agents.fence import Fence
from epochfence.agents.model_messages import NotDone
from epochfence.agents.tools import CallIdentity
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
    from pydantic_ai.messages import ModelResponse, ToolCallPart, ToolReturnContent
    from pydantic_ai.tools import ToolDefinition

_ASKS = (ApprovalRequired, CallDeferred)
_FOR_THE_FRAMEWORK = (ModelRetry, SkipToolExecution, ToolFailed, ToolFailedError, ToolRetryError)
_RETURNED: TypeAdapter[Any] = TypeAdapter(ToolReturn)
_CONTENT: TypeAdapter[Any] = TypeAdapter(ToolReturnContent)


class FenceCapability(AbstractCapability[Any]):
    """Fences the tools that the fence was opened with. Other tools run without a fence.

    If a run was cancelled or killed, resume it with its `message_history`. It then finds its calls.
    """

    def __init__(self, fence: Fence) -> None:
        self._fence = fence

    def get_ordering(self) -> CapabilityOrdering:
        """The fence is innermost, so that retries happen outside of it."""
        return CapabilityOrdering(position="innermost")

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: ToolDefinition, args: dict[str, Any], handler: Any
    ) -> Any:
        """See AbstractCapability."""

        async def execute() -> Any:
            return await handler(args)

        tool, identity = self._fence.tool_of(call.tool_name), partial(_identity_of, ctx, call)
        try:
            if tool is None:
                with self._fence.unfenced_tool(identity):
                    return await handler(args)
            answer = await self._fence.run(tool, args, execute, identity=identity, asks=_ASKS)
        except NotDone as error:
            if error.is_without_effect and isinstance(error.__cause__, _FOR_THE_FRAMEWORK):
                raise error.__cause__ from None
            raise ToolFailed(str(error)) from error.__cause__
        return _as_returned(answer)


def _as_returned(answer: Any) -> Any:
    """Convert JSON back to the framework's own types of answers, such as a picture. Other answers stay JSON."""
    if isinstance(answer, dict) and answer.get("kind") == "tool-return" and "return_value" in answer:
        return _RETURNED.validate_python(answer)
    return _CONTENT.validate_python(answer)


def _identity_of(ctx: RunContext[Any], call: ToolCallPart) -> CallIdentity:
    """The identity: the conversation, the model's response, and the number of the call among those with the same id."""
    for message in reversed(ctx.messages):
        if not isinstance(message, ModelResponse):
            continue
        same = [part for part in message.tool_calls if part.tool_call_id == call.tool_call_id]
        if same:
            ordinal = next((number for number, part in enumerate(same) if part.args == call.args), 0)
            step = f"{message.timestamp.isoformat()} {message.provider_response_id or ''}"
            return CallIdentity(ctx.conversation_id or "", step, call.tool_call_id, ordinal)
    raise UsageError(f"no message of the run has a tool call with the id {call.tool_call_id!r}")
