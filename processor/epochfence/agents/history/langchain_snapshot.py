"""Capture the chat messages that a LangGraph model node starts with, for comparison with the log of tool calls.

One graph *invocation* (`invoke` or `stream`) usually executes the model node several times. Until the model's first
reply, the messages are less trustworthy, because the application may have edited them since the last invocation.
"""

from collections.abc import Collection
from typing import Any
from weakref import WeakSet

from epochfence.agents.history import ordering
from epochfence.agents.history.langchain_bookmarks import find_recent_start, get_state_bookmark
from epochfence.agents.history.langchain_history import describe_messages
from epochfence.agents.history.langchain_messages import get_messages, to_messages
from epochfence.agents.history.langchain_turns import has_turn_ids
from epochfence.agents.history.langchain_wrapping import wrap_messages
from epochfence.agents.history.rules import MessageKind
from epochfence.agents.restoring import History
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import BaseMessage
    from langchain_core.runnables import RunnableConfig
    from langgraph.config import get_stream_writer


_INVOCATIONS_WITH_REPLY: "WeakSet[object]" = WeakSet()


class MessageSnapshot:
    """The state's `messages`, and `history`, their framework-independent summary."""

    def __init__(self, state: Any, config: RunnableConfig, tools: Collection[str] | None) -> None:
        self.config = config
        self.messages = to_messages(get_messages(state))
        self.recent_start = find_recent_start(self.messages)  # the messages before this index need no repair
        self._invocation_key = _get_invocation_key()
        self.history = self._build_history(state, tools)

    @property
    def recent(self) -> list[BaseMessage]:
        return self.messages[self.recent_start :]

    @property
    def is_editable(self) -> bool:
        """Whether the reducer is `add_messages`, which assigns ids. Others, like `operator.add`, can only append."""
        return all(message.id for message in self.recent)

    def select_unread(self, *kinds: MessageKind) -> list[BaseMessage]:
        """Return the messages of these kinds that follow the model's last reply."""
        return [message.item for message in ordering.get_tail(wrap_messages(self.recent)) if message.kind in kinds]

    def record_model_reply(self) -> None:
        if self._invocation_key is not None:
            _INVOCATIONS_WITH_REPLY.add(self._invocation_key)

    def _build_history(self, state: Any, tools: Collection[str] | None) -> History:
        has_model_replied = self._invocation_key in _INVOCATIONS_WITH_REPLY
        # The bookmark is the log position that the messages reflect. An application that passes its own ids for chat
        # turns may remove messages, as when a user edits one. The state's bookmark is then too far ahead, and None
        # selects the one saved on the last remaining reply.
        may_be_truncated = not has_model_replied and has_turn_ids(self.config)
        bookmark = None if may_be_truncated else get_state_bookmark(state)
        return describe_messages(
            self.messages,
            bookmark,
            self.config,
            tools,
            self.recent_start,
            # If lost calls were just restored to the messages, the model node has already executed once to do that.
            is_first_request=not has_model_replied and not self.select_unread(MessageKind.RESTORED),
            # Asking the user to approve a tool call ends an invocation, so no denial can appear in the middle of one.
            may_have_denials=not has_model_replied,
        )


def _get_invocation_key() -> object:
    """An invocation has no id, so identify it by its stream writer. Return None outside a graph."""
    try:
        return get_stream_writer()
    except (KeyError, RuntimeError):
        return None
