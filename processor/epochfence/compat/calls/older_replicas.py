"""Watches the decisions for the mistakes of released versions, whose code cannot change.

A replica of version 0.2.0 knows nothing of `settle`. It undoes each given-up call of its tools at once, and answers OK.
A request that lands after that would stay. Nothing in the log stops such a replica, so the maker of the call repairs
it:

1. The maker sees an OK for a call whose tool has ended without an answer, before the last undo was due.
2. It lets equal calls know, as it does for a tool that may still answer.
3. When the call has settled, it reports once more that the outcome is unknown. The fold then sends the undo again.

This also covers a replica whose tool has a shorter `settle`.

Two other mistakes cannot be repaired, so each replica that reads of one logs an error:

- Version 0.2.0 gives the answer of a success that was rolled back. It reads only the call's own record, and no event
  changes the record of a success.
- An older replica undoes a finishing call. Version 0.2.0 ignores the bar, and version 0.3.0 may come before it.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from epochfence.calls.call_log import CallLog, kind_of
from epochfence.calls.finishing.tries_ledger import stored_ending
from epochfence.calls.open_calls import OpenCalls, UnfinishedCall, target_of
from epochfence.calls.run_state import Phase, Run
from epochfence.clients.cluster_retries import retry
from epochfence.clients.round_trip import new_id
from epochfence.compat.calls.undo_barrier import has_barred_older_replicas
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Log
from epochfence.protocol.conventions.closings import Closer, closing_of
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import block_of, is_undo, undo_id
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import EventType, Outcome, Reason, Verdict
from epochfence.system.bounded_dict import BoundedDict

log = Log()

Work = Coroutine[Any, Any, None]

_CLOCKS_DIFFER_MS = 500
_NEWS_MS = 24 * 3_600_000
"""A start without a journal reads the whole log. It reports only the mistakes of this last time."""
_MOST_UNDO_CALLS = 10_000


class OlderReplicas:
    """Give `work_after` each decision, before `unfinished` takes it."""

    def __init__(self, calls: CallLog, unfinished: OpenCalls) -> None:
        self._calls = calls
        self._unfinished = unfinished
        self._undo_calls: BoundedDict[str, int] = BoundedDict(_MOST_UNDO_CALLS)
        """The newest calls that roll back a success of this agent, each with the time of its fence."""

    def work_after(self, found: CommittedDecision) -> Work | None:
        """Take a decision. Returns the work that repairs or reports a mistake, if the decision may show one."""
        decision = found.decision
        if decision.event is EventType.TIMEOUT:
            self._note_undo_call(found)
        elif decision.event is EventType.TOOL_CALL and decision.committed_outcome is Outcome.SUCCESS:
            return self._work_after_repetition(found)
        elif decision.event is EventType.COMPENSATION and _is_last_ok_of_an_undo(decision):
            return self._work_after_undo(found)
        return None

    def _work_after_undo(self, found: CommittedDecision) -> Work | None:
        call = self._unfinished.calls.get(found.decision.call_id)
        if call is None:
            return None
        run = self._unfinished.runs.get(call.call_id)
        if run is not None and run.phase is Phase.IN_DOUBT and _is_closed_early(call, found.timestamp_ms):
            return self._reopen(call, run)
        if call.finishes and not call.is_cancelled and self._is_news(found):
            return self._report_undo(call)
        return None

    def _is_news(self, found: CommittedDecision) -> bool:
        return self._calls.now_ms() - found.timestamp_ms < _NEWS_MS

    # ---- a call that was closed before it had settled ---------------------------------------------------------------

    async def _reopen(self, call: UnfinishedCall, run: Run) -> None:
        """Take the steps 2 and 3."""
        log.error(
            "another replica has closed a call before its requests could land. This replica asks for the undo again",
            call_id=call.call_id,
            what_to_do="upgrade or end the replicas of epochfence 0.2.0, and give all replicas the same settle",
        )
        if call.released is not None and call.released.decision.dispatch is not None:
            self._unfinished.note_target(call.call_id, target_of(call.tool, call.released.decision.dispatch.arguments))
        calls = self._calls
        await asyncio.sleep((_settled_ms(call) - calls.now_ms()) / 1000)
        now_ms = calls.connection.now_ms()
        event = Result(
            new_id(), call.call_id, 1, run.incarnation, new_id(), Outcome.UNKNOWN, None, calls.source, now_ms
        )
        await retry(lambda: calls.connection.append(event))

    # ---- the answer of a success that was rolled back ----------------------------------------------------------------

    def _note_undo_call(self, found: CommittedDecision) -> None:
        call_id = found.decision.call_id
        if found.decision.verdict is Verdict.FENCE and is_undo(call_id) and call_id in self._unfinished.calls:
            self._undo_calls.setdefault(call_id, found.timestamp_ms)

    def _work_after_repetition(self, found: CommittedDecision) -> Work | None:
        """The decision shows a success to a ToolCall. Version 0.2.0 takes the answer of a conflict only for a key."""
        decision = found.decision
        taken_back_ms = self._undo_calls.get(undo_id(decision.call_id))
        if taken_back_ms is None or found.timestamp_ms < taken_back_ms or not self._is_news(found):
            return None
        kind = kind_of(decision.call_id)
        if kind == "key" or (kind == "step" and decision.reason is Reason.DUPLICATE):
            return self._report_answer(decision)
        return None

    async def _report_answer(self, decision: Decision) -> None:
        """Later versions look for the undo before they answer. Their requests have labels."""
        with suppress(EpochfenceError):
            request = await self._calls.tool_call(decision.call_id, decision.input.offset)
            if not request.labels:
                log.error(
                    "a replica of epochfence 0.2.0 may have told its caller that a call stands which was taken back",
                    call_id=decision.call_id,
                    what_to_do="end the replicas of 0.2.0, and make the call again if its caller relies on it",
                )

    # ---- the undo of a finishing call -------------------------------------------------------------------------------

    async def _report_undo(self, call: UnfinishedCall) -> None:
        """This version bars the older replicas and writes an ending, before it lets an undo begin."""
        ref = CallRef(call.call_id, call.token.incarnation)
        with suppress(EpochfenceError):
            has_ending = await stored_ending(self._calls, ref) is not None
            if has_ending and await has_barred_older_replicas(self._calls, ref):
                return
            if self._calls.is_surely_remembered(call.opened_ms):
                log.error(
                    "an older replica has undone a call that was to be finished",
                    call_id=call.call_id,
                    what_to_do='upgrade all replicas before a tool uses in_doubt="finish". The call may be made again',
                )


def _is_last_ok_of_an_undo(decision: Decision) -> bool:
    if decision.verdict not in (Verdict.COMMIT, Verdict.SETTLE) or decision.unsettled:
        return False
    return closing_of(decision).by is Closer.UNDO


def _is_closed_early(call: UnfinishedCall, closed_ms: int) -> bool:
    return _must_settle(call) and closed_ms + _CLOCKS_DIFFER_MS < _settled_ms(call)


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
