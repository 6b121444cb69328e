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
from epochfence.calls.rollback.reports import Blocker
from epochfence.clients.outcomes import Failed
from epochfence.protocol.conventions.holds import Holder, HoldState
from epochfence.protocol.conventions.ledgers import fit_into_label
from epochfence.protocol.conventions.relations import (
    KEY_LABEL,
    LOCK_COUNT_LABEL,
    RESUMED_FROM_LABEL,
    TRANSACTION,
    Order,
)
from epochfence.protocol.events import ToolCall

UNORDERED = ""
"""The `order_group` of a step whose undo may run out of order."""


class RollbackCandidate(NamedTuple):
    """A call as a ledger lists it. This outlives the call, which expires from the log some time after it ends."""

    call_id: str
    tool: str = ""
    at_ms: int | None = None
    was_opened_here: Callable[[ToolCall], bool] = lambda _: True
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
        """The id of the ledger of this call's nested calls. A call that resumes a suspended one inherits it."""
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


class MissingCall(Enum):
    """Why there is no `LoadedCall` for a call_id."""

    NO_EFFECT = auto()
    EXPIRED = auto()  # the log no longer retains enough to undo it


@dataclass
class PlanInputs:
    """What has been read from the log so far."""

    calls: dict[str, LoadedCall | MissingCall] = field(default_factory=dict)
    resumed_by: dict[str, LoadedCall] = field(default_factory=dict)
    """By nested_ledger_id: the call that resumed a suspended one."""
    nested_calls: dict[str, Sequence[RollbackCandidate]] = field(default_factory=dict)
    """By nested_ledger_id: a parent's nested calls, oldest first."""
    has_undo_started: dict[str, bool] = field(default_factory=dict)
    """By nested_ledger_id: whether the undo of that ledger's parent call has started."""
    holds: dict[str, HoldState] = field(default_factory=dict)
    """The holds of each keyed call, by call_id."""
    last_released: Sequence[RollbackCandidate] = ()
    """Keyed calls whose last hold this plan has released, perhaps before a crash, and which it must therefore undo."""
    must_read_last_released: bool = False


class ScopeKind(Enum):
    CONVERSATION = auto()  # undo some or all of a conversation's calls
    NESTED_CALLS = auto()  # undo the nested calls of one parent
    ONE_CALL = auto()  # undo a call by id, even if others hold it


class RollbackScope(NamedTuple):
    kind: ScopeKind
    plan_id: str = ""
    """Identifies the plan across restarts. By kind: the rollback's id, the parent's nested_ledger_id, or empty."""
    selected: Sequence[RollbackCandidate] = ()  # oldest first
    requester_ids: Collection[str] = ()
    """The running calls whose tools requested the rollback."""
    earlier_rollbacks: Sequence[str] = ()
    """The ids of the conversation's earlier rollbacks, which saved the log positions of calls that may have expired."""
    expired_with_reused_id: Sequence[RollbackCandidate] = ()
    """Selected calls that have expired, and whose ids now belong to newer calls. They can only be reported."""


class UndoStep(NamedTuple):
    """A call to undo, or one that cannot be undone because of `blocker`. `loaded` is None if it has expired."""

    listed: RollbackCandidate
    loaded: LoadedCall | None
    blocker: Blocker | None = None
    parent_ledger_id: str | None = None
    """Set if the parent call is being undone too."""
    order_group: str = UNORDERED
    """Steps with the same value, such as the nested calls of one parent, are guaranteed to be undone newest first."""

    @property
    def call_id(self) -> str:
        return self.listed.call_id

    @property
    def tool(self) -> str:
        return self.listed.tool if self.loaded is None else self.loaded.call.tool

    @property
    def order(self) -> Order:
        """The position that is logged with the undo, so that an audit can verify the order."""
        assert self.loaded is not None, "a forgotten call is not undone"
        return Order(
            self.loaded.state.incarnation, self.listed.entry_number if self.order_group else 0, self.order_group
        )


@dataclass
class PendingIO:
    """The reads and writes that must be performed before a plan is final."""

    calls: dict[str, RollbackCandidate] = field(default_factory=dict)
    ledgers_to_read: dict[str, None] = field(default_factory=dict)
    ledgers_to_close: dict[str, None] = field(default_factory=dict)
    """Both are ordered sets of nested_ledger_ids. Closing a ledger keeps its parent from making more calls."""
    releases: dict[str, list[Holder]] = field(default_factory=dict)
    """By call_id: the holders to release. An empty list only reads the holds."""
    override_call_id: str | None = None  # the call whose holds must all be ended
    needs_last_released: bool = False

    def __bool__(self) -> bool:
        return any(vars(self).values())


class UndoPlan(NamedTuple):
    """The steps, newest call first. Calls without an effect are omitted."""

    steps: list[UndoStep]
    pending: PendingIO


def select_calls_to_undo(steps: Sequence[UndoStep]) -> list[LoadedCall]:
    return [step.loaded for step in steps if step.loaded is not None and step.blocker is None]
