"""Implements `epochfence undo`: previews a rollback, submits it, and reports its progress.

The CLI process does not have the tools' undo functions. It stores the request in the log and watches while a running
agent or proxy carries it out.

A *keyed* call can be shared by several parent calls, each of which *holds* it. A rollback undoes it only with its last
holder.
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from datetime import datetime
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from epochfence.calls.call_log import CallLog, Standing, is_absent, is_over, ref_of
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.resources import CHANGED_SINCE, Resources
from epochfence.calls.rollback.execution import RollbackExecutor
from epochfence.calls.rollback.fact_loading import PlanLoader
from epochfence.calls.rollback.plan import (
    Gone,
    KnownCall,
    Listed,
    PlanFacts,
    Scope,
    ScopeKind,
    UndoStep,
    replaced_steps,
)
from epochfence.calls.rollback.reports import Obstacle, WhyNotUndone
from epochfence.calls.rollback.rollbacks import RollbackRange, Rollbacks, rollback_id
from epochfence.clients.cluster_retries import pauses_s
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Kept, Permit
from epochfence.errors import UsageError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.failed_undos import has_no_undo
from epochfence.protocol.conventions.holds import OPENER
from epochfence.protocol.conventions.ledgers import CallRequested
from epochfence.protocol.conventions.relations import is_undo, undo_id

_SILENCE_S = 10.0
"""If no undo starts within this time, assume that no running process has the tool."""


class Progress(StrEnum):
    TO_UNDO = "to undo"
    UNDONE = "undone"
    BEING_UNDONE = "being undone"
    WAITS = "waits"
    NEEDS_A_PERSON = "needs a person"
    CANNOT = "cannot be undone"


TO_UNDO, UNDONE, CANNOT, NEEDS_A_PERSON = Progress.TO_UNDO, Progress.UNDONE, Progress.CANNOT, Progress.NEEDS_A_PERSON
UNFINISHED = (Progress.WAITS, Progress.BEING_UNDONE, Progress.NEEDS_A_PERSON)
"""States in which an undo has been requested and still blocks the undos of older calls."""

NO_PROCESS = "no process has begun the undo. It is on record for the next agent or proxy that starts"
LEFT_OUT = "the rollback has left it out. Its agent may lack the tool. Try `epochfence undo` with its call_id"
NO_TOOL = "no running agent has its tool. The undo is on record for the next one that has"
_NO_SUCCESS = "its undo has not succeeded"
_THE_REST_GOES = "The rest is undone, and then it needs a person"


class Line(NamedTuple):
    """One line of the command's output. The field names are also its JSON keys."""

    call_id: str
    tool: str
    arguments: bytes | None
    state: str
    reason: str = ""


class _Outlook(Enum):
    """What is expected to happen to a planned step, given the current state of the log."""

    GOES = auto()
    UNDONE = auto()
    STAYS = auto()
    BEING_UNDONE = auto()
    FAILS = auto()
    NEEDS_CLOSING = auto()
    """An aborted call without an undo, which only `epochfence resolve` can close."""
    RESOURCE_CHANGED = auto()
    INNER_CALL_STAYS = auto()
    WAITS = auto()


_WORDS = {
    _Outlook.GOES: (TO_UNDO, ""),
    _Outlook.UNDONE: (UNDONE, ""),
    _Outlook.BEING_UNDONE: (TO_UNDO, "it is being undone already"),
    _Outlook.FAILS: (TO_UNDO, f"it needs a person: {_NO_SUCCESS}"),
    _Outlook.NEEDS_CLOSING: (
        CANNOT,
        "no undo. It needs a person: `epochfence resolve` with --done or --keep closes it",
    ),
    _Outlook.RESOURCE_CHANGED: (CANNOT, CHANGED_SINCE),
    _Outlook.INNER_CALL_STAYS: (CANNOT, f"an inner call stays. {_THE_REST_GOES}"),
    _Outlook.WAITS: (TO_UNDO, "it waits for the undo of a later call"),
}


