"""Pair the tool results in a provider's messages with the calls that they answer."""

from collections.abc import Iterable, Mapping
from typing import Any

from epochfence.agents.history import rules
from epochfence.agents.history.provider_messages import get_content, get_text
from epochfence.agents.history.result_attribution import SavedResult
from epochfence.agents.history.rules import Message, ModelToolCall


def group_results(
    messages: Iterable[Message[Any]], fallback_tool_by_id: Mapping[str, str]
) -> dict[tuple[str, str], list[SavedResult]]:
    """Group by (tool_call_id, tool name), without placeholders. The fallback names calls that the messages lack.

    If one reply has several calls with an id, their results are paired in order, as the model reads them.
    """
    tool_by_id = dict(fallback_tool_by_id)
    unanswered: list[ModelToolCall] = []  # of the latest reply
    has_reply_ended = False
    results: dict[tuple[str, str], list[SavedResult]] = {}
    for message in messages:
        if message.calls and has_reply_ended:
            unanswered, has_reply_ended = [], False
        unanswered += message.calls
        tool_by_id.update((call.tool_call_id, call.name) for call in message.calls)
        has_reply_ended |= message.answers is not None or message.kind is rules.MessageKind.USER
        if message.answers is None:
            continue
        name, arguments = tool_by_id.get(message.answers, ""), None
        if call := next((call for call in unanswered if call.tool_call_id == message.answers), None):
            unanswered.remove(call)
            name, arguments = call.name, call.arguments
        if not rules.is_placeholder_result(get_text(message.item)):
            results.setdefault((message.answers, name), []).append((arguments, get_content(message.item)))
    return results
