"""A person's undo or rollback. This process has no tools: it makes the request durable, and watches the agent do it."""

import asyncio
from collections.abc import AsyncIterator, Collection
from typing import Any, NamedTuple

from epochfence.calls.call_log import CallLog, Opened, as_label, is_absent
from epochfence.calls.labels import LINEAGE
from epochfence.calls.resources import CHANGED_SINCE, Resources
from epochfence.calls.rollbacks import Rollbacks, rollback_id
from epochfence.calls.sharing import OUTER_RELIED_ON, RELIED_ON, Sharing
from epochfence.calls.taking_back import KEPT_BY_A_PERSON, Entered, NotUndone, TakingBack
from epochfence.calls.tools import EPOCHS_WITHOUT_UNDO
from epochfence.calls.unfinished import Unfinished
from epochfence.clients.outcomes import Committed, Compensating, Escalated, Kept, Permit
from epochfence.clients.round_trip import pauses_s
from epochfence.errors import UsageError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.events import ToolCall
from epochfence.stories.relations import is_undo, order_of
from epochfence.stories.remarks import NO_UNDO
from epochfence.stories.states import State

TO_UNDO, UNDONE, BEING_UNDONE, WAITS, CANNOT = "to undo", "undone", "being undone", "waits", "cannot be undone"
NO_PROCESS = "no process has begun the undo. It is on record for the next agent or proxy that starts"
LEFT_OUT = "the rollback has left it out. Its agent may lack the tool. Try `epochfence undo` with its call_id"
NEEDS_A_PERSON = State.NEEDS_A_PERSON.value
UNFINISHED = (WAITS, BEING_UNDONE, NEEDS_A_PERSON)
"""The states of a call whose undo is asked for, and holds up the earlier calls."""
_CLOSE_IT = "`epochfence resolve` with --done or --keep closes it"
_THE_REST_GOES = "The rest is undone, and then it needs a person"
_STILL_UNDOES = "`epochfence undo` with its call_id still undoes it"
_SHARED = (f"{RELIED_ON}. {_STILL_UNDOES}", f"{OUTER_RELIED_ON}. {_STILL_UNDOES}")
_ASKED_ANYWAY = (
    f"{CHANGED_SINCE}. The request is on record. It succeeds if that call is undone first, and else needs a person"
)
_NO_SUCCESS = "its undo has not succeeded"
_NO_NEW_TRY = "no process has tried it while this command waited: check that an agent or proxy with this tool runs"
_SILENCE_S = 10.0
"""Without a sign of an undo for this long, no process has the tool."""


class Line(NamedTuple):
    """A call, how its undo stands, and the reason if it is not undone."""

    call_id: str
    tool: str
    arguments: bytes | None
    state: str
    reason: str = ""


