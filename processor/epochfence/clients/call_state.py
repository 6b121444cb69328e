"""Tell a client what state its call is in, from the decisions that the processor writes to the log.

The processor responds to each event with one decision. That has the call's status, but does not repeat earlier details.
If a client repeats a booking that succeeded an hour ago, the result is only in the old decision.
`CallSubscription.submit` sends an event and waits for its decision, and `resolve_state` then fetches what is missing:

    Status         Meaning                      Returned as                 May need an earlier decision for
    INFLIGHT       the tool may run             Permit                      the timeout and idempotency key
    CANCELLED      cancelled before it opened   Cancelled
    COMPENSATING   aborted, being undone        Compensating                the abort reason
    ESCALATED      waiting for an operator      Escalated                   the abort reason
    COMMITTED      has a final outcome          see `_fetch_final_outcome`  the result, or how the undo ended

A decision may carry a *dispatch*, an order to run the tool or its undo. A call's dispatches are numbered by *epoch*.
`live_epoch` is the newest, and `committed_epoch` is the one in which the call first finished.

`Status.COMMITTED` and the `committed_*` fields mean finished, successfully or not. Only the outcome `Committed` means
success. `CommittedDecision` uses the word in Kafka's sense: it is any decision read from the log.
A `seq` is a decision's position in its partition. `commit_seq` is that of the decision that finished the call.
"""

import asyncio
from functools import partial
from typing import NamedTuple

from epochfence.clients.connections.interface import Connection
from epochfence.clients.decision_cache import SEARCH_TIMEOUT_S, DecisionCache, dispatches_undo
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    KeptAnswer,
    Permit,
    PermitOrOutcome,
    Unknown,
)
from epochfence.clients.round_trip import CallConflictError, CallRefusedError, NoSuchCallError, new_id, submit_event
from epochfence.errors import ClusterError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.admission import Parameters, find_fault
from epochfence.protocol.conventions.reason_codes import parse_event_reason
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import CommittedBy, EventType, Outcome, Reason, Status, Verdict
from epochfence.stories.call_view import CallView
from epochfence.stories.states import State
from epochfence.system.asyncio_compat import timeout

_MAX_SCANNED_DECISIONS = 10_000
_HINT_BY_REASON = {
    Reason.MALFORMED: "a value is out of range or missing",
    Reason.OVERSIZED: "arguments or payload are larger than max_body_bytes: store them elsewhere, and send a reference",
    Reason.EXPIRED: "the event is older than retention_ms, so its call may have expired. Open a new call",
    Reason.MISROUTED: "it is in the wrong partition. Send it with these clients, or use the murmur2 partitioner",
    Reason.UNDECODABLE: "the processor cannot read it. Run `epochfence topics apply`, or start a newer processor",
}


class DecisionMetadata(NamedTuple):
    """The parts of a decision that determine which client starts the tool, if several opened the same call.

    `decision_latency_ms` is the time from the event's append to its decision, by the brokers' clocks.
    """

    event_id: str
    decision_latency_ms: int
    dispatch: Dispatch | None


def to_decision_metadata(record: CommittedDecision) -> DecisionMetadata:
    event = record.decision.input
    return DecisionMetadata(event.event_id, record.timestamp_ms - event.timestamp_ms, record.decision.dispatch)


