"""Tell a client what state its call is in, from the decisions that the processor writes to the log.

The processor responds to each event with one decision. That has the call's status, but does not repeat earlier details.
If a client repeats a booking that succeeded an hour ago, the new decision says COMMITTED, while the result is in the
old one. `CallHistory.submit` sends an event and waits for its decision, and `resolve_state` then fetches what is
missing:

    Status         Meaning                      Returned as                    May need an earlier decision for
    INFLIGHT       the tool may run             Permit                         the timeout and idempotency key
    CANCELLED      cancelled before it opened   Cancelled
    COMPENSATING   aborted, being undone        Compensating                   the abort reason
    ESCALATED      waiting for an operator      Escalated                      the abort reason
    COMMITTED      has a final outcome          see `_resolve_final_outcome`   the result, or how the undo ended

A decision may carry a *dispatch*, an order to run the tool or its undo. A call's dispatches are numbered by *epoch*,
and `live_epoch` is the newest. An undo dispatch is completed by an event with the outcome OK, the *undo OK*.

A `CommittedDecision` (`committed`) is any decision read from the log: there the word refers to the Kafka transaction.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import count, takewhile
from typing import NamedTuple

from epochfence.clients.connections.interface import Connection, LooksBack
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
from epochfence.errors import ClusterError, EpochfenceError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Logger
from epochfence.protocol.admission import Parameters, find_fault
from epochfence.protocol.conventions.reason_codes import parse_event_reason
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import Action, CommittedBy, EventType, Outcome, Reason, Status, Verdict
from epochfence.stories.call_view import CallView
from epochfence.stories.states import State
from epochfence.system.asyncio_compat import timeout

log = Logger()

_HINT_BY_REASON = {
    Reason.MALFORMED: "a value is out of range or missing",
    Reason.OVERSIZED: "arguments or payload are larger than max_body_bytes: store them elsewhere, and send a reference",
    Reason.EXPIRED: "the event is older than retention_ms, so its call may have expired. Open a new call",
    Reason.MISROUTED: "it is in the wrong partition. Send it with these clients, or use the murmur2 partitioner",
    Reason.UNDECODABLE: "the processor cannot read it. Run `epochfence topics apply`, or start a newer processor",
}
_MAX_CACHED_DECISIONS = 1_000
_SMALL_BODIES_BYTES = 1_000
"""Below this size, stripping a cached decision's bodies is not worth the copy."""
_MAX_SCANNED_DECISIONS = 10_000
_SEARCH_TIMEOUT_S = 5.0


class DecisionMetadata(NamedTuple):
    """The parts of a decision that determine which client starts the tool (see start_rights.py).

    `decision_latency_ms` is the time from the event's append to its decision, by the brokers' clocks.
    """

    event_id: str
    decision_latency_ms: int
    dispatch: Dispatch | None


def to_decision_metadata(committed: CommittedDecision) -> DecisionMetadata:
    event = committed.decision.input
    return DecisionMetadata(event.event_id, committed.timestamp_ms - event.timestamp_ms, committed.decision.dispatch)


