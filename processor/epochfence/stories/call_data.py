"""What is known about one tool call, for alerts and audit reports.

The log has a series of decisions about each call. The subclass `CallView` reads them and fills in these fields. For a
booking that times out:

| what happens            | `state`      | fields that are set                        |
|-------------------------|--------------|--------------------------------------------|
| the call opens          | RUNNING      | `tool`, `arguments`, `opened_at_ms`        |
| it is given up          | BEING_UNDONE | `given_up_at_ms`, `given_up_by`            |
| its answer arrives late | BEING_UNDONE | `answer`, `answered_at_ms`, `tool_outcome` |
| its undo fails once     | BEING_UNDONE | `undo_failures`, `undo_error`              |
| its undo succeeds       | UNDONE       | `closed_by`                                |

It ends as KEPT instead if a person or the fence (the agent's `Fence` object) decides to keep the booking. If the
booking goes through only after its undo, and no second undo starts, that effect is *reported* and NEEDS_A_PERSON.
A call that answers in time goes straight to DONE, or to FAILED if it had no effect.

The fields' names and order are public API.
"""

from dataclasses import KW_ONLY, dataclass, field, replace
from enum import StrEnum
from typing import Any, ClassVar, Self

from epochfence.conventions import relations
from epochfence.conventions.endings import Closer, UndoFailure
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Outcome, Status
from epochfence.stored.classes import unpickle_with_defaults
from epochfence.stories.states import State, state_after_rollback
from epochfence.wire.call_names import get_group_kind, get_undo_target, is_undo
from epochfence.wire.event_ids import ResultSource


class GiveUpCause(StrEnum):
    TIMEOUT = "timeout"
    WATCHDOG = "watchdog"  # the processor timed the call out, because its client did not
    CANCELLED = "cancelled"
    OPERATOR = "operator"
    ERROR = "error"  # the tool raised, so its outcome is unknown
    RESTORE = "restore"  # it was open at a recovery point, and nobody has asked for its undo since
    ROLLBACK = "request"  # the call succeeded, and its undo was requested later


