"""Pure rules for which calls a rollback undoes, and in which order.

- A *keyed* call is shared by all requests with the same key, and is reference-counted through *holds*. Its *opener*
  (the conversation or parent call that made it) holds it, as does each parent call that reused its result.
- A *lineage* is the id of the ledger (a list in the log) of a parent's nested calls. Its undo first closes the ledger.
- A *suspended* run stopped to ask for user input. A later run resumes it under the same lineage.

Rules:

1. Rolling back a call releases one hold. A call without a key is undone right away, and a keyed call when its last hold
   is released.
2. Undoing a call closes its nested-call ledger and releases every call in it, whether opened or reused.
3. A keyed call is rolled back entirely or not at all. Its nested calls are undone only with it, or at the request of
   its own running tool.
4. Calls are undone newest first.

Example: trips A and B both call `buy_visa` with the same key. Rolling back A keeps the visa. Rolling back B as well
undoes it.

`build_plan` does no I/O. It lists the reads and writes that it needs in `pending`, and `PlanLoader` performs them and
calls it again until nothing is pending. Every write depends only on inputs that can no longer change, so planning is
safe to repeat after a crash or to run in two processes at once.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import chain, takewhile
from typing import NamedTuple

from epochfence.calls.call_log import TRANSACTION, OpenedState, parse_call_kind, to_call_ref
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason, UndoResult
from epochfence.clients.outcomes import Committed, Failed, Kept
from epochfence.protocol.conventions.failed_undos import has_no_undo
from epochfence.protocol.conventions.holds import OPENER, Holder, HoldState
from epochfence.protocol.conventions.ledgers import to_label
from epochfence.protocol.conventions.relations import KEY_LABEL, LINEAGE_LABEL, PARENT_LABEL, Order
from epochfence.protocol.events import ToolCall

UNORDERED = ""
"""The `group` of a step whose undo may run out of order."""
_NO_LINEAGE = ""
"""Matches no holder. None would match the holders whose lineage is unknown."""

# ---- inputs ----------------------------------------------------------------------------------------------------------


class CallListing(NamedTuple):
    """A reference to a call, taken from an entry in a conversation's or parent call's ledger."""

    call_id: str
    tool: str = ""
    at_ms: int | None = None
    is_owned: Callable[[ToolCall], bool] = lambda _: True
    """Tests whether that conversation or parent opened the call, as opposed to reusing its result."""
    entry_number: int = 0
    may_have_undo_call: bool = True
    """False if the conversation shows that no rollback of this call has started."""


class LoadedCall(NamedTuple):
    """A call that may have an effect, or a suspended run that may have made nested calls."""

    state: OpenedState
    call: ToolCall

    @property
    def lineage(self) -> str:
        return self.call.labels.get(LINEAGE_LABEL) or to_label(str(to_call_ref(self.state)))

    @property
    def is_suspended(self) -> bool:
        """Whether the run stopped to ask for user input. Other settled failures are loaded as NO_EFFECT instead."""
        return isinstance(self.state, Failed) and not self.state.unsettled  # unsettled: an effect is still being undone

    @property
    def is_keyed(self) -> bool:
        # A keyed transaction is not shared: a repeat reruns its block, and each nested call is deduplicated separately.
        return KEY_LABEL in self.call.labels and parse_call_kind(self.call.call_id) != TRANSACTION


class MissingCall(Enum):
    """Why there is no `LoadedCall` for a call_id."""

    NO_EFFECT = auto()
    EXPIRED = auto()


@dataclass
class PlanInputs:
    """What has been read from the log so far."""

    calls: dict[str, LoadedCall | MissingCall] = field(default_factory=dict)
    resumed_by: dict[str, LoadedCall] = field(default_factory=dict)
    """By lineage: the run that resumed a suspended one."""
    nested_calls: dict[str, Sequence[CallListing]] = field(default_factory=dict)
    """By lineage: the calls in a closed ledger, oldest first."""
    is_closed: dict[str, bool] = field(default_factory=dict)
    """By lineage: whether the undo of the call has begun."""
    holds: dict[str, HoldState] = field(default_factory=dict)
    """The holds of each keyed call, by call_id. `should_undo` means that all were released or overridden."""
    last_released: Sequence[CallListing] | None = ()
    """Calls whose last hold this plan released. Reset to None, forcing a reread, whenever a call is found missing."""


class ScopeKind(Enum):
    ROLLBACK = auto()  # of a conversation's calls
    NESTED_CALLS = auto()  # of one parent
    ONE_CALL = auto()
    """Undo a call by id, overriding any holds on it."""


class RollbackScope(NamedTuple):
    kind: ScopeKind
    group: str = ""
    """The rollback's own call_id, or the parent's lineage for NESTED_CALLS."""
    listed: Sequence[CallListing] = ()
    """The selected calls, oldest first."""
    requester_ids: Collection[str] = ()
    """The running calls whose tools requested the rollback."""
    earlier_rollbacks: Sequence[str] = ()
    """Earlier rollbacks of the conversation whose saved outcome pointers (see `retention`) are still valid."""
    replaced: Sequence[CallListing] = ()
    """Selected calls that have expired, and whose ids now belong to newer calls."""


# ---- the plan -------------------------------------------------------------------------------------------------------


class UndoStep(NamedTuple):
    """A call to undo, or one that cannot be undone because of `blocker`. `loaded` is None if it has expired."""

    listed: CallListing
    loaded: LoadedCall | None
    blocker: Blocker | None = None
    parent_lineage: str | None = None
    """Set if the parent call is being undone too."""
    group: str = UNORDERED
    """A rollback's call_id or a parent's lineage. The audit checks that a group's calls are undone newest first."""

    @property
    def order(self) -> Order:
        """The value of the undo call's ORDER label."""
        assert self.loaded is not None, "a forgotten call is not undone"
        return Order(self.loaded.state.incarnation, self.listed.entry_number if self.group else 0, self.group)


