"""Describe Pydantic AI messages as a `History`, which is compared with the log to find tool calls lost in a crash.

Each comparison leaves a *bookmark* (a log position) in a message's metadata, so the next needs only later results:

    request    "Book seat 12 and pay"     has the bookmark
    response   search(), book(), pay()    `book` is unanswered: the log may have its result
    request    search: "12 is free"       answered
               pay: denied by the user    bypassed the tool, but another attempt may have been approved and have paid

Lost calls are then *restored* to the messages, and other changes are told in a note, such as "book() was undone".
"""

from collections.abc import Collection, Sequence
from typing import Any, TypeGuard

from epochfence.agents.history import rules
from epochfence.agents.history.rules import ContentReader, Message, MessageKind, ModelToolCall
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.agents.restoring import BOOKMARK, History
from epochfence.errors import extra

with extra("pydantic-ai"):
    from pydantic_ai.messages import (
        CachePoint,
        ModelMessage,
        ModelResponse,
        RetryPromptPart,
        ToolCallPart,
        ToolReturnPart,
        UserPromptPart,
    )

# Keys in a message's metadata.
RESTORED_KEY = "epochfence_restored"
RESTORED_SUCCESSES_KEY = "epochfence_successes"
"""Lists the log's ids of the successful calls already restored, so that none is restored twice.
The bookmark is not enough: Pydantic AI drops it when it merges `ModelRequest`s. So this goes on a `ModelResponse`."""

NOTE_FIELD = "note_from_the_program"
"""Holds the note in a tool result that is a dict."""


def build_history(
    conversation: str | None,
    messages: Sequence[ModelMessage],
    tools: Collection[str] | None = None,
    turn_ids: TurnIds | None = None,
    *,
    is_first_request: bool = False,
    has_had_outage: bool = False,
) -> History:
    """Summarize what the model has seen. `is_first_request` is true for an agent run's first model request.

    `tools` names the model's tools (None allows any). `turn_ids` identifies the current turn: a user message and reply.
    `has_had_outage`: a call of this run has raised FenceAwayError, so a hook has repeated it or made up its result.
    """
    bookmark_index, bookmark = find_last_bookmark(messages)
    after_bookmark = [part for message in messages[bookmark_index + 1 :] for part in message.parts]
    denials = [part for part in after_bookmark if isinstance(part, ToolReturnPart) and part.outcome == "denied"]
    calls = [part for message in messages for part in message.parts if isinstance(part, ToolCallPart)]
    all_metadata = [message.metadata or {} for message in messages]
    ends_with_prompt = any(isinstance(part, UserPromptPart) for message in messages[-1:] for part in message.parts)

    def list_newest_results(tool_call_id: str) -> list[Any]:
        """If the model reuses the id, the results before the bookmark belong to other calls."""
        return list_results(messages[bookmark_index + 1 :], tool_call_id) or list_results(messages, tool_call_id)

    return History(
        conversation,
        bookmark,
        turn=find_turn(messages, turn_ids),
        begins_run=is_first_request,
        # What the model already knows, and must not be told twice.
        answered=[(part.tool_call_id, part.tool_name or "") for part in after_bookmark if is_result(part)],
        said=[text for message in messages for part in message.parts for text in list_texts(part)],
        successes=[call_id for metadata in all_metadata for call_id in metadata.get(RESTORED_SUCCESSES_KEY, ())],
        tool_call_ids={call.tool_call_id for call in calls},
        list_calls=lambda: [(call.tool_call_id, call.tool_name) for call in calls],
        # What to verify against the log. Between runs, the application may have saved "Stopped" as a call's result.
        bypassed={denial.tool_call_id for denial in denials},
        answers_to=list_newest_results if is_first_request or has_had_outage else None,
        # How to restore a lost call.
        tools=tools,
        unanswered=find_unanswered_calls(messages),
        inserts_earlier_calls=ends_with_prompt,  # calls of earlier turns go before that prompt
    )


