"""The state of a call, from the committed decisions about it.

A client watches the decisions. If they do not say enough, it also reads earlier ones.
"""

import asyncio
import os
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import count, takewhile
from types import TracebackType
from typing import NamedTuple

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
    Permit,
    Unknown,
)
from epochfence.clients.round_trip import CallConflictError, CallRefusedError, NoSuchCallError, ask, new_id
from epochfence.errors import ClusterError, EpochfenceError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Log
from epochfence.protocol.admission import Parameters, fault
from epochfence.protocol.conventions.finishing import FINISH_DETAIL
from epochfence.protocol.conventions.remarks import Why, plain_why
from epochfence.protocol.conventions.right_to_start import ASKING_WHY, opening_why
from epochfence.protocol.conventions.right_to_start import HOLD_MAX_MS as HOLD_MAX_MS
from epochfence.protocol.conventions.right_to_start import holder as holder
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import Action, Cause, CommittedBy, EventType, Outcome, Reason, Status
from epochfence.stories import State, state_after
from epochfence.system.asyncio_compat import timeout

log = Log()

_WHAT_TO_DO = {
    Reason.MALFORMED: "a value is out of range or missing",
    Reason.OVERSIZED: "arguments or payload are larger than max_body_bytes: store them elsewhere, and send their place",
    Reason.EXPIRED: "the event is older than retention_ms, so its call may be forgotten. Open a new call",
    Reason.MISROUTED: "it is in the wrong partition. Send it with these clients, or use the murmur2 partitioner",
    Reason.UNDECODABLE: "the processor cannot read it. Run `epochfence topics apply`, or start a newer processor",
}
_WHY = {
    Cause.DEADLINE: "deadline",
    Cause.WATCHDOG: "deadline: the watchdog asked",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}
_FACTS_MAX = 1_000
_LOOK_BACK_S = 5.0


class DecisionFacts(NamedTuple):
    """The facts that one decision tells about its call.

    `waited_ms`: the time from the event's append to the decision, by the brokers' clocks. `released`: the dispatch
    without its bodies. `why`: the reason why the call was given up, or empty. `closes`: the live epoch and the
    state, if the decision accepts an OK that leaves the call undone or kept.
    """

    event_id: str
    waited_ms: int
    released: Dispatch | None
    why: str
    closes: tuple[int, State] | None = None


def _facts(found: CommittedDecision) -> DecisionFacts:
    decision, dispatch = found.decision, found.decision.dispatch
    waited_ms = found.timestamp_ms - decision.input.timestamp_ms
    if dispatch is not None and (dispatch.arguments is not None or dispatch.evidence is not None):
        dispatch = replace(dispatch, arguments=None, evidence=None)
    state = state_after(decision) if decision.event is EventType.COMPENSATION else None
    closes = (decision.live_epoch, state) if state is not None and not state.is_open else None
    return DecisionFacts(decision.input.event_id, waited_ms, dispatch, _why(decision), closes)


def _why(decision: Decision) -> str:
    """The reason, in a few words, if this decision gives up the call. Otherwise it is empty."""
    if decision.event is EventType.RESULT and decision.reason is Reason.OVERSIZED:
        return Why.SIZE.value
    if decision.dispatch is None or decision.dispatch.action is not Action.COMPENSATE:
        return ""
    if decision.cause is not None:
        return _WHY.get(decision.cause, "unknown")
    return plain_why(decision.input.event_id) or "unknown"


