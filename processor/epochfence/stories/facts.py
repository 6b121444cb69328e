"""The facts about one call that a person asks for, from its decisions."""

from dataclasses import dataclass, field, replace
from typing import Self

from epochfence.protocol.conventions import relations, remarks
from epochfence.protocol.conventions.closings import closing_of
from epochfence.protocol.conventions.failed_undos import UndoFailure, has_no_undo, is_of_a_fence, undo_failure_of
from epochfence.protocol.conventions.no_effect import NoEffectKind, no_effect_reason
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.vocabulary import Action, Cause, EventType, Outcome, Reason, Status, Verdict
from epochfence.stories.states import State, state_after, taken_back

NOT_STARTED = "it did not start"
_CAUSES = {
    Cause.DEADLINE: "timeout",
    Cause.WATCHDOG: "watchdog",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}


@dataclass(slots=True)
class Facts:
    """One call, in one incarnation. Give `take` its decisions in order. Times are the brokers', in ms.

    A story may begin with any decision. Then it has the right state after the next change, and lacks earlier facts.
    """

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
    """`timeout`, `watchdog`, `cancelled`, `operator`, `error`, or `request` if a succeeded call was taken back."""
    tool_outcome: Outcome | None = None
    """SUCCESS or FAILURE if the tool has answered, in time or late. UNKNOWN if it has raised."""
    answered_at_ms: int | None = None
    tool_error: str | None = None
    undo_failures: int = 0
    undo_error: str | None = None
    """The newest error of the undo."""
    undo_failure: UndoFailure | None = field(default=None, kw_only=True)
    """The kind of the newest failure of the undo."""
    has_undo: bool = True
    """False if the ToolCall or a compensator has said that the tool has no undo."""
    is_reported: bool = False
    """Whether the tool has reported an effect after the commit, and no undo was sent since."""
    is_only_flagged: bool = False
    """Whether a late success came under rules 1, so that no command can undo it."""
    resolved_by: str | None = None
    """The name that a person gave with `resolve --done` or `--keep`. The log does not prove it."""
    note: str | None = None
    undo_call_id: str | None = None
    """The call that undoes this succeeded call."""
    holds_up_others: bool = False
    """Whether its undo is one of a rollback or an outer call, which undo their calls one after another."""
    outer_state: State | None = None
    """The state of a call around this succeeded one, if that is being undone or needs a person."""
    log_options: str = ""
    """The options by which a command finds the log, such as `--log file:shop.epochfence`."""
    seq: int = 0
    """Of the newest decision that `take` has got."""
    has_state: bool = False
    """False until a decision has given the state."""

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
        return self.changed_at_ms if self.opened_at_ms is None else self.opened_at_ms

    @property
    def is_answered(self) -> bool:
        """Whether the tool has said how it ended. If not, its request may have landed after the undo."""
        return self.tool_outcome in (Outcome.SUCCESS, Outcome.FAILURE) or not self.has_tool

    @property
    def has_tool(self) -> bool:
        """False for an undo, a transaction and a rollback. They send no request of their own."""
        return not relations.is_undo(self.call_id) and relations.block_of(self.call_id, self.tool) is None

    @property
    def refusal(self) -> str | None:
        """The reason if the undo has said that another try cannot help now, or None."""
        if self.undo_failure not in (UndoFailure.REFUSED, UndoFailure.INNER_NO_UNDO):
            return None
        return (self.undo_error or "").partition(": ")[2]

    @property
    def can_be_undone(self) -> bool:
        """False if the tool has no undo, or the only effect that is left is that of an inner call without one."""
        return self.has_undo and self.undo_failure is not UndoFailure.INNER_NO_UNDO

    def is_about(self, decision: Decision) -> bool:
        """Whether a decision with this call_id belongs to this story, and not to a later call with the same id."""
        return decision.status is None or decision.incarnation == self.incarnation

    def take(self, decision: Decision, event: Event | None = None) -> bool:
        """Add the next decision. `event` is the event that it answers, if known. Returns whether the state changed."""
        if decision.status is None or decision.reason is Reason.WRONG_INCARNATION:
            return False
        self.seq = decision.seq
        at_ms, before = decision.input.timestamp_ms, self.state
        self.incarnation, self.tool = decision.incarnation, decision.tool or self.tool
        if decision.verdict is Verdict.OPEN:
            self.opened_at_ms = at_ms
            if isinstance(event, ToolCall):
                self.take_tool_call(event)
        elif decision.event is EventType.RESULT:
            self._take_result(decision, event if isinstance(event, Result) else None)
        elif decision.event is EventType.COMPENSATION:
            self._take_compensation(decision, event if isinstance(event, Compensation) else None)
        self._take_dispatch(decision)
        after = state_after(decision)
        if after is None and before is State.KEPT and decision.reason is Reason.DOUBLE_COMPENSATION:
            after = State.UNDONE  # an undo was on its way
        if self.is_reported and after in (State.UNDONE, State.KEPT):
            after = State.NEEDS_A_PERSON  # this OK answers an undo that was sent before the effect
        if after is None or (after is before and self.has_state):
            return False
        self.state, self.changed_at_ms, self.has_state = after, at_ms, True
        return True

    def take_tool_call(self, call: ToolCall) -> None:
        """Add the facts that only the ToolCall has. A fence gives two epochs to a tool without an undo."""
        self.labels, order = call.labels, relations.order_of(call.labels)
        self.holds_up_others = order is not None and bool(order.group)
        self.has_undo = not (is_of_a_fence(call) and has_no_undo(call))

    def _take_dispatch(self, decision: Decision) -> None:
        dispatch = decision.dispatch
        if dispatch is None:
            return
        self.tool, self.timeout_ms = dispatch.tool, dispatch.timeout_ms
        self.arguments = self.arguments or dispatch.arguments
        self.idempotency_key = dispatch.call_idempotency_key or dispatch.idempotency_key
        if dispatch.action is not Action.COMPENSATE:
            return
        self.answer, self.is_reported = self.answer or dispatch.evidence, False
        if dispatch.attempt == 1 and decision.verdict is Verdict.FENCE:
            self.given_up_at_ms = decision.input.timestamp_ms
            self.given_up_by = "error" if decision.cause is None else _CAUSES.get(decision.cause, "operator")

    def _take_result(self, decision: Decision, event: Result | None) -> None:
        is_news = decision.verdict is not Verdict.REJECT or decision.orphaned_effect
        if not is_news and (self.is_answered or decision.reason is not Reason.STALE_EPOCH):
            return
        if decision.orphaned_effect and decision.status is Status.COMMITTED and decision.dispatch is None:
            self.is_reported = True
            self.is_only_flagged = decision.rules_version == 1 and not decision.unsettled
        if decision.outcome is Outcome.UNKNOWN and self.tool_outcome is Outcome.SUCCESS:
            return
        self.tool_outcome, self.answered_at_ms = decision.outcome, decision.input.timestamp_ms
        payload = decision.payload if event is None else event.payload
        self.answer = payload or self.answer
        if decision.outcome is Outcome.UNKNOWN:
            self.tool_error = _error_in(decision)
        else:
            self.tool_error = _refusal_in(payload) if decision.outcome is Outcome.FAILURE else None

    def _take_compensation(self, decision: Decision, event: Compensation | None) -> None:
        if decision.outcome is Outcome.OK:
            if decision.verdict is not Verdict.REJECT or decision.reason is Reason.DOUBLE_COMPENSATION:
                closing = closing_of(decision)
                self.resolved_by = closing.name or None
                self.note = closing.note or None
            return
        if decision.verdict is Verdict.REJECT and decision.reason is not Reason.STALE_EPOCH:
            return
        payload = None if event is None else event.payload
        failure = undo_failure_of(remarks.remark_of(decision.input.event_id), payload)
        self.has_undo = failure is not UndoFailure.NO_UNDO
        if self.has_undo:
            self.undo_failure = failure
            self.undo_failures += 1
            self.undo_error = _error_in(decision) or _refusal_in(payload) or self.undo_error

    def with_undo(self, undo: "Facts") -> Self:
        """The story of this succeeded call together with the call that undoes it."""
        if self.state is not State.DONE or undo.state is State.FAILED:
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
            has_undo=undo.has_undo,
            resolved_by=undo.resolved_by,
            note=undo.note,
            undo_call_id=undo.call_id,
            holds_up_others=undo.holds_up_others,
        )


def _error_in(decision: Decision) -> str | None:
    why, detail = remarks.remark_of(decision.input.event_id)
    if why == Why.SIZE:
        return "its answer is too large for the log"
    if why == Why.INNER_NO_UNDO:
        why = Why.REFUSED
    kind = "" if why == Why.NOT_UNDONE else why.removeprefix(remarks.ERROR)
    return ": ".join(filter(None, (remarks.bounded(kind), detail))) or None


def _refusal_in(payload: bytes | None) -> str | None:
    """The text of a payload that says why nothing was done. A fence writes the class and the message as JSON."""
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
