"""End a call's doubt on the word of whoever knows: a delivery receipt, a failed job's webhook, or a person.

    the call                       "it happened"                      "it did not happen"
    is running                     commits the reported result        is too early
    is given up, without an undo   keeps it, with that result         closes it, once no request can land
    is given up, with an undo      is a contradiction                 the same, but a running undo goes on
    has succeeded, or is kept      changes nothing                    is a contradiction
    has no effect                  is a contradiction                 changes nothing

Of opposite reports, the first wins. It is stored in the ledger `reported/<call>` before it is acted on, so a repeat
completes it after a crash. A report that is too early is not stored: the request may still land, and make it false.

A call is closed as an operator closes it. `calls/resolving.py` adds what only fenced calls have, such as retries.
"""

import json
from contextlib import suppress
from typing import NamedTuple

from epochfence.clients.call_state import CallSubscription
from epochfence.clients.connections.interface import Connection, Watch, as_log_reader
from epochfence.clients.encryption.detection import get_encryption
from epochfence.clients.landing import MIN_RETRY_MS, SETTLE_MS, LandingWindows, require_landed
from epochfence.clients.landing import TooEarlyError as TooEarlyError
from epochfence.clients.ledgers import LedgerHead, Ledgers
from epochfence.clients.operator import NothingToResolveError, OperatorRequests
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    Permit,
    Unknown,
)
from epochfence.clients.round_trip import build_state_query, new_id, submit_event
from epochfence.conventions.encrypted import ANSWER_OVERHEAD_BYTES
from epochfence.conventions.endings import RECOVERED_EXECUTION_ID, format_kept_reason
from epochfence.errors import ClusterError, EpochfenceError, TooLargeError, UsageError, require_text
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import EventType, Outcome, Status
from epochfence.wire.call_names import CallRef
from epochfence.wire.event_ids import KEPT_EXECUTION_ID, ReasonCode

MAX_NAME_CHARS = 200
_REPORT_KEEP_MS = 30 * 24 * 3600 * 1000
_MAX_REQUESTS = 16

OpenedState = Permit | Committed | Failed | Compensating | Compensated | Escalated


class ContradictionError(EpochfenceError):
    """The log has already accepted the opposite of this report, and may have acted on it."""


class Landing(NamedTuple):
    """Until when a call's requests can take effect, on the log's clock, and how many attempts have started."""

    until_ms: int
    attempts: int = 1


