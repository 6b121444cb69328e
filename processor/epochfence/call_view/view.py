"""The one fold of a call's decisions for readers: `CallView.take(decision)`.

A decision repeats the status and the live epoch of its call, so a view may begin with any decision and may miss some.
It has the right state after the next change, and lacks only the facts of the decisions that it has not seen.

One step:

1. Copy the position that the decision states: status, live epoch, unsettled.
2. Note the facts of the event: the opening, the tool's answer, or the compensator's answer.
3. Note the dispatch. The first compensation is the moment at which the call was given up.
4. Find the word for the state. `states.state_after` gives it for one decision, and `_next_state` corrects it in the
   three cases that need an earlier decision.

The undo of a succeeded call is a call of its own. `with_undo` joins the two.
"""

from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import ClassVar, Self

from epochfence.call_view.states import State, state_after, taken_back
from epochfence.protocol.conventions import finishing, relations, remarks
from epochfence.protocol.conventions.closings import Closer, closing_of, is_sent_by_operator, prepares_keeping
from epochfence.protocol.conventions.failed_undos import UndoFailure, has_no_undo, is_of_a_fence, undo_failure_of
from epochfence.protocol.conventions.finishing import FinishedBy
from epochfence.protocol.conventions.no_effect import NoEffectKind, no_effect_reason
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.vocabulary import Action, Cause, CommittedBy, EventType, Outcome, Reason, Status, Verdict

NOT_STARTED = "it did not start"
_GIVEN_UP_BY = {
    None: "error",
    Cause.DEADLINE: "timeout",
    Cause.WATCHDOG: "watchdog",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}
_WHY_OF_CAUSE = {
    Cause.DEADLINE: "deadline",
    Cause.WATCHDOG: "deadline: the watchdog asked",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}


