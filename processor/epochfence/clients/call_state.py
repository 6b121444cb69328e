"""Derive a call's state, as one of the types in `outcomes`, from the processor's decisions about it.

A planner keeps one `CallHistory` per call in progress. The newest decision usually suffices. Details that only an
earlier decision carries, such as the committed payload or the abort reason, are fetched on demand.

- `seq` numbers the decisions of a partition. `call_seq` numbers those of one call, from 1.
- An *incarnation* distinguishes calls that reuse a call_id after it has expired.
- A compensation with outcome OK closes an aborted call: its effect was either undone or deliberately *kept*.
- The *right to start* determines which of several planners runs the tool. See `protocol.conventions.right_to_start`.
"""

import asyncio
import os
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import count, takewhile
from types import TracebackType
from typing import NamedTuple

from epochfence.call_view import CallView, State
from epochfence.clients.connections.interface import Connection, LooksBack
from epochfence.clients.outcomes import (
    Answer,
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    KeptAnswer,
    Permit,
    Unknown,
)
from epochfence.clients.round_trip import CallConflictError, CallRefusedError, NoSuchCallError, ask, new_id
from epochfence.errors import ClusterError, EpochfenceError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Log
from epochfence.protocol.admission import Parameters, fault
from epochfence.protocol.conventions.finishing import FINISH_DETAIL
from epochfence.protocol.conventions.remarks import remark_of
from epochfence.protocol.conventions.right_to_start import ASKING_WHY, opening_why
from epochfence.protocol.conventions.right_to_start import HOLD_MAX_MS as HOLD_MAX_MS
from epochfence.protocol.conventions.right_to_start import holder as holder
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import Action, CommittedBy, EventType, Outcome, Reason, Status, Verdict
from epochfence.system.asyncio_compat import timeout
from epochfence.system.bounded_dict import BoundedDict

log = Log()

_WHAT_TO_DO = {
    Reason.MALFORMED: "a value is out of range or missing",
    Reason.OVERSIZED: "arguments or payload are larger than max_body_bytes: store them elsewhere, and send their place",
    Reason.EXPIRED: "the event is older than retention_ms, so its call may be forgotten. Open a new call",
    Reason.MISROUTED: "it is in the wrong partition. Send it with these clients, or use the murmur2 partitioner",
    Reason.UNDECODABLE: "the processor cannot read it. Run `epochfence topics apply`, or start a newer processor",
}
_DECISIONS_MAX = 1_000
_SMALL_BODIES_BYTES = 1_000
"""Below this size, stripping a cached decision's bodies is not worth the copy."""
_LOOKUPS_MAX = 10_000
_LOOK_BACK_S = 5.0


class DecisionFacts(NamedTuple):
    """The parts of a decision that determine the right to start a tool.

    `waited_ms` is the time from the event's append to its decision, by the brokers' clocks.
    """

    event_id: str
    waited_ms: int
    released: Dispatch | None


def facts_of(committed: CommittedDecision) -> DecisionFacts:
    event = committed.decision.input
    return DecisionFacts(event.event_id, committed.timestamp_ms - event.timestamp_ms, committed.decision.dispatch)


