"""Let a human operator resolve aborted calls whose effect may still be standing.

Suppose a `charge` times out, and the bank refuses every attempt to compensate for it with a refund. The operator finds
the call among those still `standing`, and can `compensate_again`, report `no_effect` after a refund by hand, or `keep`
the charge. A call needs this in three states:

    escalated    still open, and out of compensation attempts
    unsettled    closed, but its tool succeeded late, and compensating for that has not succeeded yet
    closed       its tool succeeded late, and the call is configured not to compensate automatically

An operator cannot edit a call. It sends requests to the log, and the processor responds to each with a decision, which
has the call's state. A call's attempts are numbered by *epoch*. Only requests for the current one (`live_epoch`) are
accepted, so each action begins with a state query.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from epochfence.clients.call_state import find_last_transition
from epochfence.clients.connections.interface import Connection, Watch, as_log_reader
from epochfence.clients.landing import require_landed
from epochfence.clients.operator_actions import action
from epochfence.clients.operator_watches import ChangeTrackingWatch, IdleTimer
from epochfence.clients.option_rules import check_options
from epochfence.clients.round_trip import NoSuchCallError, build_state_query, new_id, submit_event
from epochfence.conventions.endings import format_operator_note, parse_lands_until_ms, prepares_manual_resolution
from epochfence.errors import ClusterError, EpochfenceError, LogError, UsageError, require_text
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Timeout
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Cause, CommittedBy, Outcome, Reason, Status, Verdict
from epochfence.stories import State, state_after
from epochfence.stories.progress import ends_call
from epochfence.stories.resolutions import describe_resolution
from epochfence.stories.sentences import matches_tool_name
from epochfence.system.tasks import cancel_and_wait
from epochfence.wire.event_ids import KEPT_EXECUTION_ID, MAX_DETAIL_CHARS, ReasonCode

_OPEN_STATE_BY_STATUS: dict[Status | None, str] = {
    Status.INFLIGHT: State.RUNNING,
    Status.COMPENSATING: State.BEING_UNDONE,
}
_BATCH_SIZE = 500
_MAX_REQUESTS = 8
"""Closing a call takes at most three requests, plus one per epoch that another client starts meanwhile."""


class NothingToResolveError(EpochfenceError):
    """The call needs no operator."""


class CallChangedError(EpochfenceError):
    """The call has changed since the operator reviewed it, so nothing was recorded."""


class Resolved(NamedTuple):
    """How far `compensate_all_again` got with one call. Check `undone`: the compensation may have failed again."""

    call_id: str
    newest: CommittedDecision | None
    """The last decision that has changed the call, or None if the retry could not be started."""
    why_not: str = ""
    """The reason if the retry could not be started."""

    @property
    def undone(self) -> bool:
        """Whether the compensation succeeded."""
        return self.newest is not None and state_after(self.newest.decision) is State.UNDONE

    @property
    def kept(self) -> bool:
        """Whether an operator chose to keep the effect."""
        return self.newest is not None and state_after(self.newest.decision) is State.KEPT


class Operator:
    """Resolves calls that have run out of compensation attempts, or whose tool succeeded late.

    `name` is recorded as the events' source, and is not authenticated. A method that yields can also be awaited, and
    then returns a list. If it is neither awaited nor iterated, it sends nothing, and warns.

    Methods raise NoSuchCallError for an unknown call, and NothingToResolveError if it needs no operator. They raise
    ClusterError if no decision arrives within `answer_timeout_ms`; the request may still take effect later.

    Example:

        import asyncio
        from epochfence.clients import Compensator, MemoryJournal, NotCompensated, Planner, Terms, connect
        from epochfence.clients.operator import Operator

        async def refund(run):
            raise NotCompensated("the bank refuses")

        async def main():
            async with connect() as connection, Planner(connection, terms=Terms(max_epochs=2)) as planner:
                async with Compensator(connection, {"charge": refund}, journal=MemoryJournal()):
                    await planner.give_up(await planner.open("charge", call_id="order/42"))
                    await planner.settled("order/42", within_ms=30_000)
                operator = Operator(connection, "support")
                assert [call.call_id for call in await operator.standing()] == ["order/42"]
                await operator.no_effect("order/42", "refunded by hand")
                assert await operator.standing() == []

        asyncio.run(main())
    """

    def __init__(self, connection: Connection, name: str, *, answer_timeout_ms: int = 30_000) -> None:
        require_text(name=name)
        self._connection = connection
        self._requests = OperatorRequests(connection, name, answer_timeout_ms)

    async def standing(
        self, *, tool: str | None = None, since_ms: int | None = None, until_ms: int | None = None
    ) -> list[CallRecord]:
        """List the calls whose effect may still be standing, longest waiting first.

        - `tool`: filter by tool name. If nothing matches exactly, prefixed names such as `shop/TOOL` match too.
        - `since_ms`, `until_ms`: filter by when the last epoch started or the late success arrived, in broker time.

        Includes calls that cannot be compensated, because an old processor dropped their arguments.
        """
        check_options(tool=tool, since_ms=since_ms, until_ms=until_ms)
        has_exact_name = False

        def visit_and_filter(record: CallRecord) -> bool:
            nonlocal has_exact_name
            has_exact_name = has_exact_name or record.tool == tool  # a closed call counts too
            if tool is not None and not matches_tool_name(record.tool, tool):
                return False
            waiting_since_ms = _waiting_since_ms(record)
            if waiting_since_ms < (since_ms or 0) or (until_ms is not None and waiting_since_ms >= until_ms):
                return False
            return record.may_stand or record.has_flagged_effect  # the latter if its arguments were dropped

        records = await as_log_reader(self._connection).calls(visit_and_filter)
        if has_exact_name:
            records = [record for record in records if record.tool == tool]
        return sorted(records, key=_waiting_since_ms)

    @action
    async def compensate_again(self, call_id: str, *, force: bool = False) -> AsyncGenerator[CommittedDecision, None]:
        """Request another compensation attempt, even if the call has used up its epochs. Yields the decision.

        With `force`, the undo of a fenced overwrite runs even if its resource was changed outside the fence.
        """
        reason_code = ReasonCode.FORCED if force else ""
        with self._connection.watch(call_id) as watch:
            state_response = await self._query_resolvable_state(watch, call_id)
            epoch_response = await self._requests.start_epoch(watch, state_response.decision, reason_code)
            await self._requests.raise_if_nothing_to_resolve(epoch_response)
            yield epoch_response

    async def leave_to_a_person(self, again: Decision) -> CommittedDecision:
        """Escalate a call again, so that `standing` lists it until its compensation succeeds.

        Use it if a retry will likely achieve nothing. `again` is the decision that `compensate_again` yielded.
        """
        return await self._requests.escalate(again)

    @action
    async def compensate_all_again(
        self, call_ids: Iterable[str], *, silence_ms: int = 10_000
    ) -> AsyncGenerator[Resolved, None]:
        """Retry the compensations of many calls, and yield each call once it is closed or escalated again.

        If the log is silent about all of them for `silence_ms`, the rest are yielded in their current states. A call
        that cannot be retried is yielded with the reason.
        """
        check_options(call_ids=call_ids)
        ids = iter(call_ids)
        idle_timer = IdleTimer(silence_ms / 1000)
        while batch := list(islice(ids, _BATCH_SIZE)):
            tasks = [asyncio.ensure_future(self._compensate_again_and_wait(call_id, idle_timer)) for call_id in batch]
            try:
                for resolved in asyncio.as_completed(tasks):
                    yield await resolved
            finally:
                await cancel_and_wait([task for task in tasks if not task.done()])

    async def _compensate_again_and_wait(self, call_id: str, idle_timer: IdleTimer) -> Resolved:
        with self._connection.watch(call_id) as watch:
            tracker = ChangeTrackingWatch(watch)
            try:
                state_response = await self._query_resolvable_state(watch, call_id)
                epoch_response = await self._requests.start_epoch(tracker, state_response.decision)
                await self._requests.raise_if_nothing_to_resolve(epoch_response)
            except EpochfenceError as error:
                if tracker.last_change is not None and ends_call(tracker.last_change.decision):
                    return Resolved(call_id, tracker.last_change)  # another client closed it first
                return Resolved(call_id, newest=None, why_not=str(error))
            idle_timer.start()
            newest = tracker.last_change or epoch_response
            while not ends_call(newest.decision) and newest.decision.verdict is not Verdict.ESCALATE:
                response = await idle_timer.next_decision(tracker)
                if response is None:
                    break
                newest = tracker.last_change or response
            return Resolved(call_id, newest)

    @action
    async def no_effect(
        self, call_id: str, note: str = "", *, reviewed: CallRecord | None = None
    ) -> AsyncGenerator[CommittedDecision, None]:
        """Declare that the call's effect no longer exists, and close the call. Yields each decision.

        The last decision gives the call's state. It stems from another client's event if someone else closed the call
        first, or if a late result arrived meanwhile.

        Pass a record from `standing` as `reviewed` to get CallChangedError if the call has since had a late
        result or a new epoch. Raises TooEarlyError if the call has no undo and its request can still land, and
        UsageError if the note is too long.
        """
        reason = self._requests.format_reason(ReasonCode.UNDONE_BY_HAND, note)
        async for response in self._send_resolution(call_id, reason, new_id(), reviewed):
            yield response

    @action
    async def keep(
        self, call_id: str, note: str = "", *, reviewed: CallRecord | None = None
    ) -> AsyncGenerator[CommittedDecision, None]:
        """Declare that the call's effect stays, and close the call. Yields and raises like `no_effect`."""
        reason = self._requests.format_reason(ReasonCode.KEPT, note)
        async for response in self._send_resolution(call_id, reason, KEPT_EXECUTION_ID, reviewed):
            yield response

    async def _send_resolution(
        self, call_id: str, reason: str, execution_id: str, reviewed: CallRecord | None
    ) -> AsyncIterator[CommittedDecision]:
        with self._connection.watch(call_id) as watch:
            state_response = await self._query_resolvable_state(watch, call_id)
            state = state_response.decision
            if reviewed is not None and _has_changed(reviewed, state):
                closing = await _describe_closing(self._connection, state_response)
                detail = f" ({closing})" if closing else ""
                raise CallChangedError(f"call {call_id!r} has changed since it was listed{detail}")
            if execution_id != KEPT_EXECUTION_ID:
                require_landed(await _fetch_lands_until_ms(self._connection, state_response), state.input.timestamp_ms)
            async for response in self._requests.close_by_hand(watch, state_response, reason, execution_id):
                yield response

    async def _query_resolvable_state(self, watch: Watch, call_id: str) -> CommittedDecision:
        """A resolved call can pass this check. The processor then rejects the next request as ALREADY_COMMITTED."""
        state_response = await self._requests.query_state(watch, call_id)
        decision = state_response.decision
        if not _may_need_operator(decision):
            raise NothingToResolveError(_explain_nothing_to_resolve(decision))
        return state_response


