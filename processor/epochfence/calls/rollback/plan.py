"""Which calls are rolled back, and in which order. All rules are in this file.

    decide(scope, facts) -> plan

1. To roll a call back is to release it. A call without a key has one holder, so it goes at once. A keyed call goes with
   its last release (`epochfence.protocol.conventions.holds`).
2. A call that goes closes the ledger of its inner calls. Then it releases all calls in that ledger: those that it has
   opened, and the keyed calls whose answers it has got.
3. A keyed call is rolled back whole or not at all. Its inner calls go when it goes, or when its running tool asks.
4. The calls that go are undone newest first.

`decide` is pure. Its plan lists what is *pending*: facts to read, ledgers to close, and releases to write. The caller
does these, adds the results to the facts, and decides again. The steps count when nothing is pending. Each write rests
on facts that cannot change any more. So a plan may be made again after a crash, and by two processes at once.

The plan that makes a last release undoes the call, often after its last holder. A later run of that plan does not come
to the call through a holder that has no effect any more. So the plan keeps a list of its last releases.

A holder whose ledger of inner calls is closed cannot need its hold any more, and any plan may release that hold. This
ends a hold that has arrived after its holder's undo began, and the holds that version 0.3.0 never released.

In this file a call *goes* if it is to be undone. A *lineage* is the name of an outer call in its ledger of inner calls.
The *opener* of a keyed call is the conversation or outer call that has made it, and is its first holder.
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

# ---- facts ----------------------------------------------------------------------------------------------------------


class Listed(NamedTuple):
    """A call as an entry of a ledger names it. `number` and `at_ms` are the entry's.

    A repetition makes an entry too. `belongs` says whether the ledger's conversation or outer call has opened the call.
    """

    call_id: str
    tool: str = ""
    at_ms: int | None = None
    belongs: Callable[[ToolCall], bool] = lambda _: True
    number: int = 0
    may_have_an_undo: bool = True
    """False if its conversation shows that nobody has begun to roll it back."""


class KnownCall(NamedTuple):
    """A call that has or may have an effect, or a run that has asked a question and may have left inner calls."""

    state: Opened
    call: ToolCall

    @property
    def lineage(self) -> str:
        """The name of its ledger of inner calls. The runs after a question share the ledger of the first."""
        return self.call.labels.get(LINEAGE) or as_label(str(ref_of(self.state)))

    @property
    def has_asked(self) -> bool:
        """Whether the run has ended with a question."""
        return isinstance(self.state, Failed) and not self.state.unsettled

    @property
    def is_keyed(self) -> bool:
        """Whether the call has a key, and so may be shared.

        A transaction has a key too, but does not count: its repetition runs the block, and each inner call answers for
        itself.
        """
        return KEY in self.call.labels and kind_of(self.call.call_id) != TRANSACTION


class Gone(Enum):
    """A call about which there is nothing more to know."""

    ABSENT = auto()
    """It has no effect."""
    FORGOTTEN = auto()


@dataclass
class PlanFacts:
    """The facts that have been read from the log for a plan."""

    calls: dict[str, KnownCall | Gone] = field(default_factory=dict)
    continued_by: dict[str, KnownCall] = field(default_factory=dict)
    """By lineage: the run that has gone on after a question."""
    inner_calls: dict[str, Sequence[Listed]] = field(default_factory=dict)
    """By lineage: the calls in a closed ledger, oldest first."""
    is_closed: dict[str, bool] = field(default_factory=dict)
    """By lineage: whether the undo of the call has begun."""
    holds: dict[str, Holds] = field(default_factory=dict)
    """The holds of each keyed call, by call_id."""
    last_released: Sequence[Listed] | None = ()
    """The list of the plan's last releases. None if a call without an effect was found after it was last read."""


class ScopeKind(Enum):
    """The three requests to roll calls back."""

    ROLLBACK = auto()
    INNER_CALLS = auto()
    ONE_CALL = auto()
    """It overrides the holds of that call."""


class Scope(NamedTuple):
    """A request. `group` is the call_id of a rollback, or the lineage whose inner calls go.

    `listed`: the calls of a rollback, oldest first, or the one call. `asking`: the running tools that have asked.
    `earlier_rollbacks`: the rollbacks of the same conversation whose notes are still about the listed calls.
    `replaced`: the forgotten calls of a rollback whose ids newer calls have.
    """

    kind: ScopeKind
    group: str = ""
    listed: Sequence[Listed] = ()
    asking: Collection[str] = ()
    earlier_rollbacks: Sequence[str] = ()
    replaced: Sequence[Listed] = ()


# ---- the plan -------------------------------------------------------------------------------------------------------


class UndoStep(NamedTuple):
    """A call that goes, or that stays for its `obstacle`. `found` is None for a forgotten call."""

    listed: Listed
    found: KnownCall | None
    obstacle: Obstacle | None = None
    within: str | None = None
    """The lineage of its own outer call, if that goes too."""
    group: str = ""
    """The audit checks that the undos of a group follow the numbers of their entries. Empty: no such order is known."""

    @property
    def order(self) -> Order:
        """The label of its undo."""
        assert self.found is not None, "a forgotten call is not undone"
        return Order(self.found.state.incarnation, self.listed.number if self.group else 0, self.group)


