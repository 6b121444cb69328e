"""Writes calls that a crash has lost back into a Google ADK session, and into the pending model request.

`agents/google_adk.py` finds out from the log what the session lacks, and passes it here as `additions`: the missing
calls, and a *notice*, which is a text that tells the model about other changes such as a rollback.

Agents can share a session, and ADK quotes one agent's events to the others as user text. Restored tool output must not
gain the user's authority, so:

1. `_append_event` stores it as a "thought", which ADK does not quote.
2. `_notify_other_agents` gives the others a notice without the output.
3. `prepare_agent_contents` reverses both in each model request of the agent that owns the calls.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from inspect import isawaitable
from typing import Any

from epochfence.agents import restoring
from epochfence.agents.adapter import MissedCall
from epochfence.agents.history import ordering, restored_ids
from epochfence.agents.history import rules as history_rules
from epochfence.agents.history.adk_events import (
    FOR_OTHER_AGENTS_KEY,
    IS_NOTICE_KEY,
    SUCCESSES_KEY,
    build_text_content,
    list_tagged_texts,
    to_message,
)
from epochfence.agents.history.rules import Message, MessageKind, ModelToolCall
from epochfence.agents.restoring import Restored
from epochfence.errors import extra

with extra("google-adk"):
    from google.adk import Context
    from google.adk.events import Event
    from google.adk.models import LlmRequest
    from google.adk.sessions import Session
    from google.adk.tools import BaseTool
    from google.genai.types import Content, FunctionCall, FunctionResponse, Part

_NOTICE_FIELD = "note_from_the_program"
_PLACEHOLDER_SIGNATURE = b"skip_thought_signature_validator"
"""Gemini signs its tool calls, and accepts this documented value for calls that it did not generate."""


async def add_to_session_and_request(additions: Restored, context: Context, request: LlmRequest) -> None:
    # Some providers require a model message between a tool result and a user message.
    filler = build_text_content("model", history_rules.BRIDGE)
    # History trimming would mistake a stored user message for the start of a turn.
    notice = build_text_content("model", additions.note)
    notice_texts = {additions.note, *list_tagged_texts(context.session, IS_NOTICE_KEY)} - {""}
    convert = partial(to_message, notices=notice_texts)
    new_contents = [filler] if ordering.needs_bridge(map(convert, request.contents)) else []
    if additions.note:
        new_contents.append(notice)
    for call in additions.calls:
        result = await _restore_result(call, additions, context, request.tools_dict)
        new_contents += _build_call_contents(call, result)

    for content in new_contents:
        await _append_event(content, context, {IS_NOTICE_KEY: True} if content is notice else None)
    current_turn_calls = [call for call in additions.calls if not call.is_earlier]
    await _notify_other_agents(current_turn_calls, context)

    # ADK has already built this request, so it lacks the events that were just appended.
    messages = map(convert, [*request.contents, *new_contents])
    arranged = ordering.arrange_messages(messages, convert(filler), build_text_content)
    request.contents = [_to_content(message) for message in arranged]


async def fill_in_results(
    unanswered: Sequence[ModelToolCall], additions: Restored, context: Context, tools: Mapping[str, BaseTool]
) -> None:
    """If the log has a result for any of the unanswered calls, store one for each: the real one or a placeholder."""
    logged_calls = additions.in_place
    if not logged_calls:
        return
    parts = []
    for model_call, logged_call in additions.for_each(unanswered):
        if logged_call is None:
            result = {"error": history_rules.get_placeholder_result()}
        else:
            result = await _restore_result(logged_call, additions, context, tools)
        parts.append(_build_result_part(model_call.tool_call_id, model_call.name, result))
    successes = [call.call_id for call in logged_calls if call.error is None]
    await _append_event(Content(role="user", parts=parts), context, {SUCCESSES_KEY: successes})
    # Needed even with a single agent: if a result were the last event, ADK would drop the user's message.
    await _notify_other_agents(logged_calls, context)


async def _append_event(content: Content, context: Context, metadata: dict[str, Any] | None) -> None:
    stored = content.model_copy(deep=True)
    for part in stored.parts or ():
        if part.function_call or part.function_response:
            part.thought = True
    invocation = context.get_invocation_context()
    origin = {
        "invocation_id": invocation.invocation_id,
        "branch": invocation.branch,
        "isolation_scope": invocation.isolation_scope,
    }
    event = Event(author=context.agent_name, content=stored, custom_metadata=metadata, **origin)
    await invocation.session_service.append_event(context.session, event)


async def _notify_other_agents(calls: Sequence[MissedCall], context: Context) -> None:
    if calls:
        notice = history_rules.build_notice([call.note for call in calls])
        await _append_event(build_text_content("model", notice), context, {FOR_OTHER_AGENTS_KEY: True})


def prepare_agent_contents(contents: Sequence[Content], session: Session) -> list[Content]:
    """Remove notices meant for other agents, and clear the thought flags set by `_append_event`."""
    foreign_notices = list_tagged_texts(session, FOR_OTHER_AGENTS_KEY)
    retained = []
    for content in contents:
        parts = content.parts or []
        if content.role == "model" and len(parts) == 1 and parts[0].text in foreign_notices:
            continue
        if any(map(_is_disguised_as_thought, parts)):
            content = Content(role=content.role, parts=[part.model_copy(update={"thought": None}) for part in parts])
        retained.append(content)
    return retained


def _is_disguised_as_thought(part: Part) -> bool:
    is_restored_call = part.function_call is not None and restored_ids.is_restored_id(part.function_call.id)
    return bool(part.thought and (is_restored_call or part.function_response))


def _to_content(message: Message[Content]) -> Content:
    """Convert back to ADK content, including the notice that `ordering` attached to the message.

    In a tool result it becomes a field, because providers other than Gemini would take a text part for a user message.
    """
    content = message.item
    parts = list(message.item.parts or ())
    if not message.note or message.kind is MessageKind.NOTE:
        return content
    if message.kind is MessageKind.USER:
        return Content(role=content.role, parts=[*parts, Part(text=f"\n\n{message.note}")])
    index = max(index for index, part in enumerate(parts) if part.function_response)
    result: Any = parts[index].function_response
    with_notice = result.model_copy(update={"response": {**(result.response or {}), _NOTICE_FIELD: message.note}})
    parts[index] = parts[index].model_copy(update={"function_response": with_notice})
    return Content(role=content.role, parts=parts)


async def _restore_result(
    call: MissedCall, additions: Restored, context: Context, tools: Mapping[str, BaseTool]
) -> Any:
    if call.error is not None:
        return {"error": str(call.error)}
    try:
        return await _run_output_hooks(call, tools[call.name], context.get_invocation_context())
    except Exception as error:  # noqa: BLE001 - a callback may raise anything
        restoring.warn_hook_failed(call, error)
        return additions.left_out(call)


async def _run_output_hooks(call: MissedCall, tool: BaseTool, invocation: Any) -> Any:
    """Pass a restored result through `after_tool_callback` as ADK does: plugins first, and the first value wins."""
    hook_kwargs = {"tool": tool, "tool_context": Context(invocation, function_call_id=call.tool_call_id)}
    plugins = invocation.plugin_manager
    result = await plugins.run_after_tool_callback(tool_args=call.arguments, result=call.answer, **hook_kwargs)
    for callback in invocation.agent.canonical_after_tool_callbacks:
        if result is not None:
            break
        result = callback(args=call.arguments, tool_response=call.answer, **hook_kwargs)
        if isawaitable(result):
            result = await result
    return call.answer if result is None else result


def _build_call_contents(call: MissedCall, result: Any) -> list[Content]:
    function_call = FunctionCall(id=call.tool_call_id, name=call.name, args=dict(call.arguments))
    return [
        Content(role="model", parts=[Part(function_call=function_call, thought_signature=_PLACEHOLDER_SIGNATURE)]),
        Content(role="user", parts=[_build_result_part(call.tool_call_id, call.name, result)]),
    ]


def _build_result_part(tool_call_id: str, name: str, result: Any) -> Part:
    response = result if isinstance(result, dict) else {"result": result}
    return Part(function_response=FunctionResponse(id=tool_call_id, name=name, response=response))
