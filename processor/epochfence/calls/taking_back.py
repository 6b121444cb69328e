"""Takes back calls in any state: one call, a list of calls, or the inner calls of a call.

An open call is cancelled. A succeeded call is never changed: its undo is a call of its own, with one id for all
processes. That call is opened and cancelled at once, so that its compensation is durable and any replica runs it.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from epochfence.calls.call_log import (
    KEEP_WHILE_UNDONE_MS,
    NOBODY,
    CallLog,
    Opened,
    Standing,
    as_label,
    is_absent,
    known,
)
from epochfence.calls.identity import again_id
from epochfence.calls.labels import LINEAGE, of_user
from epochfence.calls.sharing import OUTER_RELIED_ON, RELIED_ON, Sharing, sharers
from epochfence.calls.tools import EPOCHS_WITHOUT_UNDO
from epochfence.calls.unfinished import Unfinished
from epochfence.clients.call_state import CallHistory
from epochfence.clients.ledgers import Head
from epochfence.clients.operator import NothingToResolveError, Operator
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Failed, Kept, Permit
from epochfence.clients.planner import Terms
from epochfence.clients.round_trip import CallConflictError, again_and_again, new_id
from epochfence.errors import UsageError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallTakenBack
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause
from epochfence.stories.relations import CONVERSATION, ORDER, OUTER, UNDOES, Order, undo_id
from epochfence.stories.remarks import NO_UNDO

FORGOTTEN = "the log has forgotten the call, or never knew it"
KEPT_BY_A_PERSON = "a person has decided that its effect stays"
OTHER_TOOL = "this fence does not have its tool"
_AHEAD = 32
"""The number of calls of a list whose undos are prepared together."""
_PREPARED_FOR_S = 10.0
"""Later the log is asked again. A conversation looks for the undo only for a minute after its entry."""

Belongs = Callable[[ToolCall], bool]


class Undone(NamedTuple):
    """A call whose effect is gone."""

    call_id: str
    tool: str

    def __str__(self) -> str:
        return f"{self.tool} ({self.call_id}) was undone"


class NotUndone(NamedTuple):
    """A call whose effect may stand, and the reason."""

    call_id: str
    tool: str
    reason: str

    def __str__(self) -> str:
        named = f"{self.tool} ({self.call_id})" if self.tool else self.call_id
        return f"{named} was not undone: {self.reason}"


@dataclass
class TakenBack:
    """The result of an undo or a rollback, newest call first. Calls that never had an effect are not listed."""

    undone: list[Undone] = field(default_factory=list)
    not_undone: list[NotUndone] = field(default_factory=list)

    def add(self, one: Undone | NotUndone | None) -> None:
        """Add the result of a call."""
        if isinstance(one, NotUndone):
            self.not_undone.append(one)
        elif one is not None:
            self.undone.append(one)

    def __str__(self) -> str:
        return "\n".join(map(str, (*self.not_undone, *self.undone))) or "No call had an effect to undo."


class Entered(NamedTuple):
    """A call as its entry in a ledger names it. The entry travels with the ToolCall, so the call may be another's."""

    call_id: str
    tool: str = ""
    at_ms: int | None = None
    belongs: Belongs = lambda _: True
    number: int = 0
    """That of its entry."""
    outer: str | None = None
    """The outer call that its entry names."""


class Success(NamedTuple):
    """A succeeded call that this process takes back. Its conversations have been told."""

    state: Committed
    call: ToolCall
    may_have_inner_calls: bool = True


class Group(NamedTuple):
    """Calls that are taken back together. `name` is their rollback or outer call. The audit checks their order."""

    name: str
    sharing: Sharing
    asks_again: bool = True
    """Whether an undo that was refused gets another try."""


