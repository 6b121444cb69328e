"""Substitute a placeholder for a tool result that exceeds the log's size limit.

Otherwise the log would reject the result, and a successful call would time out.
"""

from epochfence.calls.call_log import CallLog
from epochfence.calls.tools import Tool
from epochfence.clients.cluster_retries import retry
from epochfence.clients.connections.log_reader import reader_of
from epochfence.logger import Log

log = Log()

_SMALL_BYTES = 1_000
"""Results up to this size are sent without fetching the log's limit."""


async def fitted_answer(calls: CallLog, tool: Tool, answer: bytes) -> bytes:
    """Return `result`, or the tool's `answer_if_too_large` placeholder if it has one and `result` is too large."""
    if tool.answer_if_too_large is None:
        return answer
    if calls.max_body_bytes is None and len(answer) > _SMALL_BYTES:
        calls.max_body_bytes = await retry(reader_of(calls.connection).max_body_bytes)
    if calls.max_body_bytes is None or len(answer) <= calls.max_body_bytes:
        return answer
    log.warning("an answer is larger than max_body_bytes, so only its first caller gets it", tool=tool.name)
    return tool.answer_if_too_large