class CallHistory:
    """The decisions about one call since this object was made. It is a `Watch`: use `with`, or call `close`.

    Without `with_reason`, a state has the reason "unknown" unless this object has seen it. That saves a search.
    """

    def __init__(self, connection: Connection, call_id: str, *, with_reason: bool = True) -> None:
        self._connection, self._call_id, self._with_reason = connection, call_id, with_reason
        self._watch = connection.watch(call_id)
        self._look_back_s = _LOOK_BACK_S
        self._newest: CommittedDecision | None = None
        self._facts: dict[int, DecisionFacts] = {}
        """call_seq -> facts of the decision. Only for the newest incarnation."""

    def __enter__(self) -> "CallHistory":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Stop watching the call."""
        self._watch.__exit__(None, None, None)

    async def next(self) -> CommittedDecision:
        """See Watch."""
        found = await self._watch.next()
        if found.decision.status is not None:
            if self._newest is not None and self._newest.decision.incarnation != found.decision.incarnation:
                self._facts.clear()
            self._newest = found
            self._note(found)
        return found

    def _note(self, found: CommittedDecision) -> None:
        if len(self._facts) < _FACTS_MAX:
            self._facts[found.decision.call_seq] = _facts(found)

    async def ask(self, event: Event, timeout_ms: int) -> Answer:
        """Append an event. Returns the state of the call after the decision about the event.

        Returns `Unknown` if the cluster or the processor does not answer. Otherwise raises as `standing`.
        """
        self._look_back_s = min(_LOOK_BACK_S, timeout_ms / 2_000)
        try:
            found = await ask(self._connection, self, event, timeout_ms)
            if found.decision.status is None:
                raise _about_no_call(found.decision, event)
            if found.decision.status is Status.INFLIGHT and found.decision.dispatch is not None:
                return await self._permit(found, ours=True)  # the usual case reads nothing more, so it needs no timer
            async with timeout(timeout_ms / 1000):
                return await self.standing(found, ours=True)
        except TimeoutError:
            return Unknown(event.call_id, "the event is decided, but the answer of the call could not be read in time")
        except ClusterError as error:
            return Unknown(event.call_id, str(error))

    async def standing(self, found: CommittedDecision, *, ours: bool = False) -> Answer:
        """The state of the call after this decision. `ours`: the decision answers an event of this client.

        Raises:

        - NoSuchCallError if there is no call
        - CallRefusedError if the event was not admitted
        - CallConflictError if a ToolCall differs from the call that has its id
        - ClusterError and LogError if the committed answer cannot be read
        """
        decision = found.decision
        if decision.status is None:
            raise _about_no_call(decision)
        if ours and decision.event is EventType.TOOL_CALL and decision.reason is Reason.CONFLICT:
            said = "already exists with another tool, other arguments or another idempotency key"
            raise CallConflictError(f"call {decision.call_id!r} {said}", await self.standing(found))
        if decision.status is Status.CANCELLED:
            return Cancelled(decision.call_id)
        if decision.status is Status.INFLIGHT:
            return await self._permit(found, ours)
        if decision.status is Status.COMMITTED:
            return await self._committed(found)
        kind = Compensating if decision.status is Status.COMPENSATING else Escalated
        return kind(decision.call_id, _incarnation(decision), decision.live_epoch, await self._why_given_up())

    async def _permit(self, found: CommittedDecision, ours: bool) -> Permit:
        """The permit of the live epoch. Its deadline counts from now, because only the planner that opened the epoch
        knows its begin."""
        decision, dispatch = found.decision, found.decision.dispatch
        incarnation = _incarnation(decision)
        if dispatch is None:
            dispatch = next((facts.released for facts in await self.from_first_decision(_has_released)), None)
        if dispatch is not None:
            key, timeout_ms = dispatch.idempotency_key, dispatch.timeout_ms
        else:
            call = await self._connection.tool_call(found.partition, incarnation)
            key, timeout_ms = call.idempotency_key or f"{call.call_id}@{incarnation}", call.timeout_ms
        deadline_s = asyncio.get_running_loop().time() + timeout_ms / 1000
        opened_here = ours and found.decision.dispatch is not None
        return Permit(
            decision.call_id, incarnation, decision.live_epoch, key, timeout_ms, deadline_s, new_id(), opened_here
        )

    async def _committed(self, found: CommittedDecision) -> Answer:
        decision = found.decision
        call_id, incarnation, epoch = decision.call_id, _incarnation(decision), decision.committed_epoch
        assert epoch is not None, "a committed call has a committed epoch"
        if await self._is_kept(found):
            return Kept(call_id, incarnation, decision.live_epoch, await self._why_given_up())
        if decision.committed_by is CommittedBy.COMPENSATION:
            return Compensated(call_id, incarnation, epoch, decision.unsettled, await self._why_given_up())
        payload = await self._committed_payload(found)
        if decision.committed_outcome is Outcome.FAILURE:
            return Failed(call_id, incarnation, epoch, payload, decision.unsettled)
        if payload is None:
            raise LogError(f"call {call_id!r}: the decision that commits its success carries no payload")
        return Committed(call_id, incarnation, epoch, payload, decision.unsettled)

    async def _is_kept(self, found: CommittedDecision) -> bool:
        """Whether the OK of the live epoch came from a person who keeps the effect. Raises the errors of a search."""
        decision, live = found.decision, found.decision.live_epoch
        if decision.unsettled or (decision.committed_by is CommittedBy.RESULT and decision.committed_epoch == live):
            return False

        def closes_live_epoch(facts: DecisionFacts) -> bool:
            return facts.closes is not None and facts.closes[0] == live

        known = [_facts(found), *self._facts.values()]
        if not any(map(closes_live_epoch, known)):
            if decision.committed_epoch == live and decision.commit_seq:
                known = [_facts(await self._connection.decision(found.partition, decision.commit_seq))]
            else:
                known = await self._searched(closes_live_epoch)
        return any(facts.closes == (live, State.KEPT) for facts in known)

    async def _committed_payload(self, found: CommittedDecision) -> bytes | None:
        """The committed payload. Only the decision that commits has it. Later decisions name the `seq` of that
        decision."""
        decision = found.decision
        assert decision.commit_seq is not None, "a committed call has a commit_seq"
        if decision.seq == decision.commit_seq:
            return decision.payload
        return (await self._connection.decision(found.partition, decision.commit_seq)).decision.payload

    async def _why_given_up(self) -> str:
        """The reason of the first decision that released a compensation. An answer that was too large takes
        precedence."""
        known = self._gapless()
        if self._with_reason:
            known = await self.from_first_decision(lambda facts: facts.why not in ("", Why.SIZE))
        return next((facts.why for facts in known if facts.why), "unknown")

    # ---- what came before -------------------------------------------------------------------------------------------

    async def from_first_decision(
        self, enough: Callable[[DecisionFacts], bool] = lambda facts: False
    ) -> list[DecisionFacts]:
        """The facts of the decisions about the call, from the first one to the newest, or to the first that is
        `enough`.

        The list is shorter or empty if decisions cannot be read.
        """
        try:
            return await self._searched(enough, self._look_back_s)
        except (EpochfenceError, TimeoutError) as error:
            why = str(error) or "it took too long"
            log.warning("a call's first decisions cannot be read", call_id=self._call_id, why=why)
            return self._gapless()

    async def _searched(
        self, enough: Callable[[DecisionFacts], bool], within_s: float | None = None
    ) -> list[DecisionFacts]:
        """Like `from_first_decision`. Raises TimeoutError, ClusterError or LogError if decisions cannot be read."""
        known, newest, connection = self._gapless(), self._newest, self._connection
        if newest is None or len(known) >= newest.decision.call_seq or any(map(enough, known)):
            return known
        if not isinstance(connection, LooksBack):
            return known
        async with timeout(within_s):
            before = await connection.decisions_before(newest, lambda found: enough(_facts(found)))
        for found in before:
            self._note(found)
        return self._gapless()

    def _gapless(self) -> list[DecisionFacts]:
        return [self._facts[number] for number in takewhile(self._facts.__contains__, count(1))]


def _has_released(facts: DecisionFacts) -> bool:
    return facts.released is not None


def _about_no_call(decision: Decision, event: Event | None = None) -> Exception:
    what_to_do = _WHAT_TO_DO.get(decision.reason)
    if what_to_do is None:
        return NoSuchCallError(f"there is no call {decision.call_id!r}: it was never opened, or it is forgotten")
    if event is not None and decision.reason is Reason.MALFORMED:
        wrong = fault(event, decision.input.timestamp_ms, Parameters())
        what_to_do += "" if wrong is None else f": {wrong.why}"
    return CallRefusedError(decision.call_id, decision.reason, what_to_do)


def _incarnation(decision: Decision) -> int:
    assert decision.incarnation is not None, "only a CANCELLED call has none"
    return decision.incarnation


# ---- the right to start a tool ----------------------------------------------------------------------------------
# `epochfence.protocol.conventions.right_to_start` has the rule.

_LEFT_MAX = 100_000


def opening_id(answer_timeout_ms: int, *, finishes: bool = False) -> str:
    """The event_id of a ToolCall whose sender runs the tool. It says how long the sender waits for the decision."""
    why = opening_why(answer_timeout_ms)
    return new_id(f"{why}\n{FINISH_DETAIL}" if finishes else why)


def asking_id() -> str:
    """The event_id of a question for the right to start."""
    return new_id(ASKING_WHY)


class AbandonedRights:
    """Events of this process that may have the right to start, and whose callers do not wait any more.

    If a call is asked for again, over any connection, that caller takes over the right. Threads may share this object.
    """

    def __init__(self) -> None:
        self._event_ids: OrderedDict[str, None] = OrderedDict()

    def leave(self, event_ids: Iterable[str]) -> None:
        """Add events. Above 100,000, the oldest are forgotten, and their calls are fenced at the deadline."""
        for event_id in event_ids:
            self._event_ids[event_id] = None
        while len(self._event_ids) > _LEFT_MAX:
            self._event_ids.popitem(last=False)

    def take(self, event_id: str) -> bool:
        """Whether the event was there. It is removed, so only one caller gets True."""
        return self._event_ids.pop(event_id, self) is None

    def clear(self) -> None:
        """Forget all events. A forked process does this, because the events belong to its parent."""
        self._event_ids.clear()


ABANDONED = AbandonedRights()
os.register_at_fork(after_in_child=ABANDONED.clear)
