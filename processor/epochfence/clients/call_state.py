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
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count, takewhile
from typing import NamedTuple

from epochfence.clients.connections.interface import Connection, as_log_reader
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
from epochfence.conventions.endings import Closer, parse_resolution
from epochfence.errors import ClusterError, EpochfenceError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Logger
from epochfence.protocol.admission import Parameters, find_fault
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import (
    RULES_VERSION,
    Action,
    CommittedBy,
    EventType,
    Outcome,
    Reason,
    Status,
    Verdict,
)
from epochfence.stories.call_view import CallView
from epochfence.stories.progress import ends_call
from epochfence.stories.states import State
from epochfence.system.tasks import timeout
from epochfence.wire.event_ids import parse_event_reason

log = Logger()

_MAX_CACHED_DECISIONS = 1_000
_SMALL_BODIES_BYTES = 1_000
"""Below this size, stripping a cached decision's bodies is not worth the copy."""
_SEARCH_TIMEOUT_S = 5.0
_MAX_SCANNED_DECISIONS = 10_000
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
        self._cache = _DecisionCache(connection, call_id, with_reason=with_reason)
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
        self._cache.search_timeout_s = min(_SEARCH_TIMEOUT_S, timeout_ms / 1000 / 2)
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
            return await _fetch_final_outcome(self._connection, self._cache, record)
        reason = await self._cache.find_abort_reason()
        state_class = Compensating if decision.status is Status.COMPENSATING else Escalated
        return state_class(decision.call_id, _require_incarnation(decision), decision.live_epoch, reason)

    async def _build_running_state(self, record: CommittedDecision, is_own_event: bool) -> Permit:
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
        abort = next(filter(_dispatches_undo, await self._cache.fetch_history_or_cached(_dispatches_undo)), None)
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


async def _fetch_final_outcome(
    connection: Connection, cache: "_DecisionCache", record: CommittedDecision
) -> PermitOrOutcome:
    """Work out how a closed call ended. Raises ClusterError, LogError or TimeoutError rather than guess.

    Any later decision points to the one that closed the call (`commit_seq`). The rest has to be fetched:

        how it ended                                  returned as    fetched
        the tool succeeded                            Committed      its result
        the tool failed without an effect             Failed         its result
        aborted, and undone                           Compensated    how the undo ended
        aborted, but an operator kept the effect      Kept           how the undo ended
        aborted, but its late result was kept         KeptAnswer     how the undo ended, and that result

    A closed call has the status COMMITTED whatever its outcome, so a decision's `commit*` fields do not imply success.
    A result that arrives after the call has closed may start another undo. The last undo is what counts.
    """
    decision = record.decision
    call_id = decision.call_id
    incarnation = _require_incarnation(decision)
    epoch = decision.committed_epoch
    assert epoch is not None, "a committed call has a committed epoch"
    closing_seq = decision.commit_seq or 0
    closed_by = decision.committed_by
    has_pending_undo = decision.unsettled
    was_undo_ordered = closed_by is not CommittedBy.RESULT or _has_undo_after_closing(decision)
    if was_undo_ordered and not has_pending_undo:
        view = await _fetch_undo_summary(connection, cache, record)
        if view.state is State.KEPT and view.kept_answer_seq is not None:
            late_result = await _fetch_late_result(connection, record, view.kept_answer_seq)
            return KeptAnswer(call_id, incarnation, epoch, late_result, seq=closing_seq)
        if view.state in (State.KEPT, State.ERROR) or (decision.kept and view.kept_answer_seq is None):
            return Kept(call_id, incarnation, decision.live_epoch, await cache.find_abort_reason())
    if closed_by is CommittedBy.COMPENSATION:
        return Compensated(call_id, incarnation, epoch, has_pending_undo, await cache.find_abort_reason())
    result = await _fetch_result(connection, record)
    if decision.committed_outcome is Outcome.FAILURE:
        return Failed(call_id, incarnation, epoch, result, has_pending_undo, seq=closing_seq)
    if result is None:
        raise LogError(f"call {call_id!r}: the decision that commits its success carries no payload")
    return Committed(call_id, incarnation, epoch, result, has_pending_undo, seq=closing_seq)


async def _fetch_late_result(connection: Connection, record: CommittedDecision, seq: int) -> bytes:
    """Fetch the tool's late result. Decision `seq` ordered its undo, and attached the result."""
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


async def _fetch_undo_summary(connection: Connection, cache: "_DecisionCache", record: CommittedDecision) -> CallView:
    """Summarize the call up to `record`, including the decision that ended its last undo as "undone" or "kept".

    That decision is at `commit_seq`, unless a late result started another undo after the call had closed.
    """
    decision = record.decision
    view = cache.build_view(record)
    if view.closed_by is not None:  # that decision was cached
        return view
    assert decision.commit_seq is not None, "a committed call has a commit_seq"
    if _has_undo_after_closing(decision):
        return await _search_for_undo_end(connection, cache, record, decision.commit_seq)
    return cache.build_view(record, await connection.decision(record.partition, decision.commit_seq))


