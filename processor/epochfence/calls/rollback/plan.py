"""Pure rules for which calls a rollback undoes, and in which order.

Terms:

- A *keyed* call is shared by all requests with the same key, and is reference-counted through *holds*. Its *opener*
  (the conversation or parent call that made it) holds it, as does each parent call that reused its result.
- A *lineage* is the id of the ledger that lists a parent's nested calls. Starting the parent's undo closes that ledger.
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

from epochfence.calls.call_log import TRANSACTION, Opened, kind_of, ref_of
from epochfence.calls.rollback.reports import Obstacle, UndoResult, WhyNotUndone
from epochfence.clients.outcomes import Committed, Failed, Kept
from epochfence.protocol.conventions.failed_undos import has_no_undo
from epochfence.protocol.conventions.holds import OPENER, Holder, Holds
from epochfence.protocol.conventions.ledgers import as_label
from epochfence.protocol.conventions.relations import KEY, LINEAGE, OUTER, Order
from epochfence.protocol.events import ToolCall

_NO_LINEAGE = ""

# ---- inputs ----------------------------------------------------------------------------------------------------------


class Listed(NamedTuple):
    """A reference to a call, taken from an entry in a conversation's or parent call's ledger."""

    call_id: str
    tool: str = ""
    at_ms: int | None = None
    belongs: Callable[[ToolCall], bool] = lambda _: True
    """Tests whether that conversation or parent opened the call, as opposed to reusing its result."""
    number: int = 0
    may_have_an_undo: bool = True
    """False if the conversation shows that no rollback of this call has started."""


class KnownCall(NamedTuple):
    """A call that may have an effect, or a suspended run that may have made nested calls."""

    state: Opened
    call: ToolCall

    @property
    def lineage(self) -> str:
        return self.call.labels.get(LINEAGE) or as_label(str(ref_of(self.state)))

    @property
    def has_asked(self) -> bool:
        """Whether the run stopped to ask for user input. Other settled failures are loaded as NO_EFFECT instead."""
        return isinstance(self.state, Failed) and not self.state.unsettled

    @property
    def is_keyed(self) -> bool:
        """Whether the call has a key and may therefore be shared.

        Keyed transactions are excluded: repeating one reruns its block, and each nested call is deduplicated
        separately.
        """
        return KEY in self.call.labels and kind_of(self.call.call_id) != TRANSACTION


class Gone(Enum):
    """Why there is no `LoadedCall` for a call_id."""

    ABSENT = auto()
    FORGOTTEN = auto()


@dataclass
class PlanFacts:
    """What has been read from the log so far."""

    calls: dict[str, KnownCall | Gone] = field(default_factory=dict)
    continued_by: dict[str, KnownCall] = field(default_factory=dict)
    """By lineage: the run that resumed a suspended one."""
    inner_calls: dict[str, Sequence[Listed]] = field(default_factory=dict)
    """By lineage: the calls in a closed ledger, oldest first."""
    is_closed: dict[str, bool] = field(default_factory=dict)
    """By lineage: whether the undo of the call has begun."""
    holds: dict[str, Holds] = field(default_factory=dict)
    """The holds of each keyed call, by call_id."""
    last_released: Sequence[Listed] | None = ()
    """Calls whose last hold this plan released. Reset to None, forcing a reread, whenever a call is found missing."""


class ScopeKind(Enum):
    ROLLBACK = auto()
    INNER_CALLS = auto()
    ONE_CALL = auto()
    """Undo a call by id, overriding any holds on it."""


class Scope(NamedTuple):
    """What to roll back."""

    kind: ScopeKind
    group: str = ""
    """The rollback's own call_id, or the parent's lineage for NESTED_CALLS."""
    listed: Sequence[Listed] = ()
    """The selected calls, oldest first."""
    asking: Collection[str] = ()
    """The running calls whose tools requested the rollback."""
    earlier_rollbacks: Sequence[str] = ()
    """Earlier rollbacks of the conversation whose saved outcome pointers (see `retention`) are still valid."""
    replaced: Sequence[Listed] = ()
    """Selected calls that have expired, and whose ids now belong to newer calls."""


# ---- the plan -------------------------------------------------------------------------------------------------------


class UndoStep(NamedTuple):
    """A call to undo, or one that cannot be undone because of `blocker`. `loaded` is None if it has expired."""

    listed: Listed
    found: KnownCall | None
    obstacle: Obstacle | None = None
    within: str | None = None
    """Set if the parent call is being undone too."""
    group: str = ""
    """The audit checks the order of a group's undos against their entry numbers. Empty if no order is guaranteed."""

    @property
    def order(self) -> Order:
        """The value of the undo call's ORDER label."""
        assert self.found is not None, "a forgotten call is not undone"
        return Order(self.found.state.incarnation, self.listed.number if self.group else 0, self.group)


