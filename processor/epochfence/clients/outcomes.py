"""The states of a call, as types. A planner returns them.

Each of them was read from a committed decision, except `Unknown`: no decision was read in time. An unknown outcome is
not a failure, because the call may have opened, run or committed. Ask again with the same ids.

`reason` says in a few words why the call was given up. It is for users and models. Two outcomes that differ only in
their reasons are equal. docs/clients/planner.md has a table of the states.
"""

from dataclasses import dataclass, field

from epochfence.call_view.states import State
from epochfence.clients.token import FenceToken
from epochfence.wire.call_uuid import HasUuid


@dataclass(frozen=True, slots=True)
class Permit(HasUuid):
    """The call is open. Its `epoch` is live, and its runner may act under it.

    `deadline_s` is on the event loop's clock (`loop.time()`, which is monotonic). At the deadline the planner asks for
    a fence. All answers under this permit carry `execution_id`, so a repeated answer counts once. `opened_here` is
    False if the call was already open, for instance because this planner opened it before a crash.
    """

    call_id: str
    incarnation: int
    epoch: int
    idempotency_key: str
    timeout_ms: int
    deadline_s: float
    execution_id: str
    opened_here: bool

    def _key_of_call(self) -> str:
        return self.idempotency_key

    @property
    def token(self) -> FenceToken:
        """The token that every answer carries."""
        return FenceToken(self.incarnation, self.epoch)


@dataclass(frozen=True, slots=True)
class Committed:
    """The tool succeeded, and this is the call's final answer.

    `unsettled`: the effect of another epoch is being undone.
    """

    call_id: str
    incarnation: int
    epoch: int
    payload: bytes
    unsettled: bool = False
    seq: int = field(default=0, compare=False, repr=False, kw_only=True)
    """The number of the decision with this answer in the call's partition."""


@dataclass(frozen=True, slots=True)
class KeptAnswer(Committed):
    """A finishing call has answered after its fence. Its result was rejected, and the fence has kept its effect.

    It is a `Committed`, because its answer is final and its effect can be rolled back like that of any success.
    """


@dataclass(frozen=True, slots=True)
class Failed:
    """The tool failed without an effect, and this is the call's final answer. `payload` comes from the tool."""

    call_id: str
    incarnation: int
    epoch: int
    payload: bytes | None
    unsettled: bool = False
    seq: int = field(default=0, compare=False, repr=False, kw_only=True)
    """The number of the decision with this answer in the call's partition."""


@dataclass(frozen=True, slots=True)
class Compensated:
    """The call was fenced, and its compensator has answered that the effect is absent."""

    call_id: str
    incarnation: int
    epoch: int
    unsettled: bool = False
    reason: str = field(default="unknown", compare=False)


@dataclass(frozen=True, slots=True)
class Compensating:
    """The call is fenced, and no result will be accepted. Its compensation is released and not done yet."""

    call_id: str
    incarnation: int
    epoch: int
    reason: str = field(default="unknown", compare=False)


@dataclass(frozen=True, slots=True)
class UnderWay(Compensating):
    """A finishing call is fenced, and nothing is undone. If its answer still comes, the fence keeps its effect."""


@dataclass(frozen=True, slots=True)
class Cancelled:
    """The call was ended before it opened. The tool did not run."""

    call_id: str


@dataclass(frozen=True, slots=True)
class Escalated:
    """No epochs are left, so an operator must resolve the call (`epochfence resolve`).

    A late OK of the compensator still commits it.
    """

    call_id: str
    incarnation: int
    epoch: int
    reason: str = field(default="unknown", compare=False)


@dataclass(frozen=True, slots=True)
class Kept(Escalated):
    """The call was given up, and an operator has decided that its effect stays (`epochfence resolve --keep`).

    It is an `Escalated`, so a program that does not know this class never takes the effect for undone.
    """


@dataclass(frozen=True, slots=True)
class Unknown:
    """No committed decision came in time. `why` is for an operator. Ask again with the same ids."""

    call_id: str
    why: str


CallOutcome = Committed | Failed | Compensated | Compensating | Cancelled | Escalated | Unknown
"""The states in which a planner has nothing more to do."""

Answer = Permit | CallOutcome
"""The answer to a planner's event: the call is open, or in one of the other states."""

_STATES = {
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


def state_of(outcome: Committed | Failed | Compensated | Compensating | Cancelled | Escalated) -> State:
    """An outcome in plain words."""
    if getattr(outcome, "unsettled", False):
        return State.BEING_UNDONE
    return _STATES[type(outcome)]