class PersonsUndo:
    """Choose the calls with `choose_call` or `choose_conversation`. Then `lines` shows them, and `apply` acts."""

    def __init__(self, calls: CallLog) -> None:
        self._calls, self._resources = calls, Resources(calls)
        self._act_for("")
        self._chosen: list[Entered] = []
        self._sharing = Sharing(calls)
        self._plan: dict[str, Any] | None = None
        self._before: dict[str, Opened] = {}
        """By call_id: the state of its compensation before the request."""

    def _act_for(self, agent: str) -> None:
        unfinished = Unfinished({})
        self._taking_back = TakingBack(self._calls, agent, unfinished, lambda tool: True)
        self._rollbacks = Rollbacks(self._calls, agent, unfinished, self._taking_back)

    async def choose_call(self, call_id: str) -> None:
        """Choose one call. Its inner calls are undone with it."""
        if is_undo(call_id):
            raise UsageError(f"{call_id!r} is itself the undo of a call. `epochfence resolve` tries it again")
        self._chosen = [Entered(await self._taking_back.newest_run(call_id))]

    async def choose_conversation(self, conversation: str, after: str | None, agent: str | None) -> None:
        """Choose the calls of a conversation. `agent` is needed if several agents have one of this name."""
        head = await self._calls.require_head(f"conversation/{as_label(conversation)}", "a rollback")
        found = {entry.fields["agent"] for entry in await self._calls.entries(head) if "call" in entry.fields}
        if agent is None and len(found) > 1:
            names = ", ".join(repr(one.removesuffix("/")) for one in sorted(found))
            raise UsageError(f"several agents have a conversation {conversation!r}: give --agent one of {names}")
        self._act_for(min(found, default="") if agent is None else agent and f"{agent}/")
        self._plan = await self._rollbacks.plan(conversation, after)
        self._chosen = await self._rollbacks.calls_in(self._plan)

    async def lines(self) -> list[Line]:
        """The chosen calls that have or had an effect, newest first. This changes no call."""
        if self._plan is not None:
            return await self._lines_of(self._chosen)
        (chosen,) = self._chosen
        lines = await self._lines_of([*await self._within(chosen), chosen], chosen.call_id)
        shown = [line for line in lines if line.call_id == chosen.call_id]
        if shown and shown[0].reason.endswith(_THE_REST_GOES):
            first = next(line for line in lines if line.state == CANNOT)
            why = first.reason.removesuffix(f". {_STILL_UNDOES}")
            return [shown[0]._replace(reason=f"its inner call {first.call_id} stays: {why}. {_THE_REST_GOES}")]
        return shown

    async def _within(self, outer: Entered) -> list[Entered]:
        """The inner calls of a call at all depths, in the order of their undos."""
        found, within = await self._taking_back.find(outer), list[Entered]()
        if found is not None and not isinstance(found, NotUndone):
            state, call = found
            lineage = call.labels.get(LINEAGE, f"{call.call_id}@{state.incarnation}")
            for inner in reversed(await self._taking_back.listed(await self._calls.head(ledgers.inner(lineage).name))):
                within += [*await self._within(inner), inner._replace(outer=call.call_id)]
        return within

    async def _lines_of(self, calls: list[Entered], owner: str | None = None) -> list[Line]:
        self._sharing = Sharing(self._calls, {entered.call_id for entered in calls}, owner)
        lines, going, outers, is_held_up = list[Line](), set[str](), set[str | None](), False
        for entered in calls:
            if (line := await self._line(entered, going)) is None:
                continue
            if line.state == TO_UNDO and line.call_id in outers:
                line = line._replace(state=CANNOT, reason=f"an inner call stays. {_THE_REST_GOES}")
            if line.state == CANNOT:
                outers.add(entered.outer)
            if line.state == TO_UNDO and line.reason:
                is_held_up = True
            elif line.state == TO_UNDO and is_held_up:
                line = line._replace(reason="it waits for the undo of a later call")
            lines.append(line)
            going |= {line.call_id} if line.state != CANNOT else set()
        return lines

    async def is_asked_for(self) -> bool:
        """Whether a rollback of the chosen calls is open already."""
        return self._plan is not None and await self._rollbacks.open_one_like(self._plan) is not None

    async def _line(self, entered: Entered, going: Collection[str]) -> Line | None:
        found = await self._taking_back.find(entered)
        if found is None or isinstance(found, NotUndone):
            return found and Line(found.call_id, found.tool, None, CANNOT, found.reason)
        state, call = found
        line = Line(call.call_id, call.tool, call.arguments, TO_UNDO)
        undo = (await self._calls.with_undo(state))[1]
        self._before[call.call_id] = undo or state
        if is_absent(undo):
            return line._replace(state=UNDONE)
        if (reason := await self._why_it_stays(state, undo, call, going)) is not None:
            return line._replace(state=CANNOT, reason=reason)
        is_untouched = isinstance(state, Committed) and undo is None
        if is_untouched and (reason := await self._sharing.why_it_stays(state, call, going)):
            if self._plan is None and call.call_id == self._chosen[0].call_id:
                return line._replace(reason=f"{reason}. This undo does not take back that call or transaction")
            return line._replace(state=CANNOT, reason=f"{reason}. {_STILL_UNDOES}")
        if isinstance(undo or state, Escalated):
            return line._replace(reason=f"it needs a person: {_NO_SUCCESS}")
        return line._replace(reason="it is being undone already") if isinstance(undo or state, Compensating) else line

    async def _why_it_stays(
        self, state: Opened, undo: Opened | None, call: ToolCall, going: Collection[str]
    ) -> str | None:
        if isinstance(undo, Kept):
            return KEPT_BY_A_PERSON
        if call.max_epochs == EPOCHS_WITHOUT_UNDO:
            return f"{NO_UNDO}. It needs a person: {_CLOSE_IT}" if isinstance(state, Escalated) else NO_UNDO
        is_changed = await self._resources.is_changed_since(CallRef(call.call_id, state.incarnation), going)
        return CHANGED_SINCE if is_changed else None

    async def apply(self, lines: list[Line], wait_s: float) -> AsyncIterator[Line]:
        """Ask for the undo, and yield each line at its end. It waits for `wait_s` for each call."""
        held = list[Line]()  # a shared call may still go with its outer call, which comes later
        async for line in self._ends(lines, wait_s):
            if held or line.reason in _SHARED:
                held.append(line)
            else:
                yield line
        for line in held:
            is_gone = line.reason in _SHARED and await self._calls.has_effect(line.call_id) is False
            yield line._replace(state=UNDONE, reason="") if is_gone else line

    async def _ends(self, lines: list[Line], wait_s: float) -> AsyncIterator[Line]:
        rollback = await self._ask()
        stuck, passed = None, 0
        for index, line in enumerate(lines):
            if line.state != TO_UNDO and not line.reason.endswith(_THE_REST_GOES):
                yield line._replace(reason=_ASKED_ANYWAY) if line.reason == CHANGED_SINCE else line
            elif stuck is not None:
                yield line._replace(
                    state=WAITS, reason=NO_PROCESS if stuck.reason == NO_PROCESS else "a later call is first"
                )
            else:
                ended = await self._watch(line, wait_s, is_passed=index < passed)
                if ended.reason == NO_PROCESS and rollback and index < (passed := await self._passed(rollback, lines)):
                    ended = await self._watch(line, wait_s, is_passed=True)
                stuck = ended if ended.state in UNFINISHED else None
                yield ended

    async def _ask(self) -> str | None:
        """Make the request durable. Returns the call_id of the rollback, if it is one."""
        if self._plan is None:
            await self._taking_back.one(self._chosen[0], wait=False)
            return None
        if (same := await self._rollbacks.open_one_like(self._plan)) is not None:
            return same.call_id
        await self._rollbacks.open(self._plan, call_id := rollback_id())
        return call_id

    async def _passed(self, rollback: str, lines: list[Line]) -> int:
        """The number of lines that the rollback is known to have behind it."""
        if is_absent(await self._calls.state(rollback)):
            return len(lines)
        for index, line in reversed(list(enumerate(lines))):
            if (undo := (await self._calls.with_undo(await self._calls.state(line.call_id)))[1]) is not None:
                order = order_of((await self._calls.tool_call(undo.call_id, undo.incarnation)).labels)
                if order is not None and order.group == rollback:
                    return index
        return 0

    async def _watch(self, line: Line, wait_s: float, *, is_passed: bool) -> Line:
        clock, pauses = asyncio.get_running_loop().time, pauses_s()
        began_s, turns = clock(), set[int]()
        while True:
            state, undo = await self._calls.with_undo(await self._calls.state(line.call_id))
            doing = undo if isinstance(state, Committed) else state
            if is_absent(doing):
                return line._replace(state=UNDONE, reason="")
            if is_passed and (doing is None or isinstance(doing, Permit)):
                now = await self._line(Entered(line.call_id), ())
                return now if now and now.reason in _SHARED else line._replace(state=CANNOT, reason=LEFT_OUT)
            is_begun = False
            if doing is not None and hasattr(doing, "incarnation"):
                turn = await self._calls.newest(await self._calls.head(f"undos/{doing.call_id}@{doing.incarnation}"))
                if isinstance(doing, Kept):
                    return line._replace(state=CANNOT, reason=KEPT_BY_A_PERSON)
                if not (isinstance(doing, Escalated) and turn and "refused" in turn.fields):
                    turns.add(0 if turn is None else turn.number)
                    is_begun = turn is not None or await self._has_closed_inner_calls(line.call_id, state)
                elif is_passed or doing != self._before[line.call_id]:  # a new request tries a refused undo again
                    return line._replace(state=CANNOT, reason=f"{turn.fields['refused']}. It needs a person")
            if not is_begun and clock() - began_s >= min(_SILENCE_S, wait_s):
                return line._replace(state=WAITS, reason=NO_PROCESS)
            if clock() - began_s >= wait_s:
                return _unfinished(line, is_escalated=isinstance(doing, Escalated), is_tried=len(turns) > 1)
            await asyncio.sleep(min(next(pauses), 1))

    async def _has_closed_inner_calls(self, call_id: str, state: object) -> bool:
        """This is the first step of each undo."""
        return await self._calls.is_closed(ledgers.inner(f"{call_id}@{getattr(state, 'incarnation', '')}").name)


def _unfinished(line: Line, *, is_escalated: bool, is_tried: bool) -> Line:
    """The line of an undo that has begun at some time, and has not ended in the wait."""
    why = _NO_SUCCESS if is_escalated or not is_tried else "its undo fails, or waits for a request that may land"
    return line._replace(
        state=NEEDS_A_PERSON if is_escalated else BEING_UNDONE, reason=why if is_tried else f"{why}; {_NO_NEW_TRY}"
    )
