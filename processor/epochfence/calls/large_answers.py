"""An answer that is too large for the log would leave a success in doubt. So the tool's stand-in takes its place."""

from epochfence.calls.call_log import CallLog
from epochfence.calls.tools import Tool
from epochfence.clients.cluster_retries import retry
from epochfence.clients.connections.log_reader import reader_of
from epochfence.logger import Log

log = Log()

_SMALL_BYTES = 1_000
"""An answer up to this size is sent without asking for the log's limit."""


async def fitted_answer(calls: CallLog, tool: Tool, answer: bytes) -> bytes:
    """The answer, or `Tool.answer_if_too_large`."""
    if tool.answer_if_too_large is None:
        return answer
    if calls.max_body_bytes is None and len(answer) > _SMALL_BYTES:
        calls.max_body_bytes = await retry(reader_of(calls.connection).max_body_bytes)
    if calls.max_body_bytes is None or len(answer) <= calls.max_body_bytes:
        return answer
    log.warning("an answer is larger than max_body_bytes, so only its first caller gets it", tool=tool.name)
    return tool.answer_if_too_large
