"""Identify the model reply to which a `ToolLoop` call belongs.

A tool call is deduplicated by its conversation, its reply and its tool_call_id. The provider's response id is not
enough to identify the reply, because some servers send a constant one. So the reply's key also has its turn (the user
message being answered) and its sequence number: "<response id> <turn hash> 2".
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import dropwhile, takewhile
from typing import Any, NamedTuple

from epochfence.agents.history.matching import is_same_call
from epochfence.agents.history.provider_messages import CONTENT_READER, MessageFormat
from epochfence.agents.history.rules import Message, MessageKind, ModelToolCall
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.calls.conversation.turn_order import hash_turn_id


class Reply(NamedTuple):
    key: str
    turn: Turn | None
    response_id: str
    messages_snapshot: list[Any]
    calls: list[ModelToolCall]
    result_counts: Counter[str | None]
    """How many results the snapshot has after this reply, by tool_call_id."""
    format_unnamed_key: Callable[[], str]
    """Returns the `key` that the reply has in a turn without an id."""


def _find_sibling(siblings: list[ModelToolCall], call: ModelToolCall) -> int | None:
    if call in siblings:
        return siblings.index(call)
    # The application may have added arguments.
    return next((index for index, sibling in enumerate(siblings) if is_same_call(sibling, call)), None)


def _list_last_calls(messages: list[Message[Any]]) -> list[ModelToolCall]:
    """Return the calls of the model's last reply, which may span several messages."""
    newest_first = dropwhile(lambda message: message.kind is not MessageKind.MODEL, reversed(messages))
    reply = list(takewhile(lambda message: message.kind is MessageKind.MODEL, newest_first))
    return [call for message in reversed(reply) for call in message.calls]


def _count_last_results(messages: list[Message[Any]]) -> Counter[str | None]:
    since_last_reply = takewhile(lambda message: message.kind is not MessageKind.MODEL, reversed(messages))
    return Counter(message.answers for message in since_last_reply)


class ReplyCache:
    """Computes a reply's key once for all its tool calls. `messages` is the list that the application appends to."""

    def __init__(
        self, conversation: str, messages: list[Any], message_format: MessageFormat, turn_ids: TurnIds | None
    ) -> None:
        self._conversation = conversation
        self._messages = messages
        self._format = message_format
        self._turn_ids = turn_ids
        self._reply: Reply | None = None
        self._calls_by_position: dict[tuple[str, str], dict[int, ModelToolCall]] = {}
        """For each reply key and tool_call_id that several calls share."""

    def get(self, response_id: str) -> Reply:
        reply = self._reply
        if reply is None or reply.response_id != response_id or not self._has_only_new_results(reply.messages_snapshot):
            messages = self._format.wrap_all(self._messages)
            turn = find_current_turn(messages, CONTENT_READER, self._turn_ids)
            unnamed_key = partial(self._format_unnamed_key, response_id, messages, turn)
            key = unnamed_key() if self._turn_ids is None else self._format_key(response_id, messages, self._turn_ids)
            calls, result_counts = _list_last_calls(messages), _count_last_results(messages)
            reply = self._reply = Reply(key, turn, response_id, list(self._messages), calls, result_counts, unnamed_key)
        return reply

    def assign_position(self, reply: Reply, call: ModelToolCall) -> int:
        """Return the call's index among the reply's calls with its tool_call_id, or 0 if the messages lack the reply.

        If the application has rewritten the arguments, the call takes the first position that is still free.
        """
        siblings = [sibling for sibling in reply.calls if sibling.tool_call_id == call.tool_call_id]
        if len(siblings) <= 1:
            return 0
        calls_by_position = self._calls_by_position.setdefault((reply.key, call.tool_call_id), {})
        position = _find_sibling(siblings, call)
        if position is not None:
            calls_by_position[position] = call
            return position
        position = reply.result_counts[call.tool_call_id]
        while calls_by_position.setdefault(position, call) != call:
            position += 1
        return position

    def clear(self) -> None:
        self._reply = None

    def _has_only_new_results(self, snapshot: list[Any]) -> bool:
        added = self._format.wrap_all(self._messages[len(snapshot) :])
        is_unchanged = self._messages[: len(snapshot)] == snapshot
        return is_unchanged and all(message.kind is MessageKind.ANSWER for message in added)

    def _format_key(self, response_id: str, messages: list[Message[Any]], turn_ids: TurnIds) -> str:
        kinds = [message.kind for message in messages]
        last_user_index = max((index for index, kind in enumerate(kinds) if kind is MessageKind.USER), default=0)
        turn_hash = hash_turn_id(self._conversation, turn_ids.turn)
        return f"{response_id} {turn_hash} {kinds[last_user_index:].count(MessageKind.MODEL)}"

    def _format_unnamed_key(self, response_id: str, messages: list[Message[Any]], turn: Turn | None) -> str:
        """A sub-agent's turn has no id, so a digest of its user messages stands in for one."""
        turns = [] if turn is None else turn.hash_texts(self._conversation)
        turn_digest = turns[-1].turn if turns else None
        reply_count = sum(message.kind is MessageKind.MODEL for message in messages)
        return f"{response_id} {turn_digest} {reply_count}"
