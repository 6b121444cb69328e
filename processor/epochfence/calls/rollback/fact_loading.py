"""Does what a plan has pending, until its steps count: it reads facts, closes ledgers, and writes releases.

A preview is the same loop. It only reads, and adds to the facts what the writes would give.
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
    """The facts for one request. After a ClusterError, `steps` may be called again and goes on.

    `known_here`: the inner calls that this process has seen, for rules without ledgers.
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
        """The steps of the plan, newest call first."""
        await self.memory.load()
        while True:
            plan = decide(self.scope, self.facts)
            if not plan.pending:
                return plan.steps
            await self._do(plan.pending)

    async def _do(self, pending: Pending) -> None:
        """Do the reads and writes that a plan has pending, and add their results to the facts."""
        await for_each(pending.calls.values(), self._add_call)
        await for_each(pending.ledgers_to_close, self._close_inner_calls)
        await for_each(pending.ledgers_to_read.keys() - pending.ledgers_to_close.keys(), self._read_is_closed)
        await for_each(pending.releases.items(), self._release)
        if pending.reads_last_released:
            await self._read_last_released()
        if pending.override is not None:
            await self._change_holds(pending.override, holding.override)

    # ---- calls ------------------------------------------------------------------------------------------------------

    async def _add_call(self, listed: Listed) -> None:
        """Read a call into the facts.

        If it has asked a question, also read the run that has gone on after the answer.
        """
        fact = await self.read_call(listed)
        if isinstance(fact, KnownCall):
            run: KnownCall | Gone = fact
            while isinstance(run, KnownCall) and run.has_asked and KEY in run.call.labels:
                run = await self._next_run(run)
            if isinstance(run, KnownCall) and not run.has_asked and LINEAGE in run.call.labels:
                self.facts.continued_by[run.lineage] = run
        elif self.scope.group:
            self.facts.last_released = None
        self.facts.calls[listed.call_id] = fact

    async def _next_run(self, asked: KnownCall) -> KnownCall | Gone:
        """The run of a key that has gone on after a question. Another conversation may have made it."""
        first_id, number = asked.call.labels[KEY], int(asked.call.labels[KEY_RUN]) + 1
        while _has_not_started(await self._calls.state(again_id(first_id, number))):
            number += 1
        return await self.read_call(Listed(again_id(first_id, number)))

    async def read_call(self, listed: Listed) -> KnownCall | Gone:
        """The present fact about a call. If its ToolCall may still be on its way, the call is ended first."""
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
        except LogError:  # an archive, or a retention of the topic, has deleted the event
            return Gone.FORGOTTEN
        found = KnownCall(state, call)
        if isinstance(state, Committed) and await self._may_have_lost_facts(found):
            return Gone.FORGOTTEN
        return found

    async def _may_have_lost_facts(self, success: KnownCall) -> bool:
        """Whether the log may have forgotten the undo of an old success, or its holds.

        A success has a *note* if open work has stored its place in the log. The opening of its undo is then on record
        for longer than the note, so only the holds of a keyed call can be lost.
        """
        at_ms = success.call.occurred_at_ms
        if self._calls.is_surely_remembered(at_ms):
            return False
        if success.call.call_id not in self.memory.notes:
            # While the log still remembers the success, it also remembers the younger undo.
            remembered, _ = await self._calls.with_undo(success.state)
            return remembered is None
        are_holds_kept = self._calls.is_surely_remembered(at_ms + KEEP_WHILE_OPEN_MS)
        if not success.is_keyed or are_holds_kept:
            return False
        head = await self._calls.ledger(holds.ledger(ref_of(success.state))).head()
        if head is None:  # this log has no ledgers
            return False
        return head.incarnation is None  # no hold was ever taken, or the holds are forgotten

    # ---- inner calls ------------------------------------------------------------------------------------------------

    async def _read_is_closed(self, lineage: str) -> None:
        """Add to the facts whether the undo of an outer call has closed its ledger of inner calls."""
        self.facts.is_closed[lineage] = await self._calls.ledger(ledgers.inner(lineage)).is_closed()

    async def _close_inner_calls(self, lineage: str) -> None:
        """Close the ledger of an outer call against further inner calls, and read it into the facts.

        A preview only reads.
        """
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
        """Use a ledger's note for a call that is unread or seemed forgotten, so that the plan reads the call again."""
        if call_id not in self.memory.notes and self.facts.calls.get(call_id, Gone.FORGOTTEN) is Gone.FORGOTTEN:
            self.memory.take_note(call_id, note)
            self.facts.calls.pop(call_id, None)

    # ---- holds ------------------------------------------------------------------------------------------------------

    async def _release(self, released: tuple[str, list[holds.Holder]]) -> None:
        """Release these holders of a keyed call. `released` has its call_id and the holders."""
        call_id, holders = released
        changes = [partial(holds.release, holder=holder, group=self.scope.group) for holder in holders]
        await self._change_holds(call_id, *changes)

    async def _read_last_released(self) -> None:
        """Add to the facts the calls whose last holds this plan has released, also in an earlier run."""
        ledger = self._calls.ledger(holds.last_released(self.scope.group))
        listed = []
        for numbered in await ledger.entries(await ledger.head()):
            released = numbered.entry
            listed.append(Listed(released.call_id, released.tool))
            if released.note is not None:
                self._take_note(released.call_id, released.note)
        self.facts.last_released = listed

    async def _change_holds(self, call_id: str, *changes: Change) -> None:
        """Make these changes to the holds of a keyed call, and add the new holds to the facts."""
        if call_id not in self._holds:
            found = self.facts.calls[call_id]
            assert isinstance(found, KnownCall), "only a known call has holds"
            self._holds[call_id] = HoldsLedger(self._calls, found, is_preview=self._is_preview)
        self.facts.holds[call_id] = await self._holds[call_id].changed(*changes)


def _has_asked(state: Standing) -> bool:
    """Whether a run has ended with a question of its tool, after which another run goes on."""
    return isinstance(state, Failed) and no_effect_reason(state.payload).kind is NoEffectKind.ASKED


def _has_not_started(state: Standing | None) -> bool:
    """Whether a run has failed before its tool was started."""
    return isinstance(state, Failed) and no_effect_reason(state.payload).kind is NoEffectKind.NOT_STARTED


def _is_within(outer: str, call: ToolCall) -> bool:
    """Whether a call was opened within the outer call with this call_id."""
    return call.labels.get(OUTER) == outer
