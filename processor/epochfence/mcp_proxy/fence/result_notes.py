"""Adds notes to a tool's result. A daemon imports this before its first answer, so it must not import the core."""

import json

from epochfence.mcp_proxy.transport.messages import Message, object_in


def with_notes(answer: Message, notes: list[str]) -> Message:
    """A copy of a tool's answer, with a text part for each note after its own parts.

    Some clients show `structuredContent` only if an answer has no parts. Such an answer gets its data as a text first.
    """
    result = answer["result"]
    own_parts = result.get("content", [])
    texts = notes
    if not own_parts and "structuredContent" in result:
        texts = [json.dumps(result["structuredContent"], ensure_ascii=False), *notes]
    new_parts = [{"type": "text", "text": text} for text in texts]
    return answer | {"result": result | {"content": [*own_parts, *new_parts]}}


def can_take_notes(answer: Message) -> bool:
    """Whether an answer is the result of a tool. An error of the protocol, a task and a question have no content."""
    result = object_in(answer, "result")
    if result.get("resultType", "complete") != "complete" or "task" in result or "result" not in answer:
        return False
    return isinstance(result.get("content", []), list)