async def _search_for_undo_end(
    connection: Connection, cache: "_DecisionCache", record: CommittedDecision, commit_seq: int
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


def _has_undo_after_closing(decision: Decision) -> bool:
    return decision.committed_epoch != decision.live_epoch


def _ends_undo(epoch: int, record: CommittedDecision) -> bool:
    decision = record.decision
    reports_undo_done = decision.outcome is Outcome.OK
    is_accepted = decision.verdict in (Verdict.COMMIT, Verdict.SETTLE)  # SETTLE if the call had closed before
    return reports_undo_done and is_accepted and decision.live_epoch == epoch


class _DecisionCache:
    """Caches the decisions about one call, and fetches those from before the subscription on demand.

    Searching the log is slow, so it stops as early as possible. With `with_reason=False`, `find_abort_reason` uses only
    the cache.
    """

    def __init__(self, connection: Connection, call_id: str, *, with_reason: bool) -> None:
        self._connection = connection
        self._call_id = call_id
        self._with_reason = with_reason
        self.search_timeout_s = _SEARCH_TIMEOUT_S
        self.newest: CommittedDecision | None = None
        self._by_call_seq: dict[int, CommittedDecision] = {}
        """`call_seq` numbers this call's decisions from 1, whereas `seq` numbers those of the whole partition."""

    def append(self, record: CommittedDecision) -> None:
        if self.newest is not None and self.newest.decision.incarnation != record.decision.incarnation:
            # The call has expired, and a new call (another incarnation) has reused its id.
            self._by_call_seq.clear()
        self.newest = record
        self._store(record)

    def _store(self, record: CommittedDecision) -> None:
        """A completed undo (outcome OK) is exempt from the limit, because the call's final outcome depends on it."""
        if len(self._by_call_seq) < _MAX_CACHED_DECISIONS or record.decision.outcome is Outcome.OK:
            self._by_call_seq[record.decision.call_seq] = _strip_large_bodies(record)

    def build_view(self, last: CommittedDecision, *extra: CommittedDecision) -> CallView:
        """Summarize the cached decisions and `extra`, up to and including `last`."""
        by_seq = {record.decision.seq: record.decision for record in (*self._by_call_seq.values(), *extra, last)}
        return CallView.of(self._call_id, (by_seq[seq] for seq in sorted(by_seq) if seq <= last.decision.seq))

    async def find_abort_reason(self) -> str:
        if self._with_reason:
            history = await self.fetch_history_or_cached(_dispatches_undo)
        else:
            history = self._get_cached_prefix()
        view = CallView.of(self._call_id, (record.decision for record in history))
        return view.given_up_why or "unknown"

    async def fetch_history_or_cached(self, stop_at: Callable[[CommittedDecision], bool]) -> list[CommittedDecision]:
        try:
            return await self.fetch_history(stop_at, self.search_timeout_s)
        except (EpochfenceError, TimeoutError) as error:
            reason = str(error) or "it took too long"
            log.warning("a call's first decisions cannot be read", call_id=self._call_id, why=reason)
            return self._get_cached_prefix()

    async def fetch_history(
        self, stop_at: Callable[[CommittedDecision], bool], timeout_s: float | None = None
    ) -> list[CommittedDecision]:
        """Cache and return the call's decisions from the first to the newest, or at least to a match of `stop_at`.

        The list may be shorter if the connection cannot search. Raises TimeoutError, ClusterError or LogError.
        """
        cached = self._get_cached_prefix()
        if self.newest is None or len(cached) >= self.newest.decision.call_seq or any(map(stop_at, cached)):
            return cached
        async with timeout(timeout_s):
            before = await as_log_reader(self._connection).decisions_before(self.newest, stop_at)
        for record in before:
            self._store(record)
        return self._get_cached_prefix()

    def _get_cached_prefix(self) -> list[CommittedDecision]:
        """Return the cached decisions from call_seq 1 up to the first gap."""
        return [self._by_call_seq[call_seq] for call_seq in takewhile(self._by_call_seq.__contains__, count(1))]


def _strip_large_bodies(record: CommittedDecision) -> CommittedDecision:
    """Save memory: every dispatch repeats the first one's arguments, and an undo may be retried for days."""
    dispatch = record.decision.dispatch
    if dispatch is None or record.decision.call_seq == 1:
        return record
    if len(dispatch.arguments or b"") + len(dispatch.evidence or b"") < _SMALL_BODIES_BYTES:
        return record
    decision = replace(record.decision, dispatch=replace(dispatch, arguments=None, evidence=None))
    return record._replace(decision=decision)


def _dispatches_undo(record: CommittedDecision) -> bool:
    return record.decision.dispatch is not None and record.decision.dispatch.action is Action.COMPENSATE


async def find_last_transition(connection: Connection, later: CommittedDecision) -> Decision | None:
    """Return the last decision before `later` that closed its committed call or started a new epoch.

    Only that decision records who closed the call, and whether its effect was undone or kept.

    Returns None if that decision cannot be found any more. Raises ClusterError if a retry may succeed.
    """
    state = later.decision
    assert state.commit_seq is not None, "the call is committed"
    if state.live_epoch == state.committed_epoch:
        with suppress(LogError):
            return (await connection.decision(later.partition, state.commit_seq)).decision
        return None
    # The undo of a late effect, or an operator, started another epoch after the commit. Only a search can find it. On a
    # busy log the search times out every time, so its errors are not worth a retry.
    with suppress(EpochfenceError):
        earlier = await as_log_reader(connection).decisions_before(later, lambda _: False)  # never stop early
        for committed in reversed(earlier):
            decision = committed.decision
            if decision.dispatch is not None or decision.starts_epoch_by_hand or ends_call(decision):
                return decision
    return None


async def may_be_kept_by_operator(connection: Connection, later: CommittedDecision) -> bool:
    """Return True if an operator kept the call's effect before `later`, or if that cannot be determined."""
    if later.decision.commit_seq is None:
        return False
    transition = await find_last_transition(connection, later)
    if transition is None:
        return True
    if transition.event is not EventType.COMPENSATION:
        return False
    closing = parse_resolution(transition)
    return closing.is_effect_kept and closing.closed_by is Closer.PERSON