class CallHistory:
    """A `Watch` (a subscription to one call's decisions) that caches what it reads. Use `with`, or call `close`.

    `with_reason=False` saves a log search: the abort reason is then "unknown" unless it is already cached.
    """

    def __init__(self, connection: Connection, call_id: str, *, with_reason: bool = True) -> None:
        self._connection = connection
        self._call_id = call_id
        self._with_reason = with_reason
        self._watch = connection.watch(call_id)
        self._look_back_s = _LOOK_BACK_S
        self._newest: CommittedDecision | None = None
        self._known: dict[int, CommittedDecision] = {}
        """call_seq -> decision, for the newest incarnation only."""

    def __enter__(self) -> "CallHistory":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Stop watching the call."""
        self._watch.__exit__(None, None, None)

    @property
    def would_wait(self) -> bool:
        """Whether `next` is known to block, because no decision or error is ready."""
        return getattr(self._watch, "would_wait", False)

    async def next(self) -> CommittedDecision:
        """Wait for the next decision about the call."""
        committed = await self._watch.next()
        if committed.decision.status is not None:
            if self._newest is not None and self._newest.decision.incarnation != committed.decision.incarnation:
                self._known.clear()
            self._newest = committed
            self._remember(committed)
        return committed

    def _remember(self, committed: CommittedDecision) -> None:
        """Cache a decision. An OK is exempt from the size limit, because it records how the call was closed."""
        if len(self._known) < _DECISIONS_MAX or committed.decision.outcome is Outcome.OK:
            self._known[committed.decision.call_seq] = _without_repeated_bodies(committed)

    async def ask(self, event: Event, timeout_ms: int) -> Answer:
        """Append an event, wait for its decision, and return the call's resulting state.

        Returns `Unknown` if the cluster or the processor does not respond. For other errors, see `resolve_state`.
        """
        # Optional history searches may use at most half of the timeout.
        self._look_back_s = min(_LOOK_BACK_S, timeout_ms / 2_000)
        try:
            committed = await ask(self._connection, self, event, timeout_ms)
            if committed.decision.status is None:
                raise _about_no_call(committed.decision, event)
            if committed.decision.status is Status.INFLIGHT and committed.decision.dispatch is not None:
                # The usual case reads nothing more, so it needs no timer.
                return await self._permit(committed, ours=True)
            async with timeout(timeout_ms / 1000):
                return await self.standing(committed, ours=True)
        except TimeoutError:
            return Unknown(event.call_id, "the event is decided, but the answer of the call could not be read in time")
        except ClusterError as error:
            return Unknown(event.call_id, str(error))

    async def standing(self, committed: CommittedDecision, *, ours: bool = False) -> Answer:
        """Return the call's state after this decision. `is_own_event`: this client sent the decided event.

        Raises:
        - NoSuchCallError if there is no call
        - CallRefusedError if the event was not admitted
        - CallConflictError if a ToolCall differs from the existing call with its id
        - ClusterError or LogError if the committed result cannot be read
        """
        decision = committed.decision
        if decision.status is None:
            raise _about_no_call(decision)
        if ours and decision.event is EventType.TOOL_CALL and decision.reason is Reason.CONFLICT:
            conflict = "already exists with another tool, other arguments or another idempotency key"
            raise CallConflictError(f"call {decision.call_id!r} {conflict}", await self.standing(committed))
        if decision.status is Status.CANCELLED:
            return Cancelled(decision.call_id)
        if decision.status is Status.INFLIGHT:
            return await self._permit(committed, ours)
        if decision.status is Status.COMMITTED:
            return await self._committed(committed)
        reason = await self._why_given_up()
        if decision.status is Status.COMPENSATING:
            return Compensating(decision.call_id, _incarnation(decision), decision.live_epoch, reason)
        return Escalated(decision.call_id, _incarnation(decision), decision.live_epoch, reason)

    async def _permit(self, committed: CommittedDecision, ours: bool) -> Permit:
        """Build the permit for the live epoch.

        The deadline counts from now, because only the planner that opened the epoch knows when it started.
        """
        decision = committed.decision
        dispatch = committed.decision.dispatch
        incarnation = _incarnation(decision)
        if dispatch is None:
            dispatch = next((first.decision.dispatch for first in await self._first_decisions(_has_dispatch)), None)
        if dispatch is not None:
            key = dispatch.idempotency_key
            timeout_ms = dispatch.timeout_ms
        else:
            call = await self._connection.tool_call(committed.partition, incarnation)
            key = call.idempotency_key or f"{call.call_id}@{incarnation}"
            timeout_ms = call.timeout_ms
        deadline_s = asyncio.get_running_loop().time() + timeout_ms / 1000
        opened_here = ours and committed.decision.dispatch is not None
        return Permit(
            decision.call_id, incarnation, decision.live_epoch, key, timeout_ms, deadline_s, new_id(), opened_here
        )

    async def _committed(self, committed: CommittedDecision) -> Answer:
        """Return the outcome of a committed call, fetching earlier decisions if needed."""
        decision = committed.decision
        call_id = decision.call_id
        incarnation = _incarnation(decision)
        epoch = decision.committed_epoch
        assert epoch is not None, "a committed call has a committed epoch"
        closed = await self._closed_view(committed)
        if closed is not None and closed.state is State.KEPT and closed.kept_answer_seq is not None:
            answer = await self._kept_answer(committed, closed.kept_answer_seq)
            return KeptAnswer(call_id, incarnation, epoch, answer, seq=decision.commit_seq or 0)
        if closed is not None and closed.state is State.KEPT:
            return Kept(call_id, incarnation, decision.live_epoch, await self._why_given_up())
        if decision.committed_by is CommittedBy.COMPENSATION:
            return Compensated(call_id, incarnation, epoch, decision.unsettled, await self._why_given_up())
        payload = await self._committed_payload(committed)
        if decision.committed_outcome is Outcome.FAILURE:
            return Failed(call_id, incarnation, epoch, payload, decision.unsettled, seq=decision.commit_seq or 0)
        if payload is None:
            raise LogError(f"call {call_id!r}: the decision that commits its success carries no payload")
        return Committed(call_id, incarnation, epoch, payload, decision.unsettled, seq=decision.commit_seq or 0)

    async def _kept_answer(self, committed: CommittedDecision, seq: int) -> bytes:
        """Fetch a late result whose effect was kept. Decision `seq` carries it as its dispatch's `evidence`."""
        late = (await self._connection.decision(committed.partition, seq)).decision
        if late.call_id != self._call_id or late.dispatch is None or late.dispatch.evidence is None:
            raise LogError(f"call {self._call_id!r} is kept, but decision {seq} does not have its answer")
        return late.dispatch.evidence

    async def _closed_view(self, committed: CommittedDecision) -> CallView | None:
        """Return a view that includes the OK that closed the live epoch, or None if there cannot be one.

        Only that OK records whether the effect was undone or kept. If it cannot be read, the state is unknown, and
        ClusterError, LogError or TimeoutError is raised.
        """
        decision = committed.decision
        is_own_answer = decision.committed_by is CommittedBy.RESULT and decision.committed_epoch == decision.live_epoch
        if decision.unsettled or is_own_answer:
            return None
        view = self._view_up_to(committed)
        if view.closed_by is not None:
            return view
        assert decision.commit_seq is not None, "a committed call has a commit_seq"
        if decision.committed_epoch == decision.live_epoch:
            committing = await self._connection.decision(committed.partition, decision.commit_seq)
            return self._view_up_to(committed, committing)
        # A late effect started another epoch after the commit, so the OK is not at `commit_seq`.
        earlier = await self._search_back(partial(_closes_epoch, decision.live_epoch))
        view = self._view_up_to(committed)
        if view.closed_by is not None or len(earlier) >= decision.call_seq - 1:
            return view
        return self._view_up_to(committed, await self._look_up_closing(committed, decision.commit_seq))

    async def _look_up_closing(self, committed: CommittedDecision, commit_seq: int) -> CommittedDecision:
        """Return the decision that closed the live epoch after the commit, or `committed` if there is none.

        This linear scan is the fallback when the connection cannot search, or its search was incomplete.
        """
        for seq in range(commit_seq + 1, committed.decision.seq):
            if seq > commit_seq + _LOOKUPS_MAX:
                raise ClusterError("the decision that says whether the effect was undone or kept was not found")
            later = await self._connection.decision(committed.partition, seq)
            if later.decision.call_id == self._call_id and _closes_epoch(committed.decision.live_epoch, later):
                return later
        return committed

    def _view_up_to(self, last: CommittedDecision, *more: CommittedDecision) -> CallView:
        """Fold the cached decisions and `extra`, up to and including `last`."""
        by_seq = {committed.decision.seq: committed.decision for committed in (*self._known.values(), *more, last)}
        return CallView.of(self._call_id, (by_seq[seq] for seq in sorted(by_seq) if seq <= last.decision.seq))

    async def _committed_payload(self, committed: CommittedDecision) -> bytes | None:
        """Only the committing decision carries the payload. Later ones refer to it by `commit_seq`."""
        decision = committed.decision
        assert decision.commit_seq is not None, "a committed call has a commit_seq"
        if decision.seq == decision.commit_seq:
            return decision.payload
        return (await self._connection.decision(committed.partition, decision.commit_seq)).decision.payload

    async def _why_given_up(self) -> str:
        """Return why the first undo was dispatched, or "unknown". An oversized result takes precedence."""
        if self._with_reason:
            first = await self._first_decisions(_gives_up)
        else:
            first = self._known_from_first()
        return CallView.of(self._call_id, (committed.decision for committed in first)).given_up_why or "unknown"

    async def read_error_detail(self) -> str:
        """Return the detail text of the event that aborted the call, or "" if it is missing or unreadable."""
        first = next(filter(_gives_up, await self._first_decisions(_gives_up)), None)
        return "" if first is None else remark_of(first.decision.input.event_id).detail

    # ---- earlier decisions -------------------------------------------------------------------------------------------

    async def from_first_decision(self) -> list[DecisionFacts]:
        """Return the metadata of all the call's decisions. The list is truncated if some cannot be read."""
        if self._newest is not None and self._newest.decision.call_seq == 1:
            return [facts_of(self._newest)]  # the usual case: the call has just opened
        return [facts_of(committed) for committed in await self._first_decisions(lambda _: False)]

    async def _first_decisions(self, enough: Callable[[CommittedDecision], bool]) -> list[CommittedDecision]:
        """Like `_fetch_history`, but fall back to the cache on an error or timeout."""
        try:
            return await self._search_back(enough, self._look_back_s)
        except (EpochfenceError, TimeoutError) as error:
            why = str(error) or "it took too long"
            log.warning("a call's first decisions cannot be read", call_id=self._call_id, why=why)
            return self._known_from_first()

    async def _search_back(
        self, enough: Callable[[CommittedDecision], bool], within_s: float | None = None
    ) -> list[CommittedDecision]:
        """Return the call's decisions from the first to the newest, or at least to one that matches `stop_at`.

        The list may be shorter if the connection cannot search. Raises TimeoutError, ClusterError or LogError.
        """
        known = self._known_from_first()
        if self._newest is None or len(known) >= self._newest.decision.call_seq or any(map(enough, known)):
            return known
        if not isinstance(self._connection, LooksBack):
            return known
        async with timeout(within_s):
            before = await self._connection.decisions_before(self._newest, enough)
        for committed in before:
            self._remember(committed)
        return self._known_from_first()

    def _known_from_first(self) -> list[CommittedDecision]:
        """Return the cached decisions from call_seq 1 up to the first gap."""
        return [self._known[number] for number in takewhile(self._known.__contains__, count(1))]


