"""The states of a tool call, as returned by a planner (the client that requests calls).

A booking that times out may still go through, so it is aborted and undone. `reason` then says why. The usual paths:

    Permit -> Committed or Failed           the tool returned in time
    Permit -> Compensating -> Compensated   aborted, then undone
    Permit -> Compensating -> Escalated     aborted, and the undo did not succeed
    Permit -> UnderWay -> KeptAnswer        aborted, but its tool opts to keep a late result (`in_doubt="finish"`)

`epoch` numbers a call's attempts to run the tool or its undo. Only a result of the newest epoch is accepted. A late one
may need another undo, during which even a final state is `unsettled`.
"""

from dataclasses import dataclass, field

from epochfence.clients.token import FenceToken
from epochfence.stored.classes import unpickle_with_defaults
from epochfence.stories.states import State
from epochfence.wire.call_names import HasUuid


@dataclass(frozen=True, slots=True)
class Permit(HasUuid):
    """The call is open, and its runner may execute the tool under `epoch`.

    `deadline_s` is on the event loop's monotonic clock (`loop.time()`). At the deadline the planner sends a Timeout.
    Every result sent under this permit carries `execution_id`, so duplicates count once. `opened_here` is False if the
    call was already open, for instance because this planner opened it before a crash.
    """

    call_id: str
    incarnation: int  # distinguishes calls that reuse a call_id after it has expired
    epoch: int
    idempotency_key: str
    timeout_ms: int
    deadline_s: float
    execution_id: str
    opened_here: bool

    def _get_call_key(self) -> str:
        return self.idempotency_key

    @property
    def token(self) -> FenceToken:
        """The fencing token that every result must carry."""
        return FenceToken(self.incarnation, self.epoch)


@unpickle_with_defaults()
@dataclass(frozen=True, slots=True)
class Committed:
    """The tool succeeded, and `payload` is the call's final result."""

    call_id: str
    incarnation: int
    epoch: int
    payload: bytes
    unsettled: bool = False
    seq: int = field(default=0, compare=False, repr=False, kw_only=True)
    """The sequence number of the committing decision in the call's partition."""


@dataclass(frozen=True, slots=True)
class KeptAnswer(Committed):
    """A tool with `in_doubt="finish"` returned too late, and its effect was kept instead of undone.

    Subclasses `Committed`, because the result is final and the effect can be rolled back like any other success.
    """


@unpickle_with_defaults()
@dataclass(frozen=True, slots=True)
class Failed:
    """The tool failed without an effect, and the failure is final. `payload` comes from the tool."""

    call_id: str
    incarnation: int
    epoch: int
    payload: bytes | None
    unsettled: bool = False
    seq: int = field(default=0, compare=False, repr=False, kw_only=True)
    """The sequence number of the committing decision in the call's partition."""


@unpickle_with_defaults()
@dataclass(frozen=True, slots=True)
class Compensated:
    """The call was aborted, and its undo has confirmed that no effect remains."""

    call_id: str
    incarnation: int
    epoch: int
    unsettled: bool = False
    reason: str = field(default="unknown", compare=False)


@unpickle_with_defaults()
@dataclass(frozen=True, slots=True)
class Compensating:
    """The call was aborted, and no result will be accepted. Its undo is requested but has not completed."""

    call_id: str
    incarnation: int
    epoch: int
    reason: str = field(default="unknown", compare=False)


@dataclass(frozen=True, slots=True)
class UnderWay(Compensating):
    """An aborted call with `in_doubt="finish"`. It is not being undone: a late result makes it `KeptAnswer`."""


@dataclass(frozen=True, slots=True)
class Cancelled:
    """The call was cancelled before it opened. The tool did not run."""

    call_id: str


@unpickle_with_defaults()
@dataclass(frozen=True, slots=True)
class Escalated:
    """The call has used up its epochs, so an operator must resolve it (`epochfence resolve`).

    If its undo succeeds after all, it still becomes `Compensated`.
    """

    call_id: str
    incarnation: int
    epoch: int
    reason: str = field(default="unknown", compare=False)


@dataclass(frozen=True, slots=True)
class Kept(Escalated):
    """The call was aborted, and an operator decided to keep its effect (`epochfence resolve --keep`).

    Subclasses `Escalated`, so that code unaware of this class never assumes that the effect was undone.
    """


@dataclass(frozen=True, slots=True)
class Unknown:
    """The processor did not respond in time. The call may still have run or succeeded, so retry with the same ids."""

    call_id: str
    why: str


CallOutcome = Committed | Failed | Compensated | Compensating | Cancelled | Escalated | Unknown
"""The states in which a planner has nothing more to do."""

PermitOrOutcome = Permit | CallOutcome

_STATE_BY_OUTCOME_TYPE = {
    Committed: State.DONE,
    Failed: State.FAILED,
    Cancelled: State.FAILED,
    Compensating: State.BEING_UNDONE,
    Compensated: State.UNDONE,
    Escalated: State.NEEDS_A_PERSON,
    Kept: State.KEPT,
    KeptAnswer: State.KEPT,
    UnderWay: State.RUNNING,
}


def outcome_to_state(outcome: Committed | Failed | Compensated | Compensating | Cancelled | Escalated) -> State:
    if getattr(outcome, "unsettled", False):
        return State.BEING_UNDONE
    return _STATE_BY_OUTCOME_TYPE[type(outcome)]