class _StepOutlook(NamedTuple):
    """A planned step and its forecast. `undo` is the state of the call's compensation, if there is one."""

    step: UndoStep
    outlook: _Outlook
    obstacle: Obstacle | None = None
    undo: Standing | None = None

    @property
    def is_held(self) -> bool:
        return self.obstacle is not None and self.obstacle.reason is WhyNotUndone.HELD

    def line(self, state: Progress | None = None, reason: str = "") -> Line:
        """Build the output line. `state` and `reason` default to those of the forecast."""
        if state is None:
            state, reason = _WORDS.get(self.outlook, (CANNOT, str(self.obstacle)))
            if self.is_held:
                reason += ". It is undone with its last holder. `epochfence undo` with its call_id undoes it at once"
        listed, found = self.step.listed, self.step.found
        if found is None:
            return Line(listed.call_id, listed.tool, None, state, reason)
        return Line(listed.call_id, found.call.tool, found.call.arguments, state, reason)


class OperatorRollback:
    """Usage: call `select_call` or `select_conversation`, then `preview`, then `apply`."""

    def __init__(self, calls: CallLog) -> None:
        self._calls = calls
        self._resources = Resources(calls)
        self._act_for("")
        self._scope = Scope(ScopeKind.ROLLBACK)
        self._chosen: RollbackRange | None = None
        self._rows: dict[str, _StepOutlook] = {}
        """The rows of the preview, by call_id."""

    def _act_for(self, agent: str) -> None:
        """Act on behalf of the agent whose tool names have this prefix."""
        unfinished = OpenCalls({})
        self._rollback = RollbackExecutor(self._calls, agent, unfinished, lambda tool: True)
        self._rollbacks = Rollbacks(self._calls, agent, unfinished, self._rollback)

    async def choose_call(self, call_id: str) -> None:
        """Select one call, including its nested calls."""
        if is_undo(call_id):
            raise UsageError(f"{call_id!r} is itself the undo of a call. `epochfence resolve` tries it again")
        self._scope = Scope(ScopeKind.ONE_CALL, listed=[Listed(await self._rollback.newest_run(call_id))])

    async def choose_conversation(self, conversation: str, after: str | None, agent: str | None) -> None:
        """Select a conversation's calls. `agent` is required if several agents use this conversation id."""
        ledger = self._calls.ledger(ledgers.conversation(conversation))
        entries = await ledger.entries(await ledger.require_head("a rollback"))
        agents = {numbered.entry.agent for numbered in entries if isinstance(numbered.entry, CallRequested)}
        if agent is None and len(agents) > 1:
            names = ", ".join(repr(name.removesuffix("/")) for name in sorted(agents))
            raise UsageError(f"several agents have a conversation {conversation!r}: give --agent one of {names}")
        self._act_for(min(agents, default="") if agent is None else agent and f"{agent}/")
        self._chosen = await self._rollbacks.choose(conversation, after)
        self._scope = await self._rollbacks.scope_of(self._chosen) or self._scope

    async def complete_since(self) -> datetime | None:
        """Return when the conversation's known history starts, if earlier calls may have expired."""
        return None if self._chosen is None else await self._rollbacks.complete_since(self._chosen)

    async def is_asked_for(self) -> bool:
        return self._chosen is not None and await self._rollbacks.open_one_like(self._chosen) is not None

    # ---- preview -----------------------------------------------------------------------------------------------------

    async def lines(self) -> list[Line]:
        """List the selected calls that have or had an effect, newest first, without changing them.

        A single call is followed by the keyed calls that it affects: those still held by others, and those undone with
        it.
        """
        planning = PlanLoader(self._calls, self._scope, is_preview=True)
        steps = await planning.steps()
        rows = await self._rows_of(steps)
        self._rows = {row.step.listed.call_id: row for row in rows}
        if self._chosen is not None:
            rows += await self._rows_of(replaced_steps(self._scope, steps))
            return [row.line() for row in rows]
        own = self._rows.get(self._scope.listed[0].call_id)
        if own is None:
            return []
        keyed = [row for row in rows if row is not own and (row.is_held or row.step.within is None)]
        return [_line_of_one_call(own, rows, planning.facts), *(row.line() for row in keyed)]

    async def _rows_of(self, steps: list[UndoStep]) -> list[_StepOutlook]:
        """Forecast each step. An unfinished undo delays later steps, and a blocked nested call blocks its parent."""
        rows = []
        going = set[str]()
        with_calls_left = set[str | None]()
        is_held_up = False
        for step in steps:
            row = await self._row_of(step, going)
            if step.found is not None and step.found.lineage in with_calls_left and row.line().state is TO_UNDO:
                row = row._replace(outlook=_Outlook.INNER_CALL_STAYS)
            elif row.outlook is _Outlook.GOES and is_held_up:
                row = row._replace(outlook=_Outlook.WAITS)
            is_held_up |= row.outlook in (_Outlook.BEING_UNDONE, _Outlook.FAILS)
            if row.line().state is not CANNOT:
                going.add(step.listed.call_id)
            elif not row.is_held:
                with_calls_left.add(step.within)
            rows.append(row)
        return rows

    async def _row_of(self, step: UndoStep, going: Collection[str]) -> _StepOutlook:
        """Forecast one step. `ids_to_undo` are the newer calls that will be undone before it."""
        if step.found is None or step.obstacle is not None:
            return _StepOutlook(step, _Outlook.STAYS, step.obstacle)
        undo = await self._compensation_of(step.found)
        if is_absent(undo):
            outlook = _Outlook.UNDONE
        elif isinstance(undo, Kept):
            return _StepOutlook(step, _Outlook.STAYS, Obstacle(WhyNotUndone.KEPT_BY_A_PERSON), undo)
        elif has_no_undo(step.found.call):
            outlook = _Outlook.NEEDS_CLOSING if isinstance(undo, Escalated) else _Outlook.STAYS
            return _StepOutlook(step, outlook, Obstacle(WhyNotUndone.NO_UNDO), undo)
        elif await self._resources.is_changed_since(ref_of(step.found.state), going):
            outlook = _Outlook.RESOURCE_CHANGED
        elif isinstance(undo, Escalated):
            outlook = _Outlook.FAILS
        elif isinstance(undo, Compensating):
            outlook = _Outlook.BEING_UNDONE
        else:
            outlook = _Outlook.GOES
        return _StepOutlook(step, outlook, None, undo)

    async def _compensation_of(self, found: KnownCall) -> Standing | None:
        """Fetch the state of the compensation that removes the call's effect, or None if none was requested."""
        state: Standing | None = found.state
        if not isinstance(state, Committed):
            state = await self._calls.state(found.call.call_id)
        if isinstance(state, Committed):
            undo = await self._calls.state(undo_id(state.call_id))
            is_its_undo = (
                undo is not None and not isinstance(undo, Cancelled) and await self._calls.is_undo_of(undo, state)
            )
            state = undo if is_its_undo else None
        return None if isinstance(state, Permit | Cancelled) else state

    # ---- submitting and watching -------------------------------------------------------------------------------------

    async def apply(self, lines: list[Line], wait_s: float) -> AsyncIterator[Line]:
        """Submit the previewed rollback and yield each call's status, waiting up to `wait_s` per call."""
        # An expired call whose id was reused has no row of its own.
        shown = dict.fromkeys(line.call_id for line in lines)
        rollback, rows = await self._ask([self._rows[call_id] for call_id in shown if call_id in self._rows])
        stuck = None
        for row in rows:
            if row.outlook is _Outlook.RESOURCE_CHANGED:
                asked = "The request is on record. It succeeds if that call is undone first, and else needs a person"
                yield row.line(CANNOT, f"{CHANGED_SINCE}. {asked}")
            elif row.outlook in (_Outlook.UNDONE, _Outlook.STAYS, _Outlook.NEEDS_CLOSING):
                yield row.line()
            elif stuck is not None:
                yield row.line(Progress.WAITS, NO_PROCESS if stuck is Progress.WAITS else "a later call is first")
            else:
                state, reason = await self._watch(row, rollback, wait_s)
                if state in UNFINISHED:
                    stuck = state
                yield row.line(state, reason)

    async def _ask(self, shown: list[_StepOutlook]) -> tuple[str | None, list[_StepOutlook]]:
        """Store the request. Return the rollback's call_id (None for a single call) and the rows to watch.

        A rollback is planned here, because its calls might otherwise expire before an agent starts.
        """
        if self._chosen is None:
            await self._rollback.undo(self._scope.listed[0].call_id, wait=False)
            return None, shown
        begun = await self._rollbacks.open_one_like(self._chosen)
        if begun is None:
            begun = await self._rollbacks.open(self._chosen, rollback_id())
        scope = await self._rollbacks.scope_of(begun.chosen, begun.call_id)
        if scope is None:
            return begun.call_id, shown
        planning = PlanLoader(self._calls, scope, is_preview=False)
        steps = await planning.steps()
        await planning.memory.renew(planning.facts)
        rows = []
        for step in steps:
            row = self._rows.get(step.listed.call_id)
            if row is None or row.step.obstacle != step.obstacle:  # the log has changed since the preview
                row = await self._row_of(step, self._rows)
            rows.append(row)
        planned = {step.listed.call_id for step in steps}
        ended = [row._replace(outlook=_Outlook.UNDONE) for row in shown if _has_ended(row, planned, planning.facts)]
        return begun.call_id, ended + rows + await self._rows_of(replaced_steps(scope, steps))

    async def _watch(self, row: _StepOutlook, rollback: str | None, wait_s: float) -> tuple[Progress, str]:
        """Poll a call's undo until it finishes or `wait_s` passes. Return (progress, reason)."""
        assert row.step.found is not None
        clock = asyncio.get_running_loop().time
        began_s = clock()
        counts_seen = set[int]()
        for pause_s in pauses_s():
            is_passed = rollback is not None and is_over(await self._calls.state(rollback))
            undo = await self._compensation_of(row.step.found)
            if is_absent(undo):
                return UNDONE, ""
            if isinstance(undo, Kept):
                return CANNOT, WhyNotUndone.KEPT_BY_A_PERSON.value
            if undo is None and is_passed:
                return CANNOT, LEFT_OUT
            entries = await self._number_of_lease_entries(undo)
            is_silent = clock() - began_s >= min(_SILENCE_S, wait_s)
            if isinstance(undo, Escalated) and (is_passed or is_silent or undo != row.undo):
                # The condition above skips a refusal that predates this request, because the agent may still retry the
                # undo.
                if (refusal := await self._calls.refusal(undo)) is not None:
                    return CANNOT, f"{refusal}. It needs a person"
                if not entries:
                    return CANNOT, NO_TOOL
            counts_seen.add(entries)
            if is_silent and not entries and not await self._has_agent_begun(row, undo, rollback):
                return Progress.WAITS, NO_PROCESS
            if clock() - began_s >= wait_s:
                break
            await asyncio.sleep(min(pause_s, 1))
        return _unfinished(is_escalated=isinstance(undo, Escalated), is_tried=len(counts_seen) > 1)

    async def _number_of_lease_entries(self, undo: Standing | None) -> int:
        """Return the length of the undo's lease ledger, which grows whenever a process attempts the undo."""
        if undo is None or isinstance(undo, Cancelled):
            return 0
        head = await self._calls.ledger(ledgers.undos(ref_of(undo))).head()
        return 0 if head is None else head.count

    async def _has_agent_begun(self, row: _StepOutlook, undo: Standing | None, rollback: str | None) -> bool:
        """Whether the log shows that an agent has started this undo.

        In a rollback, the agent first opens the undo call. For a single call, it first closes the nested-call ledger.
        """
        assert row.step.found is not None
        if rollback is not None:
            return undo is not None and row.undo is None
        return await self._calls.ledger(ledgers.inner(row.step.found.lineage)).is_closed()