def _without_repeated_bodies(committed: CommittedDecision) -> CommittedDecision:
    """Drop large arguments and evidence from any decision but the call's first, to save memory.

    Every dispatch repeats the arguments, and an undo may be retried for days.
    """
    dispatch = committed.decision.dispatch
    if dispatch is None or committed.decision.call_seq == 1:
        return committed
    if len(dispatch.arguments or b"") + len(dispatch.evidence or b"") < _SMALL_BODIES_BYTES:
        return committed
    decision = replace(committed.decision, dispatch=replace(dispatch, arguments=None, evidence=None))
    return committed._replace(decision=decision)


def _has_dispatch(committed: CommittedDecision) -> bool:
    return committed.decision.dispatch is not None


def _gives_up(committed: CommittedDecision) -> bool:
    return committed.decision.dispatch is not None and committed.decision.dispatch.action is Action.COMPENSATE


def _closes_epoch(epoch: int, committed: CommittedDecision) -> bool:
    """Whether a decision accepts an OK under this epoch."""
    decision = committed.decision
    is_accepted_ok = decision.outcome is Outcome.OK and decision.verdict in (Verdict.COMMIT, Verdict.SETTLE)
    return is_accepted_ok and decision.live_epoch == epoch


def _about_no_call(decision: Decision, event: Event | None = None) -> Exception:
    """Build the error for a decision without call state: the event was rejected, or the call does not exist."""
    what_to_do = _WHAT_TO_DO.get(decision.reason)
    if what_to_do is None:
        return NoSuchCallError(f"there is no call {decision.call_id!r}: it was never opened, or it is forgotten")
    if event is not None and decision.reason is Reason.MALFORMED:
        wrong = fault(event, decision.input.timestamp_ms, Parameters())
        if wrong is not None:
            what_to_do += f": {wrong.why}"
    return CallRefusedError(decision.call_id, decision.reason, what_to_do)


