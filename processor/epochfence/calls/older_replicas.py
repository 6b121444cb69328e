"""Reopens a call that another replica has closed before the call had settled.

A replica of version 0.2.0 knows nothing of `settle`. It undoes each given-up call of its tools at once, and answers OK.
A request that lands after that would stay. Nothing in the log stops such a replica, so the maker of the call mends it:

1. The maker sees an OK for a call whose tool has ended without an answer, before the last undo was due.
2. It lets equal calls know, as it does for a tool that may still answer.
3. When the call has settled, it reports once more that the outcome is unknown. The fold then sends the undo again.

This also covers a replica whose tool has a shorter `settle`.
"""

import asyncio

from epochfence.calls.call_log import CallLog
from epochfence.calls.runs import Phase, Run
from epochfence.calls.unfinished import Unfinished, UnfinishedCall, target_of
from epochfence.clients.retries import retry
from epochfence.clients.round_trip import new_id
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Log
from epochfence.protocol.conventions.closings import Closer, closing_of
from epochfence.protocol.conventions.relations import block_of
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import EventType, Outcome, Verdict

log = Log()

_CLOCKS_DIFFER_MS = 500


def closed_early(unfinished: Unfinished, found: CommittedDecision) -> tuple[UnfinishedCall, Run] | None:
    """The call and its run, if this decision is such an OK. Ask before `unfinished` takes the decision."""
    decision = found.decision
    if decision.event is not EventType.COMPENSATION or decision.verdict not in (Verdict.COMMIT, Verdict.SETTLE):
        return None
    call = unfinished.calls.get(decision.call_id)
    run = unfinished.runs.get(decision.call_id)
    if call is None or run is None or run.phase is not Phase.IN_DOUBT or decision.unsettled:
        return None
    if not _must_settle(call) or closing_of(decision).by is not Closer.UNDO:
        return None
    if found.timestamp_ms + _CLOCKS_DIFFER_MS < _settled_ms(call):
        return (call, run)
    return None


def _must_settle(call: UnfinishedCall) -> bool:
    """Whether `_settled_ms` is the earliest time at which this version would close the call."""
    dispatch = None
    if call.released is not None:
        dispatch = call.released.decision.dispatch
    if dispatch is None or dispatch.evidence is not None or call.had_no_effect:
        return False
    if block_of(call.call_id, call.tool.name) is not None:
        return False  # a transaction sends no request of its own
    return call.tool.undo is not None and call.tool.in_doubt != "finish"


def _settled_ms(call: UnfinishedCall) -> int:
    timeout_ms, longest_ms = call.timeouts_ms
    deadline_ms = min((call.opened_ms or 0) + longest_ms, (call.given_up_ms or 0) + timeout_ms)
    return max(deadline_ms, call.heard_ms or 0) + call.tool.settle_ms


async def reopen(calls: CallLog, unfinished: Unfinished, call: UnfinishedCall, run: Run) -> None:
    """Take the steps 2 and 3."""
    log.error(
        "another replica has closed a call before its requests could land. This replica asks for the undo again",
        call_id=call.call_id,
        what_to_do="upgrade or end the replicas of epochfence 0.2.0, and give all replicas the same settle",
    )
    if call.released is not None and call.released.decision.dispatch is not None:
        unfinished.note_target(call.call_id, target_of(call.tool, call.released.decision.dispatch.arguments))
    await asyncio.sleep((_settled_ms(call) - calls.now_ms()) / 1000)
    now_ms = calls.connection.now_ms()
    event = Result(new_id(), call.call_id, 1, run.incarnation, new_id(), Outcome.UNKNOWN, None, calls.source, now_ms)
    await retry(lambda: calls.connection.append(event))
