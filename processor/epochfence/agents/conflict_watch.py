"""Notice that a tool whose undo goes by name has met an older record. `calls/older_records.py` has the reason.

An undo can tell its call's record from an older one only by the old state or by the call's UUID. So it is taken to go
by name if the tool has no `before`, and has read neither its UUID nor its idempotency key.
"""

from collections.abc import Awaitable, Callable
from dataclasses import fields
from typing import Any

from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.answers import NOT_STORED, extract_result_json
from epochfence.calls import older_records
from epochfence.calls.call_log import CallLog, parse_json_object
from epochfence.calls.run_state import ExecutionContext
from epochfence.calls.tools import Effect
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.tool_errors.returned_errors import is_conflict_error, is_conflict_result, may_report_conflict

_Attempt = Callable[[ExecutionContext], Awaitable[bytes]]


class _WatchedCall(ExecutionContext):
    """The tool's own copy of its call. The runtime reads the key too, from the original."""

    __slots__ = ()

    def __getattribute__(self, name: str) -> Any:
        if name == "idempotency_key":  # from which `uuid` is derived
            self.run.has_read_key = True
        return object.__getattribute__(self, name)

    def __repr__(self) -> str:
        """Printing the call does not count as reading its key."""
        return repr(ExecutionContext(*(object.__getattribute__(self, field.name) for field in fields(self))))


def may_undo_by_name(tool: FencedTool) -> bool:
    return tool.undo is not None and tool.before is None


async def run_and_watch(
    call_log: CallLog, attempt: _Attempt, call: ExecutionContext, get_return_value: Callable[[], object]
) -> bytes:
    """Run one attempt. If it ends with "already exists" and may have had an effect, store that with the call."""
    try:
        payload = await attempt(_WatchedCall.of(call, call.run))
    except NoEffect:
        raise
    except Exception as error:
        if not call.run.has_read_key and is_conflict_error(error, call.arguments, ignored=call.run.nested_errors):
            await older_records.record_conflict(call_log, call.run)
        raise
    if not call.run.has_read_key and is_conflict_result(get_return_value(), call.arguments):
        await older_records.record_conflict(call_log, call.run)
    return payload


def may_follow_conflict(tool: FencedTool, effect: Effect) -> bool:
    """False if the tool's own result rules a conflict out, which saves a query for each undo of a rollback."""
    if effect.before is not None:
        return False
    if effect.answer is None or tool.lookup is not None:  # a lookup by name finds the older record
        return True
    stored = parse_json_object(effect.answer)
    return NOT_STORED in stored or may_report_conflict(extract_result_json(stored), effect.answer, effect.arguments)