class CallHistory:
    """Subscribes to one call's new decisions, fetches older ones on demand, and caches both.

    Use `with`, or call `close`. `with_reason=False` saves a log search: the abort reason is then "unknown" unless it is
    already cached.
    """

    def __init__(self, connection: Connection, call_id: str, *, with_reason: bool = True) -> None:
        self._connection = connection
        self._call_id = call_id
        self._with_reason = with_reason
        self._watch = connection.watch(call_id)
        self._search_timeout_s = _SEARCH_TIMEOUT_S
        self._newest: CommittedDecision | None = None
        self._cache: dict[int, CommittedDecision] = {}
        """By `call_seq`, which numbers this call's decisions from 1. (`seq` numbers those of the whole partition.)"""

    def __enter__(self) -> "CallHistory":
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
        committed = await self._watch.next()
        if committed.decision.status is not None:  # None: there is no such call, or the event was not admitted
            if self._newest is not None and self._newest.decision.incarnation != committed.decision.incarnation:
                # The call has expired, and a new call (another incarnation) has reused its id.
                self._cache.clear()
            self._newest = committed
            self._cache_decision(committed)
        return committed

    def _cache_decision(self, committed: CommittedDecision) -> None:
        """An undo's OK is exempt from the limit, because `_resolve_final_outcome` needs it."""
        if len(self._cache) < _MAX_CACHED_DECISIONS or committed.decision.outcome is Outcome.OK:
            self._cache[committed.decision.call_seq] = _strip_large_bodies(committed)

    async def submit(self, event: Event, timeout_ms: int) -> PermitOrOutcome:
        """Append an event, wait for its decision, and return the call's resulting state.

        Returns `Unknown` if the cluster or the processor does not respond. For other errors, see `resolve_state`.
        """
        # Optional history searches may use at most half of the timeout.
        self._search_timeout_s = min(_SEARCH_TIMEOUT_S, timeout_ms / 1000 / 2)
        try:
            committed = await submit_event(self._connection, self, event, timeout_ms)
            if committed.decision.status is None:
                raise _build_no_call_error(committed.decision, event)
            if committed.decision.status is Status.INFLIGHT and committed.decision.dispatch is not None:
                # The usual case reads nothing more, so it needs no timer.
                return await self._build_permit(committed, is_own_event=True)
            async with timeout(timeout_ms / 1000):
                return await self.resolve_state(committed, is_own_event=True)
        except TimeoutError:
            return Unknown(event.call_id, "the event is decided, but the answer of the call could not be read in time")
        except ClusterError as error:
            return Unknown(event.call_id, str(error))

    async def resolve_state(self, committed: CommittedDecision, *, is_own_event: bool = False) -> PermitOrOutcome:
        """Return the call's state after this decision. `is_own_event`: this client sent the decided event.

        Raises:
        - NoSuchCallError if there is no call
        - CallRefusedError if the event was not admitted
        - CallConflictError if a ToolCall differs from the existing call with its id
        - ClusterError or LogError if the committed result cannot be read
        """
        decision = committed.decision
        if decision.status is None:
            raise _build_no_call_error(decision)
        if is_own_event and decision.event is EventType.TOOL_CALL and decision.reason is Reason.CONFLICT:
            conflict = "already exists with another tool, other arguments or another idempotency key"
            raise CallConflictError(f"call {decision.call_id!r} {conflict}", await self.resolve_state(committed))
        if decision.status is Status.CANCELLED:
            return Cancelled(decision.call_id)
        if decision.status is Status.INFLIGHT:
            return await self._build_permit(committed, is_own_event)
        if decision.status is Status.COMMITTED:
            return await self._resolve_final_outcome(committed)
        reason = await self._find_abort_reason()
        if decision.status is Status.COMPENSATING:
            return Compensating(decision.call_id, _require_incarnation(decision), decision.live_epoch, reason)
        return Escalated(decision.call_id, _require_incarnation(decision), decision.live_epoch, reason)

    async def _build_permit(self, committed: CommittedDecision, is_own_event: bool) -> Permit:
        """Describe an open call, with the key and timeout from its dispatch or, failing that, from its ToolCall.

        The deadline counts from now, because only the client that caused the dispatch knows when the tool started.
        """
        decision = committed.decision
        dispatch = decision.dispatch
        incarnation = _require_incarnation(decision)
        if dispatch is None:
            history = await self._fetch_history_or_cached(_has_dispatch)
            dispatch = history[0].decision.dispatch if history else None
        if dispatch is not None:
            key = dispatch.idempotency_key
            timeout_ms = dispatch.timeout_ms
        else:
            call = await self._connection.tool_call(committed.partition, incarnation)
            key = call.idempotency_key or f"{call.call_id}@{incarnation}"
            timeout_ms = call.timeout_ms
        deadline_s = asyncio.get_running_loop().time() + timeout_ms / 1000
        opened_here = is_own_event and decision.dispatch is not None
        epoch = decision.live_epoch
        return Permit(decision.call_id, incarnation, epoch, key, timeout_ms, deadline_s, new_id(), opened_here)

    async def _resolve_final_outcome(self, committed: CommittedDecision) -> PermitOrOutcome:
        """Return the outcome of a call whose status is COMMITTED.

        An undo dispatch is answered with OK even if the effect was deliberately kept, by an operator (`Kept`) or
        because its late result was used after all (`KeptAnswer`). Only the decision on that OK records this. If it
        cannot be read, raise rather than report an existing effect as undone.
        """
        decision = committed.decision
        call_id = decision.call_id
        incarnation = _require_incarnation(decision)
        epoch = decision.committed_epoch
        assert epoch is not None, "a committed call has a committed epoch"
        if _has_ended_with_undo_ok(decision):
            view = await self._fetch_view_with_undo_ok(committed)
            if view.state is State.KEPT and view.kept_answer_seq is not None:
                result = await self._fetch_kept_result(committed, view.kept_answer_seq)
                return KeptAnswer(call_id, incarnation, epoch, result, seq=decision.commit_seq or 0)
            if view.state is State.KEPT:
                return Kept(call_id, incarnation, decision.live_epoch, await self._find_abort_reason())
        if decision.committed_by is CommittedBy.COMPENSATION:
            return Compensated(call_id, incarnation, epoch, decision.unsettled, await self._find_abort_reason())
        payload = await self._fetch_result_payload(committed)
        if decision.committed_outcome is Outcome.FAILURE:
            return Failed(call_id, incarnation, epoch, payload, decision.unsettled, seq=decision.commit_seq or 0)
        if payload is None:
            raise LogError(f"call {call_id!r}: the decision that commits its success carries no payload")
        return Committed(call_id, incarnation, epoch, payload, decision.unsettled, seq=decision.commit_seq or 0)

    async def _fetch_kept_result(self, committed: CommittedDecision, seq: int) -> bytes:
        """Fetch a late result whose effect was kept. Decision `seq` carries it as its dispatch's `evidence`."""
        decision = (await self._connection.decision(committed.partition, seq)).decision
        if decision.call_id != self._call_id or decision.dispatch is None or decision.dispatch.evidence is None:
            raise LogError(f"call {self._call_id!r} is kept, but decision {seq} does not have its answer")
        return decision.dispatch.evidence

    async def _fetch_view_with_undo_ok(self, committed: CommittedDecision) -> CallView:
        """Return a summary of the call that includes its last OK. Raises ClusterError, LogError or TimeoutError.

        If the OK is not cached, where to find it depends on the call's history:

            timeout, undo, OK                           at `commit_seq`, where the outcome became final
            timeout, undo, OK, late result, undo, OK    somewhere after `commit_seq`
        """
        decision = committed.decision
        view = self._build_view(committed)
        if _includes_undo_ok(view):
            return view
        assert decision.commit_seq is not None, "a committed call has a commit_seq"
        if not _has_dispatch_after_commit(decision):
            ok = await self._connection.decision(committed.partition, decision.commit_seq)
            return self._build_view(committed, ok)
        earlier = await self._fetch_history(partial(_is_undo_ok, decision.live_epoch))
        view = self._build_view(committed)  # from the cache, which the search has just filled
        is_history_complete = len(earlier) >= decision.call_seq - 1
        if _includes_undo_ok(view) or is_history_complete:
            return view
        scanned_ok = await self._scan_for_undo_ok(committed, decision.commit_seq)
        return self._build_view(committed) if scanned_ok is None else self._build_view(committed, scanned_ok)

    async def _scan_for_undo_ok(self, committed: CommittedDecision, commit_seq: int) -> CommittedDecision | None:
        """As a last resort, read the partition's decisions one by one."""
        for seq in range(commit_seq + 1, committed.decision.seq):
            if seq > commit_seq + _MAX_SCANNED_DECISIONS:
                raise ClusterError("the decision that says whether the effect was undone or kept was not found")
            later = await self._connection.decision(committed.partition, seq)
            if later.decision.call_id == self._call_id and _is_undo_ok(committed.decision.live_epoch, later):
                return later
        return None

    def _build_view(self, last: CommittedDecision, *extra: CommittedDecision) -> CallView:
        """Summarize the cached decisions and `extra`, up to and including `last`."""
        by_seq = {committed.decision.seq: committed.decision for committed in (*self._cache.values(), *extra, last)}
        return CallView.from_decisions(
            self._call_id, (by_seq[seq] for seq in sorted(by_seq) if seq <= last.decision.seq)
        )

    async def _fetch_result_payload(self, committed: CommittedDecision) -> bytes | None:
        """Only the committing decision carries the payload. Later ones refer to it by `commit_seq`."""
        decision = committed.decision
        assert decision.commit_seq is not None, "a committed call has a commit_seq"
        if decision.seq == decision.commit_seq:
            return decision.payload
        return (await self._connection.decision(committed.partition, decision.commit_seq)).decision.payload

    async def _find_abort_reason(self) -> str:
        """Return why the first undo was dispatched, or "unknown". An oversized result takes precedence."""
        if self._with_reason:
            history = await self._fetch_history_or_cached(_dispatches_undo)
        else:
            history = self._get_cached_prefix()
        return (
            CallView.from_decisions(self._call_id, (committed.decision for committed in history)).abort_reason
            or "unknown"
        )

    async def read_error_detail(self) -> str:
        """Return the detail text of the event that aborted the call, or "" if it is missing or unreadable."""
        abort = next(filter(_dispatches_undo, await self._fetch_history_or_cached(_dispatches_undo)), None)
        return "" if abort is None else parse_event_reason(abort.decision.input.event_id).detail

    # ---- earlier decisions -------------------------------------------------------------------------------------------

    async def fetch_decision_metadata(self) -> list[DecisionMetadata]:
        """Return the metadata of all the call's decisions. The list is truncated if some cannot be read."""
        if self._newest is not None and self._newest.decision.call_seq == 1:
            return [to_decision_metadata(self._newest)]  # the usual case: the call has just opened
        history = await self._fetch_history_or_cached(stop_at=lambda _: False)
        return [to_decision_metadata(committed) for committed in history]

    async def _fetch_history_or_cached(self, stop_at: Callable[[CommittedDecision], bool]) -> list[CommittedDecision]:
        """Like `_fetch_history`, but fall back to the cache on an error or timeout."""
        try:
            return await self._fetch_history(stop_at, self._search_timeout_s)
        except (EpochfenceError, TimeoutError) as error:
            reason = str(error) or "it took too long"
            log.warning("a call's first decisions cannot be read", call_id=self._call_id, why=reason)
            return self._get_cached_prefix()

    async def _fetch_history(
        self, stop_at: Callable[[CommittedDecision], bool], timeout_s: float | None = None
    ) -> list[CommittedDecision]:
        """Cache and return the call's decisions from the first to the newest, or at least to a match of `stop_at`.

        The list may be shorter if the connection cannot search. Raises TimeoutError, ClusterError or LogError.
        """
        cached = self._get_cached_prefix()
        if self._newest is None or len(cached) >= self._newest.decision.call_seq or any(map(stop_at, cached)):
            return cached
        if not isinstance(self._connection, LooksBack):
            return cached
        async with timeout(timeout_s):
            before = await self._connection.decisions_before(self._newest, stop_at)
        for committed in before:
            self._cache_decision(committed)
        return self._get_cached_prefix()

    def _get_cached_prefix(self) -> list[CommittedDecision]:
        """Return the cached decisions from call_seq 1 up to the first gap."""
        return [self._cache[call_seq] for call_seq in takewhile(self._cache.__contains__, count(1))]


