"""Save and find bookmarks in the messages of a LangGraph state.

Before each model request, the messages are compared with the log of tool calls. The model's reply then gets a
*bookmark*, the log position that the comparison reached. The next request examines only the recent messages:

    user, reply, result, ..., user, | last bookmarked reply, result, user
    already compared                | recent

The bookmark is also saved in the state itself, if the graph's schema allows.
"""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

from epochfence.agents.restoring import BOOKMARK
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import AIMessage, BaseMessage


class _BookmarkLocation(NamedTuple):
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


def locate_bookmark(messages: Sequence[BaseMessage], bookmark: str | None) -> _BookmarkLocation:
    """Find the last message with this bookmark, or with any bookmark if none is given."""
    for index in reversed(range(len(messages))):
        candidate = messages[index].response_metadata.get(BOOKMARK)
        if candidate and (not bookmark or candidate == bookmark):
            return _BookmarkLocation(candidate, message_index=index)
    return _BookmarkLocation(bookmark, message_index=0, is_only_in_state=bookmark is not None)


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