class OperatorRequests:
    """Sends an operator's events, and returns their decisions. `state` is the caller's latest decision about the call.

    The protocol has no special events for operators, so two ordinary ones are reused:
    - A `Timeout` ends the call's current epoch, and starts the next.
    - A `Compensation` with the outcome OK closes the call. Its reason says whether the effect was undone or kept.
    """

    def __init__(self, connection: Connection, name: str, timeout_ms: int) -> None:
        self._connection = connection
        self._name = name
        self._timeout_ms = timeout_ms

    async def query_state(self, watch: Watch, call_id: str) -> CommittedDecision:
        response = await self._submit(watch, build_state_query(call_id, self._name, self._connection.now_ms()))
        if response.decision.status is None:
            raise NoSuchCallError(
                f"there is no call {call_id!r}: it was never opened, or it has expired (retention_ms)"
            )
        return response

    async def start_epoch(self, watch: Watch, state: Decision, reason_code: str = "") -> CommittedDecision:
        """Start a new epoch, even if the call has reached its limit on epochs."""
        return await self._submit(watch, self._build_timeout(state, Cause.OPERATOR, reason_code))

    async def close_call(self, watch: Watch, state: Decision, reason: str, execution_id: str) -> CommittedDecision:
        assert state.incarnation is not None, "a call that waits for a person has been opened"
        event = Compensation(
            event_id=new_id(reason),
            call_id=state.call_id,
            epoch=state.live_epoch,
            incarnation=state.incarnation,
            execution_id=execution_id,
            outcome=Outcome.OK,
            payload=None,
            source=self._name,
            occurred_at_ms=self._connection.now_ms(),
        )
        return await self._submit(watch, event)

    async def close_by_hand(
        self, watch: Watch, state_response: CommittedDecision, reason: str, execution_id: str
    ) -> AsyncIterator[CommittedDecision]:
        """Send requests until the call closes, at most `_MAX_REQUESTS`, and yield each response.

        Each epoch accepts one `no_effect` or `keep`, which covers only the effects from before that epoch. So it takes:

            an escalated or unsettled call              close_call
            any other closed call                       start_epoch, close_call
            a late result during the current epoch      close_call, start_epoch, close_call

        Reuse an open epoch, so that of two concurrent operators the first wins, as the call's record will show.
        Reaching the limit raises nothing: the last response then shows that the call is unresolved.
        """
        state = state_response.decision
        has_open_epoch = await self._has_open_epoch(state_response)
        tracker = ChangeTrackingWatch(watch)
        for _ in range(_MAX_REQUESTS):
            if has_open_epoch:
                response = await self.close_call(tracker, state, reason, execution_id)
                # This epoch is used up, but another client may have started the next one.
                has_open_epoch = response.decision.live_epoch != state.live_epoch
            else:
                # With OPERATOR_EPOCH, the processor dispatches no undo.
                response = await self.start_epoch(tracker, state, ReasonCode.OPERATOR_EPOCH)
                has_open_epoch = True
            if tracker.closing_or_late_effect is not None:
                yield response
                if tracker.closing_or_late_effect is not response:  # another client's event came first
                    yield tracker.closing_or_late_effect
                return
            await self.raise_if_nothing_to_resolve(response)
            yield response
            state = response.decision

    async def _has_open_epoch(self, state_response: CommittedDecision) -> bool:
        """Whether the call still awaits compensation, or an operator has started an epoch and not yet closed it."""
        state = state_response.decision
        if state.status is Status.COMPENSATING or _is_escalated_or_unsettled(state):
            return True
        if state.live_epoch == state.committed_epoch:  # no epoch has started since it closed
            return False
        transition = await find_last_transition(self._connection, state_response)
        return transition is not None and prepares_manual_resolution(transition)

    async def raise_if_nothing_to_resolve(self, response: CommittedDecision) -> None:
        if response.decision.reason is Reason.ALREADY_COMMITTED:
            closing = await _describe_closing(self._connection, response)
            raise NothingToResolveError(_explain_nothing_to_resolve(response.decision, closing))

    async def escalate(self, state: Decision) -> CommittedDecision:
        """Report a timeout, as the processor's watchdog would. With no epochs left, that escalates the call."""
        event = self._build_timeout(state, Cause.WATCHDOG)
        with self._connection.watch(state.call_id) as watch:
            return await self._submit(watch, event)

    async def _submit(self, watch: Watch, event: Timeout | Compensation) -> CommittedDecision:
        return await submit_event(self._connection, watch, event, self._timeout_ms)

    def format_reason(self, reason_code: str, note: str) -> str:
        """Combine the reason code and the signed note, which travel in the event id. Raises UsageError if too long."""
        detail = format_operator_note(self._name, note)
        if len(detail) > MAX_DETAIL_CHARS:
            raise UsageError(
                f"the note is too long: together with your name, the limit is {MAX_DETAIL_CHARS} characters"
            )
        return f"{reason_code}\n{detail}"

    def _build_timeout(self, state: Decision, cause: Cause, reason: str = "") -> Timeout:
        now_ms = self._connection.now_ms()
        return Timeout(new_id(reason), state.call_id, state.live_epoch, state.incarnation, cause, self._name, now_ms)