def find_turn(messages: Sequence[ModelMessage], turn_ids: TurnIds | None) -> Turn | None:
    wrapped = [part for message in messages for part in _wrap_parts(message)]
    return find_current_turn(wrapped, ContentReader(_get_text, _list_attachments), turn_ids)


def _get_text(item: ModelResponse | UserPromptPart) -> str:
    return get_prompt_text(item) if isinstance(item, UserPromptPart) else item.text or ""


def _list_attachments(part: UserPromptPart) -> list[Any]:
    return [item for item in to_list(part.content) if not isinstance(item, str | CachePoint)]


def list_results(messages: Sequence[ModelMessage], tool_call_id: str) -> list[Any]:
    results = [part for message in messages for part in message.parts if is_result(part)]
    return [result.content for result in results if result.tool_call_id == tool_call_id]


def _wrap_parts(message: ModelMessage) -> list[Message[Any]]:
    """Convert a response, or each part of a request, to the framework-independent `Message`."""
    if isinstance(message, ModelResponse):
        kind = MessageKind.RESTORED if is_restored(message) else MessageKind.MODEL
        calls = [ModelToolCall(call.tool_call_id, call.tool_name, {}) for call in message.tool_calls]
        return [Message(kind, message, calls)]
    parts: list[Message[Any]] = []
    for part in message.parts:
        if isinstance(part, UserPromptPart):
            # A prompt may really be a note that epochfence added, which must not count as the start of a turn.
            parts.append(Message(rules.classify_text(MessageKind.USER, get_prompt_text(part)), part))
        elif isinstance(part, ToolReturnPart | RetryPromptPart):
            parts.append(Message(MessageKind.ANSWER, part, answers=part.tool_call_id))
        else:
            parts.append(Message(MessageKind.OTHER, part))
    return parts


def is_restored(message: ModelMessage) -> bool:
    return RESTORED_KEY in (message.metadata or {})


def find_last_bookmark(messages: Sequence[ModelMessage]) -> tuple[int, str | None]:
    for index in reversed(range(len(messages))):
        if bookmark := (messages[index].metadata or {}).get(BOOKMARK):
            return index, bookmark
    return -1, None


def find_last_response_index(messages: Sequence[ModelMessage]) -> int:
    return max((index for index, message in enumerate(messages) if isinstance(message, ModelResponse)), default=0)


def find_unanswered_calls(messages: Sequence[ModelMessage]) -> list[ModelToolCall]:
    """Return the last response's calls that have no result. The model has already seen placeholders for older ones."""
    calls = []
    for message in messages[find_last_response_index(messages) :]:
        for part in message.parts:
            if isinstance(part, ToolCallPart):
                calls.append(ModelToolCall(part.tool_call_id, part.tool_name, part.args_as_dict()))
            elif is_result(part):
                completed = next((call for call in calls if call.tool_call_id == part.tool_call_id), None)
                calls = [call for call in calls if call is not completed]
    return calls


def is_result(part: Any) -> TypeGuard[ToolReturnPart | RetryPromptPart]:
    return isinstance(part, ToolReturnPart | RetryPromptPart) and not is_placeholder(part)


def is_placeholder(part: Any) -> bool:
    """Detect the result generated for an interrupted call, which says nothing about the call's effect."""
    return isinstance(part, ToolReturnPart) and part.outcome == "interrupted"


def list_texts(part: Any) -> list[str]:
    """Return the part's strings that could contain a note."""
    if not isinstance(part, UserPromptPart | ToolReturnPart | RetryPromptPart):
        return []
    content = part.content
    if isinstance(content, dict):
        content = content.get(NOTE_FIELD)
    return [item for item in to_list(content) if isinstance(item, str)]


def to_list(content: Any) -> list[Any]:
    return list(content) if isinstance(content, list | tuple) else [content]


def get_prompt_text(part: UserPromptPart) -> str:
    if isinstance(part.content, str):
        return part.content
    return "\n".join(item for item in part.content if isinstance(item, str))
