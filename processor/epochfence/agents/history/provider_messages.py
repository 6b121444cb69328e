"""Convert OpenAI and Anthropic message lists to and from `rules.Message`, without importing either SDK.

An *item* is a message in the provider's format, as a dict or an SDK object. `Message` wraps it with its role and tool
calls, so that `rules` can reorder any history. Items that need no change keep their identity.
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, ClassVar

from epochfence.agents.history import rules
from epochfence.agents.history.rules import AskedCall, ContentReader, Message, MessageKind

_KINDS = {"user": MessageKind.USER, "assistant": MessageKind.MODEL}


def object_in(arguments: str) -> dict[str, Any] | None:
    """Parse a call's arguments. Return None unless they are a JSON object."""
    try:
        given = json.loads(arguments or "{}")
    except ValueError:
        return None
    return given if isinstance(given, dict) else None


def text_item(role: str, text: str) -> Any:
    """Build a text message, which looks the same in all formats."""
    return {"role": role, "content": text}


def text_of(item: Any) -> str:
    content = content_of(item)
    if isinstance(content, list):
        return "".join(str(_fields(part).get("text", "")) for part in content)
    return content if isinstance(content, str) else ""


def _attachments_of(item: Any) -> list[Any]:
    content = _fields(item).get("content")
    return [part for part in content if "text" not in _fields(part)] if isinstance(content, list) else []


CONTENT = ContentReader(text_of, _attachments_of)


def content_of(answer: Any) -> Any:
    """Return the item's content, either a string or a list of blocks."""
    fields = _fields(answer)
    return fields.get("content", fields.get("output"))


class MessageFormat(ABC):
    """The message format of one provider API."""

    text_type: ClassVar[str] = "text"
    needs_bridge: ClassVar[bool] = False
    """Whether an assistant message must separate a tool result from a following user message."""

    def read(self, items: Iterable[Any]) -> list[Message[Any]]:
        return [self.translated(item) for item in items]

    def write(self, messages: Iterable[Message[Any]]) -> list[Any]:
        """Return the provider's items, with any notices appended to their content."""
        return [self._with_note(message) for message in messages]

    @abstractmethod
    def translated(self, item: Any) -> Message[Any]:
        """Classify one item."""

    @abstractmethod
    def call(self, asked: AskedCall) -> Any:
        """Build an assistant item that requests the call."""

    @abstractmethod
    def answer(self, tool_call_id: str, content: Any) -> Any:
        """Build a tool result item."""

    def _with_note(self, message: Message[Any]) -> Any:
        if not message.note or message.kind is MessageKind.NOTE:
            return message.item
        fields = _fields(message.item)
        name = "output" if "output" in fields else "content"
        content = fields.get(name) or ""
        if isinstance(content, str):
            return {**fields, name: rules.with_note(content, message.note)}
        return {**fields, name: [*content, {"type": self.text_type, "text": message.note}]}


class ChatCompletionsFormat(MessageFormat):
    """OpenAI's Chat Completions, which Mistral and others also serve."""

    needs_bridge = True

    def translated(self, item: Any) -> Message[Any]:
        fields = _fields(item)
        if fields.get("role") == "tool":
            return _answer(item, fields["tool_call_id"])
        calls = map(_fields, fields.get("tool_calls") or ())
        return _message(item, [_function_call(call["id"], _fields(call.get("function"))) for call in calls])

    def call(self, asked: AskedCall) -> Any:
        function = {"name": asked.name, "arguments": json.dumps(asked.arguments)}
        call = {"id": asked.tool_call_id, "type": "function", "function": function}
        return {"role": "assistant", "content": None, "tool_calls": [call]}

    def answer(self, tool_call_id: str, content: Any) -> Any:
        return {"role": "tool", "tool_call_id": tool_call_id, "content": content}