def has_restarted_undo(decision: Decision) -> bool:
    """Whether the processor granted `start_epoch`: it ended (fenced) the old epoch, and ordered another undo."""
    return decision.verdict is Verdict.FENCE and decision.dispatch is not None


def _waiting_since_ms(record: CallRecord) -> int:
    return record.live_since_ms if record.closed_at_ms is None else record.closed_at_ms


def _is_closed(decision: Decision) -> bool:
    """A closed call has the status COMMITTED whatever its outcome, even if it failed or was compensated."""
    return decision.status is Status.COMMITTED


def _is_escalated_or_unsettled(decision: Decision) -> bool:
    return decision.status is Status.ESCALATED or decision.unsettled


def _may_need_operator(decision: Decision) -> bool:
    """A decision does not show an unhandled late effect, so any call that closed without success might have one."""
    has_closed_without_success = _is_closed(decision) and decision.committed_outcome is not Outcome.SUCCESS
    return _is_escalated_or_unsettled(decision) or has_closed_without_success


def _has_changed(reviewed: CallRecord, state: Decision) -> bool:
    """Whether the call has had a late result or a new attempt (epoch) since the operator reviewed it."""
    if state.incarnation != reviewed.incarnation:  # the id now belongs to another call
        return True
    return state.live_epoch != reviewed.live_epoch or (state.unsettled and not reviewed.unsettled)


