"""Translates the message lists of the providers' own SDKs for `history.rules`. No SDK is imported.

A list may hold dicts and the SDK's objects. A message that the fence does not change stays the same object.
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, ClassVar

from epochfence.agents.history import rules
from epochfence.agents.history.rules import AskedCall, ContentReader, Message, MessageKind

_KINDS = {"user": MessageKind.USER, "assistant": MessageKind.MODEL}


def object_in(arguments: str) -> dict[str, Any] | None:
    """The arguments of a call, or None if they are no JSON object."""
    try:
        given = json.loads(arguments or "{}")
    except ValueError:
        return None
    return given if isinstance(given, dict) else None


def text_item(role: str, text: str) -> Any:
    """A plain message, which is the same in all formats."""
    return {"role": role, "content": text}


def text_of(item: Any) -> str:
    """The text of a message or of a tool's answer."""
    content = content_of(item)
    if isinstance(content, list):
        return "".join(str(_fields(part).get("text", "")) for part in content)
    return content if isinstance(content, str) else ""


def _attachments_of(item: Any) -> list[Any]:
    content = _fields(item).get("content")
    return [part for part in content if "text" not in _fields(part)] if isinstance(content, list) else []


CONTENT = ContentReader(text_of, _attachments_of)


def content_of(answer: Any) -> Any:
    """The text or the content blocks of a tool's answer."""
    fields = _fields(answer)
    return fields.get("content", fields.get("output"))


class MessageFormat(ABC):
    """The messages of one API."""

    text_type: ClassVar[str] = "text"
    needs_bridge: ClassVar[bool] = False

    def read(self, items: Iterable[Any]) -> list[Message[Any]]:
        """The items as the rules see them."""
        return [self.translated(item) for item in items]

    def write(self, messages: Iterable[Message[Any]]) -> list[Any]:
        """The items of arranged messages."""
        return [self._with_note(message) for message in messages]

    @abstractmethod
    def translated(self, item: Any) -> Message[Any]:
        """One item as the rules see it."""

    @abstractmethod
    def call(self, asked: AskedCall) -> Any:
        """The item in which the model makes a call."""

    @abstractmethod
    def answer(self, tool_call_id: str, content: Any) -> Any:
        """The item that answers a call."""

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
        """A message of the model has all its calls."""
        fields = _fields(item)
        if fields.get("role") == "tool":
            return _answer(item, fields["tool_call_id"])
        calls = map(_fields, fields.get("tool_calls") or ())
        return _message(item, [_function_call(call["id"], _fields(call.get("function"))) for call in calls])

    def call(self, asked: AskedCall) -> Any:
        """An assistant message with one call."""
        function = {"name": asked.name, "arguments": json.dumps(asked.arguments)}
        call = {"id": asked.tool_call_id, "type": "function", "function": function}
        return {"role": "assistant", "content": None, "tool_calls": [call]}

    def answer(self, tool_call_id: str, content: Any) -> Any:
        """A tool message."""
        return {"role": "tool", "tool_call_id": tool_call_id, "content": content}


class ResponsesFormat(MessageFormat):
    """OpenAI's Responses, which OpenAI Agents also uses."""

    text_type = "input_text"

    def translated(self, item: Any) -> Message[Any]:
        """A reply of the model has an item for each of its parts."""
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
        """A function call."""
        arguments = json.dumps(asked.arguments)
        return {"type": "function_call", "call_id": asked.tool_call_id, "name": asked.name, "arguments": arguments}

    def answer(self, tool_call_id: str, content: Any) -> Any:
        """The output of a function call."""
        return {"type": "function_call_output", "call_id": tool_call_id, "output": content}


class AnthropicFormat(MessageFormat):
    """Anthropic's Messages. Answers are blocks of a user message, so the rules get each block as an item."""

    def read(self, items: Iterable[Any]) -> list[Message[Any]]:
        """Take the answers out of their messages."""
        return super().read(part for item in items for part in self._parts_of(item))

    def write(self, messages: Iterable[Message[Any]]) -> list[Any]:
        """Put the answers to one reply into one message."""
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
        """`item` is a message without answers, or one answer."""
        if _fields(item).get("type") == "tool_result":
            return _answer(item, _fields(item)["tool_use_id"])
        uses = map(_fields, _blocks(item, "tool_use"))
        return _message(item, [AskedCall(use["id"], use["name"], use["input"]) for use in uses])

    def call(self, asked: AskedCall) -> Any:
        """An assistant message with one call."""
        use = {"type": "tool_use", "id": asked.tool_call_id, "name": asked.name, "input": dict(asked.arguments)}
        return {"role": "assistant", "content": [use]}

    def answer(self, tool_call_id: str, content: Any) -> Any:
        """A result block."""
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
