"""Keeps calls reachable beyond `retention_ms` while a rollback or an open parent call may still need to undo them.

The processor expires a closed call after `retention_ms`, and that cannot be extended. But the call's ToolCall and
decisions stay in the topics, and a ledger's lifetime can be extended. So unfinished work saves an *outcome pointer* for
each call: the seq of the decision that has its outcome, or NOTHING_TO_UNDO.

| unfinished work | needs | stores the pointer in |
|---|---|---|
| an open parent call | its nested calls | its `inner` ledger, as each one completes |
| a rollback | the calls that it has yet to undo | its `reach` ledger |
| a parent's undo | nested calls without a pointer in `inner` | its `reach` ledger |
| an undo call | the successful call that it undoes | its `~success` label |

A plan also uses the pointers of earlier rollbacks and open undo calls, so a request can be repeated for as long as
those are unfinished.

A call found through a pointer may have been undone by an undo that has expired too. To detect this, every undo closes
the call's `undo-opened` ledger, which outlives all pointers.

Without a running agent, pointers and ledgers last 7 days beyond `retention_ms`, or 30 days once a plan exists. A
waiting plan renews them. A log that retains calls until they are archived needs none of this, because archiving stops
at unfinished work.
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
"""The longest transaction (30 days), plus the lifetime of its pointers, plus a day for clock skew."""
_AT_ONCE = 64

Item = TypeVar("Item")


async def for_each(items: Iterable[Item], action: Callable[[Item], Awaitable[object]]) -> None:
    """Run `action` on the items in concurrent batches. An error is raised only after its whole batch has finished."""
    every = list(items)
    for begin in range(0, len(every), _AT_ONCE):
        ends = await asyncio.gather(*map(action, every[begin : begin + _AT_ONCE]), return_exceptions=True)
        for end in ends:
            if isinstance(end, BaseException):
                raise end


def note_of(state: Standing) -> int | None:
    """Return the seq of the decision that has the call's result, or None if it is unknown.

    An aborted call maps to NOTHING_TO_UNDO, because it expires only after it is undone or an operator closes it.
    """
    if isinstance(state, Committed | Failed):
        return state.seq or None
    return NOTHING_TO_UNDO


async def note_inner_call(calls: CallLog, outer: Run, tool: str, ended: Standing) -> None:
    """Save a nested call's pointer, best effort. Without it, undoing the call after it expires needs an operator."""
    if calls.forgets_by_time:
        entry = InnerCallEntry(ended.call_id, tool, outer.lineage.call_id, note_of(ended))
        with suppress(ClusterError):
            await calls.ledger(ledgers.inner(str(outer.lineage))).append(entry)


async def note_undo(calls: CallLog, success: CallRef) -> None:
    if calls.forgets_by_time:
        await calls.ledger(ledgers.undo_opened(success)).close(keep_ms=_KEEP_UNDO_OPENED_MS)


