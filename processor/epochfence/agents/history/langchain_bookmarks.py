"""Store and find bookmarks in a LangGraph state.

Before each model request, the chat's messages are compared with epochfence's log of tool calls, and repaired. A
*bookmark* is the log position up to which that has been done. It is saved on each model reply and, where the graph's
schema allows, in the state. The next request then has to examine only the recent messages:

    user, reply, result, ..., user, | last bookmarked reply, result, user
    already repaired                | recent
"""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

from epochfence.agents.restoring import BOOKMARK
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage


class BookmarkLocation(NamedTuple):
    """A bookmark, and the index of the message that carries it (0 if none does)."""

    bookmark: str | None
    message_index: int
    is_only_in_state: bool = False


def with_bookmark(message: Any, bookmark: str | None) -> Any:
    if bookmark is None or not isinstance(message, AIMessage):
        return message
    return message.model_copy(update={"response_metadata": message.response_metadata | {BOOKMARK: bookmark}})


def get_state_bookmark(state: Any) -> str | None:
    return state.get(BOOKMARK) if isinstance(state, Mapping) else None


def locate_bookmark(messages: Sequence[BaseMessage], bookmark: str | None) -> BookmarkLocation:
    """Find the last message with this bookmark, or with any bookmark if none is given."""
    for index in reversed(range(len(messages))):
        candidate = messages[index].response_metadata.get(BOOKMARK)
        if candidate and (not bookmark or candidate == bookmark):
            return BookmarkLocation(candidate, message_index=index)
    return BookmarkLocation(bookmark, message_index=0, is_only_in_state=bookmark is not None)


def find_recent_start(messages: Sequence[Any]) -> int:
    """Return the index of the last bookmarked reply, or 0 if all messages must be examined.

    The application may have edited the older messages. They can be skipped only if each tool call is still directly
    followed by its result, and every other message has an id and a usual type.
    """
    newest_first = reversed(range(len(messages)))
    recent_start = next((index for index in newest_first if messages[index].response_metadata.get(BOOKMARK)), 0)
    ids_awaiting_result: list[str] = []
    # vars() is faster than attribute access on a Pydantic model.
    for fields in map(vars, islice(messages, recent_start)):
        kind = fields["type"]
        if kind == "tool" and fields["tool_call_id"] in ids_awaiting_result:
            ids_awaiting_result.remove(fields["tool_call_id"])
        elif ids_awaiting_result or not fields["id"] or kind not in ("ai", "human", "system"):
            return 0
        elif kind == "ai":
            for call in fields["tool_calls"]:
                ids_awaiting_result.append(call["id"])
            for call in fields["invalid_tool_calls"]:
                ids_awaiting_result.append(call["id"])
    return 0 if ids_awaiting_result else recent_start
