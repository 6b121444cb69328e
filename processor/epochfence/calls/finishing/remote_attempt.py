"""Reports the outcome of a call's first attempt when the tool runs in another program, such as an MCP server.

The server may respond after the caller has stopped waiting, or be known to have died before the attempt's lease
expires.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial

from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.attempt_ledger import AttemptLedger
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.ledgers.attempts import Attempts
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.tools import Tool
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Escalated, Kept, Permit
from epochfence.clients.round_trip import new_id, retry
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause
from epochfence.wire.call_names import CallRef
from epochfence.wire.event_ids import ReasonCode, ResultSource


class PlainError(Exception):
    """The tool has answered with an error that needs no operator: see `undoing/plain_errors.py`. Its name is stored."""


async def release_dead_attempt(call_log: CallLog, tool: Tool, permit: Permit) -> None:
    """Release the lease of an attempt whose process has exited, so that the call's recovery starts at once."""
    lands_until_ms = call_log.now_ms() + tool.timeout_ms + tool.settle_ms  # its request may take effect until then
    ledger = AttemptLedger(call_log, to_call_ref(permit), Attempts())
    await ledger.update(partial(attempt_state.end_attempt, attempt_number=1, lands_until_ms=lands_until_ms))


async def report_late_outcome(call_log: CallLog, run: ToolExecution, tool_result: Awaitable[bytes]) -> None:
    """Wait for a late result or NoEffect error and report it. Either one closes an escalated call."""
    outcome: bytes | NoEffect | None = None
    # After any other error the outcome is still unknown, so there is nothing to report.
    with suppress(Exception):
        try:
            outcome = await tool_result
        except NoEffect as refusal:
            outcome = refusal
    if run.task is not None:
        await asyncio.wait([run.task])  # the attempt's own outcome is logged first
    ref = CallRef(run.call_id, run.incarnation)
    ledger = AttemptLedger(call_log, ref, Attempts())
    call = OpenedCall(call_log, run.tool, ref, ledger, locks_resources=bool(run.resources))
    if isinstance(outcome, bytes):
        await call.send_success(outcome, ResultSource.LATE_ANSWER)
    elif outcome is not None:
        await retry(partial(_close_as_refused, call, outcome))


async def _close_as_refused(call: OpenedCall, refusal: NoEffect) -> None:
    """Record the definite failure. If the call is escalated, start a new epoch so that its compensation closes it."""
    call_log = call.call_log
    await call.ledger.update(partial(attempt_state.mark_no_effect, attempt_number=1))
    await call.send_no_effect(refusal.payload)
    state = await call_log.fetch_state(call.ref.call_id)
    if isinstance(state, Escalated) and not isinstance(state, Kept):  # `Kept`, a subclass, is already resolved
        now_ms = call_log.connection.now_ms()
        event_id = new_id(ReasonCode.LATE_RESULT)
        call_id, source = state.call_id, call_log.source
        # Only an OPERATOR timeout can start an epoch beyond the call's limit.
        event = Timeout(event_id, call_id, state.epoch, state.incarnation, Cause.OPERATOR, source, now_ms)
        await call_log.connection.append(event)