def build_replaced_steps(scope: RollbackScope, steps: Sequence[UndoStep]) -> list[UndoStep]:
    """Return a blocked step for each replaced call that `steps` does not already list as expired, newest first."""
    expired_ids = {step.listed.call_id for step in steps if step.loaded is None}
    expired = Blocker(NotUndoneReason.EXPIRED)
    return [UndoStep(listed, None, expired) for listed in reversed(scope.replaced) if listed.call_id not in expired_ids]


@dataclass
class PendingIO:
    """The reads and writes that must be performed before a plan is final."""

    calls: dict[str, CallListing] = field(default_factory=dict)
    ledgers_to_read: dict[str, None] = field(default_factory=dict)
    ledgers_to_close: dict[str, None] = field(default_factory=dict)
    """Both are ordered sets of lineages."""
    releases: dict[str, list[Holder]] = field(default_factory=dict)
    """By call_id: the holders to release. An empty list only reads the holds."""
    override_call_id: str | None = None
    needs_last_released: bool = False

    def __bool__(self) -> bool:
        return any(vars(self).values())


class UndoPlan(NamedTuple):
    """The steps, newest call first. Calls without an effect are omitted."""

    steps: list[UndoStep]
    pending: PendingIO


def build_plan(scope: RollbackScope, inputs: PlanInputs) -> UndoPlan:
    """Plan as far as `inputs` allow. The steps are final only if nothing is pending."""
    return _PlanBuilder(scope, inputs).build()


def find_retained_shared_calls(steps: Sequence[UndoStep], inputs: PlanInputs) -> list[UndoResult]:
    """Return the keyed calls that remain in effect and have no step, because the undone calls only reused them."""
    seen = {step.listed.call_id for step in steps}
    retained = []
    for listed in chain.from_iterable(inputs.nested_calls.values()):
        loaded = inputs.calls.get(listed.call_id)
        if listed.call_id in seen or not isinstance(loaded, LoadedCall) or not loaded.is_keyed or loaded.is_suspended:
            continue
        seen.add(listed.call_id)
        blocker = _find_permanent_blocker(loaded) or _find_hold_blocker(inputs.holds.get(listed.call_id))
        if blocker is not None:
            retained.append(UndoResult(listed.call_id, loaded.call.tool, blocker))
    return retained


class _EntryOrder(NamedTuple):
    """A sort key across ledgers: the timestamp, then the entry numbers from the outermost call inwards."""

    at_ms: int = 0
    numbers: tuple[int, ...] = ()


class _AncestorCheck(Enum):
    """The result of `_check_keyed_ancestor` when it has found no blocker."""

    UNBLOCKED = auto()
    PENDING = auto()


class _Candidate(NamedTuple):
    listed: CallListing
    position: _EntryOrder
    group: str
    parent_lineage: str | None = None


