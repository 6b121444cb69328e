"""Pair the tool results in a provider's messages with the calls that they answer."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from epochfence.agents.history import rules
from epochfence.agents.history.provider_messages import get_content, get_text
from epochfence.agents.history.result_attribution import Arguments, SavedResult
from epochfence.agents.history.rules import Message, ModelToolCall


class PairedResult(NamedTuple):
    tool_call_id: str
    name: str
    arguments: Arguments
    item: Any
    is_repeat: bool = False
    """Whether an equal call of the same reply has the same result. The log has one call for both."""


def pair_results(messages: Iterable[Message[Any]], fallback_tool_by_id: Mapping[str, str]) -> Iterator[PairedResult]:
    """Yield the results, without placeholders. The fallback names calls that the messages lack.

    If one reply has several calls with an id, their results are paired in order, as the model reads them.
    """
    tool_by_id = dict(fallback_tool_by_id)
    unanswered: list[ModelToolCall] = []  # of the latest reply
    answered: list[tuple[ModelToolCall, str]] = []  # likewise, with the text of each result
    has_reply_ended = False
    for message in messages:
        if message.calls and has_reply_ended:
            unanswered, answered, has_reply_ended = [], [], False
        unanswered += message.calls
        for requested in message.calls:
            tool_by_id[requested.tool_call_id] = requested.name
        has_reply_ended |= message.answers is not None or message.kind is rules.MessageKind.USER
        if message.answers is None:
            continue
        call = next((call for call in unanswered if call.tool_call_id == message.answers), None)
        if call is not None:
            unanswered.remove(call)
        text = get_text(message.item)
        if rules.is_placeholder_result(text):
            continue
        if call is None:
            yield PairedResult(message.answers, tool_by_id.get(message.answers, ""), None, message.item)
            continue
        answer = (call, rules.without_notes(text))
        yield PairedResult(message.answers, call.name, call.arguments, message.item, is_repeat=answer in answered)
        answered.append(answer)


def group_results(
    messages: Iterable[Message[Any]], fallback_tool_by_id: Mapping[str, str]
) -> dict[tuple[str, str], list[SavedResult]]:
    """Group the output of `pair_results` by (tool_call_id, tool name), without repeats."""
    results: dict[tuple[str, str], list[SavedResult]] = {}
    for tool_call_id, name, arguments, item, is_repeat in pair_results(messages, fallback_tool_by_id):
        if not is_repeat:
            results.setdefault((tool_call_id, name), []).append((arguments, get_content(item)))
    return results
