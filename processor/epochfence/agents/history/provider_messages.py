"""Convert OpenAI and Anthropic message lists to and from `rules.Message`, without importing either SDK.

An *item* is a message in the provider's format, as a dict or an SDK object. `Message` wraps it with its role and tool
calls, so that `ordering` can reorder any history. Items that need no change keep their identity.
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, ClassVar, NamedTuple

from epochfence.agents.history import restored_ids, rules
from epochfence.agents.history.result_attribution import Arguments, SavedResult
from epochfence.agents.history.rules import ContentReader, Message, MessageKind, ModelToolCall

_KIND_BY_ROLE = {"user": MessageKind.USER, "assistant": MessageKind.MODEL}


def parse_arguments(arguments: str) -> dict[str, Any] | None:
    """Parse a call's arguments. Return None unless they are a JSON object."""
    try:
        parsed = json.loads(arguments or "{}")
    except ValueError:
        return None
    return parsed if isinstance(parsed, dict) else None


def build_text_item(role: str, text: str) -> Any:
    """Build a text message, which looks the same in all formats."""
    return {"role": role, "content": text}


def get_text(item: Any) -> str:
    content = get_content(item)
    if isinstance(content, list):
        return "".join(str(_as_mapping(part).get("text", "")) for part in content)
    return content if isinstance(content, str) else ""


def _get_attachments(item: Any) -> list[Any]:
    content = _as_mapping(item).get("content")
    return [part for part in content if "text" not in _as_mapping(part)] if isinstance(content, list) else []


CONTENT_READER = ContentReader(get_text, _get_attachments)


def get_content(item: Any) -> Any:
    """Return a string or a list of blocks."""
    fields = _as_mapping(item)
    return fields.get("content", fields.get("output"))


class MessageFormat(ABC):
    text_type: ClassVar[str] = "text"
    needs_filler: ClassVar[bool] = False
    """Whether an assistant message must separate a tool result from a following user message."""

    def wrap_all(self, items: Iterable[Any]) -> list[Message[Any]]:
        return [self.wrap(item) for item in items]

    def unwrap_all(self, messages: Iterable[Message[Any]]) -> list[Any]:
        """Return the provider's items, with any notes appended to their content."""
        return [self._unwrap(message) for message in messages]

    @abstractmethod
    def wrap(self, item: Any) -> Message[Any]:
        """Classify one item."""

    @abstractmethod
    def build_call(self, tool_call: ModelToolCall) -> Any:
        """Build an assistant item that requests the call."""

    @abstractmethod
    def build_result(self, tool_call_id: str, content: Any) -> Any:
        """Build a tool result item."""

    def _unwrap(self, message: Message[Any]) -> Any:
        if not message.note or message.kind is MessageKind.NOTE:
            return message.item
        fields = _as_mapping(message.item)
        name = "output" if "output" in fields else "content"
        content = fields.get(name) or ""
        if isinstance(content, str):
            return {**fields, name: rules.append_note(content, message.note)}
        return {**fields, name: [*content, {"type": self.text_type, "text": message.note}]}


class ChatCompletionsFormat(MessageFormat):
    """OpenAI's Chat Completions, which Mistral and others also serve."""

    needs_filler = True

    def wrap(self, item: Any) -> Message[Any]:
        fields = _as_mapping(item)
        if fields.get("role") == "tool":
            return _wrap_result(item, fields["tool_call_id"])
        if not fields.get("tool_calls"):
            return _wrap_message(item, calls=[])
        calls = map(_as_mapping, fields["tool_calls"])
        parsed = [_parse_function_call(call["id"], _as_mapping(call.get("function"))) for call in calls]
        return _wrap_message(item, parsed)

    def build_call(self, tool_call: ModelToolCall) -> Any:
        function = {"name": tool_call.name, "arguments": json.dumps(tool_call.arguments)}
        call = {"id": tool_call.tool_call_id, "type": "function", "function": function}
        return {"role": "assistant", "content": None, "tool_calls": [call]}

    def build_result(self, tool_call_id: str, content: Any) -> Any:
        return {"role": "tool", "tool_call_id": tool_call_id, "content": content}


