"""Appends notices for the model to an MCP tool result.

The daemon imports this module before its first response, so it must not import the call runtime.
"""

import json

from epochfence.mcp_proxy.transport.messages import RpcMessage, get_object


def append_notices(response: RpcMessage, notices: list[str]) -> RpcMessage:
    """Return a copy of the response with one extra text part per notice.

    Some clients show `structuredContent` only if `content` is empty. To keep it visible, it is then added as text too.
    """
    result = response["result"]
    original_parts = result.get("content", [])
    texts = notices
    if not original_parts and "structuredContent" in result:
        texts = [json.dumps(result["structuredContent"], ensure_ascii=False), *notices]
    new_parts = [{"type": "text", "text": text} for text in texts]
    return response | {"result": result | {"content": [*original_parts, *new_parts]}}


def can_append_notices(response: RpcMessage) -> bool:
    """Whether this is a complete tool result. Protocol errors, task handles and input requests have no content."""
    result = get_object(response, "result")
    if result.get("resultType", "complete") != "complete" or "task" in result or "result" not in response:
        return False
    return isinstance(result.get("content", []), list)
