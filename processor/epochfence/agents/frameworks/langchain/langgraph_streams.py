"""Hide epochfence's history edits from LangGraph's streams, which applications show to their users.

LangGraph has no option for this, so both functions use its internals. If those change, only the streams are affected.
"""

from collections.abc import Sequence
from typing import Any
from uuid import uuid4

from epochfence.agents.history.rules import without_notes
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.messages import RemoveMessage
    from langchain_core.runnables import RunnableConfig

_SEND = "__pregel_send"
"""Config key of the function that a node uses to write to the graph's channels."""
_RETURN = "__return__"
"""If a task writes to this channel, the stream shows that value in place of its other writes."""
_INTERNAL_CHANNEL_PREFIXES = ("__", "branch:", "join:")


def hide_from_message_stream(message: Any, config: RunnableConfig) -> Any:
    """Keep a message out of `stream_mode="messages"`. Its handler skips each message whose id it has seen."""
    message.id = message.id or str(uuid4())
    for handler in getattr(config.get("callbacks"), "handlers", ()):
        if isinstance(seen := getattr(handler, "seen", None), set):
            seen.add(message.id)
    return message


def hide_from_updates(changes: Sequence[Any], stored: Sequence[Any], task_config: RunnableConfig) -> None:
    """Limit `stream_mode="updates"` to the new calls and results in `changes`. The state still gets everything.

    To insert a message, the node must rewrite the entire history, which would otherwise be streamed again.
    """
    configurable = task_config.get("configurable", {})
    send = configurable.get(_SEND)
    if send is None or not changes:
        return
    old_ids = {getattr(message, "id", None) for message in stored}
    hidden_ids = {message.id for message in changes if message.id in old_ids or _is_synthetic(message)}
    visible: dict[str, Any] = {}

    def send_filtered(writes: Sequence[tuple[str, Any]]) -> None:
        is_first = not visible
        for channel, value in writes:
            if channel == "messages":
                messages = value if isinstance(value, list) else [value]
                shown = [message for message in messages if getattr(message, "id", None) not in hidden_ids]
                visible.setdefault(channel, []).extend(shown)
            elif not channel.startswith(_INTERNAL_CHANNEL_PREFIXES):
                visible[channel] = value
        # Write `visible` only once. Later calls update the same dict in place.
        send([*writes, (_RETURN, visible)] if is_first and visible else writes)

    configurable[_SEND] = send_filtered


def _is_synthetic(message: Any) -> bool:
    """Whether the message is a removal, or consists only of text that epochfence generated."""
    return isinstance(message, RemoveMessage) or bool(message.text and not without_notes(message.text))