class CallSubscription:
    """Subscribes to one call's new decisions, fetches older ones on demand, and caches both.

    Use `with`, or call `close`. `with_reason=False` saves a log search: the abort reason is then "unknown" unless it is
    already cached.
    """

    def __init__(self, connection: Connection, call_id: str, *, with_reason: bool = True) -> None:
        self._connection = connection
        self._watch = connection.watch(call_id)
        self._cache = DecisionCache(connection, call_id, with_reason=with_reason)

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

        Returns `Unknown` if the cluster or the processor does not respond. For other errors, see `resolve_state`.
        """
        # Optional history searches may use at most half of the timeout.
        self._cache.search_timeout_s = min(SEARCH_TIMEOUT_S, timeout_ms / 1000 / 2)
        try:
            record = await submit_event(self._connection, self, event, timeout_ms)
            if record.decision.status is None:
                raise _build_no_call_error(record.decision, event)
            if record.decision.status is Status.INFLIGHT and record.decision.dispatch is not None:
                # The usual case reads nothing more, so it needs no timer.
                return await self._build_permit(record, is_own_event=True)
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
            return await self._build_permit(record, is_own_event)
        if decision.status is Status.COMMITTED:
            return await _fetch_final_outcome(self._connection, self._cache, record)
        reason = await self._cache.find_abort_reason()
        if decision.status is Status.COMPENSATING:
            return Compensating(decision.call_id, _require_incarnation(decision), decision.live_epoch, reason)
        return Escalated(decision.call_id, _require_incarnation(decision), decision.live_epoch, reason)

    async def _build_permit(self, record: CommittedDecision, is_own_event: bool) -> Permit:
        """Describe an open call, with the key and timeout from its dispatch or, failing that, from its ToolCall.

        The deadline counts from now, because only the client that caused the dispatch knows when the tool started.
        """
        decision = record.decision
        dispatch = decision.dispatch
        incarnation = _require_incarnation(decision)
        if dispatch is None:  # the call was already open, so use the decision that opened it
            history = await self._cache.fetch_history_or_cached(_has_dispatch)
            dispatch = history[0].decision.dispatch if history else None
        if dispatch is not None:
            key = dispatch.idempotency_key
            timeout_ms = dispatch.timeout_ms
        else:
            call = await self._connection.tool_call(record.partition, incarnation)
            key = call.idempotency_key or f"{call.call_id}@{incarnation}"
            timeout_ms = call.timeout_ms
        deadline_s = asyncio.get_running_loop().time() + timeout_ms / 1000
        opened_here = is_own_event and decision.dispatch is not None
        epoch = decision.live_epoch
        return Permit(decision.call_id, incarnation, epoch, key, timeout_ms, deadline_s, new_id(), opened_here)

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


async def _fetch_final_outcome(
    connection: Connection, cache: DecisionCache, record: CommittedDecision
) -> PermitOrOutcome:
    """Build the outcome of a finished call from any later decision about it.

        Committed      the tool succeeded
        Failed         the tool failed without an effect
        Compensated    the call was aborted, and its effect was undone
        Kept           the call was aborted, but an operator accepted its effect
        KeptAnswer     the call was aborted, but the tool's late result was used after all

    A later decision neither tells the last three apart nor has the tool's result (`payload`), so both are fetched.
    `unsettled` means that a late result arrived after the call finished, and its undo is still pending.

    Raises ClusterError, LogError or TimeoutError rather than guess that an effect was undone.
    """
    decision = record.decision
    call_id = decision.call_id
    incarnation = _require_incarnation(decision)
    epoch = decision.committed_epoch
    assert epoch is not None, "a committed call has a committed epoch"
    if _has_undo_ended(decision):
        view = await _fetch_undo_summary(connection, cache, record)
        if view.state is State.KEPT and view.kept_answer_seq is not None:
            late_result = await _fetch_late_result(connection, record, view.kept_answer_seq)
            return KeptAnswer(call_id, incarnation, epoch, late_result, seq=decision.commit_seq or 0)
        if view.state is State.KEPT:
            return Kept(call_id, incarnation, decision.live_epoch, await cache.find_abort_reason())
    if decision.committed_by is CommittedBy.COMPENSATION:
        return Compensated(call_id, incarnation, epoch, decision.unsettled, await cache.find_abort_reason())
    result = await _fetch_result(connection, record)
    if decision.committed_outcome is Outcome.FAILURE:
        return Failed(call_id, incarnation, epoch, result, decision.unsettled, seq=decision.commit_seq or 0)
    if result is None:
        raise LogError(f"call {call_id!r}: the decision that commits its success carries no payload")
    return Committed(call_id, incarnation, epoch, result, decision.unsettled, seq=decision.commit_seq or 0)


async def _fetch_late_result(connection: Connection, record: CommittedDecision, seq: int) -> bytes:
    """Fetch the tool's late result. Decision `seq` ordered its undo, and attached the result as `evidence`."""
    decision = (await connection.decision(record.partition, seq)).decision
    if decision.call_id != record.decision.call_id or decision.dispatch is None or decision.dispatch.evidence is None:
        raise LogError(f"call {record.decision.call_id!r} is kept, but decision {seq} does not have its answer")
    return decision.dispatch.evidence


async def _fetch_result(connection: Connection, record: CommittedDecision) -> bytes | None:
    decision = record.decision
    assert decision.commit_seq is not None, "a committed call has a commit_seq"
    if decision.seq == decision.commit_seq:
        return decision.payload
    return (await connection.decision(record.partition, decision.commit_seq)).decision.payload


def _require_incarnation(decision: Decision) -> int:
    """Return the number that distinguishes calls which reuse a call_id."""
    assert decision.incarnation is not None, "only a CANCELLED call has none"
    return decision.incarnation


def _has_undo_ended(decision: Decision) -> bool:
    was_aborted = decision.committed_by is not CommittedBy.RESULT
    return not decision.unsettled and (was_aborted or _has_later_undo(decision))


async def _fetch_undo_summary(connection: Connection, cache: DecisionCache, record: CommittedDecision) -> CallView:
    """Summarize the call up to `record`, including the decision that ended its last undo as "undone" or "kept".

    That decision is at `commit_seq`, unless a late result started another undo after the call had finished.
    """
    decision = record.decision
    view = cache.build_view(record)
    if view.closed_by is not None:  # that decision was cached
        return view
    assert decision.commit_seq is not None, "a committed call has a commit_seq"
    if _has_later_undo(decision):
        return await _search_for_undo_end(connection, cache, record, decision.commit_seq)
    return cache.build_view(record, await connection.decision(record.partition, decision.commit_seq))


async def _search_for_undo_end(
    connection: Connection, cache: DecisionCache, record: CommittedDecision, commit_seq: int
) -> CallView:
    decision = record.decision
    ends_last_undo = partial(_ends_undo, decision.live_epoch)
    earlier = await cache.fetch_history(stop_at=ends_last_undo)
    view = cache.build_view(record)
    is_history_complete = len(earlier) >= decision.call_seq - 1  # `call_seq` numbers this call's decisions from 1
    if view.closed_by is not None or is_history_complete:
        return view
    # The connection could not supply the call's history, so read the partition's decisions one by one.
    for seq in range(commit_seq + 1, decision.seq):
        if seq > commit_seq + _MAX_SCANNED_DECISIONS:
            raise ClusterError("the decision that says whether the effect was undone or kept was not found")
        candidate = await connection.decision(record.partition, seq)
        if candidate.decision.call_id == decision.call_id and ends_last_undo(candidate):
            return cache.build_view(record, candidate)
    return cache.build_view(record)


def _has_later_undo(decision: Decision) -> bool:
    return decision.committed_epoch != decision.live_epoch


def _ends_undo(epoch: int, record: CommittedDecision) -> bool:
    decision = record.decision
    is_accepted_ok = decision.outcome is Outcome.OK and decision.verdict in (Verdict.COMMIT, Verdict.SETTLE)
    return is_accepted_ok and decision.live_epoch == epoch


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