async def _fetch_lands_until_ms(connection: Connection, later: CommittedDecision) -> int:
    """Return the time that the call's escalation has stated, or 0."""

    def has_escalated(committed: CommittedDecision) -> bool:
        decision = committed.decision
        return decision.verdict is Verdict.ESCALATE and decision.live_epoch == later.decision.live_epoch

    if later.decision.status is not Status.ESCALATED:
        return 0
    with suppress(LogError):  # retention has deleted the escalation, so it is long past
        earlier = await as_log_reader(connection).decisions_before(later, has_escalated)
        return max((parse_lands_until_ms(committed.decision) for committed in earlier), default=0)
    return 0


async def _describe_closing(connection: Connection, later: CommittedDecision) -> str:
    """Describe who undid or kept the effect before `later`. Return "" if nobody did, or if that is unknown."""
    if not _is_closed(later.decision) or later.decision.unsettled:
        return ""
    with suppress(ClusterError):
        transition = await find_last_transition(connection, later)
        if transition is not None and transition.outcome is Outcome.OK:
            return describe_resolution(transition)
    return ""


def _explain_nothing_to_resolve(decision: Decision, closing: str = "") -> str:
    """`closing` describes who closed the call, if known."""
    if not _is_closed(decision):
        outcome = _OPEN_STATE_BY_STATUS.get(decision.status, "failed")
    elif closing:
        outcome = closing
    elif decision.committed_by is CommittedBy.COMPENSATION:
        outcome = "undone or kept"
    elif decision.committed_outcome is Outcome.SUCCESS:
        outcome = "its tool succeeded"
    else:
        outcome = "failed"
    return (
        f"call {decision.call_id!r} has nothing to resolve: it is {decision.status} ({outcome}) and does not need a "
        "person. `epochfence audit timeline` shows its history"
    )
