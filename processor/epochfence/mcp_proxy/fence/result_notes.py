"""Appends notices for the model to an MCP tool result.

The daemon imports this module before its first response, so it must not import the call runtime.
"""

import json

from epochfence.mcp_proxy.transport.messages import Message, object_in


def with_notes(answer: Message, notes: list[str]) -> Message:
    """Return a copy of the response with one extra text part per notice.

    Some clients show `structuredContent` only if `content` is empty. To keep it visible, it is then added as text too.
    """
    result = answer["result"]
    own_parts = result.get("content", [])
    texts = notes
    if not own_parts and "structuredContent" in result:
        texts = [json.dumps(result["structuredContent"], ensure_ascii=False), *notes]
    new_parts = [{"type": "text", "text": text} for text in texts]
    return answer | {"result": result | {"content": [*own_parts, *new_parts]}}


def can_take_notes(answer: Message) -> bool:
    """Whether this is a complete tool result. Protocol errors, task handles and input requests have no content."""
    result = object_in(answer, "result")
    if result.get("resultType", "complete") != "complete" or "task" in result or "result" not in answer:
        return False
    return isinstance(result.get("content", []), list)