def replaced_steps(scope: Scope, steps: Sequence[UndoStep]) -> list[UndoStep]:
    """Return a blocked step for each replaced call that `steps` does not already list as expired, newest first."""
    named = {step.listed.call_id for step in steps if step.found is None}
    forgotten = Obstacle(WhyNotUndone.FORGOTTEN)
    return [UndoStep(listed, None, forgotten) for listed in reversed(scope.replaced) if listed.call_id not in named]


@dataclass
class Pending:
    """The reads and writes that must be performed before a plan is final."""

    calls: dict[str, Listed] = field(default_factory=dict)
    ledgers_to_read: dict[str, None] = field(default_factory=dict)
    ledgers_to_close: dict[str, None] = field(default_factory=dict)
    """Both are ordered sets of lineages."""
    releases: dict[str, list[Holder]] = field(default_factory=dict)
    """By call_id: the holders to release. An empty list only reads the holds."""
    override: str | None = None
    reads_last_released: bool = False

    def __bool__(self) -> bool:
        return any(vars(self).values())


class UndoPlan(NamedTuple):
    """The steps, newest call first. Calls without an effect are omitted."""

    steps: list[UndoStep]
    pending: Pending


def decide(scope: Scope, facts: PlanFacts) -> UndoPlan:
    """Plan as far as `inputs` allow. The steps are final only if nothing is pending."""
    return _PlanMaker(scope, facts).plan()


def left_to_others(steps: Sequence[UndoStep], facts: PlanFacts) -> list[UndoResult]:
    """Return the keyed calls that remain in effect and have no step, because the undone calls only reused them."""
    seen = {step.listed.call_id for step in steps}
    left = []
    for listed in chain.from_iterable(facts.inner_calls.values()):
        found = facts.calls.get(listed.call_id)
        if listed.call_id in seen or not isinstance(found, KnownCall) or not found.is_keyed or found.has_asked:
            continue
        seen.add(listed.call_id)
        obstacle = _own_obstacle(found) or _holder_of(facts.holds.get(listed.call_id))
        if obstacle is not None:
            left.append(UndoResult(listed.call_id, found.call.tool, obstacle))
    return left


class _EntryOrder(NamedTuple):
    """A sort key across ledgers: the timestamp, then the entry numbers from the outermost call inwards."""

    at_ms: int = 0
    numbers: tuple[int, ...] = ()


class _Enclosure(Enum):
    """The result of `_check_keyed_ancestor` when it has found no blocker."""

    NONE = auto()
    PENDING = auto()


class _Reached(NamedTuple):
    """A call that the traversal has reached, with its position in the undo order."""

    listed: Listed
    place: _EntryOrder
    group: str
    within: str | None = None


def _in_order(calls: Sequence[Listed], above: _EntryOrder, group: str, within: str | None) -> Iterator[_Reached]:
    at_ms = above.at_ms
    for listed in calls:
        # Broker clocks differ, so force the timestamps to follow ledger order.
        at_ms = max(at_ms, listed.at_ms or 0)
        yield _Reached(listed, _EntryOrder(at_ms, (*above.numbers, listed.number)), group, within)


