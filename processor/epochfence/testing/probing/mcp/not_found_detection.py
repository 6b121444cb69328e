"""Learn how an MCP server says "not found", by reading objects with random names.

MCP has no standard error for this, and some servers return the message as a normal result. An undo must recognize it,
or it would restore "No such file" as the old content of a new file.
"""

from typing import NamedTuple

from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence import not_found_patterns, undo_plan
from epochfence.mcp_proxy.fence.not_found_patterns import build_message_pattern, looks_like_not_found
from epochfence.mcp_proxy.fence.server_errors import get_error_text
from epochfence.mcp_proxy.fence.undo_plan import CallValues, ToolRequest
from epochfence.mcp_proxy.transport.session import Session
from epochfence.testing.probing.mcp import server_state
from epochfence.testing.probing.mcp.server_state import call_tool


class NotFoundFormat(NamedTuple):
    pattern: str  # a regex that matches each of the server's messages
    samples: list[CallValues]  # one parsed response per message


class _Sample(NamedTuple):
    pattern: str
    values: CallValues


async def detect_not_found_format(session: Session, read_request: ToolRequest) -> NotFoundFormat | None:
    """Learn how a read tool reports a nonexistent object. Return None if that is inconclusive.

    Each argument is randomized in turn, because a missing file and a missing sheet produce different messages. A
    pattern is accepted only if two random names both produce it.
    """
    values_by_pattern = {}
    for name in read_request.arguments:
        first = await _read_nonexistent(session, read_request, name)
        second = await _read_nonexistent(session, read_request, name)
        if first is not None and second is not None and first.pattern == second.pattern:
            values_by_pattern[first.pattern] = first.values
    if not values_by_pattern:
        return None
    return NotFoundFormat("|".join(values_by_pattern), list(values_by_pattern.values()))


async def _read_nonexistent(session: Session, read_request: ToolRequest, parameter: str) -> _Sample | None:
    """Read with a random value for `parameter`. Return None for an empty response or an unrelated error."""
    fake_arguments = not_found_patterns.randomize_identifier(read_request.arguments, [parameter])
    if fake_arguments is None:
        return None
    response = await call_tool(session, ToolRequest(read_request.tool, fake_arguments))
    text = server_state.get_response_text(response)
    is_error = get_error_text(response) is not None
    if is_error:
        text = text.partition(". ")[0]  # the next sentence often lists the existing objects, and so varies
    looks_like_error = is_error or text.lower().startswith("error")
    if not text.strip() or (looks_like_error and not looks_like_not_found(text)):
        return None
    pattern = build_message_pattern(text, fake_arguments, any_number=False)
    return _Sample(pattern, undo_plan.parse_before_response(ToolConfig(), response))