class Memory:
    """Manages one plan's outcome pointers and extends the lifetime of the ledgers that it needs."""

    def __init__(self, calls: CallLog, scope: Scope) -> None:
        self._calls = calls
        self._scope = scope
        self._reach: TypedLedger[Reach] | None = None
        if scope.group:
            self._reach = calls.ledger(ledgers.reach(scope.group))
        self.notes: dict[str, int] = {}
        """By call_id. Ledger entries store a pointer as `result_seq`."""
        self._stored: dict[str, int] = {}
        self._stored_elsewhere: dict[str, int] = {}
        """Pointers that a rerun of this plan will find in other ledgers, and that need not be stored again."""
        self._notes_of_earlier_plans: dict[str, int] | None = None
        self._ended_undos: list[CallRef] = []
        self._without_undo = {listed.call_id for listed in scope.listed if not listed.may_have_an_undo}
        """Calls known to have no undo call when planning began. This saves the first renewal one query each."""

    async def load(self) -> None:
        """Load the pointers that an earlier run of this rollback stored."""
        if self._reach is not None and self._scope.kind is ScopeKind.ROLLBACK and self._calls.forgets_by_time:
            self._stored.update(await _notes_in(self._reach))
            self.notes.update(self._stored)

    def take_note(self, call_id: str, note: int) -> None:
        """Add a pointer found in a ledger of nested calls or of last releases."""
        self.notes[call_id] = note
        if self._scope.kind is ScopeKind.INNER_CALLS:
            self._stored_elsewhere[call_id] = note

    async def note_given_up(self, call_id: str, within: str | None) -> None:
        """Store NOTHING_TO_UNDO for a call that the plan aborted, for both this plan and the parent's undo."""
        if not self._calls.forgets_by_time or self.notes.get(call_id) == NOTHING_TO_UNDO:
            return
        note = Reach({call_id: NOTHING_TO_UNDO})
        for group in sorted({self._scope.group, within or ""} - {""}):
            await self._calls.ledger(ledgers.reach(group)).append(note, keep_ms=KEEP_WHILE_UNDONE_MS)
        self.notes.update(note.notes)
        self._stored.update(note.notes)

    async def state(self, call_id: str) -> Standing | Gone | None:
        """Fetch a call's state, falling back on its pointer if it has expired. Return None if it is unknown."""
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
            # An undo's id is derived from the call_id, so the old call cannot be undone once a newer call has reused
            # that id.
            return state if state.incarnation == noted.incarnation else Gone.FORGOTTEN
        return await self._unless_undone_long_ago(noted)

    async def _adopt_note(self, call_id: str) -> None:
        """Copy an expired call's pointer from an earlier plan or an open undo call."""
        if self._notes_of_earlier_plans is None:
            self._notes_of_earlier_plans = await self._read_notes_of_earlier_plans()
        note = self._notes_of_earlier_plans.get(call_id)
        if note is None:
            note = await self._note_of_open_undo(call_id)
        if note is not None:
            self.notes[call_id] = note

    async def _read_notes_of_earlier_plans(self) -> dict[str, int]:
        """Read the pointers of this plan's earlier runs, or of the conversation's earlier unfinished rollbacks."""
        if self._reach is not None and self._scope.kind is ScopeKind.INNER_CALLS:
            return await _notes_in(self._reach)
        notes: dict[str, int] = {}
        for rollback in self._scope.earlier_rollbacks:
            if not is_over(await self._calls.state(rollback)):
                notes |= await _notes_in(self._calls.ledger(ledgers.reach(rollback)))
        return notes

    async def _note_of_open_undo(self, call_id: str) -> int | None:
        """Read the pointer from the labels of the call's open undo call, if there is one."""
        undo = await self._calls.state(undo_id(call_id))
        if not isinstance(undo, Compensating | Escalated) or is_over(undo):
            return None
        try:
            return success_seq_of((await self._calls.tool_call(undo.call_id, undo.incarnation)).labels)
        # Topic retention has deleted the event.
        except LogError:
            return None

    async def _unless_undone_long_ago(self, state: Standing) -> Standing | Gone:
        """Return NO_EFFECT if the call was undone by an undo call that has since expired, otherwise `state`."""
        if not isinstance(state, Committed) or await self._calls.state(undo_id(state.call_id)) is not None:
            return state
        if not await self._calls.ledger(ledgers.undo_opened(ref_of(state))).is_closed():
            return state
        if await self._calls.state(undo_id(state.call_id)) is not None:
            # The undo call was opened between the two queries.
            return state
        self._ended_undos.append(ref_of(state))
        return Gone.ABSENT

    async def renew_while_waiting(self, facts: PlanFacts) -> None:
        """Renew until cancelled, often enough to save a pointer to each newly completed call before it expires."""
        while self._calls.forgets_by_time:
            await asyncio.sleep(max(1_000, min(self._calls.surely_remembered_ms, KEEP_WHILE_UNDONE_MS) / 2) / 1000)
            await retry(lambda: self.renew(facts))

    async def renew(self, facts: PlanFacts) -> None:
        """Store pointers to the plan's calls and extend the lifetime of their ledgers."""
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
        """Record a completed call's pointer, and extend its holds, start and resource ledgers."""
        call = ref_of(found.state)
        state = found.state if isinstance(found.state, Committed) else await self._calls.state(call.call_id)
        may_have_an_undo = isinstance(state, Committed) and call.call_id not in self._without_undo
        if may_have_an_undo and await self._calls.state(undo_id(call.call_id)) is not None:
            # Version 0.3.0 does not set this marker when it opens an undo.
            await note_undo(self._calls, call)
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
        await self._calls.ledger(ledgers.inner(lineage)).head(keep_ms=KEEP_WHILE_UNDONE_MS)

    async def _store(self) -> None:
        """Extend the pointer ledger's lifetime and append any unsaved pointers."""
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
    notes: dict[str, int] = {}
    for numbered in await reach.entries(await reach.head()):
        notes.update(numbered.entry.notes)
    return notes


def _parts(notes: Mapping[str, int], most_bytes: int) -> Iterator[dict[str, int]]:
    """Split the pointers into chunks of about `max_bytes` of JSON, so that each fits into a ledger entry."""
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
