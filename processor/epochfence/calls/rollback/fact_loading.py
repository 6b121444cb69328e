"""Performs the I/O for rollback planning.

`build_plan` is pure and lists what it still needs: calls to read, ledgers to close and holds to release. `PlanLoader`
does those and plans again until nothing is pending. A preview runs the same loop but simulates the writes in memory.

Terms: a *hold* is a reference to a call that is shared through a key. A *lineage* is the id of a parent's nested-call
ledger. A *suspended* run stopped to ask for user input. A *pointer* locates the outcome of an expired call in the log.
"""

from collections.abc import Sequence
from functools import partial

from epochfence.calls.call_log import CallLog, Standing, is_absent, known, ref_of
from epochfence.calls.identity import again_id
from epochfence.calls.rollback import holding
from epochfence.calls.rollback.holding import Change, HoldsLedger
from epochfence.calls.rollback.plan import (
    Gone,
    KnownCall,
    Listed,
    Pending,
    PlanFacts,
    Scope,
    UndoStep,
    decide,
)
from epochfence.calls.rollback.retention import Memory, for_each
from epochfence.clients.outcomes import Cancelled, Committed, Failed
from epochfence.errors import LogError
from epochfence.protocol.conventions import holds, ledgers
from epochfence.protocol.conventions.ledgers import KEEP_WHILE_OPEN_MS, KEEP_WHILE_UNDONE_MS
from epochfence.protocol.conventions.no_effect import NoEffectKind, no_effect_reason
from epochfence.protocol.conventions.relations import KEY, KEY_RUN, LINEAGE, OUTER
from epochfence.protocol.events import ToolCall


