"""Tell a client what state its call is in, from the decisions that the processor writes to the log.

The processor responds to each event with one decision. That has the call's status, but does not repeat earlier details.
If a client repeats a booking that succeeded an hour ago, the result is only in the old decision.
`CallSubscription.submit` sends an event and waits for its decision, and `resolve_state` then fetches what is missing:

    Status         Meaning                      Returned as                 May need an earlier decision for
    INFLIGHT       the tool may run             Permit                      the timeout and idempotency key
    CANCELLED      cancelled before it opened   Cancelled
    COMPENSATING   aborted, being undone        Compensating                the abort reason
    ESCALATED      waiting for an operator      Escalated                   the abort reason
    COMMITTED      has a final outcome          see `fetch_final_outcome`   the result, or how the undo ended

A decision may carry a *dispatch*, an order to run the tool or its undo. A call's dispatches are numbered by *epoch*.
"""

import asyncio
from typing import NamedTuple

from epochfence.clients.connections.interface import Connection
from epochfence.clients.decision_cache import SEARCH_TIMEOUT_S, DecisionCache, dispatches_undo
from epochfence.clients.final_outcome import fetch_final_outcome, require_incarnation
from epochfence.clients.outcomes import Cancelled, Compensating, Escalated, Permit, PermitOrOutcome, Unknown
from epochfence.clients.round_trip import CallConflictError, CallRefusedError, NoSuchCallError, new_id, submit_event
from epochfence.errors import ClusterError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.admission import Parameters, find_fault
from epochfence.protocol.conventions.reason_codes import parse_event_reason
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import RULES_VERSION, EventType, Reason, Status
from epochfence.system.asyncio_compat import timeout

_HINT_BY_REASON = {
    Reason.MALFORMED: "a value is out of range or missing",
    Reason.OVERSIZED: "arguments or payload are larger than max_body_bytes: store them elsewhere, and send a reference",
    Reason.EXPIRED: "the event is older than retention_ms, so its call may have expired. Open a new call",
    Reason.MISROUTED: "it is in the wrong partition. Send it with these clients, or use the murmur2 partitioner",
    Reason.UNDECODABLE: "the processor cannot read it. Run `epochfence topics apply`, or start a newer processor",
}


class DecisionMetadata(NamedTuple):
    """The parts of a decision by which `start_election` chooses the client that starts the tool."""

    event_id: str
    decision_latency_ms: int  # from the event's append to its decision, by the brokers' clocks
    dispatch: Dispatch | None
    decided_ms: int = 0


def to_decision_metadata(record: CommittedDecision) -> DecisionMetadata:
    event = record.decision.input
    return DecisionMetadata(
        event.event_id, record.timestamp_ms - event.timestamp_ms, record.decision.dispatch, record.timestamp_ms
    )


