"""`epochfence resolve`: apply an operator's decision to one or many escalated calls.

A call is escalated when its effect, such as a booking, could not be undone automatically. The operator can retry the
undo (UNDO_AGAIN), confirm that no effect remains (NO_EFFECT), or accept the effect (KEEP). The call is *closed* once it
is undone or kept.
"""

import asyncio
import getpass
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Sequence
from enum import Enum
from typing import NamedTuple

from epochfence.clients.operator import NothingToResolveError, Operator, Resolved, has_restarted_undo
from epochfence.clients.round_trip import NoSuchCallError
from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Outcome, Verdict
from epochfence.stories.resolutions import describe_resolution
from epochfence.stories.states import State, state_after
from epochfence.system.tasks import cancel_and_wait
from epochfence.wire.call_names import to_undo_id

_MAX_TOOLS_SHOWN = 8
_CLOSE_BATCH_SIZE = 100
_MIN_IDLE_TIMEOUT_MS = 10_000
_MAX_IDLE_TIMEOUT_MS = 60_000
_IDLE_TIMEOUT_PER_CALL_MS = 100
"""An agent prepares retried undos concurrently, so a larger batch delays even the first result."""

OnDecision = Callable[[CommittedDecision], None]
CloseInnerCalls = Callable[[str, str, int | None], Awaitable[None]]
"""Gets a call that is about to be closed as NO_EFFECT, the note and the reviewed epoch. It may refuse by raising."""


class ResolveAction(Enum):
    """How an operator resolves a call. Each value is the call's state immediately afterwards."""

    UNDO_AGAIN = State.BEING_UNDONE
    NO_EFFECT = State.UNDONE
    KEEP = State.KEPT

    @property
    def final_state(self) -> State:
        return State.KEPT if self is ResolveAction.KEEP else State.UNDONE

    def may_succeed_later(self, state: State | None) -> bool:
        """NO_EFFECT and KEEP work at once or not at all. An undo takes time, unless someone has kept the effect."""
        return self is ResolveAction.UNDO_AGAIN and state is not State.KEPT

    def is_fulfilled_by(self, decision: Decision) -> bool:
        if self is ResolveAction.UNDO_AGAIN:
            return has_restarted_undo(decision)
        return state_after(decision) is self.final_state


class BulkResolveResult(NamedTuple):
    """Call counts from `Resolver.resolve_all`."""

    selected: int
    closed: int
    unresolvable: int  # from the first rules version, which dropped the arguments that an undo needs
    pending: int  # their undo was dispatched, but has not succeeded
    errors: list[str]
    pending_without_undo: int = 0  # those of `pending` whose tool has no undo


