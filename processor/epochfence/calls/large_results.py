"""Substitute a placeholder for a tool result that exceeds the log's size limit.

Otherwise the log would reject the result, and a successful call would time out.
"""

from epochfence.calls.call_log import CallLog
from epochfence.calls.locks.state_history import add_after, get_after
from epochfence.calls.tools import Tool
from epochfence.clients.connections.interface import as_log_reader
from epochfence.clients.round_trip import retry
from epochfence.logger import Logger

log = Logger()

_SMALL_RESULT_BYTES = 1_000
"""Results up to this size are sent without fetching the log's limit."""


async def replace_if_oversized(call_log: CallLog, tool: Tool, result: bytes) -> bytes:
    """Return `result`, or the tool's `answer_if_too_large` placeholder if it has one and `result` is too large."""
    if tool.answer_if_too_large is None:
        return result
    if call_log.info.max_body_bytes is None and len(result) > _SMALL_RESULT_BYTES:
        call_log.info.max_body_bytes = await retry(as_log_reader(call_log.connection).max_body_bytes)
    if call_log.info.max_body_bytes is None or len(result) <= call_log.info.max_body_bytes:
        return result
    log.warning("an answer is larger than max_body_bytes, so only its first caller gets it", tool=tool.name)
    after = get_after(result)
    return tool.answer_if_too_large if after is None else add_after(tool.answer_if_too_large, after)