class ResponsesFormat(MessageFormat):
    """OpenAI's Responses API, also used by OpenAI Agents. One model reply spans several items."""

    text_type = "input_text"

    def translated(self, item: Any) -> Message[Any]:
        fields = _fields(item)
        kind = fields.get("type") or ""
        if kind == "function_call_output":
            return _answer(item, fields["call_id"])
        if kind == "function_call" and not fields.get("async"):
            return _message(item, [_function_call(fields["call_id"], fields)], is_part=True)
        if kind == "reasoning" or kind.endswith("_call"):
            return Message(MessageKind.MODEL, item, is_part=True)
        return _message(item, [], is_part=True)

    def call(self, asked: AskedCall) -> Any:
        arguments = json.dumps(asked.arguments)
        return {"type": "function_call", "call_id": asked.tool_call_id, "name": asked.name, "arguments": arguments}

    def answer(self, tool_call_id: str, content: Any) -> Any:
        return {"type": "function_call_output", "call_id": tool_call_id, "output": content}


class AnthropicFormat(MessageFormat):
    """Anthropic's Messages API. Tool results are blocks in a user message, and each is wrapped separately."""

    def read(self, items: Iterable[Any]) -> list[Message[Any]]:
        return super().read(part for item in items for part in self._parts_of(item))

    def write(self, messages: Iterable[Message[Any]]) -> list[Any]:
        """Regroup consecutive result blocks into one user message."""
        items: list[Any] = []
        results: list[Any] = []
        for item in super().write(messages):
            if _fields(item).get("type") != "tool_result":
                items.append(item)
                results = []
                continue
            if not results:
                items.append({"role": "user", "content": results})
            results.append(item)
        return items

    def translated(self, item: Any) -> Message[Any]:
        if _fields(item).get("type") == "tool_result":
            return _answer(item, _fields(item)["tool_use_id"])
        uses = map(_fields, _blocks(item, "tool_use"))
        return _message(item, [AskedCall(use["id"], use["name"], use["input"]) for use in uses])

    def call(self, asked: AskedCall) -> Any:
        use = {"type": "tool_use", "id": asked.tool_call_id, "name": asked.name, "input": dict(asked.arguments)}
        return {"role": "assistant", "content": [use]}

    def answer(self, tool_call_id: str, content: Any) -> Any:
        return {"type": "tool_result", "tool_use_id": tool_call_id, "content": content}

    def _parts_of(self, item: Any) -> Iterator[Any]:
        results = _blocks(item, "tool_result")
        if not results:
            yield item
            return
        yield from results
        rest = [block for block in _fields(item)["content"] if block not in results]
        if rest:
            yield {**_fields(item), "content": rest}


def _fields(item: Any) -> Mapping[str, Any]:
    return item if isinstance(item, dict | Mapping) else getattr(item, "__dict__", {})


def _blocks(item: Any, kind: str) -> list[Any]:
    content = _fields(item).get("content")
    if not isinstance(content, list):
        return []
    return [block for block in content if _fields(block).get("type") == kind]


def _function_call(tool_call_id: str, function: Mapping[str, Any]) -> AskedCall:
    return AskedCall(tool_call_id or "", function.get("name", ""), object_in(function.get("arguments", "")) or {})


def _answer(item: Any, tool_call_id: str) -> Message[Any]:
    kind = rules.kind_of_restored(tool_call_id) if rules.is_restored_id(tool_call_id) else MessageKind.ANSWER
    return Message(kind, item, answers=tool_call_id or "")


def _message(item: Any, calls: list[AskedCall], *, is_part: bool = False) -> Message[Any]:
    if calls and rules.is_restored_id(calls[0].tool_call_id):
        return Message(rules.kind_of_restored(calls[0].tool_call_id), item, calls)
    if calls:
        return Message(MessageKind.MODEL, item, calls, is_part=is_part)
    fields = _fields(item)
    kind = _KINDS.get(fields.get("role", ""), MessageKind.OTHER)
    if kind is MessageKind.MODEL or isinstance(fields.get("content"), str):
        kind = rules.kind_of_text(kind, text_of(item))
    return Message(kind, item, is_part=is_part, note=text_of(item) if kind is MessageKind.NOTE else "")
