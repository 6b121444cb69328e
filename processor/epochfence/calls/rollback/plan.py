"""Choose which tool calls a rollback undoes, and in which order. Does no I/O.

Calls can be shared. Suppose that two `book_trip` calls, A and B, each call `buy_visa` with the same deduplication key.
A buys the visa (it is the *opener*) and B reuses the result. Rolling back A must keep the visa, which B still needs.
So a keyed call is reference-counted: A and B each have a *hold* on it. The rules are:

1. Rolling back a keyed call releases one hold, and the last release undoes it. A call without a key is undone at once.
2. Undoing a parent rolls back each call in its *ledger*: the list of the nested calls that it opened or reused.
   The ledger's id identifies the parent: it is its `nested_ledger_id`, and the `parent_ledger_id` of those calls.
3. Calls are undone newest first.
4. A call nested in a keyed call is not undone alone, since others could still reuse the keyed result.
5. A *suspended* call, whose tool stopped to ask for user input, has no effect of its own. Its nested calls are rolled
   back, unless a later call has resumed it and so inherited them.

The planner walks down the call tree from a starting point that depends on `scope.kind`:

    CONVERSATION  the selected calls of a conversation
    NESTED_CALLS  the nested calls of a parent that is being undone
    ONE_CALL      a call named by its id, which is undone even if others hold it

Where the walk needs a read or a write, it queues it in `pending` and skips the branch. The caller performs that I/O and
plans again from scratch, until nothing is pending. Every write depends only on inputs that can no longer change, so
planning is safe to repeat after a crash or to run in two processes at once.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from epochfence.calls.rollback.keyed_ancestors import AncestorCheck, check_keyed_ancestor
from epochfence.calls.rollback.plan_holds import find_hold_blocker, find_permanent_blocker, plan_release
from epochfence.calls.rollback.plan_reads import DeferredReader
from epochfence.calls.rollback.plan_types import (
    UNORDERED,
    CallListing,
    LoadedCall,
    MissingCall,
    PlanInputs,
    RollbackScope,
    ScopeKind,
    UndoPlan,
    UndoStep,
)
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason
from epochfence.protocol.conventions.holds import OPENER

_MATCHES_NO_HOLDER = ""
"""The ledger id to pass in order to release no hold. None would match the holders whose ledger is unknown."""


def build_plan(scope: RollbackScope, inputs: PlanInputs) -> UndoPlan:
    """Plan as far as `inputs` allow. The steps are final only if nothing is pending."""
    return _PlanBuilder(scope, inputs).build()


class _Position(NamedTuple):
    """A sort key across ledgers: the timestamp, then the entry numbers from the outermost call inwards."""

    at_ms: int = 0
    numbers: tuple[int, ...] = ()


class _Candidate(NamedTuple):
    """A call that the walk has reached, and that may become an `UndoStep` with these fields."""

    listed: CallListing
    position: _Position
    order_group: str
    """Calls with the same value are guaranteed to be undone newest first, unless it is UNORDERED."""
    parent_ledger_id: str | None = None

    @property
    def is_ordered(self) -> bool:
        return self.order_group != UNORDERED


def _to_candidates(
    calls: Sequence[CallListing], parent_position: _Position, order_group: str, parent_ledger_id: str | None
) -> Iterator[_Candidate]:
    at_ms = parent_position.at_ms
    for listed in calls:
        # Broker clocks differ, so force the timestamps to follow ledger order.
        at_ms = max(at_ms, listed.at_ms or 0)
        position = _Position(at_ms, (*parent_position.numbers, listed.entry_number))
        yield _Candidate(listed, position, order_group, parent_ledger_id)


class _PlanBuilder:
    """One pass over the inputs."""

    def __init__(self, scope: RollbackScope, inputs: PlanInputs) -> None:
        self._scope = scope
        self._inputs = inputs
        self._reader = DeferredReader(inputs)
        self._pending = self._reader.pending
        self._steps: dict[str, UndoStep] = {}
        self._positions: dict[str, _Position] = {}
        self._ids_to_undo: set[str] = set()
        self._reused_calls: deque[tuple[LoadedCall, str]] = deque()
        """Queue of (keyed call, nested_ledger_id of a parent that reused it and is being undone)."""
        selected = _to_candidates(scope.selected, _Position(), order_group=self._scope.plan_id, parent_ledger_id=None)
        self._selected = {candidate.listed.call_id: candidate for candidate in selected}

    def build(self) -> UndoPlan:
        for call_id in self._scope.requester_ids:
            # Load the running calls that asked for this rollback, for `check_keyed_ancestor`.
            self._reader.get_call(CallListing(call_id))
        if self._scope.kind is ScopeKind.NESTED_CALLS:
            parent_ledger_id = self._scope.plan_id  # such a plan is named after the ledger that it rolls back
            self._roll_back_nested_calls(parent_ledger_id, _Position(), is_ordered=True)
        for candidate in self._selected.values():
            self._roll_back_selected(candidate)
        self._queue_last_released()
        # Undoing a reused call rolls back its own nested calls, which can add to the queue.
        while self._reused_calls:
            self._release_reuser_hold(*self._reused_calls.popleft())
        newest_first = sorted(self._steps.values(), key=lambda step: self._positions[step.call_id], reverse=True)
        return UndoPlan(newest_first, self._pending)

    # ---- rule 1: the last release undoes a keyed call ----------------------------------------------------------------

    def _roll_back_selected(self, candidate: _Candidate) -> None:
        loaded = self._load_or_report_expired(candidate)
        if (
            loaded is None
            or loaded.call.call_id in self._ids_to_undo
            or not candidate.listed.was_opened_here(loaded.call)
        ):
            return
        ancestor_check = check_keyed_ancestor(self._reader, self._scope, loaded)  # rule 4
        if ancestor_check is AncestorCheck.UNBLOCKED:
            self._roll_back_as_opener(candidate, loaded)
        elif isinstance(ancestor_check, Blocker) and not loaded.is_suspended:
            self._set_step(candidate, loaded, ancestor_check)

    def _roll_back_as_opener(self, candidate: _Candidate, loaded: LoadedCall) -> None:
        if loaded.is_suspended:  # rule 5
            if loaded.nested_ledger_id not in self._inputs.resumed_by:
                self._roll_back_nested_calls(
                    loaded.nested_ledger_id, candidate.position, is_ordered=candidate.is_ordered
                )
        elif (blocker := find_permanent_blocker(loaded)) is not None:
            self._set_step(candidate, loaded, blocker)
        elif not loaded.is_keyed:
            self._schedule_undo(candidate, loaded)
        elif self._scope.kind is ScopeKind.ONE_CALL and loaded.call.call_id in self._selected:
            self._override_holds(candidate, loaded)
        else:
            self._release_opener_hold(candidate, loaded)

    def _release_opener_hold(self, candidate: _Candidate, loaded: LoadedCall) -> None:
        """Undo a keyed call if no hold remains or its undo has started anyway. Otherwise report who still holds it."""
        holds = plan_release(self._reader, loaded, lambda holder: holder == OPENER)
        if holds is None:
            return
        if holds.was_shared:
            # Another holder's rollback may undo the call at any time, so this plan cannot promise an order.
            candidate = candidate._replace(order_group=UNORDERED)
        if holds.should_undo or self._reader.has_undo_started(loaded.nested_ledger_id):
            self._schedule_undo(candidate, loaded)
        else:
            self._set_step(candidate, loaded, find_hold_blocker(holds))

    def _override_holds(self, candidate: _Candidate, loaded: LoadedCall) -> None:
        """End all holds in this pass, and undo the call in the next."""
        holds = self._inputs.holds.get(loaded.call.call_id)
        if holds is None or not holds.should_undo:
            self._pending.override_call_id = loaded.call.call_id
        else:
            self._schedule_undo(candidate, loaded)

    def _queue_last_released(self) -> None:
        """Queue the calls whose last hold this plan released before it was interrupted.

        Suppose that it released B's hold on the visa, undid B and crashed. It must still undo the visa. But B now has
        no effect, so the walk stops at B and never reaches the visa.
        """
        if self._inputs.must_read_last_released:
            self._pending.needs_last_released = True
            return
        for listed in self._inputs.last_released:
            loaded = self._load_or_report_expired(_Candidate(listed, _Position(), UNORDERED))
            if loaded is not None:
                self._reused_calls.append((loaded, _MATCHES_NO_HOLDER))  # no hold is left to release

    def _release_reuser_hold(self, loaded: LoadedCall, nested_ledger_id: str) -> None:
        """Release a parent's hold on a call that it reused. Of all plans, the one with the last release undoes it."""
        call = loaded.call
        if call.call_id in self._ids_to_undo or loaded.is_suspended or find_permanent_blocker(loaded) is not None:
            return
        holds = plan_release(self._reader, loaded, lambda holder: holder.nested_ledger_id == nested_ledger_id)
        if holds is None or holds.last_release is None:
            return
        release = holds.last_release
        is_released_by_this_plan = release.plan_id == self._scope.plan_id
        # If the user rolls back B twice, the first plan made the release, but the second must cover the visa too.
        was_last_holder = release.holder.nested_ledger_id == nested_ledger_id
        is_user_request = self._scope.kind is not ScopeKind.NESTED_CALLS
        if is_released_by_this_plan or (was_last_holder and is_user_request):
            listed = CallListing(call.call_id, call.tool, call.occurred_at_ms)
            # Sort it by when it was opened, not by when it was reused. Its entry number at the opener is unknown.
            position = _Position(call.occurred_at_ms, numbers=(0,))
            self._schedule_undo(_Candidate(listed, position, UNORDERED), loaded)

    # ---- rule 2: undoing a parent rolls back its nested calls --------------------------------------------------------

    def _schedule_undo(self, candidate: _Candidate, loaded: LoadedCall) -> None:
        self._ids_to_undo.add(loaded.call.call_id)
        self._set_step(candidate, loaded, blocker=None)
        # A single call has no siblings to be ordered with, but its nested calls do.
        is_ordered = candidate.is_ordered or self._scope.kind is ScopeKind.ONE_CALL
        self._roll_back_nested_calls(loaded.nested_ledger_id, candidate.position, is_ordered=is_ordered)

    def _roll_back_nested_calls(self, nested_ledger_id: str, position: _Position, *, is_ordered: bool) -> None:
        nested_calls = self._inputs.nested_calls.get(nested_ledger_id)
        if nested_calls is None:
            self._pending.ledgers_to_close[nested_ledger_id] = None  # bar new nested calls, and read the existing ones
            return
        for candidate in _to_candidates(
            nested_calls, position, order_group=nested_ledger_id, parent_ledger_id=nested_ledger_id
        ):
            loaded = self._load_or_report_expired(candidate)
            if loaded is None:
                continue
            if candidate.listed.was_opened_here(loaded.call):
                self._roll_back_opened_by_parent(candidate, loaded, is_ordered=is_ordered)
            elif loaded.is_keyed:
                self._reused_calls.append((loaded, nested_ledger_id))

    def _roll_back_opened_by_parent(self, candidate: _Candidate, loaded: LoadedCall, *, is_ordered: bool) -> None:
        call_id = loaded.call.call_id
        # A call that resumed a suspended one is listed after the nested calls that it inherited. Those may therefore be
        # scheduled already, and lack only their parent.
        if call_id in self._ids_to_undo:
            self._steps[call_id] = self._steps[call_id]._replace(parent_ledger_id=candidate.parent_ledger_id)
            return
        # If the scope also lists this call directly, it keeps the position and group that it has there.
        selected = self._selected.get(call_id)
        if selected is not None and selected.listed.was_opened_here(loaded.call):
            candidate = selected._replace(parent_ledger_id=candidate.parent_ledger_id)
        if not is_ordered:
            candidate = candidate._replace(order_group=UNORDERED)
        self._roll_back_as_opener(candidate, loaded)

    # ---- helpers -----------------------------------------------------------------------------------------------------

    def _load_or_report_expired(self, candidate: _Candidate) -> LoadedCall | None:
        """Return the call if it is loaded and may have an effect. Add a blocked step if it has expired."""
        loaded = self._reader.get_call(candidate.listed)
        if loaded is MissingCall.EXPIRED:
            self._set_step(candidate, None, Blocker(NotUndoneReason.EXPIRED))
        return loaded if isinstance(loaded, LoadedCall) else None

    def _set_step(self, candidate: _Candidate, loaded: LoadedCall | None, blocker: Blocker | None) -> None:
        call_id = candidate.listed.call_id
        parent_ledger_id = candidate.parent_ledger_id
        if parent_ledger_id is None and call_id in self._steps:
            parent_ledger_id = self._steps[call_id].parent_ledger_id
        self._steps[call_id] = UndoStep(candidate.listed, loaded, blocker, parent_ledger_id, candidate.order_group)
        self._positions[call_id] = candidate.position
