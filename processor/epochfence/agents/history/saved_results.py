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

    If one reply has several calls with an id, their results may come in any order, so their arguments are unknown.
    """
    tool_by_id = dict(fallback_tool_by_id)
    reply_calls: list[ModelToolCall] = []
    has_reply_ended = False
    results: dict[tuple[str, str], list[SavedResult]] = {}
    for message in messages:
        if message.calls and has_reply_ended:
            reply_calls, has_reply_ended = [], False
        reply_calls += message.calls
        tool_by_id.update((call.tool_call_id, call.name) for call in message.calls)
        has_reply_ended |= message.answers is not None or message.kind is rules.MessageKind.USER
        if message.answers is None or rules.is_placeholder_result(get_text(message.item)):
            continue
        calls = [call for call in reply_calls if call.tool_call_id == message.answers]
        arguments = calls[0].arguments if len(calls) == 1 else None
        id_and_tool = (message.answers, tool_by_id.get(message.answers, ""))
        results.setdefault(id_and_tool, []).append((arguments, get_content(message.item)))
    return results