@dataclass(slots=True)
class CallView:
    """One call, in one incarnation. Give `take` its decisions in order. Times are the brokers', in ms."""

    KEEPS_BODIES: ClassVar[bool] = False
    """Whether `arguments` and `answer` are set. They may be large, and only a story shows them."""

    call_id: str
    incarnation: int | None = None
    tool: str = ""
    state: State = State.RUNNING
    labels: dict[str, str] = field(default_factory=dict)
    """From the ToolCall. Decisions do not repeat them."""
    arguments: bytes | None = None
    answer: bytes | None = None
    """The payload of the tool's answer, also of a late one."""
    idempotency_key: str = ""
    timeout_ms: int | None = None
    opened_at_ms: int | None = None
    changed_at_ms: int = 0
    """The time of the last change of `state`."""
    given_up_at_ms: int | None = None
    given_up_by: str | None = None
    """`timeout`, `watchdog`, `cancelled`, `operator`, `error`, or `request` if a succeeded call was rolled back."""
    tool_outcome: Outcome | None = None
    """SUCCESS or FAILURE if the tool has answered, in time or late. UNKNOWN if it has raised."""
    answered_at_ms: int | None = None
    tool_error: str | None = None
    undo_failures: int = 0
    undo_error: str | None = None
    """The newest error of the undo."""
    has_undo: bool = True
    """False if the ToolCall or a compensator has said that the tool has no undo."""
    is_reported: bool = False
    """Whether the tool has reported an effect after the commit, and no undo was sent since."""
    is_only_flagged: bool = False
    """Whether no command can undo a reported effect, because rules 1 have decided it or dropped the arguments."""
    resolved_by: str | None = None
    """The name that an operator gave with `resolve --done` or `--keep`. The log does not prove it."""
    note: str | None = None
    undo_call_id: str | None = None
    """The call that undoes this succeeded call."""
    holds_up_others: bool = False
    """Whether its undo is one of a rollback or an outer call, which undo their calls one after another."""
    outer_state: State | None = None
    """The state of a call around this succeeded one, if that is being undone or needs an operator."""
    log_options: str = ""
    """The options by which a command finds the log, such as `--log file:shop.epochfence`."""
    seq: int = 0
    """The `seq` of the newest decision that `take` has got."""
    has_state: bool = False
    """False until a decision has given the state."""

    _: KW_ONLY

    # The position in the protocol, as the newest decision states it.
    status: Status | None = None
    live_epoch: int = 0
    unsettled: bool = False

    # The tool.
    did_not_start: bool = False
    is_finishing: bool = False
    """Whether a fence waits for the answer of the call in doubt, and has not begun to undo it."""
    answer_source: FinishedBy | None = None
    """The source of a success that came after a doubt."""
    is_resent: bool = False
    """Whether the try of that success began because a lookup had found nothing."""
    is_finished: bool = False
    """Whether a fence has made that success the answer of the call."""
    kept_answer_seq: int | None = None
    """If a fence has kept the call: the `seq` of the decision whose dispatch has the answer as its evidence."""

    # The undo.
    given_up_why: str | None = None
    """The reason of the first compensation, in plain words that a model may read."""
    undo_failure: UndoFailure | None = None
    """The kind of the newest failure of the undo."""
    undo_failed_at_ms: int | None = field(default=None, metadata={"exclude": True})
    """The time of the newest failure of the undo. `exclude` keeps it out of the publisher's file."""
    closed_by: Closer | None = None
    """The sender of the OK that has closed the live epoch. None if the view has seen no such OK."""
    has_needed_a_person: bool = False
    """Whether the call has needed an operator since it opened, or since a late effect opened it again."""

    # An effect that is reported after the commit, with `orphans = REPORT`.
    reported_in_epoch: int | None = None
    """The live epoch at the newest report. An OK of a later epoch undoes the effect, and sets this to None."""
    was_not_final: bool = False
    """Whether a success was reported after the compensator's OK."""
    has_arguments: bool = False
    lost_arguments: bool = False
    """Whether rules 1 dropped the arguments with the commit."""

    # ---- projections ------------------------------------------------------------------------------------------------

    @property
    def conversation(self) -> str | None:
        """The conversation of the call, or None."""
        return relations.conversation_of(self.call_id, self.labels)

    @property
    def outer(self) -> str | None:
        """The id of the call within which this call was made, or None."""
        return relations.outer_of(self.call_id, self.labels)

    @property
    def undoes(self) -> str | None:
        """The id of the succeeded call that this call undoes, or None."""
        return relations.undone_by(self.call_id, self.labels)

    @property
    def began_ms(self) -> int:
        """The time of the opening, or else of the last change."""
        if self.opened_at_ms is None:
            return self.changed_at_ms
        return self.opened_at_ms

    @property
    def has_tool(self) -> bool:
        """False for an undo, a transaction and a rollback. They send no request of their own."""
        return not relations.is_undo(self.call_id) and relations.block_of(self.call_id, self.tool) is None

    @property
    def is_answered(self) -> bool:
        """Whether the tool has said how it ended. If not, its request may have landed after the undo."""
        return self.tool_outcome in (Outcome.SUCCESS, Outcome.FAILURE) or not self.has_tool

    @property
    def is_unchecked(self) -> bool:
        """Whether the tool has not said how it ended, and no operator has looked at the effect and closed the call."""
        return not self.is_answered and self.closed_by is not Closer.PERSON

    @property
    def is_under_way(self) -> bool:
        """Whether the caller has stopped waiting, and a fence still waits for the answer."""
        return self.state is State.RUNNING and self.status is not Status.INFLIGHT and self.is_finishing

    @property
    def is_success(self) -> bool:
        """Whether the call has an answer and an effect that a rollback can roll back."""
        return self.state is State.DONE or self.kept_by is Closer.FENCE

    @property
    def kept_by(self) -> Closer | None:
        """PERSON or FENCE if the call is kept. Otherwise None."""
        if self.state is not State.KEPT:
            return None
        return self.closed_by or Closer.PERSON

    @property
    def finished_by(self) -> FinishedBy | None:
        """How a fence has ended the doubt about the call. None if it has not, or if the tool answered in time."""
        if not self.is_finished:
            return None
        return self.answer_source or FinishedBy.LATE_ANSWER

    @property
    def refusal(self) -> str | None:
        """The reason if the undo has said that another try cannot help now, or None."""
        if self.undo_failure not in (UndoFailure.REFUSED, UndoFailure.INNER_NO_UNDO):
            return None
        return (self.undo_error or "").partition(": ")[2]

    @property
    def can_be_undone(self) -> bool:
        """False if the tool has no undo, or the only effect that is left belongs to an inner call without one."""
        return self.has_undo and self.undo_failure is not UndoFailure.INNER_NO_UNDO

    @classmethod
    def of(cls, call_id: str, decisions: Iterable[Decision]) -> Self:
        """The view after these decisions about one incarnation of the call."""
        view = cls(call_id)
        for decision in decisions:
            view.take(decision)
        return view

    def is_about(self, decision: Decision) -> bool:
        """Whether a decision with this call_id belongs to this call, and not to a later call with the same id."""
        return decision.status is None or decision.incarnation == self.incarnation

    def is_continued_by(self, decision: Decision) -> bool:
        """Whether a decision with this call_id continues this call.

        The first decision of a later call does not. That decision is known by its `call_seq`, because cancelled calls
        have no incarnation.
        """
        return decision.call_seq != 1 and self.is_about(decision)

    def with_undo(self, undo: "CallView") -> Self:
        """The view of this succeeded call together with the call that undoes it."""
        if not self.is_success or undo.state is State.FAILED:
            return self
        return replace(
            self,
            state=taken_back(undo.state),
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

    # ---- the step ---------------------------------------------------------------------------------------------------

    def take(self, decision: Decision, event: Event | None = None) -> bool:
        """Add the next decision. `event` is the event that it answers, if known. Returns whether the state changed."""
        if decision.status is None:
            return False
        self._take_position(decision)
        if decision.reason is Reason.WRONG_INCARNATION or self._is_overruled(decision):
            return False
        if decision.verdict is Verdict.OPEN:
            self._take_opening(decision, event)
        elif decision.event is EventType.RESULT:
            self._take_result(decision, event)
        elif decision.event is EventType.COMPENSATION:
            self._take_compensation(decision, event)
        elif decision.verdict is Verdict.FENCE:
            self._take_timeout(decision)
        if decision.dispatch is not None:
            self._take_dispatch(decision, decision.dispatch)
        return self._enter(self._next_state(decision), decision.input.timestamp_ms)

    def take_tool_call(self, call: ToolCall) -> None:
        """Add the facts that only the ToolCall has. Call this before `take`."""
        order = relations.order_of(call.labels)
        self.labels = call.labels
        self.holds_up_others = order is not None and bool(order.group)
        self.has_undo = not (is_of_a_fence(call) and has_no_undo(call))
        self.is_finishing |= finishing.is_finishing(call.labels)

    def _take_position(self, decision: Decision) -> None:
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

    def _take_opening(self, decision: Decision, event: Event | None) -> None:
        self.opened_at_ms = decision.input.timestamp_ms
        self.is_finishing |= finishing.opens_finishing_call(decision)
        if isinstance(event, ToolCall):
            self.take_tool_call(event)

    def _take_timeout(self, decision: Decision) -> None:
        if decision.cause not in (Cause.CANCELLED, Cause.OPERATOR) or prepares_keeping(decision):
            return
        self.is_finishing = remarks.remark_of(decision.input.event_id).why == Why.LATE_ANSWER

    def _take_dispatch(self, decision: Decision, dispatch: Dispatch) -> None:
        self.tool = dispatch.tool
        self.timeout_ms = dispatch.timeout_ms
        self.idempotency_key = dispatch.call_idempotency_key or dispatch.idempotency_key
        self.has_arguments = dispatch.arguments is not None
        if self.KEEPS_BODIES:
            self._keep_bodies_of(dispatch)
        if dispatch.action is not Action.COMPENSATE:
            return
        self.is_reported = False
        self.given_up_why = self.given_up_why or _given_up_why(decision)
        if dispatch.attempt == 1 and decision.verdict is Verdict.FENCE:
            self.given_up_at_ms = decision.input.timestamp_ms
            self.given_up_by = _GIVEN_UP_BY.get(decision.cause, "operator")

    def _keep_bodies_of(self, dispatch: Dispatch) -> None:
        self.arguments = self.arguments or dispatch.arguments
        if self.answer_source is None:
            self.answer = self.answer or dispatch.evidence
        else:  # an earlier try may have left the evidence of an error
            self.answer = dispatch.evidence or self.answer

    # ---- the tool's answer ------------------------------------------------------------------------------------------

    def _take_result(self, decision: Decision, event: Event | None) -> None:
        if decision.reason is Reason.OVERSIZED:
            self.given_up_why = self.given_up_why or Why.SIZE.value
        if decision.orphaned_effect and decision.status is Status.COMMITTED and decision.dispatch is None:
            self._take_report(decision)
        if not self._is_news(decision):
            return
        payload = event.payload if isinstance(event, Result) else decision.payload
        self.tool_outcome = decision.outcome
        self.answered_at_ms = decision.input.timestamp_ms
        self.tool_error = None
        self.did_not_start = False
        if self.KEEPS_BODIES:
            self.answer = payload or self.answer
        if decision.outcome is Outcome.UNKNOWN:
            self.tool_error = _error_in(decision)
        elif decision.outcome is Outcome.FAILURE:
            self.tool_error = _refusal_in(payload)
            self.did_not_start = no_effect_reason(payload).kind is NoEffectKind.NOT_STARTED
        else:
            self.answer_source = finishing.finished_by(decision)
            self.is_resent = finishing.is_resent(decision)
            self.is_finished |= self.answer_source is not None and decision.verdict is Verdict.COMMIT

    def _is_news(self, result: Decision) -> bool:
        """Whether a Result says more about the tool than the view knows."""
        if result.outcome is Outcome.UNKNOWN and self.tool_outcome is Outcome.SUCCESS:
            return False
        if result.verdict is not Verdict.REJECT or result.orphaned_effect:
            return True
        return result.reason is Reason.STALE_EPOCH and not self.is_answered

    def _take_report(self, decision: Decision) -> None:
        """The tool reports an effect after the commit, and the processor sends no undo for it."""
        self.is_reported = True
        if decision.unsettled:  # no epoch is left
            return
        self.reported_in_epoch = decision.live_epoch
        self.is_only_flagged = self.lost_arguments or decision.rules_version == 1
        if decision.outcome is Outcome.SUCCESS and decision.committed_by is CommittedBy.COMPENSATION:
            self.was_not_final = True

    # ---- the compensator's answer -----------------------------------------------------------------------------------

    def _is_overruled(self, decision: Decision) -> bool:
        """Whether the decision rejects an OK that says nothing new. So the first of two operators wins.

        A rejected OK still counts in two cases: an undo has run for a kept call, or an operator confirms an undo.
        """
        if decision.outcome is not Outcome.OK or decision.verdict is not Verdict.REJECT:
            return False
        if not is_sent_by_operator(decision):
            return self.state is State.UNDONE and self.closed_by is Closer.PERSON
        confirms_undo = self.closed_by is Closer.UNDO and closing_of(decision).by is Closer.PERSON
        return not confirms_undo

    def _take_compensation(self, decision: Decision, event: Event | None) -> None:
        is_accepted = decision.verdict is not Verdict.REJECT
        if decision.outcome is Outcome.OK:
            if is_accepted or decision.reason is Reason.DOUBLE_COMPENSATION:
                self._take_ok(decision)
        elif is_accepted or decision.reason is Reason.STALE_EPOCH:
            self._take_failed_undo(decision, event.payload if isinstance(event, Compensation) else None)

    def _take_ok(self, decision: Decision) -> None:
        closing = closing_of(decision)
        self.resolved_by = closing.name or None
        self.note = closing.note or None
        is_second_opinion = closing.by is Closer.PERSON or self.state is State.KEPT
        if decision.verdict is not Verdict.REJECT or (is_second_opinion and decision.epoch == decision.live_epoch):
            self.closed_by = closing.by
        self.is_finishing = self.is_finishing and closing.by is Closer.FENCE
        self.is_finished = closing.by is Closer.FENCE
        self.kept_answer_seq = finishing.kept_answer_seq(decision)
        is_after_report = self.reported_in_epoch is not None and decision.live_epoch > self.reported_in_epoch
        if decision.verdict is Verdict.SETTLE and is_after_report:
            self.reported_in_epoch = None

    def _take_failed_undo(self, decision: Decision, payload: bytes | None) -> None:
        failure = undo_failure_of(remarks.remark_of(decision.input.event_id), payload)
        self.is_finishing = False
        self.has_undo = failure is not UndoFailure.NO_UNDO
        if self.has_undo:
            self.undo_failure = failure
            self.undo_failures += 1
            self.undo_failed_at_ms = decision.input.timestamp_ms
            self.undo_error = _error_in(decision) or _refusal_in(payload) or self.undo_error

    # ---- the word for the state -------------------------------------------------------------------------------------

    def _next_state(self, decision: Decision) -> State | None:
        """The state after the decision, or None if the decision says nothing new about it."""
        state = state_after(decision)
        if state is None and self.state is State.KEPT and decision.reason is Reason.DOUBLE_COMPENSATION:
            state = State.UNDONE  # an undo was on its way
        if self.is_reported and state in (State.UNDONE, State.KEPT):
            return State.NEEDS_A_PERSON  # this OK answers an undo that was sent before the effect
        if self.is_finishing and state is State.BEING_UNDONE:
            return State.RUNNING  # the fence holds the compensation back
        return state

    def _enter(self, state: State | None, at_ms: int) -> bool:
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


def _given_up_why(decision: Decision) -> str:
    if decision.cause is not None:
        return _WHY_OF_CAUSE.get(decision.cause, "unknown")
    return remarks.plain_why(decision.input.event_id) or "unknown"


def _error_in(decision: Decision) -> str | None:
    """The error in the remark of an event, for an operator."""
    why, detail = remarks.remark_of(decision.input.event_id)
    if why == Why.SIZE:
        return "its answer is too large for the log"
    if why == Why.NOT_UNDONE:
        return detail or None
    kind = why.removeprefix(remarks.ERROR)
    if why == Why.INNER_NO_UNDO:
        kind = Why.REFUSED
    return ": ".join(filter(None, (remarks.bounded(kind), detail))) or None


def _refusal_in(payload: bytes | None) -> str | None:
    """Why nothing was done, by the payload of an answer, for an operator."""
    if not payload:
        return None
    reason = no_effect_reason(payload)
    if reason.kind is NoEffectKind.NOT_STARTED:
        return NOT_STARTED
    if reason.kind is NoEffectKind.ASKED:
        return "it asked a question first"
    if reason.kind is NoEffectKind.SAME_AS:
        return remarks.bounded(f"it got the answer of {reason.text}")
    return remarks.bounded(reason.text)
