"""The inputs and outputs of rollback planning.

The planner takes the calls to roll back (`RollbackScope`) and what has been read about them (`PlanInputs`). It returns
the undos to run (`UndoStep`), and the I/O that its caller must do before planning again (`PendingIO`).

Calls form a tree: the parent `book_trip` makes the nested call `buy_visa`. Each parent, and each conversation, lists
its calls in a *ledger*, an append-only list in the log.

If `buy_visa` has a deduplication key, a second trip can reuse its result. Such a keyed call is reference-counted: each
trip has a *hold* on it, and only releasing the last hold undoes it.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from epochfence.calls.call_states import OpenedState, parse_call_kind, to_call_ref
from epochfence.calls.ledgers.holds import Holder, HoldState
from epochfence.calls.rollback.reports import Blocker
from epochfence.clients.outcomes import Failed
from epochfence.conventions.relations import KEY_LABEL, LOCK_COUNT_LABEL, RESUMED_FROM_LABEL, Order
from epochfence.protocol.events import ToolCall
from epochfence.wire.call_names import TRANSACTION, fit_into_label

UNORDERED = ""
"""The `order_group` of a step whose undo may run out of order."""


class RollbackCandidate(NamedTuple):
    """A call as a ledger lists it. This outlives the call, which expires from the log some time after it ends."""

    call_id: str
    tool: str = ""
    at_ms: int | None = None
    is_original_request: Callable[[ToolCall], bool] = lambda _: True
    """Tests whether the ledger's conversation or parent made the call itself, as opposed to reusing its result."""
    entry_number: int = 0
    may_have_undo_call: bool = True
    """False if no rollback of this call has started, so that a query for its undo can be skipped."""


class LoadedCall(NamedTuple):
    """A call that may have left something to undo: its current state, and the event that opened it."""

    state: OpenedState
    call: ToolCall

    @property
    def nested_ledger_id(self) -> str:
        """The id of the ledger of this call's nested calls: its call_id and log offset, such as "trip@41".

        A call that resumes a suspended one inherits that call's ledger.
        """
        return self.call.labels.get(RESUMED_FROM_LABEL) or fit_into_label(str(to_call_ref(self.state)))

    @property
    def is_suspended(self) -> bool:
        """Whether the tool stopped to ask for user input. It has no effect itself, but its nested calls may.

        Only two kinds of `Failed` call are ever loaded: suspended ones, and `unsettled` ones, which took effect late.
        """
        return isinstance(self.state, Failed) and not self.state.unsettled

    @property
    def locks_resources(self) -> bool:
        return LOCK_COUNT_LABEL in self.call.labels

    @property
    def has_deduplication_key(self) -> bool:
        # A transaction (a block of calls that roll back together) is logged as a call too, but is never shared.
        return KEY_LABEL in self.call.labels and parse_call_kind(self.call.call_id) != TRANSACTION


class SkipReason(Enum):
    """Why a candidate is not loaded, and will not be undone."""

    NO_EFFECT = auto()
    EXPIRED = auto()  # the log no longer retains enough to undo it


@dataclass
class PlanInputs:
    """What has been read from the log so far."""

    calls: dict[str, LoadedCall | SkipReason] = field(default_factory=dict)
    resumed_by: dict[str, LoadedCall] = field(default_factory=dict)
    """By nested_ledger_id: the call that resumed a suspended one."""
    nested_calls: dict[str, Sequence[RollbackCandidate]] = field(default_factory=dict)
    """By nested_ledger_id: a parent's nested calls, oldest first."""
    has_undo_started: dict[str, bool] = field(default_factory=dict)
    """By nested_ledger_id: whether the undo of that ledger's parent call has started."""
    holds: dict[str, HoldState] = field(default_factory=dict)
    """The holds of each keyed call, by call_id."""
    fully_released_calls: Sequence[RollbackCandidate] = ()
    """Keyed calls whose last hold this plan has released, perhaps before a crash, and which it must therefore undo."""
    is_fully_released_list_stale: bool = False


class ScopeKind(Enum):
    CONVERSATION = auto()  # undo some or all of a conversation's calls
    NESTED_CALLS = auto()  # undo the nested calls of one parent
    ONE_CALL = auto()  # undo a call by id, even if others hold it


