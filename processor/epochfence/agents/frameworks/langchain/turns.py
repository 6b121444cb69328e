"""Identify the current *turn* of a LangGraph conversation: the latest user message and the model's work on it.

The application passes ids: `{"configurable": {"turn": "m8", "after": "m7"}}` says that this is turn "m8", and that "m7"
is the last one it has stored.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any

from epochfence.agents import restoring
from epochfence.agents.frameworks.langchain.langgraph_runs import get_or_create_run, get_thread_id
from epochfence.agents.frameworks.langchain.messages import REPLAY_KEY, WrappedMessage, get_messages, to_messages
from epochfence.agents.history import rules
from epochfence.agents.history.rules import ContentReader, Message, MessageKind
from epochfence.agents.history.text_digests import TurnDigests, hash_turns
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.agents.scope.accessors import current_model_call
from epochfence.errors import UsageError, extra

with extra("langchain"):
    from langchain_core.messages import BaseMessage
    from langchain_core.runnables import RunnableConfig


_USAGE = 'config={"configurable": {"thread_id": CONVERSATION, "turn": MESSAGE_ID, "after": PREVIOUS_ID}}'
_KIND_BY_TYPE = {
    "human": MessageKind.USER,
    "HumanMessageChunk": MessageKind.USER,
    "ai": MessageKind.MODEL,
    "AIMessageChunk": MessageKind.MODEL,
}


def has_turn_ids(config: RunnableConfig) -> bool:
    return config.get("configurable", {}).get("turn") is not None


def require_ids(config: RunnableConfig, restore: restoring.Restore) -> None:
    """Raise UsageError if the run lacks an id that it needs."""
    metadata = config.get("metadata") or {}
    # Require both keys, because an application may use either name for tracing.
    if "turn" in metadata and "after" in metadata and not has_turn_ids(config) and current_model_call() is None:
        raise UsageError(f'the fence does not read turn and after from config["metadata"]. Write {_USAGE}')
    restoring.require_turn(TurnIds.of_run(config.get("configurable")), restore, _USAGE)
    if get_thread_id(config) is None and restoring.needs_turn(restore):
        raise UsageError(f"this run needs `thread_id`, the id of its conversation. Write {_USAGE}")


def find_turn(state: Any, config: RunnableConfig) -> Turn | None:
    try:
        messages = to_messages(get_messages(state))
    except (AttributeError, ValueError):  # a ToolNode also takes bare tool calls
        messages = []
    return find_turn_in_messages(messages, config)


def find_turn_in_messages(messages: list[BaseMessage], config: RunnableConfig) -> Turn | None:
    """Return the current turn, or None if the config has no turn ids and there is no user message."""
    dialogue = _iter_dialogue_reversed(messages)
    # The latest user message is the first item, or the second if the model has replied to it.
    newest = list(islice(dialogue, 2))
    while newest and newest[-1].kind is MessageKind.USER and (earlier := next(dialogue, None)):
        newest.append(earlier)  # back to the last reply before that message
    turn_ids = TurnIds.of_run(config.get("configurable"), get_or_create_run(config))
    turn = find_current_turn(newest[::-1], _CONTENT_READER, turn_ids)
    if turn is None:
        return None
    # For speed, `turn` was built from the newest messages. The digests need all of them, so compute those on demand.
    return replace(turn, hash_texts=partial(_hash_dialogue, messages))


def _hash_dialogue(messages: Sequence[BaseMessage], conversation: str) -> list[TurnDigests]:
    return hash_turns([*_iter_dialogue_reversed(messages)][::-1], _CONTENT_READER, conversation)


def _iter_dialogue_reversed(messages: Sequence[BaseMessage]) -> Iterator[WrappedMessage]:
    """Yield each user message and the model's last reply to it, newest first."""
    has_reply = False
    for message in reversed(messages):
        kind = _KIND_BY_TYPE.get(message.type)
        is_earlier_reply = kind is MessageKind.MODEL and has_reply
        if kind is not None and not is_earlier_reply and not _is_added_by_epochfence(message, kind):
            has_reply = kind is MessageKind.MODEL
            yield Message(kind, message)


def _is_added_by_epochfence(message: BaseMessage, kind: MessageKind) -> bool:
    """Detect the messages that have the role of the user or the model, but were written by neither."""
    if kind is MessageKind.MODEL and REPLAY_KEY in message.response_metadata:
        return True  # it repeats tool calls whose results a crash had lost
    # `classify_text` returns another kind only for generated text, such as "(This turn ended without a reply.)".
    return isinstance(message.content, str) and rules.classify_text(kind, message.content) is not kind


def get_text(message: BaseMessage) -> str:
    return message.content if isinstance(message.content, str) else message.text


def _get_attachments(message: BaseMessage) -> list[Any]:
    blocks = message.content if isinstance(message.content, list) else []
    return [block for block in blocks if isinstance(block, dict) and block.get("type") != "text"]


_CONTENT_READER = ContentReader[Any](get_text, _get_attachments)
