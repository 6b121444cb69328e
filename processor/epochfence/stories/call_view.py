"""`CallView` accumulates the processor's decisions about one tool call into its user-facing state.

Every decision repeats the call's status and live epoch, so a view may start anywhere or skip decisions. Its state is
correct again after the next change, and only the details from the skipped decisions are missing.

Terms used in the public fields:
- answer: the tool's result. given up: aborted, which triggers the undo.
- finishing: forward recovery, in which the fence completes a call with an unknown outcome instead of undoing it.
- OK: a Compensation event that closes the call, sent by a successful undo, an operator or a fence.
- kept: aborted, but closed with its effect left in place.
- reported effect: one that the tool reported after the call had committed, and for which no undo was dispatched.

A successful call is rolled back by a separate call. `with_undo` merges the two views.
"""

from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import ClassVar, Self

from epochfence.protocol.conventions import finishing, reason_codes, relations
from epochfence.protocol.conventions.failed_undos import (
    UndoFailure,
    classify_undo_failure,
    has_no_undo,
    is_opened_by_fence,
)
from epochfence.protocol.conventions.finishing import FinishedBy
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.conventions.resolutions import (
    Closer,
    is_sent_by_operator,
    opens_operator_epoch,
    parse_resolution,
)
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.vocabulary import Action, Cause, CommittedBy, EventType, Outcome, Reason, Status, Verdict
from epochfence.stories.states import State, state_after, state_after_rollback

NOT_STARTED = "it did not start"
_ABORT_SOURCE_BY_CAUSE = {
    None: "error",
    Cause.DEADLINE: "timeout",
    Cause.WATCHDOG: "watchdog",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}
_ABORT_REASON_BY_CAUSE = {
    Cause.DEADLINE: "deadline",
    Cause.WATCHDOG: "deadline: the watchdog asked",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}