class ResponsesFormat(MessageFormat):
    """OpenAI's Responses API, also used by OpenAI Agents. One model reply spans several items."""

    text_type = "input_text"

    def wrap(self, item: Any) -> Message[Any]:
        fields = _as_mapping(item)
        item_type = fields.get("type") or ""
        if item_type == "function_call_output":
            return _wrap_result(item, fields["call_id"])
        if item_type == "function_call" and not fields.get("async"):
            return _wrap_message(item, [_parse_function_call(fields["call_id"], fields)], is_part=True)
        if item_type == "reasoning" or item_type.endswith("_call"):
            return Message(MessageKind.MODEL, item, is_part=True)
        return _wrap_message(item, calls=[], is_part=True)

    def build_call(self, tool_call: ModelToolCall) -> Any:
        tool_call_id, name, arguments = tool_call
        return {"type": "function_call", "call_id": tool_call_id, "name": name, "arguments": json.dumps(arguments)}

    def build_result(self, tool_call_id: str, content: Any) -> Any:
        return {"type": "function_call_output", "call_id": tool_call_id, "output": content}


class AnthropicFormat(MessageFormat):
    """Anthropic's Messages API. Tool results are blocks in a user message, and each is wrapped separately."""

    def wrap_all(self, items: Iterable[Any]) -> list[Message[Any]]:
        return super().wrap_all(part for item in items for part in self._split_results(item))

    def unwrap_all(self, messages: Iterable[Message[Any]]) -> list[Any]:
        """Regroup consecutive result blocks into one user message."""
        items: list[Any] = []
        results: list[Any] = []
        for item in super().unwrap_all(messages):
            if _as_mapping(item).get("type") != "tool_result":
                items.append(item)
                results = []
                continue
            if not results:
                items.append({"role": "user", "content": results})
            results.append(item)
        return items

    def wrap(self, item: Any) -> Message[Any]:
        if _as_mapping(item).get("type") == "tool_result":
            return _wrap_result(item, _as_mapping(item)["tool_use_id"])
        uses = map(_as_mapping, _get_blocks(item, "tool_use"))
        return _wrap_message(item, [ModelToolCall(use["id"], use["name"], use["input"]) for use in uses])

    def build_call(self, tool_call: ModelToolCall) -> Any:
        tool_call_id, name, arguments = tool_call
        block = {"type": "tool_use", "id": tool_call_id, "name": name, "input": dict(arguments)}
        return {"role": "assistant", "content": [block]}

    def build_result(self, tool_call_id: str, content: Any) -> Any:
        return {"type": "tool_result", "tool_use_id": tool_call_id, "content": content}

    def _split_results(self, item: Any) -> Iterator[Any]:
        results = _get_blocks(item, "tool_result")
        if not results:
            yield item
            return
        yield from results
        rest = [block for block in _as_mapping(item)["content"] if block not in results]
        if rest:
            yield {**_as_mapping(item), "content": rest}


def _as_mapping(item: Any) -> Mapping[str, Any]:
    return item if isinstance(item, dict | Mapping) else getattr(item, "__dict__", {})


def _get_blocks(item: Any, block_type: str) -> list[Any]:
    content = _as_mapping(item).get("content")
    if not isinstance(content, list):
        return []
    return [block for block in content if _as_mapping(block).get("type") == block_type]


def _parse_function_call(tool_call_id: str, function: Mapping[str, Any]) -> ModelToolCall:
    arguments = parse_arguments(function.get("arguments", "")) or {}
    return ModelToolCall(tool_call_id or "", function.get("name", ""), arguments)


def _wrap_result(item: Any, tool_call_id: str) -> Message[Any]:
    is_restored = restored_ids.is_restored_id(tool_call_id)  # added from the log, after the history had lost it
    kind = restored_ids.classify_restored_id(tool_call_id) if is_restored else MessageKind.ANSWER
    return Message(kind, item, answers=tool_call_id or "")


def _wrap_message(item: Any, calls: list[ModelToolCall], *, is_part: bool = False) -> Message[Any]:
    if calls and restored_ids.is_restored_id(calls[0].tool_call_id):
        return Message(restored_ids.classify_restored_id(calls[0].tool_call_id), item, calls)
    if calls:
        return Message(MessageKind.MODEL, item, calls, is_part=is_part)
    fields = _as_mapping(item)
    kind = _KIND_BY_ROLE.get(fields.get("role", ""), MessageKind.OTHER)
    if isinstance(content := fields.get("content"), str):
        kind = rules.classify_text(kind, content)  # recognizes the fence's own notes and filler messages
    elif kind is MessageKind.MODEL:
        kind = rules.classify_text(kind, get_text(item))
    return Message(kind, item, is_part=is_part, note=get_text(item) if kind is MessageKind.NOTE else "")


# ---- results and their calls -----------------------------------------------------------------------------------------
# Pair the tool results in a provider's messages with the calls that they answer.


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
