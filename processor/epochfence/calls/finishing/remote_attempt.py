"""The end of a first try whose tool runs in another program, such as an MCP server.

Such a try can answer after its caller has stopped waiting, and it can be known as dead before its lease expires.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial

from epochfence.calls.call_log import CallLog, ref_of
from epochfence.calls.finishing import rules
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.finishing.tries_ledger import TriesLedger
from epochfence.calls.run_state import Run
from epochfence.calls.tools import Tool
from epochfence.clients.cluster_retries import retry
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Escalated, Kept, Permit
from epochfence.clients.round_trip import new_id
from epochfence.protocol.conventions.finishing import FinishedBy
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.conventions.tries import Tries
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause


async def end_dead_try(calls: CallLog, tool: Tool, permit: Permit) -> None:
    """Release the lease of a try whose process has ended, so that the reconciliation begins at once."""
    lands_until_ms = calls.now_ms() + tool.timeout_ms + tool.settle_ms
    ledger = TriesLedger(calls, ref_of(permit), Tries())
    await ledger.change(partial(rules.end_try, number=1, lands_until_ms=lands_until_ms))


async def report_late_end(calls: CallLog, run: Run, tool_end: Awaitable[bytes]) -> None:
    """Report the answer or the NoEffect of a try that has ended in doubt. Either closes an escalated call."""
    end: bytes | NoEffect | None = None
    with suppress(Exception):  # any other error leaves the doubt as it is
        try:
            end = await tool_end
        except NoEffect as refusal:
            end = refusal
    if run.task is not None:
        await asyncio.wait([run.task])
    ref = CallRef(run.call_id, run.incarnation)
    call = OpenedCall(calls, run.tool, ref, TriesLedger(calls, ref, Tries()), bool(run.resources))
    if isinstance(end, bytes):
        await call.send_answer(end, FinishedBy.LATE_ANSWER)
    elif end is not None:
        await retry(partial(_close_as_refused, call, end))


async def _close_as_refused(call: OpenedCall, refusal: NoEffect) -> None:
    """Record the refusal. An escalated call also needs a new epoch, whose compensation finds nothing to undo."""
    calls = call.calls
    await call.ledger.change(partial(rules.refuse, number=1))
    await call.send_refusal(refusal.payload)
    state = await calls.state(call.ref.call_id)
    if isinstance(state, Escalated) and not isinstance(state, Kept):
        epoch = state.call_id, state.epoch, state.incarnation
        sender = calls.source, calls.connection.now_ms()
        await calls.connection.append(Timeout(new_id(Why.LATE_ANSWER), *epoch, Cause.OPERATOR, *sender))
