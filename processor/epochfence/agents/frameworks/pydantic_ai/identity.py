"""Identify a Pydantic AI tool call, so that a resumed run finds the logged call instead of making it again.

`is_renamed` means that the model knows the tool by another name than its function's.
"""

import hashlib
import json
from collections.abc import Iterable
from typing import Any

from epochfence.agents.adapter import CallIdentity
from epochfence.agents.frameworks.pydantic_ai.history import get_prompt_text
from epochfence.agents.values.classes import get_field_values
from epochfence.errors import UsageError, extra

with extra("pydantic-ai"):
    from pydantic_ai import RunContext
    from pydantic_ai.messages import ModelResponse, ToolCallPart, UserPromptPart


def build_identity(ctx: RunContext[Any], call: ToolCallPart, *, is_renamed: bool) -> CallIdentity:
    """Identify a call by its conversation, its model response, and its position among calls with the same id.

    A response is normally identified by its timestamp. One without a run_id comes from a browser or the application and
    gets a new timestamp on every load, so its position and the preceding user prompt are used instead.
    """
    index, response, ordinal = _locate_call(ctx, call)
    step = _build_timestamp_key(response)
    if response.run_id is None:
        preceding = ctx.messages[:index]
        prompts = [part for message in preceding for part in message.parts if isinstance(part, UserPromptPart)]
        prompt_json = json.dumps([get_prompt_text(part) for part in prompts[-1:]])
        prompt_digest = hashlib.sha256(prompt_json.encode()).hexdigest()[:32]
        step = f"response {sum(isinstance(message, ModelResponse) for message in preceding)} {prompt_digest}"
    identity = CallIdentity(ctx.conversation_id or "", step, call.tool_call_id, ordinal)
    return _legacy_renamed_identity(identity) if is_renamed else identity


def _build_timestamp_key(response: ModelResponse) -> str:
    return f"{response.timestamp.isoformat()} {response.provider_response_id or ''}"


def _locate_call(ctx: RunContext[Any], call: ToolCallPart) -> tuple[int, ModelResponse, int]:
    """Return (message index, response, position among the response's calls with the same id)."""
    for index in reversed(range(len(ctx.messages))):
        if isinstance(message := ctx.messages[index], ModelResponse):
            candidates = [part for part in message.tool_calls if part.tool_call_id == call.tool_call_id]
            if candidates:
                return index, message, next((i for i, part in enumerate(candidates) if part.args == call.args), 0)
    raise UsageError(f"no message of the run has a tool call with the id {call.tool_call_id!r}")


def _legacy_renamed_identity(identity: CallIdentity) -> CallIdentity:
    """Preserve the call_ids of 0.2.0, which treated a renamed tool as a function called inside an unfenced tool."""
    return CallIdentity(identity.call_id, "beside", "inside")  # the fixed id parts of such a call


def legacy_list_identities(ctx: RunContext[Any], call: ToolCallPart, *, is_renamed: bool) -> Iterable[CallIdentity]:
    """Return the call's identity in 0.2.0 if that differs. That version identified every response by its timestamp."""
    _, response, ordinal = _locate_call(ctx, call)
    if response.run_id is not None:
        return []
    identity = CallIdentity(ctx.conversation_id or "", _build_timestamp_key(response), call.tool_call_id, ordinal)
    return [_legacy_renamed_identity(identity) if is_renamed else identity]


def read_sent_arguments(call: ToolCallPart, validated: dict[str, Any]) -> dict[str, Any]:
    """Return the model's JSON by parameter. The framework validates a copy, and puts an approval's overrides here."""
    sent = call.args_as_dict()
    if len(validated) != 1:
        return sent
    ((name, value),) = validated.items()
    is_object = isinstance(value, dict) or get_field_values(value) is not None
    is_spread = is_object and name not in sent  # the model sets the fields of a sole parameter directly
    return {name: sent} if is_spread else sent