def _to_candidates(
    calls: Sequence[CallListing], parent_position: _EntryOrder, group: str, parent_lineage: str | None
) -> Iterator[_Candidate]:
    at_ms = parent_position.at_ms
    for listed in calls:
        # Broker clocks differ, so force the timestamps to follow ledger order.
        at_ms = max(at_ms, listed.at_ms or 0)
        position = _EntryOrder(at_ms, (*parent_position.numbers, listed.entry_number))
        yield _Candidate(listed, position, group, parent_lineage)


class _PlanBuilder:
    def __init__(self, scope: RollbackScope, inputs: PlanInputs) -> None:
        self._scope = scope
        self._inputs = inputs
        self._pending = PendingIO()
        self._steps: dict[str, UndoStep] = {}
        self._positions: dict[str, _EntryOrder] = {}
        self._ids_to_undo: set[str] = set()
        self._reused_calls: deque[tuple[LoadedCall, str]] = deque()
        """Queue of (keyed call, lineage of a parent that reused it and is being undone)."""
        selected = _to_candidates(scope.listed, _EntryOrder(), scope.group, parent_lineage=None)
        self._selected = {candidate.listed.call_id: candidate for candidate in selected}

    def build(self) -> UndoPlan:
        for call_id in self._scope.requester_ids:
            # Load the requester, because it may have resumed a suspended run.
            self._get_or_request_call(CallListing(call_id))
        if self._scope.kind is ScopeKind.NESTED_CALLS:
            self._release_nested_calls(self._scope.group, _EntryOrder(), is_ordered=True)
        for candidate in self._selected.values():
            self._release_selected(candidate)
        self._resume_last_releases()
        while self._reused_calls:
            self._release_reused(*self._reused_calls.popleft())
        newest_first = sorted(self._steps.values(), key=lambda step: self._positions[step.listed.call_id], reverse=True)
        return UndoPlan(newest_first, self._pending)

    # ---- rule 1: releases -------------------------------------------------------------------------------------------

    def _release_selected(self, candidate: _Candidate) -> None:
        """Release a call that the scope lists, unless a keyed ancestor blocks that (rule 3)."""
        loaded = self._resolve_candidate(candidate)
        if loaded is None or loaded.call.call_id in self._ids_to_undo or not candidate.listed.is_owned(loaded.call):
            return
        ancestor_check = self._check_keyed_ancestor(loaded)
        if ancestor_check is _AncestorCheck.UNBLOCKED:
            self._release_owned(candidate, loaded)
        elif isinstance(ancestor_check, Blocker) and not loaded.is_suspended:
            self._set_step(candidate, loaded, ancestor_check)

    def _release_owned(self, candidate: _Candidate, loaded: LoadedCall) -> None:
        """Release the opener's hold, and schedule the undo unless the call has a blocker or another holder.

        A suspended run has no effect of its own. Its nested calls are released unless a later run has resumed it.
        """
        if loaded.is_suspended:
            if loaded.lineage not in self._inputs.resumed_by:
                self._release_nested_calls(loaded.lineage, candidate.position, is_ordered=bool(candidate.group))
        elif (blocker := _find_permanent_blocker(loaded)) is not None:
            self._set_step(candidate, loaded, blocker)
        elif not loaded.is_keyed:
            self._schedule_undo(candidate, loaded)
        elif self._scope.kind is ScopeKind.ONE_CALL and loaded.call.call_id in self._selected:
            self._override_holds(candidate, loaded)
        elif (holds := self._request_release(loaded, OPENER)) is not None:
            if holds.was_shared:
                candidate = candidate._replace(group=UNORDERED)  # another request may undo it, at any time
            if holds.should_undo or self._has_undo_started(loaded.lineage):
                self._schedule_undo(candidate, loaded)
            else:
                self._set_step(candidate, loaded, _find_hold_blocker(holds))

    def _override_holds(self, candidate: _Candidate, loaded: LoadedCall) -> None:
        """Request that all holds on a keyed call be ended, and schedule its undo once they are."""
        holds = self._inputs.holds.get(loaded.call.call_id)
        if holds is None or not holds.should_undo:
            self._pending.override_call_id = loaded.call.call_id
        else:
            self._schedule_undo(candidate, loaded)

    def _resume_last_releases(self) -> None:
        """Queue the calls whose last hold was released by an earlier run of this plan.

        The plan that releases the last hold must undo the call. After a crash the holder may already be undone, so the
        traversal alone would no longer reach the call.
        """
        if self._inputs.last_released is None:
            self._pending.needs_last_released = True
            return
        for listed in self._inputs.last_released:
            loaded = self._resolve_candidate(_Candidate(listed, _EntryOrder(), UNORDERED))
            if loaded is not None:
                self._reused_calls.append((loaded, _NO_LINEAGE))

    def _release_reused(self, loaded: LoadedCall, lineage: str) -> None:
        """Release a parent's hold on a call that it reused. Undo the call if this plan released the last hold."""
        call = loaded.call
        if call.call_id in self._ids_to_undo or loaded.is_suspended or _find_permanent_blocker(loaded) is not None:
            return
        holds = self._request_release(loaded, opener=None, lineage=lineage)
        if holds is None or holds.last_release is None:
            return
        release = holds.last_release
        is_released_by_this_plan = release.group == self._scope.group
        is_repeated_request = self._scope.kind is not ScopeKind.NESTED_CALLS and release.holder.lineage == lineage
        if is_released_by_this_plan or is_repeated_request:
            listed = CallListing(call.call_id, call.tool, call.occurred_at_ms)
            self._schedule_undo(_Candidate(listed, _EntryOrder(call.occurred_at_ms, (0,)), UNORDERED), loaded)

    def _request_release(
        self, loaded: LoadedCall, opener: Holder | None, lineage: str = _NO_LINEAGE
    ) -> HoldState | None:
        """Request the release of the opener's or lineage's hold, and of stale holds. Return None while pending."""
        call_id = loaded.call.call_id
        holds = self._inputs.holds.get(call_id)
        if holds is None:
            self._pending.releases.setdefault(call_id, [])
            return None
        if holds.should_undo:
            return holds
        holders = sorted(holds.holders, key=str)
        released = [holder for holder in holders if holder == opener or holder.lineage == lineage]
        if not released and OPENER not in holds.holders:
            # There may be thousands of holders. Stop at the first live one, which is enough to keep the call.
            released = list(takewhile(self._is_stale_holder, holders))
        if not released:
            return holds
        self._pending.releases.setdefault(call_id, []).extend(released)
        return None

    def _is_stale_holder(self, holder: Holder) -> bool:
        """Whether the holder has no effect or its undo has started. An expired holder may still be live.

        Any plan may release a stale hold. This cleans up holds that arrived after their holder's undo started, and
        holds that version 0.3.0 never released.
        """
        loaded = self._get_or_request_call(CallListing(holder.call_id))
        if loaded is MissingCall.NO_EFFECT:
            return True
        lineage = holder.lineage
        if lineage is None and isinstance(loaded, LoadedCall):
            lineage = loaded.lineage
        return lineage is not None and self._has_undo_started(lineage) is True

    # ---- rule 2: undoing a call releases its nested calls ------------------------------------------------------------

    def _schedule_undo(self, candidate: _Candidate, loaded: LoadedCall) -> None:
        self._ids_to_undo.add(loaded.call.call_id)
        self._set_step(candidate, loaded, blocker=None)
        is_ordered = bool(candidate.group) or self._scope.kind is ScopeKind.ONE_CALL
        self._release_nested_calls(loaded.lineage, candidate.position, is_ordered=is_ordered)

    def _release_nested_calls(self, lineage: str, position: _EntryOrder, *, is_ordered: bool) -> None:
        """Release the calls that a parent opened, and queue the keyed calls that it only reused."""
        nested_calls = self._inputs.nested_calls.get(lineage)
        if nested_calls is None:
            self._pending.ledgers_to_close[lineage] = None
            return
        for candidate in _to_candidates(nested_calls, position, group=lineage, parent_lineage=lineage):
            loaded = self._resolve_candidate(candidate)
            if loaded is None:
                continue
            if candidate.listed.is_owned(loaded.call):
                self._release_nested_call(candidate, loaded, is_ordered=is_ordered)
            elif loaded.is_keyed:
                self._reused_calls.append((loaded, lineage))

    def _release_nested_call(self, candidate: _Candidate, loaded: LoadedCall, *, is_ordered: bool) -> None:
        call_id = loaded.call.call_id
        # A resumed run is listed after its nested calls, so they may already be scheduled. Just record their parent.
        if call_id in self._ids_to_undo:
            self._steps[call_id] = self._steps[call_id]._replace(parent_lineage=candidate.parent_lineage)
            return
        selected = self._selected.get(call_id)
        if selected is not None and selected.listed.is_owned(loaded.call):
            candidate = selected._replace(parent_lineage=candidate.parent_lineage)
        if not is_ordered:
            candidate = candidate._replace(group=UNORDERED)
        self._release_owned(candidate, loaded)

    # ---- rule 3: keyed calls are all or nothing ----------------------------------------------------------------------

    def _check_keyed_ancestor(self, loaded: LoadedCall) -> Blocker | _AncestorCheck:
        """Walk up to the nearest keyed ancestor. It blocks this call, unless an undo has started along the path."""
        path = [loaded]
        blocker = None
        while blocker is None:
            parent_id = path[-1].call.labels.get(PARENT_LABEL)
            # Parent labels can form a cycle.
            if parent_id is None or any(link.call.call_id == parent_id for link in path):
                return _AncestorCheck.UNBLOCKED
            parent = self._get_or_request_call(CallListing(parent_id))
            if parent is None:
                return _AncestorCheck.PENDING
            if isinstance(parent, LoadedCall):
                parent = self._inputs.resumed_by.get(parent.lineage, parent)
                if parent.call.call_id in self._scope.requester_ids:
                    return _AncestorCheck.UNBLOCKED
                path.append(parent)
                if parent.is_keyed and not parent.is_suspended:
                    blocker = Blocker(NotUndoneReason.PART_OF_KEYED_CALL, parent.call.call_id)
            elif parent is MissingCall.EXPIRED and self._scope.kind is ScopeKind.ROLLBACK:
                blocker = Blocker(NotUndoneReason.EXPIRED)  # it may have had a key, and holders
            else:
                return _AncestorCheck.UNBLOCKED
        undos_started = [self._has_undo_started(link.lineage) for link in path]
        if any(undos_started):
            return _AncestorCheck.UNBLOCKED
        return _AncestorCheck.PENDING if None in undos_started else blocker

    # ---- helpers -----------------------------------------------------------------------------------------------------

    def _get_or_request_call(self, listed: CallListing) -> LoadedCall | MissingCall | None:
        """Return the call if it has been read. Otherwise add it to the pending reads and return None."""
        loaded = self._inputs.calls.get(listed.call_id)
        # Prefer a listing with a timestamp, which lets the loader tell a call in flight from an expired one.
        if loaded is None and (listed.at_ms is not None or listed.call_id not in self._pending.calls):
            self._pending.calls[listed.call_id] = listed
        return loaded

    def _has_undo_started(self, lineage: str) -> bool | None:
        """Whether the lineage's ledger is closed. If that is unknown, add a pending read and return None."""
        is_closed = self._inputs.is_closed.get(lineage)
        if is_closed is None:
            self._pending.ledgers_to_read[lineage] = None
        return is_closed

    def _resolve_candidate(self, candidate: _Candidate) -> LoadedCall | None:
        """Return the call if it is loaded and may have an effect. Add a blocked step if it has expired."""
        loaded = self._get_or_request_call(candidate.listed)
        if loaded is MissingCall.EXPIRED:
            self._set_step(candidate, None, Blocker(NotUndoneReason.EXPIRED))
        return loaded if isinstance(loaded, LoadedCall) else None

    def _set_step(self, candidate: _Candidate, loaded: LoadedCall | None, blocker: Blocker | None) -> None:
        """Add or replace a call's step, preserving a parent that was recorded earlier."""
        call_id = candidate.listed.call_id
        parent_lineage = candidate.parent_lineage
        if parent_lineage is None and call_id in self._steps:
            parent_lineage = self._steps[call_id].parent_lineage
        self._steps[call_id] = UndoStep(candidate.listed, loaded, blocker, parent_lineage, candidate.group)
        self._positions[call_id] = candidate.position


def _find_hold_blocker(holds: HoldState | None) -> Blocker | None:
    if holds is None or holds.should_undo:
        return None
    if OPENER in holds.holders:
        return Blocker(NotUndoneReason.HELD_BY_OPENER)
    return Blocker(NotUndoneReason.HELD, min(holder.call_id for holder in holds.holders))


def _find_permanent_blocker(loaded: LoadedCall) -> Blocker | None:
    """Return the reason why no request can undo the call, if there is one. Such a call keeps its holds."""
    if isinstance(loaded.state, Kept):
        return Blocker(NotUndoneReason.KEPT_BY_OPERATOR)
    if isinstance(loaded.state, Committed) and has_no_undo(loaded.call):
        return Blocker(NotUndoneReason.NO_UNDO)
    return None
