"""Describe Pydantic AI messages as a framework-independent `History`, which the fence compares with its log.

The fence *restores* calls that the messages have lost, and reports rollbacks to the model in a text *notice*. It leaves
a *bookmark* in a message's metadata, so that only the results after that message need comparing next time.
In the public names of `History` and `Message`, an "answer" is a tool result.
"""

from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, TypeGuard

from epochfence.agents.history import rules as history_rules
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
SUCCESSES_KEY = "epochfence_successes"
"""Lists the log's ids of the successful calls already restored, so that none is restored twice.
The bookmark is not enough: Pydantic AI drops it when it merges `ModelRequest`s. So this goes on a `ModelResponse`."""

NOTICE_FIELD = "note_from_the_program"
"""Holds the notice in a tool result that is a dict."""


def build_history(
    conversation: str | None,
    messages: Sequence[ModelMessage],
    tools: Collection[str] | None = None,
    turn_ids: TurnIds | None = None,
    *,
    is_first_request: bool = False,
) -> History:
    """Summarize what the model has seen. `is_first_request` is true for an agent run's first model request.

    `tools` names the model's tools (None allows any). `turn_ids` identifies the current turn: a user message and reply.
    """
    bookmark_index, bookmark = find_last_bookmark(messages)
    after_bookmark = [part for message in messages[bookmark_index + 1 :] for part in message.parts]
    denials = [part for part in after_bookmark if isinstance(part, ToolReturnPart) and part.outcome == "denied"]
    calls = [part for message in messages for part in message.parts if isinstance(part, ToolCallPart)]
    ends_with_prompt = any(isinstance(part, UserPromptPart) for message in messages[-1:] for part in message.parts)
    seen_texts = [text for message in messages for part in message.parts for text in list_texts(part)]
    return History(
        conversation,
        bookmark,
        answered=[(part.tool_call_id, part.tool_name or "") for part in after_bookmark if is_result(part)],
        said=seen_texts,  # a notice found in these is not repeated
        tool_call_ids={call.tool_call_id for call in calls},
        tools=tools,
        unanswered=find_unanswered_calls(messages),
        successes=[call_id for message in messages for call_id in (message.metadata or {}).get(SUCCESSES_KEY, ())],
        turn=find_turn(messages, turn_ids),
        inserts_earlier_calls=ends_with_prompt,  # calls of earlier turns are restored before that prompt
        begins_run=is_first_request,
        # Gets a call's results, to verify against the log: those from before this run may not come from the tool.
        answers_to=partial(list_results, messages) if is_first_request else None,
        bypassed={denial.tool_call_id for denial in denials},  # denied by the user, but may have run earlier
        list_calls=lambda: [(call.tool_call_id, call.tool_name) for call in calls],
    )


def find_turn(messages: Sequence[ModelMessage], turn_ids: TurnIds | None) -> Turn | None:
    wrapped = [part for message in messages for part in wrap_message(message)]
    return find_current_turn(wrapped, ContentReader(_get_text, _list_attachments), turn_ids)


def _get_text(item: ModelResponse | UserPromptPart) -> str:
    return get_prompt_text(item) if isinstance(item, UserPromptPart) else item.text or ""


def _list_attachments(part: UserPromptPart) -> list[Any]:
    return [item for item in to_list(part.content) if not isinstance(item, str | CachePoint)]


def list_results(messages: Sequence[ModelMessage], tool_call_id: str) -> list[Any]:
    results = [part for message in messages for part in message.parts if is_result(part)]
    return [result.content for result in results if result.tool_call_id == tool_call_id]


def wrap_message(message: ModelMessage) -> list[Message[Any]]:
    """Convert a response, or each part of a request, to the framework-independent `Message`."""
    if isinstance(message, ModelResponse):
        kind = MessageKind.RESTORED if is_restored(message) else MessageKind.MODEL
        calls = [ModelToolCall(call.tool_call_id, call.tool_name, {}) for call in message.tool_calls]
        return [Message(kind, message, calls)]
    parts: list[Message[Any]] = []
    for part in message.parts:
        if isinstance(part, UserPromptPart):
            parts.append(Message(history_rules.classify_text(MessageKind.USER, get_prompt_text(part)), part))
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
    """Return the part's strings that could contain a notice."""
    if not isinstance(part, UserPromptPart | ToolReturnPart | RetryPromptPart):
        return []
    content = part.content
    if isinstance(content, dict):
        content = content.get(NOTICE_FIELD)
    return [item for item in to_list(content) if isinstance(item, str)]


def to_list(content: Any) -> list[Any]:
    return list(content) if isinstance(content, list | tuple) else [content]


def get_prompt_text(part: UserPromptPart) -> str:
    if isinstance(part.content, str):
        return part.content
    return "\n".join(item for item in part.content if isinstance(item, str))
