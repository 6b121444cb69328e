"""Place *restored* tool calls, which a chat history had lost and which were added back from the log.

A call that was made for the latest user message goes after it. A call of an earlier turn would look like the response
to that message there, so it goes in front, between two fixed texts that explain it:

    ..., OPENING, calls of earlier turns, CLOSING, last user message, ..., calls of the current turn

A message has the kind EARLIER if its turn was already over when it was restored, and otherwise RESTORED. But a RESTORED
call also becomes an earlier one if the model request fails and the user writes again. So each is stored with the number
of the user message that it was restored for. A streaming framework may store the call ahead of that message:

    stored order                restored for
    user 1, call                1: the current turn
    call, user 1                1: the current turn
    user 1, call, user 2        1: an earlier turn
    call, user 1, user 2        1: an earlier turn
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Generic

from epochfence.agents.history.rules import CLOSING, OPENING, Item, Message, MessageKind

TextItemFactory = Callable[[str, str], Item]
"""Builds a framework message from a role ("user" or "assistant") and a text."""


@dataclass
class RestoredCalls(Generic[Item]):
    """Collects the restored calls and results between two model replies, in stored order."""

    _user_message_count: int = 0
    _numbered: list[tuple[int, Message[Item]]] = field(default_factory=list)
    _awaiting_user_message: list[Message[Item]] = field(default_factory=list)
    _delimiters: dict[MessageKind, Message[Item]] = field(default_factory=dict)

    def add(self, message: Message[Item], *, is_for_next_user_message: bool) -> None:
        self._awaiting_user_message.append(message)
        if not is_for_next_user_message:
            self._assign_to_latest_user_message()

    def count_user_message(self) -> None:
        self._user_message_count += 1
        self._assign_to_latest_user_message()

    def add_delimiter(self, message: Message[Item]) -> None:
        """Add a stored OPENING or CLOSING. The calls before it cannot be for the user message that follows."""
        self._delimiters[message.kind] = message
        self._assign_to_latest_user_message()

    def _assign_to_latest_user_message(self) -> None:
        self._numbered += [(self._user_message_count, message) for message in self._awaiting_user_message]
        self._awaiting_user_message.clear()

    def insert_into(
        self, body: list[Message[Item]], make_text_item: TextItemFactory[Item] | None
    ) -> list[Message[Item]]:
        """Return `body` with the calls. Without `make_text_item` there can be no delimiters, so all calls go last."""
        self._assign_to_latest_user_message()
        if make_text_item is None:
            return [*body, *(message for _, message in self._numbered)]
        earlier = []
        current = []
        for number, message in self._numbered:
            if message.kind is MessageKind.EARLIER or number < self._user_message_count:
                earlier.append(message)
            else:
                current.append(message)
        user_indexes = [index for index, message in enumerate(body) if message.kind is MessageKind.USER]
        if not earlier or not user_indexes:  # if the user message was trimmed away, so are the calls before it
            return [*body, *current]
        stored = self._delimiters
        opening = stored.get(MessageKind.OPENING) or Message(MessageKind.OPENING, make_text_item("user", OPENING))
        closing = stored.get(MessageKind.CLOSING) or Message(MessageKind.CLOSING, make_text_item("assistant", CLOSING))
        return [*body[: user_indexes[-1]], opening, *earlier, closing, *body[user_indexes[-1] :], *current]