class Resolver:
    """Reports on one call. `by` says who knows. It is stored, and not authenticated.

    Methods are safe to repeat. They raise NoSuchCallError, ContradictionError, TooEarlyError and ClusterError.
    """

    def __init__(
        self,
        connection: Connection,
        call_id: str,
        by: str,
        *,
        has_undo: bool,
        settle_ms: int = SETTLE_MS,
        answer_timeout_ms: int = 30_000,
    ) -> None:
        require_text(by=by)
        if not by.strip() or len(by) > MAX_NAME_CHARS:
            raise UsageError(f"by must name who knows, in 1 to {MAX_NAME_CHARS} characters")
        self._connection = connection
        self._call_id = call_id
        self._by = by
        self._has_undo = has_undo
        self._settle_ms = settle_ms
        self._timeout_ms = answer_timeout_ms
        self._requests = OperatorRequests(connection, by, answer_timeout_ms)
        self._ledgers = Ledgers(connection, by, answer_timeout_ms=answer_timeout_ms)

    # ---- it happened -------------------------------------------------------------------------------------------------

    async def happened(self, result: bytes) -> None:
        """Make the call a success with this result. A call that already has a result keeps its own."""
        state = await self._fetch_state()
        if isinstance(state, Cancelled) or _has_no_effect(state):
            raise ContradictionError("the call is recorded as having no effect, and may have been made again")
        if isinstance(state, Committed):
            await self._require_standing(state)
        if isinstance(state, Committed | Kept):
            await self._store_report(state, happened=True)
            return
        if not isinstance(state, Permit):
            await self._require_no_undo(state)
            await self._require_no_pending_answer(state)
        limit = (await self._ledgers.head(_to_ledger_name(state))).max_body_bytes
        if get_encryption(self._connection) is not None:
            limit -= ANSWER_OVERHEAD_BYTES
        if len(result) > limit:
            raise TooLargeError(f"the result has {len(result):,} bytes, and max_body_bytes is {limit:,}")
        await self._store_report(state, happened=True)
        with self._connection.watch(self._call_id) as watch, suppress(NothingToResolveError):
            await self._keep(watch, state, result)
        ended = await self._fetch_state()
        if _has_no_effect(ended):
            raise ContradictionError("the call was recorded as having no effect meanwhile")
        if not isinstance(ended, Committed | Kept):
            raise ClusterError(f"call {self._call_id!r} has changed during the report. Repeat it")

    async def _keep(self, watch: Watch, state: OpenedState, result: bytes) -> None:
        """Readers find a late result in the dispatch of an undo, so a call that was given up needs one of those."""
        response = await self._send_result(watch, state, state.epoch if isinstance(state, Permit) else 1, result)
        for _ in range(_MAX_REQUESTS):
            decision = response.decision
            if decision.status is None or (decision.status is Status.COMMITTED and not decision.unsettled):
                return
            if decision.status is Status.INFLIGHT:  # a replay has begun meanwhile
                response = await self._send_result(watch, state, decision.live_epoch, result)
                continue
            await self._require_no_undo(state)  # a running call may have been given up meanwhile
            if decision.dispatch is not None:
                result_seq = await self._accept_result(state, decision.seq)
                reason = self._requests.format_reason(ReasonCode.KEPT, "it happened")
                reason = reason if result_seq is None else format_kept_reason(result_seq)
                await self._close(watch, response, reason, KEPT_EXECUTION_ID)
                return
            response = await self._requests.start_epoch(watch, decision, ReasonCode.LATE_RESULT)

    async def _send_result(self, watch: Watch, state: OpenedState, epoch: int, result: bytes) -> CommittedDecision:
        event = Result(
            event_id=new_id(f"{ReasonCode.REPORTED}\n{self._by}"),
            call_id=self._call_id,
            epoch=epoch,
            incarnation=state.incarnation,
            execution_id=RECOVERED_EXECUTION_ID,
            outcome=Outcome.SUCCESS,
            payload=result,
            source=self._by,
            occurred_at_ms=self._connection.now_ms(),
        )
        return await submit_event(self._connection, watch, event, self._timeout_ms)

    async def _require_no_undo(self, state: OpenedState) -> None:
        if await self._may_be_undone(state):
            raise ContradictionError("the call was given up, and its undo may have begun")

    async def _require_no_pending_answer(self, state: OpenedState) -> None:
        """The tool's own answer would escalate a kept call again."""
        history = await self._fetch_history()
        if not any(one.decision.event is EventType.RESULT for one in history):
            await self._require_past(state, (await self._fetch_landing(state, history)).until_ms + MIN_RETRY_MS)

    # ---- it did not happen -------------------------------------------------------------------------------------------

    async def did_not_happen(self) -> None:
        """Close the call as having no effect."""
        state = await self._fetch_state()
        if isinstance(state, Cancelled) or _has_no_effect(state):
            return
        if isinstance(state, Kept):
            raise ContradictionError("the call's effect is recorded as kept")
        if isinstance(state, Committed):
            await self._withdraw_success(state)
            return
        if isinstance(state, Compensated | Failed):
            raise ContradictionError("the tool has answered since the call was closed, so an effect may exist")
        history = await self._fetch_history()
        if any(one.decision.outcome is Outcome.SUCCESS for one in history):
            raise ContradictionError("the call has a late success")
        landing = await self._fetch_landing(state, history)
        await self._require_past(state, landing.until_ms, is_running=isinstance(state, Permit))
        is_being_undone = isinstance(state, Compensating) and await self._may_be_undone(state)
        await self._store_report(state, happened=False, attempts=landing.attempts)
        if is_being_undone:
            return  # closing it would let a retry start, whose effect that undo could remove
        await self._stop_attempts(state, landing.attempts)
        await self._close_without_effect(self._call_id, history[-1].decision.call_seq)

    async def _close_without_effect(self, call_id: str, checked_call_seq: int | None = None) -> None:
        """`checked_call_seq` is the last decision that the report was checked against."""
        reason = self._requests.format_reason(ReasonCode.UNDONE_BY_HAND, "it did not happen")
        with self._connection.watch(call_id) as watch, suppress(NothingToResolveError):
            response = await self._requests.query_state(watch, call_id)
            has_answered = checked_call_seq is not None and any(
                one.decision.orphaned_effect and one.decision.call_seq > checked_call_seq
                for one in await as_log_reader(self._connection).decisions_before(response, lambda _: False)
            )
            if response.decision.status is not Status.COMMITTED and not has_answered:
                await self._close(watch, response, reason, new_id())
        if not _has_no_effect(await self._fetch_state(call_id)):
            raise ContradictionError("the call was kept meanwhile, or its tool has answered")

    # ---- both --------------------------------------------------------------------------------------------------------

    async def _store_report(self, state: OpenedState, *, happened: bool, attempts: int = 0) -> None:
        """Raise if the opposite was first. A no says nothing about an attempt that has started after it."""
        name = _to_ledger_name(state)
        while True:
            head = await self._ledgers.head(name)
            if await self._has_same_report(state, head, happened=happened):
                return
            body = json.dumps({"happened": happened, "by": self._by, "attempts": attempts}).encode()
            if (await self._ledgers.append(name, body, expect=head.count, keep_ms=_REPORT_KEEP_MS)).accepted:
                return

    async def _has_same_report(self, state: OpenedState, head: LedgerHead, *, happened: bool) -> bool:
        """Raises ContradictionError if the call has the opposite one."""
        for entry in await self._ledgers.entries(head, head.count - 1):
            first = json.loads(entry.body)
            if not first["happened"] and first["attempts"] < await self._count_attempts(state):
                continue
            if first["happened"] != happened:
                raise ContradictionError(f"{first['by']!r} has reported the opposite")
            return True
        return False

    async def _require_no_yes(self, state: OpenedState) -> None:
        await self._has_same_report(state, await self._ledgers.head(_to_ledger_name(state)), happened=False)

    async def _close(self, watch: Watch, response: CommittedDecision, reason: str, execution_id: str) -> None:
        async for _ in self._requests.close_by_hand(watch, response, reason, execution_id):
            pass

    async def _require_past(self, state: OpenedState, at_ms: int, *, is_running: bool = False) -> None:
        now_ms = (await self._ledgers.head(_to_ledger_name(state))).now_ms
        require_landed(max(at_ms, now_ms + 1) if is_running else at_ms, now_ms)

    async def _fetch_state(self, call_id: str | None = None) -> OpenedState | Cancelled:
        call_id = call_id or self._call_id
        with CallSubscription(self._connection, call_id, with_reason=False) as subscription:
            query = build_state_query(call_id, self._by, self._connection.now_ms())
            state = await subscription.submit(query, self._timeout_ms)
        if isinstance(state, Unknown):
            raise ClusterError(state.why)
        return state

    async def _fetch_history(self) -> list[CommittedDecision]:
        with self._connection.watch(self._call_id) as watch:
            newest = await self._requests.query_state(watch, self._call_id)
        return [*await as_log_reader(self._connection).decisions_before(newest, lambda _: False), newest]

    # ---- what differs for a fenced call ------------------------------------------------------------------------------

    async def _may_be_undone(self, state: OpenedState) -> bool:
        return self._has_undo

    async def _fetch_landing(self, state: OpenedState, history: list[CommittedDecision]) -> Landing:
        windows = LandingWindows(self._settle_ms)
        for committed in history:
            windows.apply(committed.decision, committed.timestamp_ms)
        until_ms = windows.get_end_ms(self._call_id)
        if not history[0].decision.opens_call:  # retention has deleted the start, or the connection cannot search
            call = await self._connection.tool_call(history[0].partition, state.incarnation)
            until_ms = max(until_ms, call.occurred_at_ms + call.timeout_ms + self._settle_ms)
        return Landing(until_ms)

    async def _count_attempts(self, state: OpenedState) -> int:
        return 1

    async def _stop_attempts(self, state: OpenedState, checked_attempts: int) -> None:
        """Make sure that the tool cannot start again. The processor starts no call that it has given up."""

    async def _accept_result(self, state: OpenedState, result_seq: int) -> int | None:
        """Return the decision whose result repeats get, or None to keep the effect without a result."""
        return result_seq

    async def _require_standing(self, success: Committed) -> None:
        """Raise if a success has been undone since."""

    async def _withdraw_success(self, success: Committed) -> None:
        raise ContradictionError("the call has succeeded")


def _to_ledger_name(state: OpenedState) -> str:
    return f"reported/{CallRef(state.call_id, state.incarnation)}"


def _has_no_effect(state: OpenedState | Cancelled) -> bool:
    return isinstance(state, Failed | Compensated) and not state.unsettled