def replaced_steps(scope: Scope, steps: Sequence[UndoStep]) -> list[UndoStep]:
    """A step for each replaced call, newest first, unless `steps` already name its id as forgotten."""
    named = {step.listed.call_id for step in steps if step.found is None}
    forgotten = Obstacle(WhyNotUndone.FORGOTTEN)
    return [UndoStep(listed, None, forgotten) for listed in reversed(scope.replaced) if listed.call_id not in named]


@dataclass
class Pending:
    """The reads and writes that are needed before the steps of a plan count."""

    calls: dict[str, Listed] = field(default_factory=dict)
    ledgers_to_read: dict[str, None] = field(default_factory=dict)
    ledgers_to_close: dict[str, None] = field(default_factory=dict)
    """Both are ordered sets of lineages."""
    releases: dict[str, list[Holder]] = field(default_factory=dict)
    """By call_id: read the holds, and release these."""
    override: str | None = None
    reads_last_released: bool = False

    def __bool__(self) -> bool:
        return any(vars(self).values())


class UndoPlan(NamedTuple):
    """The steps, newest call first. Calls without an effect have none."""

    steps: list[UndoStep]
    pending: Pending


def decide(scope: Scope, facts: PlanFacts) -> UndoPlan:
    """The plan for a request, as far as the facts allow."""
    return _PlanMaker(scope, facts).plan()


def left_to_others(steps: Sequence[UndoStep], facts: PlanFacts) -> list[UndoResult]:
    """The keyed calls that stay and have no step, because the calls that go have only got their answers."""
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
    """Orders the calls of several ledgers: by time, and within a millisecond by the numbers of the entries."""

    at_ms: int = 0
    numbers: tuple[int, ...] = ()


class _Enclosure(Enum):
    """The answers, besides an obstacle, to the question whether a keyed call around a call keeps it."""

    NONE = auto()
    PENDING = auto()


class _Reached(NamedTuple):
    """A call, and the way on which the request has come to it."""

    listed: Listed
    place: _EntryOrder
    group: str
    within: str | None = None


def _in_order(calls: Sequence[Listed], above: _EntryOrder, group: str, within: str | None) -> Iterator[_Reached]:
    """Each of these calls with its place in the order of undos. `above` is the place of their outer call."""
    at_ms = above.at_ms
    for listed in calls:
        at_ms = max(at_ms, listed.at_ms or 0)  # the clocks of brokers differ
        yield _Reached(listed, _EntryOrder(at_ms, (*above.numbers, listed.number)), group, within)


