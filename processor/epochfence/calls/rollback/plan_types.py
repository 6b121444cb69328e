"""The inputs and outputs of rollback planning. The rules are in `plan.py`.

`build_plan` takes the calls that the user selected (`RollbackScope`) and what has been read about them (`PlanInputs`).
It returns the undos to run (`UndoStep`), and the I/O that `PlanLoader` must do before they are final (`PendingIO`).

Calls form a tree: the *parent* `book_trip` makes the *nested* call `buy_visa`. If that call has a deduplication key,
other parents can reuse its result. Each user then has a *hold* on it, and only releasing the last hold undoes it.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from epochfence.calls.call_states import OpenedState, parse_call_kind, to_call_ref
from epochfence.calls.rollback.reports import Blocker
from epochfence.clients.outcomes import Failed
from epochfence.protocol.conventions.holds import Holder, HoldState
from epochfence.protocol.conventions.ledgers import to_label
from epochfence.protocol.conventions.relations import KEY_LABEL, RESUMED_FROM_LABEL, TRANSACTION, Order
from epochfence.protocol.events import ToolCall

UNORDERED = ""
"""The `order_group` of a step whose undo may run out of order."""


class CallListing(NamedTuple):
    """An entry in a *ledger*: the append-only list, stored in the log, of a conversation's or a parent's calls."""

    call_id: str
    tool: str = ""
    at_ms: int | None = None
    is_owned: Callable[[ToolCall], bool] = lambda _: True
    """Tests whether that conversation or parent opened the call, as opposed to reusing its result."""
    entry_number: int = 0
    may_have_undo_call: bool = True
    """False if the conversation shows that no rollback of this call has started."""


class LoadedCall(NamedTuple):
    """A call that may have left something to undo: its current state, and the event that opened it."""

    state: OpenedState
    call: ToolCall

    @property
    def nested_ledger_id(self) -> str:
        """The id of the ledger that lists this call's nested calls. Parents and holders go by this id.

        Undoing the call begins by closing that ledger, so that no nested call can be added behind the plan's back.
        """
        return self.call.labels.get(RESUMED_FROM_LABEL) or to_label(str(to_call_ref(self.state)))

    @property
    def is_suspended(self) -> bool:
        """Whether the tool stopped to ask for user input. It has no effect itself, but its nested calls may.

        A later call resumes it and inherits its ledger. The log records a suspension as a failure. The loader turns
        every other failure into NO_EFFECT, unless it is `unsettled`, which means that a late effect awaits its undo.
        """
        return isinstance(self.state, Failed) and not self.state.unsettled

    @property
    def is_keyed(self) -> bool:
        # A keyed transaction is not shared: a repeat reruns its block, and each nested call is deduplicated separately.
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
    nested_calls: dict[str, Sequence[CallListing]] = field(default_factory=dict)
    """By nested_ledger_id: the calls in a closed ledger, oldest first."""
    has_undo_started: dict[str, bool] = field(default_factory=dict)
    """By nested_ledger_id: whether the call's ledger is closed."""
    holds: dict[str, HoldState] = field(default_factory=dict)
    """The holds of each keyed call, by call_id. `should_undo` means that all were released or overridden."""
    last_released: Sequence[CallListing] | None = ()
    """Calls whose last hold this plan has released, or None if that list must be read from the log.

    It matters only if a holder is already undone, so it starts empty. The loader sets None when a call is missing.
    """


class ScopeKind(Enum):
    ROLLBACK = auto()  # of a conversation's calls
    NESTED_CALLS = auto()  # of one parent
    ONE_CALL = auto()
    """Undo a call by id, overriding any holds on it."""


class RollbackScope(NamedTuple):
    kind: ScopeKind
    plan_id: str = ""
    """The plan's id, stored with its releases: the rollback's call_id, the parent's ledger id, or "" for ONE_CALL."""
    listed: Sequence[CallListing] = ()
    """The selected calls, oldest first."""
    requester_ids: Collection[str] = ()
    """The running calls whose tools requested the rollback."""
    earlier_rollbacks: Sequence[str] = ()
    """For the loader: earlier rollbacks of the conversation, which saved where to find calls that expired since."""
    replaced: Sequence[CallListing] = ()
    """Selected calls that have expired, and whose ids now belong to newer calls."""


class UndoStep(NamedTuple):
    """A call to undo, or one that cannot be undone because of `blocker`. `loaded` is None if it has expired."""

    listed: CallListing
    loaded: LoadedCall | None
    blocker: Blocker | None = None
    parent_ledger_id: str | None = None
    """Set if the parent call is being undone too."""
    order_group: str = UNORDERED
    """The rollback (call_id) or parent (nested_ledger_id) whose calls the audit expects to be undone newest first."""

    @property
    def order(self) -> Order:
        """The value of the undo call's ORDER label."""
        assert self.loaded is not None, "a forgotten call is not undone"
        return Order(
            self.loaded.state.incarnation, self.listed.entry_number if self.order_group else 0, self.order_group
        )


@dataclass
class PendingIO:
    """The reads and writes that must be performed before a plan is final."""

    calls: dict[str, CallListing] = field(default_factory=dict)
    ledgers_to_read: dict[str, None] = field(default_factory=dict)
    ledgers_to_close: dict[str, None] = field(default_factory=dict)
    """Both are ordered sets of nested_ledger_ids."""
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
