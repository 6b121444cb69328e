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
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from functools import partial
from itertools import chain, takewhile
from typing import NamedTuple

from epochfence.calls.rollback.plan_types import (
    UNORDERED,
    LoadedCall,
    MissingCall,
    PendingIO,
    PlanInputs,
    RollbackCandidate,
    RollbackScope,
    ScopeKind,
    UndoPlan,
    UndoStep,
)
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason, UndoResult
from epochfence.clients.outcomes import Committed, Kept
from epochfence.protocol.conventions.failed_undos import has_no_undo
from epochfence.protocol.conventions.holds import ORIGINAL_CALLER, Holder, HoldState
from epochfence.protocol.conventions.relations import PARENT_LABEL

_MATCHES_NO_HOLDER = ""
"""The ledger id to pass in order to release no hold. None would match the holders whose ledger is unknown."""


class _DeferredReader:
    """Looks up what has been read so far. A miss returns None and queues the read in `pending`."""

    def __init__(self, inputs: PlanInputs) -> None:
        self.inputs = inputs
        self.pending = PendingIO()

    def get_call(self, listed: RollbackCandidate) -> LoadedCall | MissingCall | None:
        loaded = self.inputs.calls.get(listed.call_id)
        # Prefer a listing with a timestamp, which lets the loader tell a call in flight from an expired one.
        if loaded is None and (listed.at_ms is not None or listed.call_id not in self.pending.calls):
            self.pending.calls[listed.call_id] = listed
        return loaded

    def has_undo_started(self, nested_ledger_id: str) -> bool | None:
        """Return whether a call's undo has started, which closes its ledger (list) of nested calls."""
        has_undo_started = self.inputs.has_undo_started.get(nested_ledger_id)
        if has_undo_started is None:
            self.pending.ledgers_to_read[nested_ledger_id] = None
        return has_undo_started


def build_plan(scope: RollbackScope, inputs: PlanInputs) -> UndoPlan:
    """Plan as far as `inputs` allow. The steps are final only if nothing is pending."""
    return _PlanBuilder(scope, inputs).build()


class _Position(NamedTuple):
    """A sort key across ledgers: the timestamp, then the entry numbers from the outermost call inwards."""

    at_ms: int = 0
    numbers: tuple[int, ...] = ()


class _Candidate(NamedTuple):
    """A call that the walk has reached, and that may become an `UndoStep` with these fields."""

    listed: RollbackCandidate
    position: _Position
    order_group: str
    """Calls with the same value are guaranteed to be undone newest first, unless it is UNORDERED."""
    parent_ledger_id: str | None = None

    @property
    def is_ordered(self) -> bool:
        return self.order_group != UNORDERED


