"""Identify a Pydantic AI tool call, so that a resumed run finds the logged call instead of making it again.

A call is identified by its conversation, its model response, its tool_call_id, and its position among that response's
calls with the same id. A response has a timestamp. But one without a run_id comes from a browser or the application,
and gets a new timestamp on every load. Its position and the preceding user prompt stand in for that.

A tool is *renamed* if the model knows it by another name than its function's.
"""

import hashlib
import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from epochfence.agents.adapter import CallIdentity
from epochfence.agents.frameworks.pydantic_ai.history import get_prompt_text
from epochfence.agents.values.classes import get_field_values
from epochfence.errors import UsageError, extra

with extra("pydantic-ai"):
    from pydantic_ai import RunContext
    from pydantic_ai.messages import ModelMessage, ModelResponse, ToolCallPart, UserPromptPart


class _LocatedCall(NamedTuple):
    response: ModelResponse
    preceding: Sequence[ModelMessage]
    ordinal: int  # among the response's calls with the same tool_call_id


def build_identity(ctx: RunContext[Any], call: ToolCallPart, *, is_renamed: bool) -> CallIdentity:
    """Return the identity that every retry of this call has."""
    response_key = build_response_key(ctx, call)
    return _identify(ctx, call, response_key, is_renamed=is_renamed)


def list_former_identities(ctx: RunContext[Any], call: ToolCallPart, *, is_renamed: bool) -> list[CallIdentity]:
    """Return the call's identity in 0.2.0 if that differs. That release identified every response by its timestamp."""
    response = _locate_call(ctx, call).response
    if response.run_id is not None:
        return []
    return [_identify(ctx, call, _build_timestamp_key(response), is_renamed=is_renamed)]


def _identify(ctx: RunContext[Any], call: ToolCallPart, response_key: str, *, is_renamed: bool) -> CallIdentity:
    identity = CallIdentity(ctx.conversation_id or "", response_key, call.tool_call_id, _locate_call(ctx, call).ordinal)
    if not is_renamed:
        return identity
    # Logs hold a renamed tool's call as a child of the model's call. The two words mean nothing more: they are only
    # hashed into its call_id, and so can never change.
    return CallIdentity(scope=identity.call_id, step="beside", tool_call_id="inside")


def build_response_key(ctx: RunContext[Any], call: ToolCallPart) -> str:
    """Name the model response that has this call."""
    response, preceding, _ = _locate_call(ctx, call)
    if response.run_id is not None:
        return _build_timestamp_key(response)
    position = sum(isinstance(message, ModelResponse) for message in preceding)
    prompts = [part for message in preceding for part in message.parts if isinstance(part, UserPromptPart)]
    prompt_json = json.dumps([get_prompt_text(part) for part in prompts[-1:]])
    prompt_digest = hashlib.sha256(prompt_json.encode()).hexdigest()[:32]
    return f"response {position} {prompt_digest}"


def _build_timestamp_key(response: ModelResponse) -> str:
    return f"{response.timestamp.isoformat()} {response.provider_response_id or ''}"


def _locate_call(ctx: RunContext[Any], call: ToolCallPart) -> _LocatedCall:
    """Find the newest response that has a call with this id."""
    for index in reversed(range(len(ctx.messages))):
        if isinstance(message := ctx.messages[index], ModelResponse):
            candidates = [part for part in message.tool_calls if part.tool_call_id == call.tool_call_id]
            if candidates:
                ordinal = next((i for i, part in enumerate(candidates) if part.args == call.args), 0)
                return _LocatedCall(message, ctx.messages[:index], ordinal)
    raise UsageError(f"no message of the run has a tool call with the id {call.tool_call_id!r}")


def read_sent_arguments(call: ToolCallPart, validated: dict[str, Any]) -> dict[str, Any]:
    """Return the model's JSON by parameter. The framework validates a copy, and puts an approval's overrides here."""
    sent = call.args_as_dict()
    if len(validated) != 1:
        return sent
    ((name, value),) = validated.items()
    is_object = isinstance(value, dict) or get_field_values(value) is not None
    is_spread = is_object and name not in sent  # the model sets the fields of a sole parameter directly
    return {name: sent} if is_spread else sent
