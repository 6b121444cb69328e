"""Insert lost results, lost calls and *notes* (text for the model, e.g. about a rollback) into Pydantic AI messages.

Each edit is made in two lists: the run's history (`messages`) and the `outgoing` request. Edits to older messages can
still get lost, because an application may save only `new_messages()`, or keep the history in a web browser. So
`FenceCapability` also stores them in the metadata of a new message, from which the `reapply_*` functions repeat them.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

from epochfence.agents.adapter import MissedCall
from epochfence.agents.frameworks.pydantic_ai.history import (
    NOTE_FIELD,
    RESTORED_KEY,
    RESTORED_SUCCESSES_KEY,
    find_unanswered_calls,
    is_placeholder,
    is_restored,
    is_result,
    list_texts,
    to_list,
)
from epochfence.agents.history import rules
from epochfence.errors import extra

with extra("pydantic-ai"):
    from pydantic_ai import RunContext
    from pydantic_ai.messages import (
        ModelMessage,
        ModelMessagesTypeAdapter,
        ModelRequest,
        ModelResponse,
        RetryPromptPart,
        TextPart,
        ToolCallPart,
        ToolReturnPart,
        UserPromptPart,
        sanitize_messages,
    )
    from pydantic_ai.models import ModelRequestContext

# Keys in a message's metadata. Saved histories contain these strings, so they cannot change.
NOTE_KEY = "epochfence_note"
"""The note that the model saw before this response."""
INSERTED_RESULTS_KEY = "epochfence_in_place"
"""The results that were inserted into an older message."""


def replace_message(index: int, new: ModelMessage, messages: list[ModelMessage], outgoing: ModelRequestContext) -> None:
    old = messages[index]
    messages[index] = new
    outgoing.messages = [new if message is old else message for message in outgoing.messages]


def set_metadata(name: str, value: object, message: ModelMessage) -> None:
    if value:
        message.metadata = {**(message.metadata or {}), name: value}


def mark_successes_restored(restored: Sequence[MissedCall], response: ModelMessage) -> None:
    """Store the ids of the successful calls, so that a later request does not restore them again."""
    set_metadata(RESTORED_SUCCESSES_KEY, [call.call_id for call in restored if call.error is None], response)


def insert_results(
    response_index: int, results: Sequence[Any], messages: list[ModelMessage], outgoing: ModelRequestContext
) -> None:
    """Add results to the request that follows a response, after its existing results.

    They replace its *placeholders*: the stand-in results of interrupted calls, which say nothing about the effect.
    """
    request = messages[response_index + 1]
    assert isinstance(request, ModelRequest)
    parts = [part for part in request.parts if not is_placeholder(part)]
    end = max((index + 1 for index, part in enumerate(parts) if is_result(part)), default=0)
    parts[end:end] = results
    replace_message(response_index + 1, replace(request, parts=parts), messages, outgoing)


def reapply_results(messages: list[ModelMessage], outgoing: ModelRequestContext) -> None:
    """Insert the results saved in metadata, wherever the same calls are unanswered again."""
    for index, message in enumerate(messages):
        stored = (message.metadata or {}).get(INSERTED_RESULTS_KEY)
        if not isinstance(stored, str):
            continue
        requests = ModelMessagesTypeAdapter.validate_json(stored)
        # A message from a browser is untrusted, and could contain the URL of a private file.
        if message.run_id is None:
            requests = sanitize_messages(requests)
        results = [part for request in requests for part in request.parts if isinstance(part, ToolReturnPart)]
        ids = [result.tool_call_id for result in results]
        candidate_indexes = [i for i in range(index) if _has_call(messages[i], ids)]
        if not candidate_indexes:  # the call was trimmed from the history
            continue
        response_index = candidate_indexes[-1]
        response_and_next_request = messages[response_index : response_index + 2]
        if ids == [call.tool_call_id for call in find_unanswered_calls(response_and_next_request)]:
            insert_results(response_index, results, messages, outgoing)


def _has_call(message: ModelMessage, tool_call_ids: Collection[str]) -> bool:
    return any(isinstance(part, ToolCallPart) and part.tool_call_id in tool_call_ids for part in message.parts)


def build_call_messages(
    call: MissedCall, result: ToolReturnPart, ctx: RunContext[Any], instructions: str | None
) -> list[ModelMessage]:
    run_fields: dict[str, Any] = {"run_id": ctx.run_id, "conversation_id": ctx.conversation_id}
    call_part = ToolCallPart(call.name, dict(call.arguments), call.tool_call_id)
    call_message = ModelResponse([call_part], metadata={RESTORED_KEY: True}, **run_fields)
    mark_successes_restored([call], call_message)
    result_message = ModelRequest([result], instructions=instructions, metadata={RESTORED_KEY: True}, **run_fields)
    return [call_message, result_message]


def insert_before_prompt(calls: list[ModelMessage], ctx: RunContext[Any], outgoing: ModelRequestContext) -> None:
    """Split the newest request before the user's prompt, and put the calls of earlier turns between its halves.

    Two fixed texts, OPENING and CLOSING, tell the model where the earlier calls start and end.
    """
    old = ctx.messages[-1]
    assert isinstance(old, ModelRequest)
    index = max(index for index, part in enumerate(old.parts) if isinstance(part, UserPromptPart))
    run_fields: dict[str, Any] = {"run_id": ctx.run_id, "conversation_id": ctx.conversation_id}
    opening = replace(old, parts=[*old.parts[:index], UserPromptPart(rules.OPENING)])
    closing = ModelResponse([TextPart(rules.CLOSING)], metadata={RESTORED_KEY: True}, **run_fields)
    new = [opening, *calls, closing, replace(old, parts=old.parts[index:])]
    ctx.messages[-1:] = new
    sent: list[ModelMessage] = []
    for message in outgoing.messages:
        sent += new if message is old else [message]
    outgoing.messages = sent


def reapply_notes(messages: list[ModelMessage], outgoing: ModelRequestContext) -> None:
    """Reinsert notes from response metadata. Browsers and resumed runs do not persist the edited request."""
    request_index = None
    for index, message in enumerate(messages):
        if isinstance(message, ModelRequest):
            if not is_restored(message):
                request_index = index
            continue
        note = (message.metadata or {}).get(NOTE_KEY)
        if request_index is None or not isinstance(note, str):
            continue
        if not any(note in text for part in messages[request_index].parts for text in list_texts(part)):
            add_note(request_index, note, messages, outgoing)


def add_note(index: int, note: str, messages: list[ModelMessage], outgoing: ModelRequestContext) -> None:
    """Append the note to the last prompt or tool result in `messages[index]`, or else add it as a prompt."""
    old = messages[index]
    assert isinstance(old, ModelRequest)
    parts = list(old.parts)
    candidate_indexes = [i for i, part in enumerate(parts) if _can_carry_note(part)]
    if not candidate_indexes:
        parts.append(UserPromptPart(note))
    elif note:
        last_index = candidate_indexes[-1]
        parts[last_index] = _copy_with_note(parts[last_index], note)
    replace_message(index, replace(old, parts=parts), messages, outgoing)


def _can_carry_note(part: Any) -> bool:
    # ToolReturnPart subclasses and validation retries have strictly typed content, so they cannot carry a note.
    is_text_retry = isinstance(part, RetryPromptPart) and isinstance(part.content, str)
    return isinstance(part, UserPromptPart) or type(part) is ToolReturnPart or is_text_retry


def _copy_with_note(part: Any, note: str) -> Any:
    if isinstance(part.content, str):
        return replace(part, content=rules.append_note(part.content, note))
    if isinstance(part.content, dict):
        return replace(part, content={**part.content, NOTE_FIELD: note})
    return replace(part, content=[*to_list(part.content), note])