def _to_candidates(
    calls: Sequence[RollbackCandidate], parent_position: _Position, order_group: str, parent_ledger_id: str | None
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
        self._reader = _DeferredReader(inputs)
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
            # Load the running calls that asked for this rollback, for `_check_keyed_ancestor`.
            self._reader.get_call(RollbackCandidate(call_id))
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
        ancestor_check = _check_keyed_ancestor(self._reader, self._scope, loaded)  # rule 4
        if ancestor_check is _AncestorCheck.UNBLOCKED:
            self._roll_back_as_opener(candidate, loaded)
        elif isinstance(ancestor_check, Blocker) and not loaded.is_suspended:
            self._set_step(candidate, loaded, ancestor_check)

    def _roll_back_as_opener(self, candidate: _Candidate, loaded: LoadedCall) -> None:
        if loaded.is_suspended:  # rule 5
            if loaded.nested_ledger_id not in self._inputs.resumed_by:
                self._roll_back_nested_calls(
                    loaded.nested_ledger_id, candidate.position, is_ordered=candidate.is_ordered
                )
        elif (blocker := _find_permanent_blocker(loaded)) is not None:
            self._set_step(candidate, loaded, blocker)
        elif not loaded.has_deduplication_key:
            self._schedule_undo(candidate, loaded)
        elif self._scope.kind is ScopeKind.ONE_CALL and loaded.call.call_id in self._selected:
            self._override_holds(candidate, loaded)
        else:
            self._release_opener_hold(candidate, loaded)

    def _release_opener_hold(self, candidate: _Candidate, loaded: LoadedCall) -> None:
        """Undo a keyed call if no hold remains or its undo has started anyway. Otherwise report who still holds it."""
        holds = _plan_release(self._reader, loaded, lambda holder: holder == ORIGINAL_CALLER)
        if holds is None:
            return
        if holds.was_shared:
            # Another holder's rollback may undo the call at any time, so this plan cannot promise an order.
            candidate = candidate._replace(order_group=UNORDERED)
        if holds.should_undo or self._reader.has_undo_started(loaded.nested_ledger_id):
            self._schedule_undo(candidate, loaded)
        else:
            self._set_step(candidate, loaded, _find_hold_blocker(holds))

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
        if call.call_id in self._ids_to_undo or loaded.is_suspended or _find_permanent_blocker(loaded) is not None:
            return
        holds = _plan_release(self._reader, loaded, lambda holder: holder.nested_ledger_id == nested_ledger_id)
        if holds is None or holds.last_release is None:
            return
        release = holds.last_release
        is_released_by_this_plan = release.plan_id == self._scope.plan_id
        # If the user rolls back B twice, the first plan made the release, but the second must cover the visa too.
        was_last_holder = release.holder.nested_ledger_id == nested_ledger_id
        is_user_request = self._scope.kind is not ScopeKind.NESTED_CALLS
        if is_released_by_this_plan or (was_last_holder and is_user_request):
            listed = RollbackCandidate(call.call_id, call.tool, call.occurred_at_ms)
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
            elif loaded.has_deduplication_key:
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


def _plan_release(
    reader: _DeferredReader, loaded: LoadedCall, should_release: Callable[[Holder], bool]
) -> HoldState | None:
    """Queue the release of the holders that match. Return the remaining holds, or None while I/O is still queued.

    This takes several passes: one reads the holds, the next releases the matching ones, and later ones release
    stale holds, which would otherwise keep the call forever.
    """
    call_id = loaded.call.call_id
    holds = reader.inputs.holds.get(call_id)
    if holds is None:
        reader.pending.releases.setdefault(call_id, [])  # releasing nobody only reads the holds
        return None
    if holds.should_undo:
        return holds
    holders = sorted(holds.holders, key=str)
    to_release = [holder for holder in holders if should_release(holder)]
    to_release = to_release or _find_stale_holders(reader, holders)
    if not to_release:
        return holds
    reader.pending.releases.setdefault(call_id, []).extend(to_release)
    return None


def _find_stale_holders(reader: _DeferredReader, holders: Sequence[Holder]) -> list[Holder]:
    """One live hold is enough to keep the call, and there may be thousands. So stop at the first live one."""
    if ORIGINAL_CALLER in holders:
        return []
    return list(takewhile(partial(_is_stale, reader), holders))


def _is_stale(reader: _DeferredReader, holder: Holder) -> bool:
    """Whether the holder has no effect or its undo has started. An expired holder may still be live.

    Any plan may release a stale hold. This cleans up holds that arrived after their holder's undo started, and
    holds that version 0.3.0 never released.
    """
    loaded = reader.get_call(RollbackCandidate(holder.call_id))
    if loaded is MissingCall.NO_EFFECT:
        return True
    nested_ledger_id = holder.nested_ledger_id
    if nested_ledger_id is None and isinstance(loaded, LoadedCall):  # version 0.3.0 did not store it
        nested_ledger_id = loaded.nested_ledger_id
    return nested_ledger_id is not None and reader.has_undo_started(nested_ledger_id) is True


def _find_hold_blocker(holds: HoldState | None) -> Blocker | None:
    if holds is None or holds.should_undo:
        return None
    if ORIGINAL_CALLER in holds.holders:
        return Blocker(NotUndoneReason.HELD_BY_OPENER)
    return Blocker(NotUndoneReason.HELD, min(holder.call_id for holder in holds.holders))


def _find_permanent_blocker(loaded: LoadedCall) -> Blocker | None:
    """Return the reason why no request can undo the call, if there is one. Such a call keeps its holds."""
    if isinstance(loaded.state, Kept):
        return Blocker(NotUndoneReason.KEPT_BY_OPERATOR)
    if isinstance(loaded.state, Committed) and has_no_undo(loaded.call):
        return Blocker(NotUndoneReason.NO_UNDO)
    return None


def find_retained_shared_calls(steps: Sequence[UndoStep], inputs: PlanInputs) -> list[UndoResult]:
    """Return the keyed calls that stay in effect and are not in `steps`, because the undone calls only reused them."""
    seen = {step.call_id for step in steps}
    retained = []
    for listed in chain.from_iterable(inputs.nested_calls.values()):
        loaded = inputs.calls.get(listed.call_id)
        if (
            listed.call_id in seen
            or not isinstance(loaded, LoadedCall)
            or not loaded.has_deduplication_key
            or loaded.is_suspended
        ):
            continue
        seen.add(listed.call_id)
        blocker = _find_permanent_blocker(loaded) or _find_hold_blocker(inputs.holds.get(listed.call_id))
        if blocker is not None:
            retained.append(UndoResult(listed.call_id, loaded.call.tool, blocker))
    return retained


class _AncestorCheck(Enum):
    """The results of `_check_keyed_ancestor` other than a blocker."""

    UNBLOCKED = auto()
    NEEDS_READ = auto()


def _check_keyed_ancestor(
    reader: _DeferredReader, scope: RollbackScope, loaded: LoadedCall
) -> Blocker | _AncestorCheck:
    """Return a blocker if the call is nested at any depth in an intact keyed call (rule 4).

    If only the `pay_fee` inside `buy_visa` were refunded, a later request with the same key would get an unpaid visa.
    """
    path = [loaded]
    while (parent_id := _get_next_parent_id(path)) is not None:
        parent = reader.get_call(RollbackCandidate(parent_id))
        if parent is None:
            return _AncestorCheck.NEEDS_READ
        if parent is MissingCall.EXPIRED and scope.kind is ScopeKind.CONVERSATION:  # it may have had a key
            return _block_if_intact(reader, path, Blocker(NotUndoneReason.EXPIRED))
        if not isinstance(parent, LoadedCall):
            break
        # A tool that was suspended for user input continues as a new call, which inherits its nested calls.
        parent = reader.inputs.resumed_by.get(parent.nested_ledger_id, parent)
        if parent.call.call_id in scope.requester_ids:
            break  # a running tool may undo its own nested calls
        path.append(parent)
        if parent.has_deduplication_key and not parent.is_suspended:
            return _block_if_intact(reader, path, Blocker(NotUndoneReason.PART_OF_KEYED_CALL, parent.call.call_id))
    return _AncestorCheck.UNBLOCKED


def _block_if_intact(reader: _DeferredReader, path: Sequence[LoadedCall], blocker: Blocker) -> Blocker | _AncestorCheck:
    """Once the undo of any call on the path has started, blocking can no longer keep the keyed call intact."""
    undos_started = [reader.has_undo_started(link.nested_ledger_id) for link in path]
    if any(undos_started):
        return _AncestorCheck.UNBLOCKED
    return _AncestorCheck.NEEDS_READ if None in undos_started else blocker


def _get_next_parent_id(path: Sequence[LoadedCall]) -> str | None:
    parent_id = path[-1].call.labels.get(PARENT_LABEL)
    is_cycle = any(link.call.call_id == parent_id for link in path)
    return None if is_cycle else parent_id