def _has_ended(shown: _StepOutlook, planned: Collection[str], facts: PlanFacts) -> bool:
    call_id = shown.step.listed.call_id
    return call_id not in planned and facts.calls.get(call_id) is Gone.ABSENT


def _line_of_one_call(own: _StepOutlook, rows: list[_StepOutlook], facts: PlanFacts) -> Line:
    """Build the line for a call selected by id, mentioning blocked nested calls or other holders."""
    if own.outlook is _Outlook.INNER_CALL_STAYS:
        first = next(row.line() for row in rows if row.line().state is CANNOT and not row.is_held)
        return own.line(CANNOT, f"its inner call {first.call_id} stays: {first.reason}. {_THE_REST_GOES}")
    holds = facts.holds.get(own.step.listed.call_id)
    if own.outlook is _Outlook.GOES and holds is not None and (others := holds.holders - {OPENER}):
        held = Obstacle(WhyNotUndone.HELD, min(holder.call_id for holder in others))
        return own.line(TO_UNDO, f"{held}. This undo does not take back that call or transaction")
    return own.line()


def _unfinished(*, is_escalated: bool, is_tried: bool) -> tuple[Progress, str]:
    """Return (progress, reason) for an undo that has started but did not finish during the wait."""
    state = NEEDS_A_PERSON if is_escalated else Progress.BEING_UNDONE
    if not is_tried:
        check = "check that an agent or proxy with this tool runs"
        return state, f"{_NO_SUCCESS}; no process has tried it while this command waited: {check}"
    if is_escalated:
        return state, _NO_SUCCESS
    return state, "its undo fails, or waits for a request that may land"
