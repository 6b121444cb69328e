"""Closes a call that has opened after its caller had left, for instance while the processor was away.

Nobody has started the tool of such a call. At its deadline it would be undone, or need an operator, for nothing. So
after half of its timeout a replica takes the right to start the tool, and does not use it. That proves that the tool
has not started and never will. The call then fails as "not started", and a repetition runs the tool.
"""

from functools import partial

from epochfence.calls.call_log import CallLog, ref_of
from epochfence.calls.finishing import rules
from epochfence.calls.finishing.tries_ledger import TriesLedger, first_try
from epochfence.calls.open_calls import UnfinishedCall
from epochfence.clients.outcomes import Permit
from epochfence.clients.planner_call import take_unused_right
from epochfence.protocol.conventions.no_effect import NOT_STARTED_PAYLOAD
from epochfence.protocol.conventions.tries import Ending


async def close_if_never_started(calls: CallLog, call: UnfinishedCall) -> None:
    """Report the open call as not started, if this process can prove it. Raises ClusterError."""
    if call.tool.idempotent and not call.finishes:
        return  # a repetition on a replica of 0.4.0 starts such a tool without the right, and leaves no trace
    permit = await take_unused_right(calls.connection, call.call_id, calls.source, calls.answer_timeout_ms)
    if permit is None:
        return
    if call.finishes and not await _bar_further_tries(calls, call, permit):
        return
    await calls.planner.fail(permit, NOT_STARTED_PAYLOAD)


async def _bar_further_tries(calls: CallLog, call: UnfinishedCall, permit: Permit) -> bool:
    """Refuse the first try of a finishing call, which is the only try that needs the right to start.

    Returns False if a caller has begun another try.
    """
    timeout_ms, _ = call.timeouts_ms
    ledger = TriesLedger(calls, ref_of(permit), first_try(call.opened_ms or 0, timeout_ms))
    tries = await ledger.change(partial(rules.refuse, number=1))
    return tries.begun == 1 and tries.ending is Ending.ABSENT