@unpickle_with_defaults()
@dataclass(slots=True)
class CallData:
    """The state of one call. Times are broker timestamps in ms."""

    KEEPS_BODIES: ClassVar[bool] = False
    """Whether to store `arguments` and `answer`, which may be large."""

    call_id: str
    incarnation: int | None = None
    """The offset of the ToolCall event that opened the call. It tells apart calls that reuse one id."""
    tool: str = ""
    state: State = State.RUNNING
    labels: dict[str, str] = field(default_factory=dict)
    """From the ToolCall. Decisions do not repeat them."""
    arguments: bytes | None = None
    answer: bytes | None = None
    """What the tool returned, even if it arrived late."""
    idempotency_key: str = ""
    timeout_ms: int | None = None
    opened_at_ms: int | None = None
    changed_at_ms: int = 0
    """The time of the last change of `state`."""
    given_up_at_ms: int | None = None
    given_up_by: str | None = None
    """The value of a `GiveUpCause`."""
    tool_outcome: Outcome | None = None
    """SUCCESS or FAILURE if the tool returned, on time or late. UNKNOWN if it raised."""
    answered_at_ms: int | None = None
    tool_error: str | None = None
    undo_failures: int = 0
    undo_error: str | None = None
    """The undo's latest error."""
    has_undo: bool = True
    """False if the ToolCall or the process that runs undos says that the tool has no undo."""
    is_reported: bool = False
    """Whether an effect was reported after the call closed. Cleared when an undo is dispatched for it."""
    is_only_flagged: bool = False
    """Whether that effect can only be flagged for cleanup by hand: see `lost_arguments`."""
    resolved_by: str | None = None
    """The unverified name of the person who closed the call with `epochfence resolve`."""
    note: str | None = None
    """That person's comment."""
    undo_call_id: str | None = None
    """A successful call is rolled back by a second call, with this id. `with_undo` merges the two."""
    holds_up_others: bool = False
    """Whether its undo is part of a sequence (a rollback, or an outer call's undo), so that others wait for it."""
    outer_state: State | None = None
    """The state of an outer call that is being undone or is escalated, if this call succeeded."""
    log_options: str = ""
    """The CLI options that select this log, such as `--log file:shop.epochfence`."""
    seq: int = 0
    """The sequence number, within its partition, of the last decision applied."""
    has_state: bool = False
    """False while `state` is only the default."""

    _: KW_ONLY

    # Copied from the latest decision.
    status: Status | None = None
    """The processor's own status of the call. `state` is the interpretation for users."""
    live_epoch: int = 0
    """A counter that rises when an attempt is abandoned. Answers from earlier epochs are rejected as late."""
    unsettled: bool = False
    """Whether the effect of such a late answer still awaits an automatic undo."""

    tenant: str | None = None
    """The customer for whom the call was made, if its agent has tenants."""
    did_not_start: bool = False
    """Whether the call failed before its tool was invoked."""

    # Finishing. With `in_doubt="finish"`, the fence responds to a timeout by getting the answer, not by undoing.
    is_finishing: bool = False
    """Whether the call is in that mode. It stays set after success, and is cleared if the call is to be undone."""
    answer_source: ResultSource | None = None
    """Where the fence got a success from: a late answer, another try, or a lookup in the backend."""
    is_resent: bool = False
    """Whether the successful attempt was sent because a lookup had found no effect."""
    is_finished: bool = False
    """Whether finishing has succeeded."""
    kept_answer_seq: int | None = None
    """If the fence kept the effect, the `seq` of the decision that holds the answer."""

    # The undo.
    given_up_why: str | None = None
    """Text that is safe to show to a model."""
    undo_failure: UndoFailure | None = None
    """The category of `undo_error`, such as REFUSED."""
    undo_failed_at_ms: int | None = field(default=None, metadata={"exclude": True})
    """When the undo last failed. `exclude` keeps it out of the file in which calls are saved for publishing."""
    closed_by: Closer | None = None
    """Who closed the call after it was given up: its undo, a person or the fence. Reset when a new epoch starts."""
    has_needed_a_person: bool = False
    """Since the call opened, or since a late effect reopened it."""

    # A reported effect.
    reported_in_epoch: int | None = None
    """Cleared when an undo in a later epoch succeeds."""
    was_not_final: bool = False
    """Whether the undo proved not to be final: the tool succeeded after it."""
    has_arguments: bool = False
    """Whether the latest dispatch carried arguments, even if they are not stored here."""
    lost_arguments: bool = False
    """Whether the processor dropped them on closing the call, as old versions do. An undo needs them."""

    successor: str | None = field(default=None, metadata={"exclude": True})
    """For an escalated call, the id of a later equal call that succeeded. Only the audit searches for one."""
    due_at_ms: int | None = field(default=None, metadata={"exclude": True})
    """For an overdue call, since when it is. Only `watch` and the console set it."""
    log_id: str = field(default="", metadata={"exclude": True})
    """In an alert, the id of the log's topic `decisions`."""
    lands_until_ms: int = field(default=0, metadata={"exclude": True})
    """For an escalated call without an undo, until when its request can still take effect. Its alert waits for that."""

    @property
    def conversation(self) -> str | None:
        """The conversation of the call, or None."""
        return relations.get_conversation(self.call_id, self.labels)

    @property
    def outer(self) -> str | None:
        """The id of the call that this one is nested in, or None."""
        return relations.get_parent_id(self.call_id, self.labels)

    @property
    def undoes(self) -> str | None:
        """The id of the successful call that this call rolls back, or None."""
        return get_undo_target(self.call_id, self.labels)

    @property
    def began_ms(self) -> int:
        """When the call opened or, if that was not seen, when its state last changed."""
        return self.changed_at_ms if self.opened_at_ms is None else self.opened_at_ms

    @property
    def has_tool(self) -> bool:
        """False for an undo, a transaction and a rollback, which are logged as calls but only act on other calls."""
        return not is_undo(self.call_id) and get_group_kind(self.call_id, self.tool) is None

    @property
    def is_answered(self) -> bool:
        """Whether the tool sent a definite outcome. If not, its request may have landed after the undo."""
        return self.tool_outcome in (Outcome.SUCCESS, Outcome.FAILURE) or not self.has_tool

    @property
    def is_outcome_lost(self) -> bool:
        """Whether it was open at a recovery point, so that its caller may have got any outcome from the old log."""
        return self.given_up_by == GiveUpCause.RESTORE

    @property
    def is_unchecked(self) -> bool:
        """Whether the tool's outcome is unknown and no person has checked it and closed the call."""
        return not self.is_answered and self.closed_by is not Closer.PERSON

    @property
    def is_success(self) -> bool:
        """Whether the call counts as successful, so that it has an effect that can be rolled back."""
        return self.state is State.DONE or self.kept_by is Closer.FENCE

    @property
    def is_under_way(self) -> bool:
        """Whether finishing is still under way, although the caller has stopped waiting."""
        return self.state is State.RUNNING and self.status is not Status.INFLIGHT and self.is_finishing

    @property
    def finished_by(self) -> ResultSource | None:
        """How finishing got the answer. None if it has not, or if the tool answered in time."""
        if not self.is_finished:
            return None
        return self.answer_source or ResultSource.LATE_ANSWER

    @property
    def kept_by(self) -> Closer | None:
        """Who decided to keep the effect, or None."""
        if self.state is not State.KEPT:
            return None
        return self.closed_by or Closer.PERSON

    @property
    def refusal(self) -> str | None:
        """The reason, if the undo declared that retrying cannot help now."""
        if self.undo_failure not in (UndoFailure.REFUSED, UndoFailure.INNER_NO_UNDO, UndoFailure.STATE_CHANGED):
            return None
        return (self.undo_error or "").partition(": ")[2]  # the format is "kind: reason"

    @property
    def can_be_undone(self) -> bool:
        """False if the tool has no undo, or the only remaining effect belongs to an inner call without one."""
        return self.has_undo and self.undo_failure is not UndoFailure.INNER_NO_UNDO

    def __setstate__(self, state: tuple[dict[str, Any] | None, dict[str, Any]]) -> None:
        """Unpickle, using the defaults for fields that an older release did not have."""
        subclass_attributes, slots = state
        CallData.__init__(self, slots["call_id"])
        for name, value in (slots | (subclass_attributes or {})).items():
            setattr(self, name, value)

    def is_about(self, decision: Decision) -> bool:
        """Whether a decision with this call_id belongs to this call, and not to a later call with the same id."""
        # A decision without a status concerns no existing call, so it is no sign that the id has been reused.
        return decision.status is None or decision.incarnation == self.incarnation

    def is_continued_by(self, decision: Decision) -> bool:
        """Like `is_about`, but also exclude the first decision of any call.

        Calls that were cancelled before they opened have no incarnation, so only this tells two of them apart.
        """
        starts_new_call = decision.call_seq == 1
        return not starts_new_call and self.is_about(decision)

    def with_undo(self, undo: "CallData") -> Self:
        """Return this successful call's data merged with that of the call that rolls it back.

        FAILED means that `undo` had no effect or never started, so the success is unchanged. An undo function that
        raises shows as BEING_UNDONE or NEEDS_A_PERSON instead.
        """
        if not self.is_success or undo.state is State.FAILED:
            return self
        return replace(
            self,
            state=state_after_rollback(undo.state),
            changed_at_ms=undo.changed_at_ms,
            given_up_at_ms=undo.opened_at_ms,
            given_up_by=GiveUpCause.ROLLBACK.value,
            undo_failures=undo.undo_failures,
            undo_error=undo.undo_error,
            undo_failure=undo.undo_failure,
            undo_failed_at_ms=undo.undo_failed_at_ms,
            has_undo=undo.has_undo,
            closed_by=undo.closed_by,
            has_needed_a_person=undo.has_needed_a_person,
            resolved_by=undo.resolved_by,
            note=undo.note,
            undo_call_id=undo.call_id,
            holds_up_others=undo.holds_up_others,
        )