class _PlanMaker:
    """The state of one `build_plan` pass."""

    def __init__(self, scope: Scope, facts: PlanFacts) -> None:
        self._scope = scope
        self._facts = facts
        self._pending = Pending()
        self._steps: dict[str, tuple[_EntryOrder, UndoStep]] = {}
        self._going: set[str] = set()
        self._repeated: deque[tuple[KnownCall, str]] = deque()
        """Queue of (keyed call, lineage of a parent that reused it and is being undone)."""
        self._chosen = {
            reached.listed.call_id: reached for reached in _in_order(scope.listed, _EntryOrder(), scope.group, None)
        }

    def plan(self) -> UndoPlan:
        for call_id in self._scope.asking:
            # Load the requester, because it may have resumed a suspended run.
            self._fact(Listed(call_id))
        if self._scope.kind is ScopeKind.INNER_CALLS:
            self._release_inner_calls(self._scope.group, _EntryOrder(), is_ordered=True)
        for reached in self._chosen.values():
            self._release_chosen(reached)
        self._take_up_last_releases()
        while self._repeated:
            self._release_repeated(*self._repeated.popleft())
        newest_first = sorted(self._steps.values(), key=lambda placed: placed[0], reverse=True)
        return UndoPlan([step for _, step in newest_first], self._pending)

    # ---- rule 1: releases -------------------------------------------------------------------------------------------

    def _release_chosen(self, reached: _Reached) -> None:
        """Release a call that the scope lists, unless a keyed ancestor blocks that (rule 3)."""
        found = self._effect_of(reached)
        if found is None or found.call.call_id in self._going or not reached.listed.belongs(found.call):
            return
        enclosure = self._enclosure_of(found)
        if enclosure is _Enclosure.NONE:
            self._release_opened(reached, found)
        elif isinstance(enclosure, Obstacle) and not found.has_asked:
            self._add(reached, found, enclosure)

    def _release_opened(self, reached: _Reached, found: KnownCall) -> None:
        """Release the opener's hold, and schedule the undo unless the call has a blocker or another holder.

        A suspended run has no effect of its own. Its nested calls are released unless a later run has resumed it.
        """
        if found.has_asked:
            if found.lineage not in self._facts.continued_by:
                self._release_inner_calls(found.lineage, reached.place, is_ordered=bool(reached.group))
        elif (obstacle := _own_obstacle(found)) is not None:
            self._add(reached, found, obstacle)
        elif not found.is_keyed:
            self._let_go(reached, found)
        elif self._scope.kind is ScopeKind.ONE_CALL and found.call.call_id in self._chosen:
            self._override(reached, found)
        elif (holds := self._holds_after_release(found, OPENER)) is not None:
            if holds.was_shared:
                reached = reached._replace(group="")  # another request may undo it, at any time
            if holds.has_ended or self._is_closed(found.lineage):
                self._let_go(reached, found)
            else:
                self._add(reached, found, _holder_of(holds))

    def _override(self, reached: _Reached, found: KnownCall) -> None:
        """Request that all holds on a keyed call be ended, and schedule its undo once they are."""
        holds = self._facts.holds.get(found.call.call_id)
        if holds is None or not holds.has_ended:
            self._pending.override = found.call.call_id
        else:
            self._let_go(reached, found)

    def _take_up_last_releases(self) -> None:
        """Queue the calls whose last hold was released by an earlier run of this plan.

        The plan that releases the last hold must undo the call. After a crash the holder may already be undone, so the
        traversal alone would no longer reach the call.
        """
        if self._facts.last_released is None:
            self._pending.reads_last_released = True
            return
        for listed in self._facts.last_released:
            found = self._effect_of(_Reached(listed, _EntryOrder(), ""))
            if found is not None:
                self._repeated.append((found, _NO_LINEAGE))

    def _release_repeated(self, found: KnownCall, lineage: str) -> None:
        """Release a parent's hold on a call that it reused. Undo the call if this plan released the last hold."""
        if found.call.call_id in self._going or found.has_asked or _own_obstacle(found) is not None:
            return
        holds = self._holds_after_release(found, None, lineage)
        if holds is None or holds.last_release is None:
            return
        is_ours = holds.last_release.group == self._scope.group
        is_asked_again = self._scope.kind is not ScopeKind.INNER_CALLS and holds.last_release.holder.lineage == lineage
        if is_ours or is_asked_again:
            listed = Listed(found.call.call_id, found.call.tool, found.call.occurred_at_ms)
            self._let_go(_Reached(listed, _EntryOrder(found.call.occurred_at_ms, (0,)), ""), found)

    def _holds_after_release(self, found: KnownCall, opener: Holder | None, lineage: str = _NO_LINEAGE) -> Holds | None:
        """Request the release of the opener's or lineage's hold, and of stale holds. Return None while pending."""
        call_id = found.call.call_id
        holds = self._facts.holds.get(call_id)
        if holds is None:
            self._pending.releases.setdefault(call_id, [])
            return None
        if holds.has_ended:
            return holds
        holders = sorted(holds.holders, key=str)
        released = [holder for holder in holders if holder == opener or holder.lineage == lineage]
        if not released and OPENER not in holds.holders:
            # There may be thousands of holders. Stop at the first live one, which is enough to keep the call.
            released = list(takewhile(self._has_let_go, holders))
        if not released:
            return holds
        self._pending.releases.setdefault(call_id, []).extend(released)
        return None

    def _has_let_go(self, holder: Holder) -> bool:
        """Whether the holder has no effect or its undo has started. An expired holder may still be live.

        Any plan may release a stale hold. This cleans up holds that arrived after their holder's undo started, and
        holds that version 0.3.0 never released.
        """
        fact = self._fact(Listed(holder.call_id))
        if fact is Gone.ABSENT:
            return True
        lineage = holder.lineage
        if lineage is None and isinstance(fact, KnownCall):
            lineage = fact.lineage
        return lineage is not None and self._is_closed(lineage) is True

    # ---- rule 2: undoing a call releases its nested calls ------------------------------------------------------------

    def _let_go(self, reached: _Reached, found: KnownCall) -> None:
        self._going.add(found.call.call_id)
        self._add(reached, found, None)
        is_ordered = bool(reached.group) or self._scope.kind is ScopeKind.ONE_CALL
        self._release_inner_calls(found.lineage, reached.place, is_ordered=is_ordered)

    def _release_inner_calls(self, lineage: str, place: _EntryOrder, *, is_ordered: bool) -> None:
        """Release the calls that a parent opened, and queue the keyed calls that it only reused."""
        inner_calls = self._facts.inner_calls.get(lineage)
        if inner_calls is None:
            self._pending.ledgers_to_close[lineage] = None
            return
        for reached in _in_order(inner_calls, place, lineage, lineage):
            found = self._effect_of(reached)
            if found is None:
                continue
            if reached.listed.belongs(found.call):
                self._release_inner_call(reached, found, is_ordered=is_ordered)
            elif found.is_keyed:
                self._repeated.append((found, lineage))

    def _release_inner_call(self, reached: _Reached, found: KnownCall, *, is_ordered: bool) -> None:
        call_id = found.call.call_id
        # A resumed run is listed after its nested calls, so they may already be scheduled. Just record their parent.
        if call_id in self._going:
            place, step = self._steps[call_id]
            self._steps[call_id] = place, step._replace(within=reached.within)
            return
        chosen = self._chosen.get(call_id)
        if chosen is not None and chosen.listed.belongs(found.call):
            reached = chosen._replace(within=reached.within)
        if not is_ordered:
            reached = reached._replace(group="")
        self._release_opened(reached, found)

    # ---- rule 3: keyed calls are all or nothing ----------------------------------------------------------------------

    def _enclosure_of(self, found: KnownCall) -> Obstacle | _Enclosure:
        """Walk up to the nearest keyed ancestor. It blocks this call, unless an undo has started along the path."""
        way = [found]
        obstacle = None
        while obstacle is None:
            outer_id = way[-1].call.labels.get(OUTER)
            # Parent labels can form a cycle.
            if outer_id is None or any(link.call.call_id == outer_id for link in way):
                return _Enclosure.NONE
            outer = self._fact(Listed(outer_id))
            if outer is None:
                return _Enclosure.PENDING
            if isinstance(outer, KnownCall):
                outer = self._facts.continued_by.get(outer.lineage, outer)
                if outer.call.call_id in self._scope.asking:
                    return _Enclosure.NONE
                way.append(outer)
                if outer.is_keyed and not outer.has_asked:
                    obstacle = Obstacle(WhyNotUndone.PART_OF_A_KEYED_CALL, outer.call.call_id)
            elif outer is Gone.FORGOTTEN and self._scope.kind is ScopeKind.ROLLBACK:
                obstacle = Obstacle(WhyNotUndone.FORGOTTEN)  # it may have had a key, and holders
            else:
                return _Enclosure.NONE
        closed = [self._is_closed(link.lineage) for link in way]
        if True in closed:
            return _Enclosure.NONE
        return _Enclosure.PENDING if None in closed else obstacle

    # ---- helpers -----------------------------------------------------------------------------------------------------

    def _fact(self, listed: Listed) -> KnownCall | Gone | None:
        """Return the call if it has been read. Otherwise add it to the pending reads and return None."""
        fact = self._facts.calls.get(listed.call_id)
        if fact is None and (listed.at_ms is not None or listed.call_id not in self._pending.calls):
            self._pending.calls[listed.call_id] = listed
        return fact

    def _is_closed(self, lineage: str) -> bool | None:
        """Whether the parent's undo has started. If that is unknown, add a pending read and return None."""
        is_closed = self._facts.is_closed.get(lineage)
        if is_closed is None:
            self._pending.ledgers_to_read[lineage] = None
        return is_closed

    def _effect_of(self, reached: _Reached) -> KnownCall | None:
        """Return the call if it is loaded and may have an effect. Add a blocked step if it has expired."""
        fact = self._fact(reached.listed)
        if fact is Gone.FORGOTTEN:
            self._add(reached, None, Obstacle(WhyNotUndone.FORGOTTEN))
        return fact if isinstance(fact, KnownCall) else None

    def _add(self, reached: _Reached, found: KnownCall | None, obstacle: Obstacle | None) -> None:
        """Add or replace a call's step, preserving a parent that was recorded earlier."""
        call_id = reached.listed.call_id
        within = reached.within
        if within is None and call_id in self._steps:
            within = self._steps[call_id][1].within
        self._steps[call_id] = reached.place, UndoStep(reached.listed, found, obstacle, within, reached.group)


def _holder_of(holds: Holds | None) -> Obstacle | None:
    if holds is None or holds.has_ended:
        return None
    if OPENER in holds.holders:
        return Obstacle(WhyNotUndone.HELD_BY_ITS_OPENER)
    return Obstacle(WhyNotUndone.HELD, min(holder.call_id for holder in holds.holders))


def _own_obstacle(found: KnownCall) -> Obstacle | None:
    """Return the reason why no request can undo the call, if there is one. Such a call keeps its holds."""
    if isinstance(found.state, Kept):
        return Obstacle(WhyNotUndone.KEPT_BY_A_PERSON)
    if isinstance(found.state, Committed) and has_no_undo(found.call):
        return Obstacle(WhyNotUndone.NO_UNDO)
    return None