def _strip_large_bodies(committed: CommittedDecision) -> CommittedDecision:
    """Save memory: every dispatch repeats the first one's arguments, and an undo may be retried for days."""
    dispatch = committed.decision.dispatch
    if dispatch is None or committed.decision.call_seq == 1:
        return committed
    if len(dispatch.arguments or b"") + len(dispatch.evidence or b"") < _SMALL_BODIES_BYTES:
        return committed
    decision = replace(committed.decision, dispatch=replace(dispatch, arguments=None, evidence=None))
    return committed._replace(decision=decision)


def _has_ended_with_undo_ok(decision: Decision) -> bool:
    is_undo_pending = decision.unsettled
    has_ended_with_result = decision.committed_by is CommittedBy.RESULT and not _has_dispatch_after_commit(decision)
    return not is_undo_pending and not has_ended_with_result


def _has_dispatch_after_commit(decision: Decision) -> bool:
    return decision.committed_epoch != decision.live_epoch


def _includes_undo_ok(view: CallView) -> bool:
    return view.closed_by is not None


def _has_dispatch(committed: CommittedDecision) -> bool:
    return committed.decision.dispatch is not None


def _dispatches_undo(committed: CommittedDecision) -> bool:
    return committed.decision.dispatch is not None and committed.decision.dispatch.action is Action.COMPENSATE


def _is_undo_ok(epoch: int, committed: CommittedDecision) -> bool:
    decision = committed.decision
    is_accepted_ok = decision.outcome is Outcome.OK and decision.verdict in (Verdict.COMMIT, Verdict.SETTLE)
    return is_accepted_ok and decision.live_epoch == epoch


def _build_no_call_error(decision: Decision, event: Event | None = None) -> Exception:
    """Build the error for a decision without call state: the event was rejected, or the call does not exist."""
    hint = _HINT_BY_REASON.get(decision.reason)
    if hint is None:
        return NoSuchCallError(
            f"there is no call {decision.call_id!r}: it was never opened, or it has expired (retention_ms)"
        )
    if event is not None and decision.reason is Reason.MALFORMED:
        violation = find_fault(event, decision.input.timestamp_ms, Parameters())
        if violation is not None:
            hint += f": {violation.message}"
    return CallRefusedError(decision.call_id, decision.reason, hint)


def _require_incarnation(decision: Decision) -> int:
    assert decision.incarnation is not None, "only a CANCELLED call has none"
    return decision.incarnation