class PlanLoader:
    """Loads the plan for one rollback request. After a ClusterError, call `load_steps` again to resume.

    `local_call_ids` are the nested calls seen by this process, used if the log does not support ledgers.
    """

    def __init__(self, calls: CallLog, scope: Scope, *, is_preview: bool, known_here: Sequence[str] = ()) -> None:
        self._calls = calls
        self._is_preview = is_preview
        self._known_here = known_here
        self._holds: dict[str, HoldsLedger] = {}
        self.scope = scope
        self.facts = PlanFacts()
        self.memory = Memory(calls, scope)

    async def steps(self) -> list[UndoStep]:
        """Return the final steps of the plan, newest call first."""
        await self.memory.load()
        while True:
            plan = decide(self.scope, self.facts)
            if not plan.pending:
                return plan.steps
            await self._do(plan.pending)

    async def _do(self, pending: Pending) -> None:
        await for_each(pending.calls.values(), self._add_call)
        await for_each(pending.ledgers_to_close, self._close_inner_calls)
        await for_each(pending.ledgers_to_read.keys() - pending.ledgers_to_close.keys(), self._read_is_closed)
        await for_each(pending.releases.items(), self._release)
        if pending.reads_last_released:
            await self._read_last_released()
        if pending.override is not None:
            await self._change_holds(pending.override, holding.override)

    async def _add_call(self, listed: Listed) -> None:
        """Add a call to the inputs. If it is suspended, also find the run that resumed it."""
        fact = await self.read_call(listed)
        if isinstance(fact, KnownCall):
            run: KnownCall | Gone = fact
            while isinstance(run, KnownCall) and run.has_asked and KEY in run.call.labels:
                run = await self._next_run(run)
            if isinstance(run, KnownCall) and not run.has_asked and LINEAGE in run.call.labels:
                self.facts.continued_by[run.lineage] = run
        elif self.scope.group:
            # An earlier run of this plan may have undone this call and released its holds, so reread that list.
            self.facts.last_released = None
        self.facts.calls[listed.call_id] = fact

    async def _next_run(self, asked: KnownCall) -> KnownCall | Gone:
        """Read the next run with the same key, which may belong to another conversation."""
        first_id, number = asked.call.labels[KEY], int(asked.call.labels[KEY_RUN]) + 1
        while _has_not_started(await self._calls.state(again_id(first_id, number))):
            number += 1
        return await self.read_call(Listed(again_id(first_id, number)))

    async def read_call(self, listed: Listed) -> KnownCall | Gone:
        """Read a call's current state. If its ToolCall may still be in flight, cancel it so that it cannot start."""
        state = await self.memory.state(listed.call_id)
        if state is None and self._calls.is_surely_remembered(listed.at_ms):
            if self._is_preview:
                return Gone.ABSENT
            state = known(await self._calls.planner.cancel(listed.call_id))
        if state is None or isinstance(state, Gone):
            return state or Gone.FORGOTTEN
        if isinstance(state, Cancelled) or (is_absent(state) and not _has_asked(state)):
            return Gone.ABSENT
        try:
            call = await self._calls.tool_call(state.call_id, state.incarnation)
        # Archiving or topic retention has deleted the event.
        except LogError:
            return Gone.FORGOTTEN
        found = KnownCall(state, call)
        if isinstance(state, Committed) and await self._may_have_lost_facts(found):
            return Gone.FORGOTTEN
        return found

    async def _may_have_lost_facts(self, success: KnownCall) -> bool:
        """Whether an old successful call may have had an undo or holds that have since expired.

        If the call has a pointer, the marker for its undo outlives that pointer, so only the holds can be lost.
        """
        at_ms = success.call.occurred_at_ms
        if self._calls.is_surely_remembered(at_ms):
            return False
        if success.call.call_id not in self.memory.notes:
            # An undo is younger than its call, so it cannot have expired while the call is still retained.
            remembered, _ = await self._calls.with_undo(success.state)
            return remembered is None
        are_holds_kept = self._calls.is_surely_remembered(at_ms + KEEP_WHILE_OPEN_MS)
        if not success.is_keyed or are_holds_kept:
            return False
        head = await self._calls.ledger(holds.ledger(ref_of(success.state))).head()
        if head is None:  # this log has no ledgers
            return False
        # A missing ledger is ambiguous: either there never were any holds, or they have expired.
        return head.incarnation is None

    async def _read_is_closed(self, lineage: str) -> None:
        self.facts.is_closed[lineage] = await self._calls.ledger(ledgers.inner(lineage)).is_closed()

    async def _close_inner_calls(self, lineage: str) -> None:
        """Close a parent's ledger to new nested calls, and load the existing ones. A preview does not close it."""
        ledger = self._calls.ledger(ledgers.inner(lineage))
        head = await (ledger.head() if self._is_preview else ledger.close(keep_ms=KEEP_WHILE_UNDONE_MS))
        first: dict[str, Listed] = {}
        if head is None and lineage == self.scope.group:
            first = {call_id: Listed(call_id, number=number) for number, call_id in enumerate(self._known_here, 1)}
        for numbered in await ledger.entries(head):
            inner = numbered.entry
            belongs = partial(_is_within, inner.outer)
            first.setdefault(inner.call_id, Listed(inner.call_id, inner.tool, numbered.at_ms, belongs, numbered.number))
            if inner.note is not None:
                self._take_note(inner.call_id, inner.note)
        self.facts.inner_calls[lineage] = list(first.values())
        self.facts.is_closed[lineage] = True

    def _take_note(self, call_id: str, note: int) -> None:
        """Save the pointer of a call that is unread or appeared to have expired, and make the plan read it again."""
        if call_id not in self.memory.notes and self.facts.calls.get(call_id, Gone.FORGOTTEN) is Gone.FORGOTTEN:
            self.memory.take_note(call_id, note)
            self.facts.calls.pop(call_id, None)

    async def _release(self, released: tuple[str, list[holds.Holder]]) -> None:
        call_id, holders = released
        changes = [partial(holds.release, holder=holder, group=self.scope.group) for holder in holders]
        await self._change_holds(call_id, *changes)

    async def _read_last_released(self) -> None:
        """Load the calls whose last hold this plan has released, including in earlier runs."""
        ledger = self._calls.ledger(holds.last_released(self.scope.group))
        listed = []
        for numbered in await ledger.entries(await ledger.head()):
            released = numbered.entry
            listed.append(Listed(released.call_id, released.tool))
            if released.note is not None:
                self._take_note(released.call_id, released.note)
        self.facts.last_released = listed

    async def _change_holds(self, call_id: str, *changes: Change) -> None:
        if call_id not in self._holds:
            found = self.facts.calls[call_id]
            assert isinstance(found, KnownCall), "only a known call has holds"
            self._holds[call_id] = HoldsLedger(self._calls, found, is_preview=self._is_preview)
        self.facts.holds[call_id] = await self._holds[call_id].changed(*changes)


def _has_asked(state: Standing) -> bool:
    return isinstance(state, Failed) and no_effect_reason(state.payload).kind is NoEffectKind.ASKED


def _has_not_started(state: Standing | None) -> bool:
    return isinstance(state, Failed) and no_effect_reason(state.payload).kind is NoEffectKind.NOT_STARTED


def _is_within(outer: str, call: ToolCall) -> bool:
    return call.labels.get(OUTER) == outer