def get_user_name() -> str:
    """Return the user name to record in the log. Falls back to the uid, which may be unnamed in a container."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):
        return f"with the user id {os.getuid()}"


def describe_conflict(decision: Decision) -> str:
    """Explain which concurrent change defeated the request, given the decision from `Resolver.resolve`."""
    is_resolution_accepted = decision.outcome is Outcome.OK and decision.verdict is not Verdict.REJECT
    if is_resolution_accepted and not decision.unsettled and not decision.reported:  # these need another undo
        return f"call {decision.call_id!r} was closed meanwhile: it was {describe_resolution(decision)}"
    if decision.orphaned_effect:  # a late result from the tool
        effect = "a late effect" if decision.outcome is Outcome.SUCCESS else "an error with a possible effect"
        return f"call {decision.call_id!r} is not closed: its tool has just reported {effect}. Check the backend again"
    return f"call {decision.call_id!r} is not resolved: another program has changed it. See `epochfence audit timeline`"


def describe_ambiguous_tool(name: str | None, calls: Iterable[CallRecord]) -> str | None:
    """Explain that `--tool` is ambiguous, as when two agents have a tool with the same name. None if it is not."""
    tools = sorted({record.tool for record in calls})
    if name is None or len(tools) <= 1:
        return None
    return f"--tool {name!r} matches {', '.join(tools[:_MAX_TOOLS_SHOWN])}. Nothing was changed: name one of them"


def require_one_tool(name: str, calls: Iterable[CallRecord]) -> None:
    if problem := describe_ambiguous_tool(name, calls):
        raise UsageError(problem)


class Resolver:
    """Applies one action to calls, passing the resulting decisions to `on_decision` as they arrive.

    `force` lets the undo that `resolve` retries overwrite an edit that was made outside the fence.
    """

    def __init__(
        self,
        operator: Operator,
        close_inner_calls: CloseInnerCalls,
        action: ResolveAction,
        note: str,
        on_decision: OnDecision,
        *,
        force: bool = False,
    ) -> None:
        self._force = force
        self._operator = operator
        self._close_inner_calls = close_inner_calls
        self._action = action
        self._note = note
        self._on_decision = on_decision

    async def resolve(self, call_id: str) -> Decision:
        """Resolve a call, or failing that its undo call, and return the final decision."""
        try:
            return await self._resolve_call(call_id)
        except (NothingToResolveError, NoSuchCallError) as error:
            # A successful call is rolled back by a separate undo call, which may be the one that was escalated.
            try:
                return await self._resolve_call(to_undo_id(call_id))
            except (NothingToResolveError, NoSuchCallError):
                raise error from None

    async def resolve_all(
        self,
        calls: Sequence[CallRecord],
        tools_without_undo: Container[str] = (),
        on_progress: Callable[[int], None] = lambda handled: None,
    ) -> BulkResolveResult:
        """Resolve the calls and wait for their undos. One call's error does not stop the others.

        UNDO_AGAIN takes a call off the operator's list. For `tools_without_undo`, possibly nobody will run that undo,
        so their calls are escalated again if they are still waiting at the end.
        """
        resolvable = [record for record in calls if record.may_stand]  # see `BulkResolveResult.unresolvable`
        handled = 0
        closed = 0
        pending_without_undo = 0
        errors = []
        to_escalate = []
        async for resolved in self._resolve_many(resolvable):
            handled += 1
            on_progress(handled)
            if resolved.newest is None:  # no decision has changed the call
                errors.append(resolved.why_not)
                continue
            self._on_decision(resolved.newest)
            newest = resolved.newest.decision
            state = state_after(newest)
            if state is self._action.final_state:
                closed += 1
            elif not self._action.may_succeed_later(state):
                errors.append(describe_conflict(newest))
            elif newest.tool in tools_without_undo:
                pending_without_undo += 1
                if state is State.BEING_UNDONE:
                    to_escalate.append(newest)
        for decision in to_escalate:
            await self._operator.leave_to_a_person(decision)
        pending = len(resolvable) - closed - len(errors)
        return BulkResolveResult(
            len(calls), closed, len(calls) - len(resolvable), pending, errors, pending_without_undo
        )

    async def _resolve_call(self, call_id: str) -> Decision:
        last = None
        async for last in self._send(call_id):
            self._on_decision(last)
        assert last is not None, "each resolution yields a decision or raises"
        return last.decision

    def _send(self, call_id: str, reviewed: CallRecord | None = None) -> AsyncIterator[CommittedDecision]:
        """Send the action. KEEP and NO_EFFECT fail if the call has changed since the record `reviewed` was read."""
        if self._action is ResolveAction.KEEP:
            return self._operator.keep(call_id, self._note, reviewed=reviewed)
        if self._action is ResolveAction.NO_EFFECT:
            return self._send_no_effect(call_id, reviewed)
        return self._operator.compensate_again(call_id, force=self._force)

    async def _send_no_effect(self, call_id: str, reviewed: CallRecord | None) -> AsyncIterator[CommittedDecision]:
        await self._close_inner_calls(call_id, self._note, None if reviewed is None else reviewed.live_epoch)
        async for committed in self._operator.no_effect(call_id, self._note, reviewed=reviewed):
            yield committed

    def _resolve_many(self, records: Sequence[CallRecord]) -> AsyncIterator[Resolved]:
        if self._action is ResolveAction.UNDO_AGAIN:
            timeout_ms = min(max(len(records) * _IDLE_TIMEOUT_PER_CALL_MS, _MIN_IDLE_TIMEOUT_MS), _MAX_IDLE_TIMEOUT_MS)
            return self._operator.compensate_all_again([record.call_id for record in records], silence_ms=timeout_ms)
        return self._close_all(records)

    async def _close_all(self, records: Sequence[CallRecord]) -> AsyncIterator[Resolved]:
        for start in range(0, len(records), _CLOSE_BATCH_SIZE):
            tasks = [asyncio.create_task(self._close(record)) for record in records[start : start + _CLOSE_BATCH_SIZE]]
            try:
                for task in tasks:
                    yield await task
            finally:
                await cancel_and_wait([task for task in tasks if not task.done()])

    async def _close(self, record: CallRecord) -> Resolved:
        try:
            decisions = [committed async for committed in self._send(record.call_id, reviewed=record)]
        except EpochfenceError as error:
            return Resolved(record.call_id, newest=None, why_not=str(error))
        return Resolved(record.call_id, decisions[-1])
