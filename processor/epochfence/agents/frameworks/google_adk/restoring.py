"""Write calls that a crash has lost back into a Google ADK session, and into the pending model request.

`additions` has the missing calls, and a *note*: a text that tells the model about other changes, such as a rollback.

Agents can share a session, and ADK quotes one agent's events to the others as user text. Restored tool output must not
gain the user's authority, so:

1. `_append_event` stores it as a "thought", which ADK does not quote.
2. `_notify_other_agents` gives the others a note without the output.
3. `unhide_restored_calls` reverses both in each model request of the agent that owns the calls.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from inspect import isawaitable
from typing import Any

from epochfence.agents import restoring
from epochfence.agents.adapter import MissedCall
from epochfence.agents.frameworks.google_adk.events import (
    FOR_OTHER_AGENTS_KEY,
    IS_NOTE_KEY,
    build_text_content,
    list_tagged_texts,
    to_message,
)
from epochfence.agents.history import ordering, restored_ids, rules
from epochfence.agents.history.rules import Message, MessageKind
from epochfence.agents.restoring import Restored
from epochfence.errors import extra

with extra("google-adk"):
    from google.adk import Context
    from google.adk.events import Event
    from google.adk.models import LlmRequest
    from google.adk.sessions import Session
    from google.adk.tools import BaseTool
    from google.genai.types import Content, FunctionCall, FunctionResponse, Part

_NOTE_FIELD = "note_from_the_program"
_PLACEHOLDER_SIGNATURE = b"skip_thought_signature_validator"
"""Gemini signs its tool calls, and accepts this documented value for calls that it did not generate."""


async def add_to_session_and_request(additions: Restored, context: Context, request: LlmRequest) -> None:
    """Before a model request, add the note, and the calls whose results the session lacks."""
    # Some providers require a model message between a tool result and a user message.
    filler = build_text_content("model", rules.FILLER_REPLY)
    # History trimming would mistake a stored user message for the start of a turn.
    note = build_text_content("model", additions.note)
    note_texts = {additions.note, *list_tagged_texts(context.session, IS_NOTE_KEY)} - {""}
    convert = partial(to_message, notes=note_texts)
    new_contents = [filler] if ordering.needs_filler(map(convert, request.contents)) else []
    if additions.note:
        new_contents.append(note)
    for call in additions.calls:
        result = await _restore_result(call, additions, context, request.tools_dict)
        new_contents += _build_call_contents(call, result)

    for content in new_contents:
        await _append_event(content, context, {IS_NOTE_KEY: True} if content is note else None)
    current_turn_calls = [call for call in additions.calls if not call.is_earlier]
    await _notify_other_agents(current_turn_calls, context)

    # ADK has already built this request, so it lacks the events that were just appended. Add them, in an
    # order that providers accept.
    messages = map(convert, [*request.contents, *new_contents])
    arranged = ordering.arrange_messages(messages, convert(filler), build_text_content)
    request.contents = [_to_content(message) for message in arranged]


async def _append_event(content: Content, context: Context, metadata: dict[str, Any] | None) -> None:
    stored = content.model_copy(deep=True)
    for part in stored.parts or ():
        if part.function_call or part.function_response:
            part.thought = True
    invocation = context.get_invocation_context()
    event = Event(
        author=context.agent_name,
        content=stored,
        custom_metadata=metadata,
        invocation_id=invocation.invocation_id,
        branch=invocation.branch,
        isolation_scope=invocation.isolation_scope,
    )
    await invocation.session_service.append_event(context.session, event)


async def _notify_other_agents(calls: Sequence[MissedCall], context: Context) -> None:
    if calls:
        note = rules.build_note([call.note for call in calls])
        await _append_event(build_text_content("model", note), context, {FOR_OTHER_AGENTS_KEY: True})


def unhide_restored_calls(contents: Sequence[Content], session: Session) -> list[Content]:
    """Remove notes meant for other agents, and clear the thought flags set by `_append_event`."""
    foreign_notes = list_tagged_texts(session, FOR_OTHER_AGENTS_KEY)
    retained = []
    for content in contents:
        parts = content.parts or []
        if content.role == "model" and len(parts) == 1 and parts[0].text in foreign_notes:
            continue
        if any(map(_is_disguised_as_thought, parts)):
            content = Content(role=content.role, parts=[part.model_copy(update={"thought": None}) for part in parts])
        retained.append(content)
    return retained


def _is_disguised_as_thought(part: Part) -> bool:
    is_restored_call = part.function_call is not None and restored_ids.is_restored_id(part.function_call.id)
    return bool(part.thought and (is_restored_call or part.function_response))


def _to_content(message: Message[Content]) -> Content:
    """Convert back to ADK content, including the note that `ordering` attached to the message.

    In a tool result it becomes a field, because providers other than Gemini would take a text part for a user message.
    """
    content = message.item
    parts = list(content.parts or ())
    if not message.note or message.kind is MessageKind.NOTE:
        return content
    if message.kind is MessageKind.USER:
        return Content(role=content.role, parts=[*parts, Part(text=f"\n\n{message.note}")])
    index = max(index for index, part in enumerate(parts) if part.function_response)
    result: Any = parts[index].function_response
    with_note = result.model_copy(update={"response": {**(result.response or {}), _NOTE_FIELD: message.note}})
    parts[index] = parts[index].model_copy(update={"function_response": with_note})
    return Content(role=content.role, parts=parts)


async def _restore_result(
    call: MissedCall, additions: Restored, context: Context, tools: Mapping[str, BaseTool]
) -> Any:
    if call.error is not None:
        return {"error": str(call.error)}
    try:
        return await _run_output_hooks(call, tools[call.name], context.get_invocation_context())
    except Exception as error:  # noqa: BLE001 - a callback may raise anything
        return restoring.log_and_withhold_result(call, error, additions)


async def _run_output_hooks(call: MissedCall, tool: BaseTool, invocation: Any) -> Any:
    """Pass a restored result through `after_tool_callback` as ADK does: plugins first, and the first value wins."""
    hook_kwargs = {"tool": tool, "tool_context": Context(invocation, function_call_id=call.tool_call_id)}
    logged_result = call.answer
    plugins = invocation.plugin_manager
    result = await plugins.run_after_tool_callback(tool_args=call.arguments, result=logged_result, **hook_kwargs)
    for callback in invocation.agent.canonical_after_tool_callbacks:
        if result is not None:
            break
        result = callback(args=call.arguments, tool_response=logged_result, **hook_kwargs)
        if isawaitable(result):
            result = await result
    return logged_result if result is None else result


def _build_call_contents(call: MissedCall, result: Any) -> list[Content]:
    function_call = FunctionCall(id=call.tool_call_id, name=call.name, args=dict(call.arguments))
    return [
        Content(role="model", parts=[Part(function_call=function_call, thought_signature=_PLACEHOLDER_SIGNATURE)]),
        Content(role="user", parts=[_build_result_part(call.tool_call_id, call.name, result)]),
    ]


def _build_result_part(tool_call_id: str, name: str, result: Any) -> Part:
    response = result if isinstance(result, dict) else {"result": result}
    return Part(function_response=FunctionResponse(id=tool_call_id, name=name, response=response))
