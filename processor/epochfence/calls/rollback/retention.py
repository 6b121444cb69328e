"""Keeps what open work needs beyond `retention_ms`.

The processor forgets a closed call by time alone, and no request can keep it. But its decision and its ToolCall stay in
the topics, and a ledger can be kept. So open work notes where these records are:

| the work | needs | the note |
|---|---|---|
| an open outer call | its inner calls | an entry in its ledger `inner`, after each of them has ended |
| a begun rollback | the calls that it has not reached | its ledger `reach` |
| the undo of an outer call | the inner calls whose ends `inner` lacks | its ledger `reach` |
| the undo of a success | that success | its label `~success` |

A plan also reads the notes of other open work on the same calls: the earlier rollbacks of its conversation, and the
undo of a success. So a request may be repeated for as long as the work waits.

A success that is read from a note may have been undone since, by an undo that is forgotten too. So each undo closes
the ledger `undo-opened` of its success, which is kept longer than any note.

Without a running agent, notes and ledgers last 7 days beyond `retention_ms`, or 30 days once a plan has been made. A
plan that waits renews them.

A log that remembers calls until they are archived needs no notes, because an archive stops before open work.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import TypeVar

from epochfence.calls.call_log import CallLog, Standing, TypedLedger, is_absent, is_over, ref_of
from epochfence.calls.rollback.plan import Gone, KnownCall, PlanFacts, Scope, ScopeKind
from epochfence.calls.run_state import Run
from epochfence.clients.cluster_retries import retry
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Failed
from epochfence.errors import ClusterError, LogError
from epochfence.protocol.conventions import holds, ledgers
from epochfence.protocol.conventions.ledgers import (
    KEEP_WHILE_OPEN_MS,
    KEEP_WHILE_UNDONE_MS,
    NOTHING_TO_UNDO,
    CallRef,
    InnerCallEntry,
    Reach,
)
from epochfence.protocol.conventions.relations import CLAIMS, success_seq_of, undo_id
from epochfence.protocol.events import MAX_TIMEOUT_MS

_KEEP_UNDO_OPENED_MS = MAX_TIMEOUT_MS + KEEP_WHILE_OPEN_MS + 24 * 3600 * 1000
"""A transaction may be open for 30 days, and its notes are kept longer. The clocks of partitions differ."""
_AT_ONCE = 64

Item = TypeVar("Item")


async def for_each(items: Iterable[Item], action: Callable[[Item], Awaitable[object]]) -> None:
    """Run an action for several items at a time. An error is raised after the actions that run beside it have ended."""
    every = list(items)
    for begin in range(0, len(every), _AT_ONCE):
        ends = await asyncio.gather(*map(action, every[begin : begin + _AT_ONCE]), return_exceptions=True)
        for end in ends:
            if isinstance(end, BaseException):
                raise end


def note_of(state: Standing) -> int | None:
    """The note of an ended call: the seq of the decision with its answer, or None if that is not known.

    A call that was given up gets NOTHING_TO_UNDO, because the log forgets it only after its undo or an operator's
    closing.
    """
    if isinstance(state, Committed | Failed):
        return state.seq or None
    return NOTHING_TO_UNDO


async def note_inner_call(calls: CallLog, outer: Run, tool: str, ended: Standing) -> None:
    """Note the end of an inner call. Without the note, a forgotten inner call needs an operator."""
    if calls.forgets_by_time:
        entry = InnerCallEntry(ended.call_id, tool, outer.lineage.call_id, note_of(ended))
        with suppress(ClusterError):
            await calls.ledger(ledgers.inner(str(outer.lineage))).append(entry)


async def note_undo(calls: CallLog, success: CallRef) -> None:
    """Note that the undo of a success has been opened."""
    if calls.forgets_by_time:
        await calls.ledger(ledgers.undo_opened(success)).close(keep_ms=_KEEP_UNDO_OPENED_MS)


class Memory:
    """The notes of one plan. A begun rollback, and the undo of an outer call, store them in their `reach`."""

    def __init__(self, calls: CallLog, scope: Scope) -> None:
        self._calls = calls
        self._scope = scope
        self._reach: TypedLedger[Reach] | None = None
        if scope.group:
            self._reach = calls.ledger(ledgers.reach(scope.group))
        self.notes: dict[str, int] = {}
        """By call_id: the seq of the decision with its end, or NOTHING_TO_UNDO."""
        self._stored: dict[str, int] = {}
        self._stored_elsewhere: dict[str, int] = {}
        """The notes that each later run of this plan finds without its `reach`."""
        self._notes_of_earlier_plans: dict[str, int] | None = None
        self._ended_undos: list[CallRef] = []
        self._without_undo = {listed.call_id for listed in scope.listed if not listed.may_have_an_undo}
        """The calls that had no undo when the plan began. This spares the first renewal a question about each."""

    async def load(self) -> None:
        """Read the notes that the rollback has made before."""
        if self._reach is not None and self._scope.kind is ScopeKind.ROLLBACK and self._calls.forgets_by_time:
            self._stored.update(await _notes_in(self._reach))
            self.notes.update(self._stored)

    def take_note(self, call_id: str, note: int) -> None:
        """Add a note from a ledger of inner calls, or of last releases."""
        self.notes[call_id] = note
        if self._scope.kind is ScopeKind.INNER_CALLS:
            self._stored_elsewhere[call_id] = note

    async def note_given_up(self, call_id: str, within: str | None) -> None:
        """Note a call that the plan has given up, also for the undo of its outer call, whose lineage is `within`."""
        if not self._calls.forgets_by_time or self.notes.get(call_id) == NOTHING_TO_UNDO:
            return
        note = Reach({call_id: NOTHING_TO_UNDO})
        for group in sorted({self._scope.group, within or ""} - {""}):
            await self._calls.ledger(ledgers.reach(group)).append(note, keep_ms=KEEP_WHILE_UNDONE_MS)
        self.notes.update(note.notes)
        self._stored.update(note.notes)

    async def state(self, call_id: str) -> Standing | Gone | None:
        """The state of a call, from the log or else from its note. None if neither knows the call."""
        state = await self._calls.state(call_id)
        if state is None and call_id not in self.notes and self._calls.forgets_by_time:
            await self._adopt_note(call_id)
        note = self.notes.get(call_id)
        if note is None:
            return state
        if note == NOTHING_TO_UNDO:
            return state or Gone.ABSENT
        if isinstance(state, Committed | Failed) and state.seq == note:
            return await self._unless_undone_long_ago(state)
        noted = await self._calls.state_at(call_id, note)
        if noted is None or isinstance(noted, Cancelled):
            return Gone.FORGOTTEN
        if state is not None and not isinstance(state, Cancelled):
            # The undo of a success has its call_id. So it cannot be told from that of a newer call with this id.
            return state if state.incarnation == noted.incarnation else Gone.FORGOTTEN
        return await self._unless_undone_long_ago(noted)

    async def _adopt_note(self, call_id: str) -> None:
        """Take over the note that other open work has of a call which the log does not know."""
        if self._notes_of_earlier_plans is None:
            self._notes_of_earlier_plans = await self._read_notes_of_earlier_plans()
        note = self._notes_of_earlier_plans.get(call_id)
        if note is None:
            note = await self._note_of_open_undo(call_id)
        if note is not None:
            self.notes[call_id] = note

    async def _read_notes_of_earlier_plans(self) -> dict[str, int]:
        """Read the notes of this plan's earlier runs, or of the conversation's earlier open rollbacks."""
        if self._reach is not None and self._scope.kind is ScopeKind.INNER_CALLS:
            return await _notes_in(self._reach)
        notes: dict[str, int] = {}
        for rollback in self._scope.earlier_rollbacks:
            if not is_over(await self._calls.state(rollback)):
                notes |= await _notes_in(self._calls.ledger(ledgers.reach(rollback)))
        return notes

    async def _note_of_open_undo(self, call_id: str) -> int | None:
        """The seq of a call's success, as its open undo call states it. None if there is no such undo."""
        undo = await self._calls.state(undo_id(call_id))
        if not isinstance(undo, Compensating | Escalated) or is_over(undo):
            return None
        try:
            return success_seq_of((await self._calls.tool_call(undo.call_id, undo.incarnation)).labels)
        except LogError:  # a retention of the topic has deleted the event
            return None

    async def _unless_undone_long_ago(self, state: Standing) -> Standing | Gone:
        """The state as it is, or ABSENT for a success whose undo call was opened and is already forgotten."""
        if not isinstance(state, Committed) or await self._calls.state(undo_id(state.call_id)) is not None:
            return state
        if not await self._calls.ledger(ledgers.undo_opened(ref_of(state))).is_closed():
            return state
        if await self._calls.state(undo_id(state.call_id)) is not None:
            return state  # it was opened between the two questions
        self._ended_undos.append(ref_of(state))
        return Gone.ABSENT

    async def renew_while_waiting(self, facts: PlanFacts) -> None:
        """Renew until this is cancelled. A call that ends meanwhile gets its note before it can be forgotten."""
        while self._calls.forgets_by_time:
            await asyncio.sleep(max(1_000, min(self._calls.surely_remembered_ms, KEEP_WHILE_UNDONE_MS) / 2) / 1000)
            await retry(lambda: self.renew(facts))

    async def renew(self, facts: PlanFacts) -> None:
        """Note the calls of a plan, and keep their ledgers."""
        if not self._calls.forgets_by_time:
            return
        await for_each([fact for fact in facts.calls.values() if isinstance(fact, KnownCall)], self._keep_call)
        await for_each([lineage for lineage, inner in facts.inner_calls.items() if inner], self._keep_inner_calls)
        if any(folded.last_release is not None for folded in facts.holds.values()):
            await self._calls.ledger(holds.last_released(self._scope.group)).head(keep_ms=KEEP_WHILE_UNDONE_MS)
        await for_each(self._ended_undos, lambda success: note_undo(self._calls, success))
        for call_id, fact in facts.calls.items():
            if fact is Gone.ABSENT:
                self.notes.setdefault(call_id, NOTHING_TO_UNDO)
        await self._store()
        self._without_undo.clear()

    async def _keep_call(self, found: KnownCall) -> None:
        """Note how a call has ended, and have the log keep the ledgers of its holds, start and resources longer."""
        call = ref_of(found.state)
        state = found.state if isinstance(found.state, Committed) else await self._calls.state(call.call_id)
        may_have_an_undo = isinstance(state, Committed) and call.call_id not in self._without_undo
        if may_have_an_undo and await self._calls.state(undo_id(call.call_id)) is not None:
            await note_undo(self._calls, call)  # version 0.3.0 does not note its undos
        has_ended = isinstance(state, Committed | Failed) or is_absent(state)
        if state is not None and has_ended and (note := note_of(state)) is not None:
            self.notes[call.call_id] = note
        if found.is_keyed:
            await self._calls.ledger(holds.ledger(call)).head(keep_ms=KEEP_WHILE_UNDONE_MS)
        if CLAIMS in found.call.labels:
            starts = self._calls.ledger(ledgers.start(call))
            start = await starts.newest(await starts.head(keep_ms=KEEP_WHILE_UNDONE_MS))
            for name in () if start is None else start.entry.claims:
                await self._calls.ledger(ledgers.resource(name)).head(keep_ms=KEEP_WHILE_UNDONE_MS)

    async def _keep_inner_calls(self, lineage: str) -> None:
        """Have the log keep the ledger of an outer call's inner calls longer."""
        await self._calls.ledger(ledgers.inner(lineage)).head(keep_ms=KEEP_WHILE_UNDONE_MS)

    async def _store(self) -> None:
        """Renew the ledger of this work, and append the notes that it does not have yet."""
        known = self._stored_elsewhere | self._stored
        new = {call_id: note for call_id, note in self.notes.items() if known.get(call_id) != note}
        if self._reach is None or not (new or self._stored):
            return
        head = await self._reach.head(keep_ms=KEEP_WHILE_UNDONE_MS)
        if head is None:
            return
        for part in _parts(new, head.max_body_bytes // 2):
            await self._reach.append(Reach(part), keep_ms=KEEP_WHILE_UNDONE_MS)
            self._stored.update(part)


async def _notes_in(reach: TypedLedger[Reach]) -> dict[str, int]:
    """All notes in a ledger `reach`, by call_id. A later note replaces an earlier one."""
    notes: dict[str, int] = {}
    for numbered in await reach.entries(await reach.head()):
        notes.update(numbered.entry.notes)
    return notes


def _parts(notes: Mapping[str, int], most_bytes: int) -> Iterator[dict[str, int]]:
    """Split the notes into parts of about `most_bytes` of JSON, so that each fits into an entry."""
    part: dict[str, int] = {}
    size = 0
    for call_id, note in notes.items():
        part[call_id] = note
        size += len(json.dumps([call_id, note]))
        if size >= most_bytes:
            yield part
            part = {}
            size = 0
    if part:
        yield part
