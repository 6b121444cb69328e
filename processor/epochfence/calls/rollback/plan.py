"""Choose which tool calls a rollback undoes, and in which order. Does no I/O.

The planner walks down the call tree. Undoing `book_trip` also undoes its nested calls, which the log lists in that
parent's *ledger*. Each call becomes an `UndoStep`, with a `Blocker` if it must stay, and the steps run newest first.

Calls can be shared. Say trips A and B each call `buy_visa` with the same deduplication key. A, the original caller,
buys the visa, and B reuses the result. Both now *hold* it. Rolling back a trip releases its hold, and only the last
release undoes the visa.

A tool can be *suspended* to ask for user input. It has no effect itself, but its nested calls may. It resumes as a new
call, which inherits them.

Where the walk needs a read or a write, it queues it in `pending`, gets None and skips the branch. The caller performs
that I/O and plans again from scratch, until nothing is pending. Every write depends only on inputs that can no longer
change, so planning is safe to repeat after a crash or to run in two processes at once.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from typing import NamedTuple

from epochfence.calls.ledgers.holds import ORIGINAL_CALLER, Holder, is_conversation
from epochfence.calls.rollback.plan_holds import find_hold_blocker, find_permanent_blocker, queue_release
from epochfence.calls.rollback.plan_types import (
    UNORDERED,
    DeferredReader,
    LoadedCall,
    PlanInputs,
    RollbackCandidate,
    RollbackScope,
    ScopeKind,
    SkipReason,
    UndoPlan,
    UndoStep,
)
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason
from epochfence.clients.outcomes import Kept
from epochfence.conventions.relations import PARENT_LABEL
from epochfence.wire.call_names import TRANSACTION, get_group_kind


def build_plan(scope: RollbackScope, inputs: PlanInputs) -> UndoPlan:
    """Plan as far as `inputs` allow. The steps are final only if nothing is pending."""
    return _PlanBuilder(scope, inputs).build()


class _Position(NamedTuple):
    """A sort key across ledgers: the timestamp, then the entry numbers from the outermost call inwards."""

    at_ms: int = 0
    numbers: tuple[int, ...] = ()


class _Node(NamedTuple):
    """A call that the walk has reached, and that may become an `UndoStep` with these fields."""

    candidate: RollbackCandidate
    position: _Position
    order_group: str
    """Logged with the undo, so that an audit can check that each group was undone newest first.

    Selected calls are grouped by the rollback's id, and nested calls by their parent's ledger. A shared call and all
    calls below it are UNORDERED, because another holder's rollback may undo them at any time.
    """
    parent_ledger_id: str | None = None

    @property
    def is_ordered(self) -> bool:
        return self.order_group != UNORDERED


class _ReusedCall(NamedTuple):
    loaded: LoadedCall
    parent_ledger_id: str | None  # of the parent that reused it; None if there is no such hold to release
    conversation: Holder | None = None  # that reused it without a parent

    def is_reused_by(self, holder: Holder) -> bool:
        if is_conversation(holder):
            return holder == self.conversation
        return self.parent_ledger_id is not None and holder.nested_ledger_id == self.parent_ledger_id


def _to_nodes(
    calls: Sequence[RollbackCandidate], parent_position: _Position, order_group: str, parent_ledger_id: str | None
) -> Iterator[_Node]:
    at_ms = parent_position.at_ms
    for candidate in calls:
        # Broker clocks differ, so force the timestamps to follow ledger order.
        at_ms = max(at_ms, candidate.at_ms or 0)
        position = _Position(at_ms, (*parent_position.numbers, candidate.entry_number))
        yield _Node(candidate, position, order_group, parent_ledger_id)


def _is_kept_transaction(loaded: LoadedCall) -> bool:
    return isinstance(loaded.state, Kept) and get_group_kind(loaded.call.call_id, loaded.call.tool) == TRANSACTION


class _PlanBuilder:
    def __init__(self, scope: RollbackScope, inputs: PlanInputs) -> None:
        self._scope = scope
        self._inputs = inputs
        self._reader = DeferredReader(inputs)
        self._pending = self._reader.pending
        self._steps: dict[str, UndoStep] = {}
        self._positions: dict[str, _Position] = {}
        self._ids_to_undo: set[str] = set()
        self._reused_calls: deque[_ReusedCall] = deque()
        selected = _to_nodes(scope.selected, _Position(), order_group=self._scope.rollback_id, parent_ledger_id=None)
        self._selected = {node.candidate.call_id: node for node in selected}

    def build(self) -> UndoPlan:
        for call_id in self._scope.requester_ids:
            # Load the running calls that asked for this rollback: `check_shareable_ancestor` exempts their parts.
            self._reader.get_call(RollbackCandidate(call_id))
        if self._scope.kind is ScopeKind.NESTED_CALLS:
            self._plan_nested_calls(self._scope.rollback_id, _Position(), is_ordered=True)  # the parent's ledger id
        for node in self._selected.values():
            self._plan_selected_call(node)
        self._queue_fully_released()
        # Undoing a reused call rolls back its own nested calls, which can add to the queue.
        while self._reused_calls:
            self._release_reused_call(self._reused_calls.popleft())
        newest_first = sorted(self._steps.values(), key=lambda step: self._positions[step.call_id], reverse=True)
        return UndoPlan(newest_first, self._pending)

    def _plan_selected_call(self, node: _Node) -> None:
        loaded = self._load_or_report_expired(node)
        if loaded is None or loaded.call.call_id in self._ids_to_undo:
            return
        has_only_reused_result = not node.candidate.is_original_request(loaded.call)
        if has_only_reused_result:
            if loaded.has_deduplication_key:
                self._reused_calls.append(_ReusedCall(loaded, parent_ledger_id=None, conversation=self._scope.holder))
            return
        # A part of the visa, such as its fee, is not undone alone while others can still reuse the whole.
        ancestor_check = check_shareable_ancestor(self._reader, self._scope, loaded)
        if ancestor_check is AncestorCheck.UNBLOCKED:
            self._plan_for_original_caller(node, loaded)
        elif isinstance(ancestor_check, Blocker) and not loaded.is_suspended:
            self._set_step(node, loaded, ancestor_check)
        # Otherwise a read is queued (NEEDS_READ), or the call is suspended and has no effect to report.

    def _plan_for_original_caller(self, node: _Node, loaded: LoadedCall) -> None:
        """Decide what becomes of a call when the conversation or parent that made it is rolled back."""
        if loaded.is_suspended:
            has_been_resumed = loaded.nested_ledger_id in self._inputs.resumed_by
            if not has_been_resumed:
                self._plan_nested_calls(loaded.nested_ledger_id, node.position, is_ordered=node.is_ordered)
        elif _is_kept_transaction(loaded):  # it has no effect of its own, so only its calls are reported
            self._plan_nested_calls(loaded.nested_ledger_id, node.position, is_ordered=node.is_ordered)
        elif (blocker := find_permanent_blocker(loaded)) is not None:  # it has no undo, or an operator has kept it
            self._set_step(node, loaded, blocker)
        elif not loaded.has_deduplication_key:
            self._schedule_undo(node, loaded)
        elif self._scope.kind is ScopeKind.ONE_CALL and loaded.call.call_id in self._selected:
            self._force_release_holds(node, loaded)
        else:
            self._release_original_hold(node, loaded)

    def _release_original_hold(self, node: _Node, loaded: LoadedCall) -> None:
        """Undo the call if no hold remains or its undo has started anyway. Otherwise report who still holds it."""
        # After an earlier rollback, the conversation may have repeated the key, and so hold the call anew.
        conversation = self._scope.holder if loaded.call.call_id in self._selected else None
        own_holders = (ORIGINAL_CALLER, conversation)
        holds = queue_release(self._reader, loaded, self._scope.rollback_id, lambda holder: holder in own_holders)
        if holds is None:
            return
        if holds.was_shared:
            node = node._replace(order_group=UNORDERED)
        if holds.should_undo or self._reader.has_undo_started(loaded.nested_ledger_id):
            self._schedule_undo(node, loaded)
        else:
            self._set_step(node, loaded, find_hold_blocker(holds))

    def _force_release_holds(self, node: _Node, loaded: LoadedCall) -> None:
        """End all holds in this pass, and undo the call in the next."""
        holds = self._inputs.holds.get(loaded.call.call_id)
        if holds is None or not holds.should_undo:
            self._pending.force_release_call_id = loaded.call.call_id
        else:
            self._schedule_undo(node, loaded)

    def _queue_fully_released(self) -> None:
        """Queue the calls whose last hold this rollback released before it was interrupted.

        Suppose that it released B's hold on the visa, undid B and crashed. It must still undo the visa. But B now has
        no effect, so the walk stops at B and never reaches the visa.
        """
        for candidate in self._reader.get_fully_released_calls() or ():
            loaded = self._load_or_report_expired(_Node(candidate, _Position(), UNORDERED))
            if loaded is not None:
                self._reused_calls.append(_ReusedCall(loaded, parent_ledger_id=None))

    def _release_reused_call(self, reused: _ReusedCall) -> None:
        """Release a parent's hold on a call that it reused. The rollback with the last release undoes it."""
        loaded = reused.loaded
        call = loaded.call
        if call.call_id in self._ids_to_undo or loaded.is_suspended or find_permanent_blocker(loaded) is not None:
            return
        holds = queue_release(self._reader, loaded, self._scope.rollback_id, reused.is_reused_by)
        if holds is None or holds.final_release is None:  # I/O is queued, a holder remains, or the undo was forced
            return
        release = holds.final_release
        is_released_by_this_rollback = release.rollback_id == self._scope.rollback_id
        # If the user rolls back B twice, the first rollback made the release, but the second must cover the visa too.
        was_last_holder = reused.is_reused_by(release.holder)
        is_user_request = self._scope.kind is not ScopeKind.NESTED_CALLS or self._scope.is_for_report
        if is_released_by_this_rollback or (was_last_holder and is_user_request):
            candidate = RollbackCandidate(call.call_id, call.tool, call.occurred_at_ms)
            # Sort it by when it was made, not by when it was reused. Its original entry number is unknown.
            position = _Position(call.occurred_at_ms, numbers=(0,))
            self._schedule_undo(_Node(candidate, position, UNORDERED), loaded)

    def _schedule_undo(self, node: _Node, loaded: LoadedCall) -> None:
        self._ids_to_undo.add(loaded.call.call_id)
        self._set_step(node, loaded, blocker=None)
        # ONE_CALL has an empty rollback id, which equals UNORDERED. Its nested calls must still be ordered.
        is_ordered = node.is_ordered or self._scope.kind is ScopeKind.ONE_CALL
        self._plan_nested_calls(loaded.nested_ledger_id, node.position, is_ordered=is_ordered)

    def _plan_nested_calls(self, parent_ledger_id: str, position: _Position, *, is_ordered: bool) -> None:
        # The ledger is closed before it is read, so that the parent cannot add a call that the plan would miss.
        nested_calls = self._reader.get_nested_calls_or_queue_close(parent_ledger_id)
        if nested_calls is None:
            return
        for node in _to_nodes(nested_calls, position, order_group=parent_ledger_id, parent_ledger_id=parent_ledger_id):
            loaded = self._load_or_report_expired(node)
            if loaded is None:
                continue
            if node.candidate.is_original_request(loaded.call):
                self._plan_call_made_by_parent(node, loaded, is_ordered=is_ordered)
            elif loaded.has_deduplication_key:
                self._reused_calls.append(_ReusedCall(loaded, parent_ledger_id))

    def _plan_call_made_by_parent(self, node: _Node, loaded: LoadedCall, *, is_ordered: bool) -> None:
        call_id = loaded.call.call_id
        # A call that resumed a suspended one is listed after the nested calls that it inherited. Those may therefore be
        # scheduled already, and lack only their parent.
        if call_id in self._ids_to_undo:
            self._steps[call_id] = self._steps[call_id]._replace(parent_ledger_id=node.parent_ledger_id)
            return
        # If the scope also lists this call directly, it keeps the position and group that it has there.
        selected = self._selected.get(call_id)
        if selected is not None and selected.candidate.is_original_request(loaded.call):
            node = selected._replace(parent_ledger_id=node.parent_ledger_id)
        if not is_ordered:
            node = node._replace(order_group=UNORDERED)
        self._plan_for_original_caller(node, loaded)

    def _load_or_report_expired(self, node: _Node) -> LoadedCall | None:
        """Return the call if it is loaded and may have an effect. Add a blocked step if it has expired."""
        loaded = self._reader.get_call(node.candidate)
        if loaded is SkipReason.EXPIRED:
            self._set_step(node, None, Blocker(NotUndoneReason.EXPIRED))
        return loaded if isinstance(loaded, LoadedCall) else None

    def _set_step(self, node: _Node, loaded: LoadedCall | None, blocker: Blocker | None) -> None:
        call_id = node.candidate.call_id
        parent_ledger_id = node.parent_ledger_id
        if parent_ledger_id is None and call_id in self._steps:
            parent_ledger_id = self._steps[call_id].parent_ledger_id
        self._steps[call_id] = UndoStep(node.candidate, loaded, blocker, parent_ledger_id, node.order_group)
        self._positions[call_id] = node.position