def _incarnation(decision: Decision) -> int:
    assert decision.incarnation is not None, "only a CANCELLED call has none"
    return decision.incarnation


# ---- the right to start a tool ----------------------------------------------------------------------------------
# `epochfence.protocol.conventions.right_to_start` has the rule.

_LEFT_MAX = 100_000


def opening_id(answer_timeout_ms: int, *, finishes: bool = False) -> str:
    """Return an event_id for a ToolCall whose sender runs the tool itself.

    The id encodes how long the sender waits for the decision. With `finishes`, it also marks the call for forward
    recovery: if its outcome is in doubt, it is completed instead of undone.
    """
    why = opening_why(answer_timeout_ms)
    if finishes:
        why += f"\n{FINISH_DETAIL}"
    return new_id(why)


def asking_id() -> str:
    """Return an event_id for a state query that also claims the right to start."""
    return new_id(ASKING_WHY)


class AbandonedRights:
    """Ids of this process's events that may hold the right to start, but whose callers have stopped waiting.

    The next caller to request the same call, over any connection, inherits the right. Thread-safe.
    """

    def __init__(self) -> None:
        self._event_ids: BoundedDict[str, None] = BoundedDict(_LEFT_MAX)

    def leave(self, event_ids: Iterable[str]) -> None:
        """Add events. Beyond the size limit the oldest are evicted, and their calls simply time out."""
        for event_id in event_ids:
            self._event_ids[event_id] = None

    def has(self, event_id: str) -> bool:
        return event_id in self._event_ids

    def take(self, event_id: str) -> bool:
        """Take over an abandoned event's right. Returns True to at most one caller."""
        # `pop` is atomic. Stored values are None, and `self` is the sentinel for a missing key.
        return self._event_ids.pop(event_id, self) is None

    def clear(self) -> None:
        """Drop all events. Called after a fork, because they belong to the parent process."""
        self._event_ids.clear()


ABANDONED = AbandonedRights()
os.register_at_fork(after_in_child=ABANDONED.clear)
