"""Sets the deadline of an MCP tool call that runs to completion (`in_doubt = "finish"`).

If `send_email` has a 30 s timeout and takes five minutes, the proxy waits and keeps the result. So the deadline undoes
nothing. It tells the call runtime until when a lost request may take effect, and whether to report a result as late.

The exception is a log that is not fully upgraded: there, every call is undone at its deadline.
"""

from epochfence.calls.run_state import ToolExecution
from epochfence.mcp_proxy.fence.runtime_mapping import FINISH_TIMEOUT_S


def is_on_old_log(execution: ToolExecution) -> bool:
    """On such a log, the call was submitted with `in_doubt = "undo"` in place of the configured "finish"."""
    return not execution.tool.finishes


def postpone_undo_on_old_log(execution: ToolExecution) -> None:
    if is_on_old_log(execution):
        execution.deadline.extend(FINISH_TIMEOUT_S)


def set_final_deadline(execution: ToolExecution, timeout_s: float, *, report_as_late: bool) -> None:
    """Call this once the server has responded, or the proxy has stopped expecting a response. Not for an old log."""
    execution.deadline.restart(timeout_s)  # a lost request may still be running, so it gets a full timeout from now
    if report_as_late:
        to_one_second_ago_s = -timeout_s - 1
        execution.deadline.extend(to_one_second_ago_s)