class AncestorCheck(Enum):
    UNBLOCKED = auto()
    NEEDS_READ = auto()


def check_shareable_ancestor(
    reader: DeferredReader, scope: RollbackScope, loaded: LoadedCall
) -> Blocker | AncestorCheck:
    """Return a blocker if the call is nested at any depth in an intact *shareable* call, which is one with a key.

    If only the nested call `pay_fee` were refunded, a later request with the visa's key would get an unpaid visa.
    """
    path = [loaded]
    while (parent_id := _get_next_parent_id(path)) is not None:
        parent = reader.get_call(RollbackCandidate(parent_id))
        if parent is None:
            return AncestorCheck.NEEDS_READ
        if parent is SkipReason.EXPIRED and scope.kind is ScopeKind.CONVERSATION:  # it may have had a key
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
    return AncestorCheck.UNBLOCKED


def _block_if_intact(reader: DeferredReader, path: Sequence[LoadedCall], blocker: Blocker) -> Blocker | AncestorCheck:
    """Once the undo of any call on the path has started, blocking can no longer keep the ancestor intact."""
    undos_started = [reader.has_undo_started(link.nested_ledger_id) for link in path]
    if any(undos_started):
        return AncestorCheck.UNBLOCKED
    return AncestorCheck.NEEDS_READ if None in undos_started else blocker


def _get_next_parent_id(path: Sequence[LoadedCall]) -> str | None:
    parent_id = path[-1].call.labels.get(PARENT_LABEL)
    is_cycle = any(link.call.call_id == parent_id for link in path)
    return None if is_cycle else parent_id