@dataclass(slots=True)
class CallView:
    """The state of one call. Pass its decisions to `take` in order. Times are broker timestamps in ms."""

    KEEPS_BODIES: ClassVar[bool] = False
    """Whether to store `arguments` and `answer`, which may be large. Only the `Story` subclass does."""

    call_id: str
    incarnation: int | None = None
    tool: str = ""
    state: State = State.RUNNING
    labels: dict[str, str] = field(default_factory=dict)
    """From the ToolCall. Decisions do not repeat them."""
    arguments: bytes | None = None
    answer: bytes | None = None
    """The payload of the tool's result, even if it arrived late."""
    idempotency_key: str = ""
    timeout_ms: int | None = None
    opened_at_ms: int | None = None
    changed_at_ms: int = 0
    """The time of the last change of `state`."""
    given_up_at_ms: int | None = None
    given_up_by: str | None = None
    """`timeout`, `watchdog`, `cancelled`, `operator`, `error`, or `request` for a rollback."""
    tool_outcome: Outcome | None = None
    """SUCCESS or FAILURE if the tool reported a result, on time or late. UNKNOWN if it raised."""
    answered_at_ms: int | None = None
    tool_error: str | None = None
    undo_failures: int = 0
    undo_error: str | None = None
    """The undo's latest error."""
    has_undo: bool = True
    """False if the ToolCall or a compensator reported that the tool has no undo."""
    is_reported: bool = False
    """Whether the tool has reported an effect after the commit, and no undo was sent since."""
    is_only_flagged: bool = False
    """Whether a reported effect must be undone manually, as rules version 1 decided it or dropped the arguments."""
    resolved_by: str | None = None
    """The unverified name that an operator gave with `resolve --done` or `--keep`."""
    note: str | None = None
    undo_call_id: str | None = None
    """The call that rolls back this successful call."""
    holds_up_others: bool = False
    """Whether its undo is part of a sequence (a rollback, or a parent's undo), so that others wait for it."""
    outer_state: State | None = None
    """The state of an enclosing call that is being undone or is escalated, if this call succeeded."""
    log_options: str = ""
    """The CLI options that select this log, such as `--log file:shop.epochfence`."""
    seq: int = 0
    """The `seq` of the last decision applied."""
    has_state: bool = False
    """False while `state` is only the default."""

    _: KW_ONLY

    # Protocol state, copied from the latest decision.
    status: Status | None = None
    live_epoch: int = 0
    unsettled: bool = False

    # The tool.
    did_not_start: bool = False
    is_finishing: bool = False
    """Whether a fence is waiting for the call's result instead of undoing it."""
    answer_source: FinishedBy | None = None
    """How a success was obtained after the outcome had been unknown."""
    is_resent: bool = False
    """Whether the successful attempt was sent because a lookup had found no effect."""
    is_finished: bool = False
    """Whether a fence accepted that success as the call's result."""
    kept_answer_seq: int | None = None
    """For a call kept by a fence, the `seq` of the decision whose `dispatch.evidence` holds the result."""

    # The undo.
    given_up_why: str | None = None
    """Why the call was first aborted, in text that is safe to show to a model."""
    undo_failure: UndoFailure | None = None
    """The kind of the undo's latest failure."""
    undo_failed_at_ms: int | None = field(default=None, metadata={"exclude": True})
    """When the undo last failed. `exclude` keeps it out of the publisher's file."""
    closed_by: Closer | None = None
    """Who sent the OK that closed the live epoch, if the view has seen one."""
    has_needed_a_person: bool = False
    """Whether the call was escalated since it opened, or since a late effect reopened it."""

    # An effect that is reported after the commit, with `orphans = REPORT`.
    reported_in_epoch: int | None = None
    """The live epoch at the latest report. Cleared when an undo in a later epoch succeeds."""
    was_not_final: bool = False
    """Whether a success was reported after the compensator's OK."""
    has_arguments: bool = False
    lost_arguments: bool = False
    """Whether the arguments were dropped on commit, as happens under rules version 1."""

    # ---- derived properties ------------------------------------------------------------------------------------------

    @property
    def conversation(self) -> str | None:
        """The conversation of the call, or None."""
        return relations.get_conversation(self.call_id, self.labels)

    @property
    def outer(self) -> str | None:
        """The id of the parent call, or None."""
        return relations.get_parent_id(self.call_id, self.labels)

    @property
    def undoes(self) -> str | None:
        """The id of the successful call that this call rolls back, or None."""
        return relations.get_undo_target(self.call_id, self.labels)

    @property
    def began_ms(self) -> int:
        """When the call opened or, if that was not seen, when its state last changed."""
        if self.opened_at_ms is None:
            return self.changed_at_ms
        return self.opened_at_ms

    @property
    def has_tool(self) -> bool:
        """False for an undo, a transaction and a rollback. They send no request of their own."""
        return not relations.is_undo(self.call_id) and relations.get_block_kind(self.call_id, self.tool) is None

    @property
    def is_answered(self) -> bool:
        """Whether the tool reported a definite outcome. If not, its request may have landed after the undo."""
        return self.tool_outcome in (Outcome.SUCCESS, Outcome.FAILURE) or not self.has_tool

    @property
    def is_unchecked(self) -> bool:
        """Whether the tool's outcome is unknown and no operator has resolved the call."""
        return not self.is_answered and self.closed_by is not Closer.PERSON

    @property
    def is_under_way(self) -> bool:
        """Whether the caller has stopped waiting, but a fence is still waiting for the result."""
        return self.state is State.RUNNING and self.status is not Status.INFLIGHT and self.is_finishing

    @property
    def is_success(self) -> bool:
        """Whether the call has a result, and an effect that can be rolled back."""
        return self.state is State.DONE or self.kept_by is Closer.FENCE

    @property
    def kept_by(self) -> Closer | None:
        """PERSON or FENCE if the call is kept. Otherwise None."""
        if self.state is not State.KEPT:
            return None
        return self.closed_by or Closer.PERSON

    @property
    def finished_by(self) -> FinishedBy | None:
        """How forward recovery obtained the result. None if it has not, or if the tool returned in time."""
        if not self.is_finished:
            return None
        return self.answer_source or FinishedBy.LATE_ANSWER

    @property
    def refusal(self) -> str | None:
        """The reason, if the undo reported that retrying cannot help now."""
        if self.undo_failure not in (UndoFailure.REFUSED, UndoFailure.INNER_NO_UNDO):
            return None
        return (self.undo_error or "").partition(": ")[2]

    @property
    def can_be_undone(self) -> bool:
        """False if the tool has no undo, or the only remaining effect belongs to a nested call without one."""
        return self.has_undo and self.undo_failure is not UndoFailure.INNER_NO_UNDO

    @classmethod
    def of(cls, call_id: str, decisions: Iterable[Decision]) -> Self:
        """Build a view from the decisions about one incarnation (one use of the call id)."""
        view = cls(call_id)
        for decision in decisions:
            view.take(decision)
        return view

    def is_about(self, decision: Decision) -> bool:
        """Whether a decision with this call_id belongs to this call, and not to a later call with the same id."""
        return decision.status is None or decision.incarnation == self.incarnation

    def is_continued_by(self, decision: Decision) -> bool:
        """Like `is_about`, but also exclude the first decision of any call.

        This tests `call_seq`, because cancelled calls have no incarnation to tell them apart.
        """
        return decision.call_seq != 1 and self.is_about(decision)

    def with_undo(self, undo: "CallView") -> Self:
        """Return this successful call's view merged with that of the call that rolls it back."""
        if not self.is_success or undo.state is State.FAILED:
            return self
        return replace(
            self,
            state=state_after_rollback(undo.state),
            changed_at_ms=undo.changed_at_ms,
            given_up_at_ms=undo.opened_at_ms,
            given_up_by="request",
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

    # ---- applying decisions ------------------------------------------------------------------------------------------

    def take(self, decision: Decision, event: Event | None = None) -> bool:
        """Apply the next decision, with its input event if available. Return whether `state` changed."""
        if decision.status is None:
            return False
        self._copy_protocol_state(decision)
        if decision.reason is Reason.WRONG_INCARNATION or self._is_redundant_ok(decision):
            return False
        if decision.verdict is Verdict.OPEN:
            self._apply_opening(decision, event)
        elif decision.event is EventType.RESULT:
            self._apply_result(decision, event)
        elif decision.event is EventType.COMPENSATION:
            self._apply_compensation(decision, event)
        elif decision.verdict is Verdict.FENCE:
            self._apply_timeout(decision)
        if decision.dispatch is not None:
            self._apply_dispatch(decision, decision.dispatch)
        return self._transition_to(self._next_state(decision), decision.input.timestamp_ms)

    def take_tool_call(self, call: ToolCall) -> None:
        """Apply the metadata that only the ToolCall event carries. Call this before `take`."""
        order = relations.parse_undo_order(call.labels)
        self.labels = call.labels
        self.holds_up_others = order is not None and bool(order.group)
        self.has_undo = not (is_opened_by_fence(call) and has_no_undo(call))
        self.is_finishing |= finishing.is_finishing(call.labels)

    def _copy_protocol_state(self, decision: Decision) -> None:
        if decision.live_epoch != self.live_epoch:
            self.closed_by = None
        self.seq = decision.seq
        self.incarnation = decision.incarnation
        self.tool = decision.tool or self.tool
        self.status = decision.status
        self.live_epoch = decision.live_epoch
        self.unsettled = decision.unsettled
        if decision.verdict is Verdict.COMMIT:
            self.lost_arguments = self.has_arguments and decision.rules_version == 1

    def _apply_opening(self, decision: Decision, event: Event | None) -> None:
        self.opened_at_ms = decision.input.timestamp_ms
        self.is_finishing |= finishing.opens_finishing_call(decision)
        if isinstance(event, ToolCall):
            self.take_tool_call(event)

    def _apply_timeout(self, decision: Decision) -> None:
        if decision.cause not in (Cause.CANCELLED, Cause.OPERATOR) or opens_operator_epoch(decision):
            return
        self.is_finishing = reason_codes.parse_event_reason(decision.input.event_id).code == ReasonCode.LATE_RESULT

    def _apply_dispatch(self, decision: Decision, dispatch: Dispatch) -> None:
        self.tool = dispatch.tool
        self.timeout_ms = dispatch.timeout_ms
        self.idempotency_key = dispatch.call_idempotency_key or dispatch.idempotency_key
        self.has_arguments = dispatch.arguments is not None
        if self.KEEPS_BODIES:
            self._store_bodies(dispatch)
        if dispatch.action is not Action.COMPENSATE:
            return
        self.is_reported = False
        self.given_up_why = self.given_up_why or _describe_abort(decision)
        if dispatch.attempt == 1 and decision.verdict is Verdict.FENCE:
            self.given_up_at_ms = decision.input.timestamp_ms
            self.given_up_by = _ABORT_SOURCE_BY_CAUSE.get(decision.cause, "operator")

    def _store_bodies(self, dispatch: Dispatch) -> None:
        self.arguments = self.arguments or dispatch.arguments
        if self.answer_source is None:
            self.answer = self.answer or dispatch.evidence
        else:  # prefer the newer payload: the stored one may be an earlier attempt's error
            self.answer = dispatch.evidence or self.answer

    # ---- tool results ------------------------------------------------------------------------------------------------

    def _apply_result(self, decision: Decision, event: Event | None) -> None:
        if decision.reason is Reason.OVERSIZED:
            self.given_up_why = self.given_up_why or ReasonCode.RESULT_TOO_LARGE.value
        if decision.orphaned_effect and decision.status is Status.COMMITTED and decision.dispatch is None:
            self._apply_reported_effect(decision)
        if not self._adds_information(decision):
            return
        payload = event.payload if isinstance(event, Result) else decision.payload
        self.tool_outcome = decision.outcome
        self.answered_at_ms = decision.input.timestamp_ms
        self.tool_error = None
        self.did_not_start = False
        if self.KEEPS_BODIES:
            self.answer = payload or self.answer
        if decision.outcome is Outcome.UNKNOWN:
            self.tool_error = _describe_error(decision)
        elif decision.outcome is Outcome.FAILURE:
            self.tool_error = _describe_refusal(payload)
            self.did_not_start = parse_no_effect_reason(payload).kind is NoEffectKind.NOT_STARTED
        else:
            self.answer_source = finishing.parse_finished_by(decision)
            self.is_resent = finishing.is_resent(decision)
            self.is_finished |= self.answer_source is not None and decision.verdict is Verdict.COMMIT

    def _adds_information(self, result: Decision) -> bool:
        """Return whether this result should replace what is known about the tool's outcome."""
        if result.outcome is Outcome.UNKNOWN and self.tool_outcome is Outcome.SUCCESS:
            return False
        if result.verdict is not Verdict.REJECT or result.orphaned_effect:
            return True
        return result.reason is Reason.STALE_EPOCH and not self.is_answered

    def _apply_reported_effect(self, decision: Decision) -> None:
        """Record an effect that was reported after the commit and got no undo."""
        self.is_reported = True
        if decision.unsettled:  # the call has run out of epochs for further undos
            return
        self.reported_in_epoch = decision.live_epoch
        self.is_only_flagged = self.lost_arguments or decision.rules_version == 1
        if decision.outcome is Outcome.SUCCESS and decision.committed_by is CommittedBy.COMPENSATION:
            self.was_not_final = True

    # ---- undo results ------------------------------------------------------------------------------------------------

    def _is_redundant_ok(self, decision: Decision) -> bool:
        """Return whether this is a rejected OK that should be ignored, so that the first of two operators wins.

        A rejected OK still counts if an undo ran for a kept call, or if an operator confirms an undo.
        """
        if decision.outcome is not Outcome.OK or decision.verdict is not Verdict.REJECT:
            return False
        if not is_sent_by_operator(decision):
            return self.state is State.UNDONE and self.closed_by is Closer.PERSON
        confirms_undo = self.closed_by is Closer.UNDO and parse_resolution(decision).closed_by is Closer.PERSON
        return not confirms_undo

    def _apply_compensation(self, decision: Decision, event: Event | None) -> None:
        is_accepted = decision.verdict is not Verdict.REJECT
        if decision.outcome is Outcome.OK:
            if is_accepted or decision.reason is Reason.DOUBLE_COMPENSATION:
                self._apply_ok(decision)
        elif is_accepted or decision.reason is Reason.STALE_EPOCH:
            self._apply_undo_failure(decision, event.payload if isinstance(event, Compensation) else None)

    def _apply_ok(self, decision: Decision) -> None:
        resolution = parse_resolution(decision)
        self.resolved_by = resolution.operator_name or None
        self.note = resolution.note or None
        may_override = resolution.closed_by is Closer.PERSON or self.state is State.KEPT
        if decision.verdict is not Verdict.REJECT or (may_override and decision.epoch == decision.live_epoch):
            self.closed_by = resolution.closed_by
        self.is_finishing = self.is_finishing and resolution.closed_by is Closer.FENCE
        self.is_finished = resolution.closed_by is Closer.FENCE
        self.kept_answer_seq = finishing.parse_kept_result_seq(decision)
        is_after_report = self.reported_in_epoch is not None and decision.live_epoch > self.reported_in_epoch
        if decision.verdict is Verdict.SETTLE and is_after_report:
            self.reported_in_epoch = None

    def _apply_undo_failure(self, decision: Decision, payload: bytes | None) -> None:
        failure = classify_undo_failure(reason_codes.parse_event_reason(decision.input.event_id), payload)
        self.is_finishing = False
        self.has_undo = failure is not UndoFailure.NO_UNDO
        if self.has_undo:
            self.undo_failure = failure
            self.undo_failures += 1
            self.undo_failed_at_ms = decision.input.timestamp_ms
            self.undo_error = _describe_error(decision) or _describe_refusal(payload) or self.undo_error

    # ---- state transitions -------------------------------------------------------------------------------------------

    def _next_state(self, decision: Decision) -> State | None:
        """Return `state_after(decision)`, corrected in the three cases that depend on earlier decisions."""
        state = state_after(decision)
        if state is None and self.state is State.KEPT and decision.reason is Reason.DOUBLE_COMPENSATION:
            state = State.UNDONE  # an undo was already running when the call was kept
        if self.is_reported and state in (State.UNDONE, State.KEPT):
            return State.NEEDS_A_PERSON  # this undo was dispatched before the effect was reported
        if self.is_finishing and state is State.BEING_UNDONE:
            return State.RUNNING  # the fence defers the undo during forward recovery
        return state

    def _transition_to(self, state: State | None, at_ms: int) -> bool:
        if state is None or (state is self.state and self.has_state):
            return False
        if state is State.NEEDS_A_PERSON:
            self.has_needed_a_person = True
        elif state.is_open and not self.state.is_open:
            self.has_needed_a_person = False
        self.state = state
        self.changed_at_ms = at_ms
        self.has_state = True
        return True


def _describe_abort(decision: Decision) -> str:
    if decision.cause is not None:
        return _ABORT_REASON_BY_CAUSE.get(decision.cause, "unknown")
    return reason_codes.parse_safe_reason_code(decision.input.event_id) or "unknown"


def _describe_error(decision: Decision) -> str | None:
    """Format the error that the sender encoded in the event id."""
    reason_code, detail = reason_codes.parse_event_reason(decision.input.event_id)
    if reason_code == ReasonCode.RESULT_TOO_LARGE:
        return "its answer is too large for the log"
    if reason_code == ReasonCode.NOT_UNDONE:
        return detail or None
    kind = reason_code.removeprefix(reason_codes.ERROR_PREFIX)
    if reason_code == ReasonCode.NESTED_NO_UNDO:
        kind = ReasonCode.REFUSED
    return ": ".join(filter(None, (reason_codes.sanitize_detail(kind), detail))) or None


def _describe_refusal(payload: bytes | None) -> str | None:
    """Explain from a failure's payload why it had no effect."""
    if not payload:
        return None
    reason = parse_no_effect_reason(payload)
    if reason.kind is NoEffectKind.NOT_STARTED:
        return NOT_STARTED
    if reason.kind is NoEffectKind.INPUT_REQUIRED:
        return "it asked a question first"
    if reason.kind is NoEffectKind.DUPLICATE:
        return reason_codes.sanitize_detail(f"it got the answer of {reason.text}")
    return reason_codes.sanitize_detail(reason.text)