class _PlanMaker:
    """One run of `decide`."""

    def __init__(self, scope: Scope, facts: PlanFacts) -> None:
        self._scope = scope
        self._facts = facts
        self._pending = Pending()
        self._steps: dict[str, tuple[_EntryOrder, UndoStep]] = {}
        self._going: set[str] = set()
        self._repeated: deque[tuple[KnownCall, str]] = deque()
        """The keyed calls whose answers a call that goes has got, each with the lineage of that call."""
        self._chosen = {
            reached.listed.call_id: reached for reached in _in_order(scope.listed, _EntryOrder(), scope.group, None)
        }

    def plan(self) -> UndoPlan:
        """Apply the rules to the facts that are there. What is missing becomes pending."""
        for call_id in self._scope.asking:
            self._fact(Listed(call_id))  # it may be the run that goes on after a question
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
        """Release a call that the request names, unless a keyed call around it keeps it (rule 3)."""
        found = self._effect_of(reached)
        if found is None or found.call.call_id in self._going or not reached.listed.belongs(found.call):
            return
        enclosure = self._enclosure_of(found)
        if enclosure is _Enclosure.NONE:
            self._release_opened(reached, found)
        elif isinstance(enclosure, Obstacle) and not found.has_asked:
            self._add(reached, found, enclosure)

    def _release_opened(self, reached: _Reached, found: KnownCall) -> None:
        """Release the hold of a call's opener. The call goes, unless it has an obstacle or another holder.

        A run that has ended with a question has no effect of its own. Its inner calls go, unless a later run has taken
        them over.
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
        """Let a keyed call go in spite of its holders. Until its holds have ended, ending them is pending."""
        holds = self._facts.holds.get(found.call.call_id)
        if holds is None or not holds.has_ended:
            self._pending.override = found.call.call_id
        else:
            self._let_go(reached, found)

    def _take_up_last_releases(self) -> None:
        """Take up the calls whose last holds an earlier run of this plan has released. Their holders may be gone."""
        if self._facts.last_released is None:
            self._pending.reads_last_released = True
            return
        for listed in self._facts.last_released:
            found = self._effect_of(_Reached(listed, _EntryOrder(), ""))
            if found is not None:
                self._repeated.append((found, _NO_LINEAGE))

    def _release_repeated(self, found: KnownCall, lineage: str) -> None:
        """Release the hold that the outer call `lineage` has on a keyed call whose answer it has got.

        The keyed call goes with this plan if this plan has made its last release.
        """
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
        """Release the hold of the opener or of a lineage, and the holds that are not needed. None while pending."""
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
            released = list(takewhile(self._has_let_go, holders))  # one that stands is enough, of thousands
        if not released:
            return holds
        self._pending.releases.setdefault(call_id, []).extend(released)
        return None

    def _has_let_go(self, holder: Holder) -> bool:
        """Whether a holder has no effect, or its undo has begun. A forgotten holder may stand."""
        fact = self._fact(Listed(holder.call_id))
        if fact is Gone.ABSENT:
            return True
        lineage = holder.lineage
        if lineage is None and isinstance(fact, KnownCall):
            lineage = fact.lineage
        return lineage is not None and self._is_closed(lineage) is True

    # ---- rule 2: a call that goes -----------------------------------------------------------------------------------

    def _let_go(self, reached: _Reached, found: KnownCall) -> None:
        """Give a call a step without an obstacle, and release its inner calls (rule 2)."""
        self._going.add(found.call.call_id)
        self._add(reached, found, None)
        is_ordered = bool(reached.group) or self._scope.kind is ScopeKind.ONE_CALL
        self._release_inner_calls(found.lineage, reached.place, is_ordered=is_ordered)

    def _release_inner_calls(self, lineage: str, place: _EntryOrder, *, is_ordered: bool) -> None:
        """Release the calls that an outer call has made, and note the keyed calls that it has only repeated.

        If the list of its inner calls is not read yet, the plan asks for it.
        """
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
        """Release one inner call. If the plan has it already, it only learns its outer call."""
        call_id = found.call.call_id
        if call_id in self._going:  # a rollback lists a run that goes on after a question behind its inner calls
            place, step = self._steps[call_id]
            self._steps[call_id] = place, step._replace(within=reached.within)
            return
        chosen = self._chosen.get(call_id)
        if chosen is not None and chosen.listed.belongs(found.call):
            reached = chosen._replace(within=reached.within)
        if not is_ordered:
            reached = reached._replace(group="")
        self._release_opened(reached, found)

    # ---- rule 3: whole or not at all --------------------------------------------------------------------------------

    def _enclosure_of(self, found: KnownCall) -> Obstacle | _Enclosure:
        """Go outwards to the nearest keyed call. It keeps this call, unless an undo on the way there has begun."""
        way = [found]
        obstacle = None
        while obstacle is None:
            outer_id = way[-1].call.labels.get(OUTER)
            if outer_id is None or any(link.call.call_id == outer_id for link in way):  # labels may form a circle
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

    # ---- facts and steps --------------------------------------------------------------------------------------------

    def _fact(self, listed: Listed) -> KnownCall | Gone | None:
        """The fact about a call. None if it is not read yet; reading it is then pending."""
        fact = self._facts.calls.get(listed.call_id)
        if fact is None and (listed.at_ms is not None or listed.call_id not in self._pending.calls):
            self._pending.calls[listed.call_id] = listed
        return fact

    def _is_closed(self, lineage: str) -> bool | None:
        """Whether the undo of an outer call has begun. None if that is not read yet; reading it is then pending."""
        is_closed = self._facts.is_closed.get(lineage)
        if is_closed is None:
            self._pending.ledgers_to_read[lineage] = None
        return is_closed

    def _effect_of(self, reached: _Reached) -> KnownCall | None:
        """The call if it is known and may have an effect. A forgotten call gets a step."""
        fact = self._fact(reached.listed)
        if fact is Gone.FORGOTTEN:
            self._add(reached, None, Obstacle(WhyNotUndone.FORGOTTEN))
        return fact if isinstance(fact, KnownCall) else None

    def _add(self, reached: _Reached, found: KnownCall | None, obstacle: Obstacle | None) -> None:
        """Set the step of a call. A step that is set again keeps the outer call that it had."""
        call_id = reached.listed.call_id
        within = reached.within
        if within is None and call_id in self._steps:
            within = self._steps[call_id][1].within
        self._steps[call_id] = reached.place, UndoStep(reached.listed, found, obstacle, within, reached.group)


def _holder_of(holds: Holds | None) -> Obstacle | None:
    """The reason if a keyed call stays for a holder."""
    if holds is None or holds.has_ended:
        return None
    if OPENER in holds.holders:
        return Obstacle(WhyNotUndone.HELD_BY_ITS_OPENER)
    return Obstacle(WhyNotUndone.HELD, min(holder.call_id for holder in holds.holders))


def _own_obstacle(found: KnownCall) -> Obstacle | None:
    """The reason if no request can undo the call. Such a call keeps its holds."""
    if isinstance(found.state, Kept):
        return Obstacle(WhyNotUndone.KEPT_BY_A_PERSON)
    if isinstance(found.state, Committed) and has_no_undo(found.call):
        return Obstacle(WhyNotUndone.NO_UNDO)
    return None