class TakingBack:
    """See the module. `agent` begins the names of the agent's tools. `has_tool`: whether a tool's undo can run."""

    def __init__(self, calls: CallLog, agent: str, unfinished: Unfinished, has_tool: Callable[[str], bool]) -> None:
        self._calls, self._agent, self._unfinished, self._has_tool = calls, agent, unfinished, has_tool
        self.successes: dict[str, Success] = {}
        """By call_id. Their undos need not ask the log for them again."""

    # ---- one call ---------------------------------------------------------------------------------------------------

    async def newest_run(self, call_id: str) -> str:
        """The call_id of the run that took the place of one without an effect."""
        first_id, number = call_id, 1
        state = await self._calls.state(call_id)
        while isinstance(state, Failed) and (state := await self._calls.state(again_id(first_id, number))) is not None:
            call_id, number = state.call_id, number + 1
        return call_id

    async def find(self, entered: Entered) -> tuple[Opened, ToolCall] | NotUndone | None:
        """The call if it has an effect to undo, or the reason why it cannot be undone. This changes nothing."""
        age_ms = None if entered.at_ms is None else self._calls.now_ms() - entered.at_ms
        is_young = age_ms is not None and age_ms < self._calls.surely_remembered_ms
        state = await self._calls.state(entered.call_id)
        if not is_young:
            state, _ = await self._calls.with_undo(state)
        if state is None:
            return None if is_young else NotUndone(entered.call_id, entered.tool, FORGOTTEN)
        if isinstance(state, Cancelled) or is_absent(state):
            return None
        call = await self._calls.tool_call(state.call_id, state.incarnation)
        if not entered.belongs(call):
            return None
        if isinstance(state, Kept):
            return NotUndone(call.call_id, call.tool, KEPT_BY_A_PERSON)
        if isinstance(state, Committed) and call.max_epochs == EPOCHS_WITHOUT_UNDO:
            return NotUndone(call.call_id, call.tool, NO_UNDO)
        return (state, call) if self._has_tool(call.tool) else NotUndone(call.call_id, call.tool, OTHER_TOOL)

    def alone(self, asking: Collection[str] = ()) -> Group:
        """For a call that is undone by its id. `asking`: see `Sharing`."""
        return Group("", Sharing(self._calls, asking=asking))

    async def one(
        self, entered: Entered, *, wait: bool = True, group: Group | None = None, prepared: Success | None = None
    ) -> Undone | NotUndone | None:
        """Take back a call, and wait until its effect is gone or a person is needed.

        Returns None if it has no effect. Without `wait`, it returns Undone when the undo is durable. Without
        `group`, a shared call is undone too. `prepared`: see `_prepare`.
        """
        both = entered.call_id, undo_id(entered.call_id)
        for call_id in both:
            self._unfinished.follow(call_id)
        try:
            found = await self.find(entered) if prepared is None else (prepared.state, prepared.call)
            if found is None and entered.at_ms is not None and await self._is_opening(entered):
                found = await self.find(entered)
            if found is None or isinstance(found, NotUndone):
                return found
            call, group = found[1], group or self.alone()
            state: Opened | Cancelled = found[0]
            if isinstance(state, Permit):
                state = known(await self._calls.planner.cancel(call.call_id))
            may_be_kept = prepared is None and call.max_epochs != EPOCHS_WITHOUT_UNDO
            if isinstance(state, Committed) and may_be_kept and (reason := await group.sharing.release(state, call)):
                return NotUndone(call.call_id, call.tool, reason)
            with CallHistory(self._calls.connection, both[1], with_reason=False) as of_undo:
                state = await self._begin(state, call, entered.number, group, of_undo, prepared)
                if isinstance(state, Failed | Cancelled) and is_absent(state):
                    return None
                reason = NO_UNDO if isinstance(state, Committed) else None
                if reason is None and wait:
                    is_watched = state.call_id == both[1] and isinstance(state, Compensating)
                    states = self._calls.changes(of_undo) if is_watched else self._calls.states(state.call_id)
                    reason = await self._end(states, call)
            return Undone(call.call_id, call.tool) if reason is None else NotUndone(call.call_id, call.tool, reason)
        finally:
            self.successes.pop(entered.call_id, None)
            for call_id in both:
                self._unfinished.leave(call_id)

    async def _is_opening(self, entered: Entered) -> bool:
        """End a call whose ToolCall may be on its way. Returns whether it has opened meanwhile."""
        if await self._calls.state(entered.call_id) is None:
            return not isinstance(known(await self._calls.planner.cancel(entered.call_id)), Cancelled)
        return True

    async def _begin(
        self,
        now: Opened | Cancelled,
        call: ToolCall,
        number: int,
        group: Group,
        of_undo: CallHistory,
        prepared: Success | None,
    ) -> Opened | Cancelled:
        """Make the undo durable. Returns the state of the call whose compensation does it."""
        if isinstance(now, Committed) and call.max_epochs != EPOCHS_WITHOUT_UNDO:
            labels = of_user(call.labels) | {UNDOES: call.call_id}
            labels |= {name: call.labels[name] for name in (CONVERSATION,) if name in call.labels}
            labels[ORDER] = as_label(str(Order(now.incarnation, number, group.name if number else "")))
            key = call.idempotency_key or f"{call.call_id}@{now.incarnation}"
            self.successes[call.call_id] = prepared or Success(now, call)
            if prepared is None:
                await self._tell_conversations(call, now.incarnation)
            undo = replace(call, call_id=undo_id(call.call_id), idempotency_key=key, labels=labels)
            now = await self.open_to_undo(undo, of_undo)
        if not group.asks_again or isinstance(now, Kept):
            return now
        if isinstance(now, Escalated) and await self._calls.refusal(now) is not None:
            # The reason may be gone: the later call on its resource may have been undone since.
            operator = Operator(self._calls.connection, self._calls.source)
            with suppress(NothingToResolveError):
                async for found in operator.compensate_again(now.call_id):
                    now = Compensating(now.call_id, now.incarnation, found.decision.live_epoch)
        return now

    async def _tell_conversations(self, call: ToolCall, incarnation: int) -> None:
        """This comes first, so that no crash leaves an undo of which a model is never told."""
        agent = f"{call.runner}/" if call.tool.startswith(f"{call.runner}/") else self._agent
        told = {one["conversation"] for one in await sharers(self._calls, call, incarnation)}
        told.add(call.labels.get(CONVERSATION))
        for conversation in sorted(filter(None, told)):
            entry = CallTakenBack(call.call_id, call.tool, agent)
            await self._calls.ledger(ledgers.conversation(conversation)).append(entry)

    async def open_to_undo(self, call: ToolCall, history: CallHistory) -> Opened | Cancelled:
        """Open a call that no process runs, and cancel it."""
        calls, terms = self._calls, Terms()
        now_ms, within_ms = calls.connection.now_ms(), calls.answer_timeout_ms
        call = replace(call, event_id=new_id(), runner=NOBODY, source=calls.source, occurred_at_ms=now_ms)
        call.policy, call.orphans, call.max_epochs = terms.policy, terms.orphans, terms.max_epochs
        try:
            state = known(await history.ask(call, within_ms))
        except CallConflictError:
            raise UsageError(f"{call.call_id!r} is the undo of an earlier call that had the same id") from None
        if not isinstance(state, Permit):
            return state
        cancel = Timeout(new_id(), call.call_id, 1, state.incarnation, Cause.CANCELLED, calls.source, now_ms)
        return known(await history.ask(cancel, within_ms))

    async def _end(self, states: AsyncGenerator[Standing | None, None], call: ToolCall) -> str | None:
        """Wait for the end of a compensation. Returns the reason if the effect may stand."""
        async with aclosing(states):
            async for now in states:
                if now is None or is_absent(now):
                    return None if now is not None else FORGOTTEN
                if isinstance(now, Kept):
                    return KEPT_BY_A_PERSON
                if isinstance(now, Escalated) or getattr(now, "unsettled", False):
                    assert not isinstance(now, Cancelled)
                    reason = await self._calls.refusal(now)
                    if reason is not None or call.max_epochs == EPOCHS_WITHOUT_UNDO:
                        return reason or NO_UNDO
        raise AssertionError("the states of a call do not end")

    async def all(self, calls: list[Entered], group: Group) -> TakenBack:
        """Take back calls one after another, the newest first. An undo that fails lets the rest of the list wait."""
        report, clock = TakenBack(), asyncio.get_running_loop().time
        for begin in range(0, len(calls), _AHEAD):
            until_s = clock() + _PREPARED_FOR_S
            prepared = await self._prepare(calls[begin : begin + _AHEAD], group.sharing)

            def take_back(entered: Entered) -> Awaitable[Undone | NotUndone | None]:
                success = prepared.get(entered.call_id) if clock() < until_s else None  # noqa: B023 - used in this turn
                return self.one(entered, group=group, prepared=success)

            for entered in calls[begin : begin + _AHEAD]:
                report.add(await again_and_again(partial(take_back, entered)))
        for shared in [one for one in report.not_undone if one.reason in (RELIED_ON, OUTER_RELIED_ON)]:
            if await again_and_again(partial(self._calls.has_effect, shared.call_id)) is False:  # with its outer call
                report.not_undone.remove(shared)
                report.add(Undone(shared.call_id, shared.tool))
        return report

    async def _prepare(self, some: list[Entered], sharing: Sharing) -> dict[str, Success]:
        """Take the steps that do not depend on the order for all calls at once: find them, tell their conversations,
        and refuse further inner calls. A call that may be shared is left out, because later undos decide whether it is.

        `one` takes the steps of a call that is left out, and meets its errors.
        """

        async def prepared(state: Committed, call: ToolCall) -> Success | None:
            if await sharing.may_be_shared(call):
                return None
            lineage = call.labels.get(LINEAGE, f"{call.call_id}@{state.incarnation}")
            await self._tell_conversations(call, state.incarnation)
            head = await self._calls.ledger(ledgers.inner(lineage)).close(keep_ms=KEEP_WHILE_UNDONE_MS)
            return Success(state, call, head is None or head.count > 0)

        found = await asyncio.gather(*map(self.find, some), return_exceptions=True)
        calls = [one for one in found if isinstance(one, tuple) and not isinstance(one, NotUndone)]
        asked = [prepared(one, call) for one, call in calls if isinstance(one, Committed)]
        done = await asyncio.gather(*asked, return_exceptions=True)
        return {one.call.call_id: one for one in done if isinstance(one, Success)}

    # ---- inner calls ------------------------------------------------------------------------------------------------

    async def inner_calls(
        self, lineage: str, known_here: list[str], *, keep_ms: int, asks_again: bool = True
    ) -> TakenBack | None:
        """Refuse further inner calls of a call, and take back those that it has. None if its ledger is empty."""
        head = await self._calls.ledger(ledgers.inner(lineage)).close(keep_ms=keep_ms)
        inner = [Entered(call_id) for call_id in dict.fromkeys(known_here)] if head is None else await self.listed(head)
        if not inner:
            return None
        sharing = Sharing(self._calls, {entered.call_id for entered in inner}, inner[0].outer)
        return await self.all(inner[::-1], Group(lineage, sharing, asks_again))

    async def listed(self, head: Head | None) -> list[Entered]:
        """The calls in the ledger of an outer call, the oldest first."""
        first: dict[str, Entered] = {}
        for entry in await self._calls.entries(head):
            call_id, tool, outer = (entry.fields[name] for name in ("call", "tool", "outer"))
            belongs = partial(_is_within, outer)
            first.setdefault(call_id, Entered(call_id, tool, entry.at_ms, belongs, entry.number, outer))
        return list(first.values())


def _is_within(outer: str, call: ToolCall) -> bool:
    return call.labels.get(OUTER) == outer