class CallSubscription:
    """Subscribes to one call's new decisions, fetches older ones on demand, and caches both.

    Use `with`, or call `close`. `with_reason=False` saves a log search: the abort reason is then "unknown" unless it is
    already cached.
    """

    def __init__(self, connection: Connection, call_id: str, *, with_reason: bool = True) -> None:
        self._connection = connection
        self._watch = connection.watch(call_id)
        self._cache = DecisionCache(connection, call_id, with_reason=with_reason)
        self.rules_version = RULES_VERSION
        """The rules under which the last event from `submit` was decided."""

    def __enter__(self) -> "CallSubscription":
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        self._watch.__exit__(None, None, None)

    @property
    def would_wait(self) -> bool:
        """Whether `next` is known to block, because no decision or error is ready."""
        return getattr(self._watch, "would_wait", False)

    async def next(self) -> CommittedDecision:
        record = await self._watch.next()
        if record.decision.status is not None:  # None: there is no such call, or the event was not admitted
            self._cache.append(record)
        return record

    async def submit(self, event: Event, timeout_ms: int) -> PermitOrOutcome:
        """Append an event, wait for its decision, and return the call's resulting state.

        Returns `Unknown` if the decision does not arrive within `timeout_ms`, or if the earlier ones cannot be read
        within another `timeout_ms`. For other errors, see `resolve_state`.
        """
        # Optional history searches may use at most half of the timeout.
        self._cache.search_timeout_s = min(SEARCH_TIMEOUT_S, timeout_ms / 1000 / 2)
        try:
            record = await submit_event(self._connection, self, event, timeout_ms)
            self.rules_version = record.decision.rules_version
            if record.decision.status is None:
                raise _build_no_call_error(record.decision, event)
            if record.decision.status is Status.INFLIGHT and record.decision.dispatch is not None:
                # The usual case reads nothing more, so it needs no timer.
                return await self._build_running_state(record, is_own_event=True)
            async with timeout(timeout_ms / 1000):
                return await self.resolve_state(record, is_own_event=True)
        except TimeoutError:
            return Unknown(event.call_id, "the event is decided, but the answer of the call could not be read in time")
        except ClusterError as error:
            return Unknown(event.call_id, str(error))

    async def resolve_state(self, record: CommittedDecision, *, is_own_event: bool = False) -> PermitOrOutcome:
        """Return the call's state after this decision. `is_own_event`: this client sent the decided event.

        Raises:
        - NoSuchCallError if there is no call
        - CallRefusedError if the event was not admitted
        - CallConflictError if a ToolCall differs from the existing call with its id
        - ClusterError or LogError if the result cannot be read
        """
        decision = record.decision
        if decision.status is None:
            raise _build_no_call_error(decision)
        if is_own_event and decision.event is EventType.TOOL_CALL and decision.reason is Reason.CONFLICT:
            conflict = "already exists with another tool, other arguments or another idempotency key"
            error = CallConflictError(f"call {decision.call_id!r} {conflict}", await self.resolve_state(record))
            error.add_note("To get that call's outcome, repeat its request unchanged. A different call needs a new id")
            raise error
        if decision.status is Status.CANCELLED:
            return Cancelled(decision.call_id)
        if decision.status is Status.INFLIGHT:
            return await self._build_running_state(record, is_own_event)
        if decision.status is Status.COMMITTED:
            return await fetch_final_outcome(self._connection, self._cache, record)
        reason = await self._cache.find_abort_reason()
        state_class = Compensating if decision.status is Status.COMPENSATING else Escalated
        return state_class(decision.call_id, require_incarnation(decision), decision.live_epoch, reason)

    async def _build_running_state(self, record: CommittedDecision, is_own_event: bool) -> Permit:
        """Describe an open call, with the key and timeout from its dispatch or, failing that, from its ToolCall.

        The deadline counts from now, because only the client that caused the dispatch knows when the tool started.
        """
        decision = record.decision
        dispatch = decision.dispatch
        incarnation = require_incarnation(decision)
        if dispatch is None:  # the call was already open, so use the decision that opened it
            history = await self._cache.fetch_history_or_cached(_has_dispatch)
            dispatch = history[0].decision.dispatch if history else None
        if dispatch is not None:
            key = dispatch.idempotency_key
            timeout_ms = dispatch.timeout_ms
        else:
            # The incarnation, which tells reuses of a call_id apart, is the offset of the call's ToolCall event.
            call = await self._connection.tool_call(record.partition, incarnation)
            key = call.idempotency_key or f"{call.call_id}@{incarnation}"
            timeout_ms = call.timeout_ms
        return Permit(
            call_id=decision.call_id,
            incarnation=incarnation,
            epoch=decision.live_epoch,
            idempotency_key=key,
            timeout_ms=timeout_ms,
            deadline_s=asyncio.get_running_loop().time() + timeout_ms / 1000,
            execution_id=new_id(),
            opened_here=is_own_event and decision.dispatch is not None,
        )

    async def read_error_detail(self) -> str:
        """Return the detail text of the event that aborted the call, or "" if it is missing or unreadable."""
        abort = next(filter(dispatches_undo, await self._cache.fetch_history_or_cached(dispatches_undo)), None)
        return "" if abort is None else parse_event_reason(abort.decision.input.event_id).detail

    async def fetch_decision_metadata(self) -> list[DecisionMetadata]:
        """Return the metadata of all the call's decisions. The list is truncated if some cannot be read."""
        if self._cache.newest is not None and self._cache.newest.decision.call_seq == 1:
            return [to_decision_metadata(self._cache.newest)]  # the usual case: the call has just opened
        history = await self._cache.fetch_history_or_cached(stop_at=lambda _: False)
        return [to_decision_metadata(record) for record in history]


def _has_dispatch(record: CommittedDecision) -> bool:
    return record.decision.dispatch is not None


def _build_no_call_error(decision: Decision, event: Event | None = None) -> Exception:
    """Build the error for a decision without call state: the event was rejected, or the call does not exist."""
    hint = _HINT_BY_REASON.get(decision.reason)
    if hint is None:
        error = NoSuchCallError(
            f"there is no call {decision.call_id!r}: it was never opened, or it has expired (retention_ms)"
        )
        error.add_note("Check the id, and the settings that choose the log. `epochfence audit find` lists its calls")
        return error
    if event is not None and decision.reason is Reason.MALFORMED:
        violation = find_fault(event, decision.input.timestamp_ms, Parameters())
        if violation is not None:
            hint += f": {violation.message}"
    return CallRefusedError(decision.call_id, decision.reason, hint)