class RollbackScope(NamedTuple):
    kind: ScopeKind
    rollback_id: str = ""
    """Identifies the plan across restarts. By kind: the rollback's id, the parent's nested_ledger_id, or empty."""
    selected: Sequence[RollbackCandidate] = ()  # oldest first
    requester_ids: Collection[str] = ()
    """The running calls whose tools requested the rollback."""
    earlier_rollbacks: Sequence[str] = ()
    """The ids of the conversation's earlier rollbacks, which saved the log positions of calls that may have expired."""
    expired_with_reused_id: Sequence[RollbackCandidate] = ()
    """Selected calls that have expired, and whose ids now belong to newer calls. They can only be reported."""
    holder: Holder | None = None
    """Stands for the conversation in the holds of the selected calls whose keys it has repeated."""
    is_for_report: bool = False
    """Whether the plan only finds out what became of an undone parent's nested calls."""


class UndoStep(NamedTuple):
    """A call to undo, or one that cannot be undone because of `blocker`. `loaded` is None if it has expired."""

    candidate: RollbackCandidate
    loaded: LoadedCall | None
    blocker: Blocker | None = None
    parent_ledger_id: str | None = None
    """The `nested_ledger_id` of the parent that made the call, if that parent is being undone too."""
    order_group: str = UNORDERED
    """Steps with the same value, such as the nested calls of one parent, are guaranteed to be undone newest first."""

    @property
    def call_id(self) -> str:
        return self.candidate.call_id

    @property
    def tool(self) -> str:
        return self.candidate.tool if self.loaded is None else self.loaded.call.tool

    @property
    def is_part_of_parent_undo(self) -> bool:
        return self.parent_ledger_id is not None

    @property
    def order(self) -> Order:
        """The position that is logged with the undo, so that an audit can verify the order."""
        assert self.loaded is not None, "a forgotten call is not undone"
        entry_number = self.candidate.entry_number if self.order_group else 0
        return Order(self.loaded.state.incarnation, entry_number, self.order_group)


@dataclass
class PendingIO:
    """The reads and writes that must be performed before a plan is final."""

    calls: dict[str, RollbackCandidate] = field(default_factory=dict)
    ledgers_to_read: dict[str, None] = field(default_factory=dict)
    ledgers_to_close: dict[str, None] = field(default_factory=dict)
    """Both are ordered sets of nested_ledger_ids. Closing a ledger keeps its parent from making more calls."""
    releases: dict[str, list[Holder]] = field(default_factory=dict)
    """By call_id: the holders to release. An empty list only reads the holds."""
    force_release_call_id: str | None = None  # the call whose holds must all be ended
    should_read_fully_released: bool = False

    def __bool__(self) -> bool:
        return any(vars(self).values())


class DeferredReader:
    """Looks up what has been read so far. A miss returns None and queues the I/O in `pending`."""

    def __init__(self, inputs: PlanInputs) -> None:
        self.inputs = inputs
        self.pending = PendingIO()

    def get_call(self, candidate: RollbackCandidate) -> LoadedCall | SkipReason | None:
        loaded = self.inputs.calls.get(candidate.call_id)
        # Prefer a candidate with a timestamp, which lets the loader tell a call in flight from an expired one.
        if loaded is None and (candidate.at_ms is not None or candidate.call_id not in self.pending.calls):
            self.pending.calls[candidate.call_id] = candidate
        return loaded

    def get_nested_calls_or_queue_close(self, nested_ledger_id: str) -> Sequence[RollbackCandidate] | None:
        nested_calls = self.inputs.nested_calls.get(nested_ledger_id)
        if nested_calls is None:
            self.pending.ledgers_to_close[nested_ledger_id] = None
        return nested_calls

    def get_holds(self, call_id: str) -> HoldState | None:
        holds = self.inputs.holds.get(call_id)
        if holds is None:
            self.pending.releases.setdefault(call_id, [])
        return holds

    def get_fully_released_calls(self) -> Sequence[RollbackCandidate] | None:
        if self.inputs.is_fully_released_list_stale:
            self.pending.should_read_fully_released = True
            return None
        return self.inputs.fully_released_calls

    def has_undo_started(self, nested_ledger_id: str) -> bool | None:
        has_undo_started = self.inputs.has_undo_started.get(nested_ledger_id)
        if has_undo_started is None:
            self.pending.ledgers_to_read[nested_ledger_id] = None
        return has_undo_started


class UndoPlan(NamedTuple):
    """The steps, newest call first. Calls without an effect are omitted."""

    steps: list[UndoStep]
    pending: PendingIO


def select_calls_to_undo(steps: Sequence[UndoStep]) -> list[LoadedCall]:
    return [step.loaded for step in steps if step.loaded is not None and step.blocker is None]
