"""Closes a call that needs a person, when its server has answered after all. The person need not look any more.

This is for a call that is finished and has no undo. A late success is closed as kept, and a late refusal as absent.
"""

from contextlib import aclosing

from epochfence.calls.call_log import CallLog, is_over
from epochfence.clients import Escalated
from epochfence.clients.round_trip import ask, new_id
from epochfence.protocol.conventions.closings import KEPT_EXECUTION_ID
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.events import Compensation, Timeout
from epochfence.protocol.vocabulary import Cause, Outcome, Verdict


async def close_answered_call(calls: CallLog, call_id: str, kept_answer: bytes | None, until_s: float) -> None:
    """Close a given-up call whose late answer is in the log. `kept_answer` is None if the call had no effect.

    1. Wait until the call needs a person, but not beyond `until_s` on the event loop's clock.
    2. Raise a new epoch, because only an epoch newer than the late answer can close the call. No undo runs for it.
    3. Answer that epoch. Raises ClusterError if the log does not answer.
    """
    escalated = await _until_escalated(calls, call_id, until_s)
    if escalated is None:
        return
    connection = calls.connection
    with connection.watch(call_id) as watch:
        now_ms = connection.now_ms()
        fence = Timeout(
            new_id(Why.KEEPING), call_id, escalated.epoch, escalated.incarnation, Cause.OPERATOR, calls.source, now_ms
        )
        fenced = (await ask(connection, watch, fence, calls.answer_timeout_ms)).decision
        if fenced.verdict is not Verdict.FENCE:
            return  # a person was first
        if kept_answer is None:
            event_id = new_id()
            execution_id = new_id()
        else:
            event_id = new_id(Why.KEPT_BY_THE_FENCE)
            execution_id = KEPT_EXECUTION_ID
        ok = Compensation(
            event_id,
            call_id,
            fenced.live_epoch,
            escalated.incarnation,
            execution_id,
            Outcome.OK,
            kept_answer,
            calls.source,
            connection.now_ms(),
        )
        await ask(connection, watch, ok, calls.answer_timeout_ms)


async def _until_escalated(calls: CallLog, call_id: str, until_s: float) -> Escalated | None:
    """The call's state once it needs a person. None if it ends in another way, or if the time is over."""
    async with aclosing(calls.states(call_id, until_s)) as states:
        async for state in states:
            if isinstance(state, Escalated):
                return state
            if is_over(state):
                break
    return None
