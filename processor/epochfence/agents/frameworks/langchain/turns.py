"""Identify the current *turn* of a LangGraph conversation: the latest user message and the model's work on it.

The application may pass ids: `{"configurable": {"turn": "m8", "after": "m7"}}` says that this is turn "m8", and that
"m7" is the last one it has stored. Otherwise the turn has the user message's id, and digests of the dialogue's text.
`turns` explains what each is used for.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import islice
from typing import Any

from epochfence.agents.frameworks.langchain.langgraph_runs import get_or_create_run_if_exclusive
from epochfence.agents.frameworks.langchain.messages import REPLAY_KEY, WrappedMessage, get_messages, to_messages
from epochfence.agents.history import rules
from epochfence.agents.history.rules import ContentReader, Message, MessageKind
from epochfence.agents.history.turn_digests import hash_history
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.clients.misuse import warn_of_argument
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import BaseMessage
    from langchain_core.runnables import RunnableConfig


_KIND_BY_TYPE = {
    "human": MessageKind.USER,
    "HumanMessageChunk": MessageKind.USER,
    "ai": MessageKind.MODEL,
    "AIMessageChunk": MessageKind.MODEL,
}


def has_turn_ids(config: RunnableConfig) -> bool:
    """Whether the application passes both `turn` and `after`."""
    return TurnIds.of_run(config.get("configurable"), own_id=None) is not None


def warn_if_turn_ids_in_metadata(config: RunnableConfig) -> None:
    """Require both keys, because an application may use either name for tracing."""
    metadata = config.get("metadata") or {}
    if "turn" in metadata and "after" in metadata and "turn" not in (config.get("configurable") or {}):
        warn_of_argument('the fence ignores turn and after in config["metadata"]: pass them in config["configurable"]')


def find_turn(state: Any, config: RunnableConfig) -> Turn | None:
    try:
        messages = to_messages(get_messages(state))
    except (AttributeError, ValueError):  # a ToolNode also takes bare tool calls
        messages = []
    return find_turn_in_messages(messages, config)


def find_turn_in_messages(messages: list[BaseMessage], config: RunnableConfig) -> Turn | None:
    """Return the current turn, or None if the config has no turn ids and there is no user message."""
    # The latest user message is the first item, or the second if the model has replied to it.
    newest_two = list(islice(_iter_dialogue_reversed(messages), 2))
    user_message = next((message.item for message in newest_two if message.kind is MessageKind.USER), None)
    # "lc_source" marks a middleware's summary. It has the user role, but its id does not identify a turn.
    message_id = None if user_message is None or "lc_source" in user_message.additional_kwargs else user_message.id
    exclusive_run = get_or_create_run_if_exclusive(config)
    turn_ids = TurnIds.of_run(config.get("configurable"), message_id, exclusive_run)
    turn = find_current_turn(newest_two[::-1], _CONTENT_READER, turn_ids)
    if turn is None:
        return None
    # For speed, `turn` was built from two messages. The digests need all of them, so compute those on demand.
    hash_all_texts = cache(lambda: hash_history([*_iter_dialogue_reversed(messages)][::-1], _CONTENT_READER))
    return replace(turn, texts=hash_all_texts)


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


_CONTENT_READER = ContentReader[Any](get_text, _get_attachments, lambda message: message.id)
