"""Checks the decisions of a simulated run against the protocol's safety properties, without using its state machine.

The processor answers each event with one decision, which may *dispatch* (order) a run of the tool or of its undo, the
compensation. Every dispatch starts a new *epoch* of the call, and only a reply for the newest, live epoch is accepted.
Here a booking times out and is undone, and then turns out to have succeeded late:

    event                      verdict   live epoch   dispatch
    ToolCall                   OPEN      1            CALL
    Timeout, epoch 1           FENCE     2            COMPENSATE
    Compensation OK, epoch 2   COMMIT    2                         the outcome is final: undone
    Result SUCCESS, epoch 1    REJECT    3            COMPENSATE   the booking may have landed after its undo
    Compensation OK, epoch 3   SETTLE    3                         that booking is cleaned up too

The effect that such a rejected result reports is an *orphan*.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import Action, Cause, CommittedBy, Orphans, Outcome, Reason, Status, Verdict

MAX_REMEMBERED_ORPHANS = 32
"""The protocol recognizes a redelivered result only among this many of a call's newest orphans."""
_OMITTED_INCARNATION = -1
_UNSEEN_KEY = ""


class _Commit(NamedTuple):
    epoch: int
    committed_by: CommittedBy
    outcome: Outcome
    seq: int

    def __str__(self) -> str:
        return str(tuple(self))


class Failure(NamedTuple):
    """A property violation. `number` is the event's offset, which is its 0-based line index."""

    number: int
    why: str

    def __str__(self) -> str:
        return f"event {self.number}: {self.why}"


@dataclass(slots=True)
class _TrackedCall:
    """The state of one call, as reconstructed from its decisions."""

    incarnation: int | None
    """The offset of its ToolCall, which tells it from other calls that reuse the id. None if cancelled before that."""
    live_epoch: int
    status: Status
    call_seq: int  # the number of decisions about the call
    max_body_bytes: int
    max_epochs: int = 0
    compensates_orphans: bool = False
    dispatched: set[tuple[Action, int]] = field(default_factory=set)
    """(action, epoch) of each dispatch. Only replies to these may commit."""
    commit: _Commit | None = None
    is_kept: bool = False

    # Orphans, and the further compensations that clean them up.
    orphans: list[tuple[str, Outcome]] = field(default_factory=list)  # (execution id, outcome)
    orphan_epoch: int | None = None  # the live epoch when the latest orphan arrived
    unsettled: bool = False  # whether an orphan is still waiting to be undone
    settled_epoch: int | None = None  # the epoch of the latest SETTLE

    # The latest compensation's idempotency key, the first epoch that used it, and the first undo to succeed with it.
    compensation_key: str | None = None
    key_first_epoch: int = 0
    first_ok_execution: str | None = None

    @property
    def has_sent_compensation(self) -> bool:
        return self.compensation_key is not None

    @property
    def has_committed_success(self) -> bool:
        commit = self.commit
        return commit is not None and commit.committed_by is CommittedBy.RESULT and commit.outcome is Outcome.SUCCESS

    @property
    def is_closed(self) -> bool:
        """Whether the call is neither in flight nor unsettled, and so may expire."""
        if self.status is Status.CANCELLED:
            return True
        done = self.commit is not None and self.live_epoch in (self.commit.epoch, self.settled_epoch)
        return done and not self.unsettled


def check_properties(
    events: Sequence[Event | None],
    decisions: Sequence[Decision],
    max_body_bytes: int = Parameters().max_body_bytes,
    offsets: Sequence[int] = (),
) -> list[Failure]:
    """Return all violations in trace order.

    `events` has None for each unparsable line. An incarnation of -1 means that the trace omitted it, and matches the
    call's current one.
    """
    if len(events) != len(decisions):
        return [Failure(len(decisions), f"{len(events)} events have {len(decisions)} decisions")]
    calls_by_id: dict[str, _TrackedCall] = {}
    failures = []
    for index, (event, decision) in enumerate(zip(events, decisions, strict=True)):
        offset = offsets[index] if offsets else index  # a blank line leaves a gap
        violations = []
        if decision.seq != index + 1 or decision.input.offset != offset:
            violations = [f"seq {decision.seq} answers offset {decision.input.offset}: one is lost or decided twice"]
        violations += _check_decision(calls_by_id, event, decision, max_body_bytes)
        failures += [Failure(offset, violation) for violation in violations]
    return failures


def _check_decision(
    calls_by_id: dict[str, _TrackedCall], event: Event | None, decision: Decision, max_body_bytes: int
) -> list[str]:
    if event is None:
        rejected = decision.reason is Reason.UNDECODABLE
        decode_violations = [] if rejected else ["a record that is no event did not get UNDECODABLE"]
        return _check_unknown_call(call=None, event=None, decision=decision) + decode_violations
    call = calls_by_id.get(event.call_id)
    if decision.call_seq == 0:  # the decision involves no call record
        return _check_unknown_call(call, event, decision)
    if decision.call_seq == 1:
        calls_by_id[event.call_id], violations = _start_tracking(event, decision, max_body_bytes)
        return violations + (["an open call was opened again"] if call is not None and not call.is_closed else [])
    if call is None:
        return ["a decision is about a call that was never opened"]
    violations = [violation for rule in RULES if (violation := rule(call, event, decision)) is not None]
    _apply_decision(call, event, decision)
    return violations


def _check_unknown_call(call: _TrackedCall | None, event: Event | None, decision: Decision) -> list[str]:
    """An event that is applied to no call must be rejected, and any effect that it reports must be flagged."""
    violations = []
    if decision.verdict is not Verdict.REJECT or decision.dispatch is not None or decision.status is not None:
        violations.append("a decision about an unknown call must be a REJECT without a dispatch or a status")
    if decision.reason is Reason.UNKNOWN_CALL and call is not None and not call.is_closed:
        violations.append("a call that is still open was forgotten")
    must_flag_effects = decision.reason in (Reason.UNKNOWN_CALL, Reason.MALFORMED, Reason.OVERSIZED)
    has_wrong_flag = event is not None and event.call_id and decision.orphaned_effect != _may_have_effect(event)
    if must_flag_effects and has_wrong_flag:
        if decision.orphaned_effect:
            violations.append("an event for an unknown call reports no effect, but orphaned_effect is set")
        else:
            violations.append("a result for an unknown call reports a possible effect, but orphaned_effect is not set")
    return violations


def _start_tracking(event: Event, decision: Decision, max_body_bytes: int) -> tuple[_TrackedCall, list[str]]:
    """Check a call's first decision, and return the call's state and the violations.

    Normally a ToolCall opens epoch 1. But a Timeout can overtake it, since they are in different topics. That must
    cancel the call: it goes straight to epoch 2, with no incarnation and no dispatch.
    """
    status = decision.status or Status.INFLIGHT
    call = _TrackedCall(decision.incarnation, decision.live_epoch, status, call_seq=1, max_body_bytes=max_body_bytes)
    live_token = (decision.incarnation, decision.live_epoch)
    _record_dispatch(call, decision.dispatch)
    if type(event) is ToolCall:
        call.max_epochs = event.max_epochs
        call.compensates_orphans = event.orphans is Orphans.COMPENSATE
        is_open = decision.verdict is Verdict.OPEN and status is Status.INFLIGHT and not call.has_sent_compensation
        is_valid = is_open and _get_fence_token(decision.dispatch) == live_token == (decision.input.offset, 1)
        return call, [] if is_valid else ["a call did not open in epoch 1 of its own offset, with a CALL"]
    is_early_fence = type(event) is Timeout and event.epoch == 1 and decision.verdict is Verdict.FENCE
    if is_early_fence and status is Status.CANCELLED and live_token == (None, 2) and decision.dispatch is None:
        return call, []
    return call, ["an incarnation of a call began without its ToolCall and without a timeout of epoch 1"]


def _get_fence_token(dispatch: Dispatch | None) -> tuple[int, int] | None:
    return None if dispatch is None else (dispatch.incarnation, dispatch.epoch)


def _matches_incarnation(call: _TrackedCall, event: Event) -> bool:
    """Whether the event is about this use of the call_id. Only a ToolCall or a Timeout may leave that unspecified."""
    if type(event) is ToolCall:
        return True
    if event.incarnation is None:
        return type(event) is Timeout
    return call.incarnation is not None and event.incarnation in (call.incarnation, _OMITTED_INCARNATION)


def _may_have_effect(event: Event) -> bool:
    return type(event) is Result and event.outcome in (Outcome.SUCCESS, Outcome.UNKNOWN)


# ---- properties: each gets the call's state *before* the decision, and returns a violation or None -------------------


def _check_continuity(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    if decision.call_seq != call.call_seq + 1:
        return f"call_seq went from {call.call_seq} to {decision.call_seq}"
    return None if decision.incarnation == call.incarnation else "the incarnation changed without a new ToolCall"


def _check_epoch_monotonic(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    if decision.live_epoch < call.live_epoch:
        return f"the live epoch fell from {call.live_epoch} to {decision.live_epoch}"
    if decision.live_epoch > call.live_epoch + 1:
        return f"the live epoch jumped from {call.live_epoch} to {decision.live_epoch}"
    return None


def _check_fence_before_dispatch(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    """Each dispatch has a new epoch, which shuts out older replies. The tool is never dispatched after an undo."""
    dispatch = decision.dispatch
    epoch_advanced = decision.live_epoch > call.live_epoch
    if _starts_epoch_by_hand(event, decision):
        return None if dispatch is None else "an undo was dispatched for a call that an operator is closing by hand"
    if dispatch is None:
        return "the epoch was raised without a dispatch" if epoch_advanced else None
    if not epoch_advanced:
        return f"a {dispatch.action} was dispatched without a fence before it: epoch {call.live_epoch} is still live"
    if _get_fence_token(dispatch) != (decision.incarnation, decision.live_epoch):
        return f"a dispatch has the fence token {_get_fence_token(dispatch)} instead of the live one"
    if dispatch.action is Action.CALL and call.has_sent_compensation:
        return "a CALL was dispatched after a compensation"
    return None


def _starts_epoch_by_hand(event: Event, decision: Decision) -> bool:
    is_asked = _is_operator_timeout(event) and event.event_id.startswith("keeping/")
    return is_asked and decision.verdict is Verdict.FENCE and decision.rules_version >= 4


def _check_kept(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    """Only an accepted keep makes a call kept, and only an operator can order its undo afterwards."""
    is_accepted = decision.verdict in (Verdict.COMMIT, Verdict.SETTLE) and decision.reason is Reason.NONE
    keeps = is_accepted and type(event) is Compensation and event.execution_id == "kept" and decision.rules_version >= 4
    if keeps and not decision.kept:
        return "an effect was kept, and the decision does not say so"
    if decision.kept and not keeps and not call.is_kept:
        return "the decision says kept, and nobody has kept the effect"
    if call.is_kept and decision.dispatch is not None and not _is_operator_timeout(event):
        return "the undo of a kept effect was dispatched"
    return None


def _check_only_live_epoch_accepted(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    if decision.verdict is Verdict.REJECT:
        return None
    if type(event) is ToolCall:
        return "a second ToolCall was not rejected"
    if not _matches_incarnation(call, event):
        return f"{decision.verdict} for incarnation {event.incarnation}, and the call's is {call.incarnation}"
    if event.epoch != call.live_epoch:
        return f"{decision.verdict} for epoch {event.epoch} while {call.live_epoch} was live"
    return None


def _check_single_commit(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    """A call commits at most once, with a definite reply to the live dispatch. Later decisions repeat that commit."""
    reported = _extract_commit(decision)
    if decision.verdict is not Verdict.COMMIT:
        is_same = reported == call.commit
        return None if is_same else f"the commit changed from {call.commit} to {reported} without a COMMIT"
    if call.commit is not None:
        return f"epoch {decision.committed_epoch} committed, and epoch {call.commit.epoch} had committed already"
    if type(event) is Timeout or type(event) is ToolCall:
        return "an event that is not an answer committed"
    committed_by = CommittedBy.RESULT if type(event) is Result else CommittedBy.COMPENSATION
    expected = _Commit(call.live_epoch, committed_by, event.outcome, decision.seq)
    if reported != expected or decision.status is not Status.COMMITTED:
        return f"a COMMIT has {reported}, which is not the answer in the live epoch"
    if event.outcome not in (Outcome.SUCCESS, Outcome.FAILURE, Outcome.OK):
        return f"the outcome {event.outcome} committed"
    action = Action.CALL if committed_by is CommittedBy.RESULT else Action.COMPENSATE
    if (action, call.live_epoch) not in call.dispatched:
        return f"a {committed_by} committed in an epoch in which no {action} was dispatched"
    if committed_by is CommittedBy.RESULT and decision.payload != event.payload:
        return "a COMMIT has another payload than the result"
    return None


def _check_no_ghost_write(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    """No result commits once an undo was sent, and no undo is sent once a success has committed."""
    committed = decision.verdict is Verdict.COMMIT and type(event) is Result
    if committed and call.has_sent_compensation:
        return (
            f"ghost write: {decision.committed_outcome} of epoch {decision.committed_epoch} was committed after a "
            "compensation had been sent"
        )
    dispatch = decision.dispatch
    if call.has_committed_success and dispatch is not None and dispatch.action is Action.COMPENSATE:
        return f"epoch {dispatch.epoch} undoes the effect that epoch {decision.committed_epoch} has committed"
    return None


def _check_settle_ends_clean_up(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    """SETTLE accepts the success of a compensation that was dispatched after the commit, once per epoch."""
    if decision.verdict is not Verdict.SETTLE:
        return None
    was_dispatched = (Action.COMPENSATE, call.live_epoch) in call.dispatched
    is_ok = type(event) is Compensation and event.outcome is Outcome.OK
    is_clean_up = call.commit is not None and call.live_epoch not in (call.commit.epoch, call.settled_epoch)
    return None if was_dispatched and is_ok and is_clean_up else "a SETTLE was not for a clean-up in flight"


def _check_orphan_flag(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    if decision.orphaned_effect == _is_new_orphan(call, event, decision):
        return None
    if decision.orphaned_effect:
        return "an effect was flagged as orphaned, but belongs to a commit or an open epoch, or was flagged before"
    return "an effect that belongs to no commit was rejected and not flagged"


def _is_new_orphan(call: _TrackedCall, event: Event, decision: Decision) -> bool:
    """Whether this is the first report of a possible effect that the outcome of the call does not account for."""
    if type(event) is not Result or not _may_have_effect(event) or decision.verdict is not Verdict.REJECT:
        return False
    if not _matches_incarnation(call, event):
        return True  # the effect is another call's, so this call's outcome cannot account for it
    if call.status is Status.INFLIGHT:
        return False  # the call can still succeed or be undone, and either accounts for the effect
    if call.has_committed_success:
        return False  # the effect is wanted
    return (event.execution_id, event.outcome) not in call.orphans[-MAX_REMEMBERED_ORPHANS:]


def _check_unsettled_flag(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    if decision.unsettled == _should_be_unsettled(call, event, decision):
        return None
    if decision.unsettled:
        return "the call is unsettled without a reason"
    return "an orphaned effect may not be undone, and the call is not unsettled"


def _should_be_unsettled(call: _TrackedCall, event: Event, decision: Decision) -> bool:
    """A call that compensates orphans is unsettled from an orphan's arrival until an undo dispatched later succeeds.

    An undo that was already in flight does not count, because it may have run before the effect landed.
    """
    if call.compensates_orphans and _matches_incarnation(call, event) and _is_new_orphan(call, event, decision):
        return True
    undone = type(event) is Compensation and decision.verdict in (Verdict.COMMIT, Verdict.SETTLE)
    if undone and call.orphan_epoch is not None and call.live_epoch > call.orphan_epoch:
        return False
    return call.unsettled


def _check_epoch_budget(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    """Only an operator may exceed `max_epochs`, and a call is escalated to one only when its epochs are used up."""
    exhausted = call.live_epoch >= call.max_epochs
    if decision.live_epoch > call.live_epoch and exhausted and not _is_operator_timeout(event):
        return f"epoch {decision.live_epoch} was raised without an operator, and max_epochs is {call.max_epochs}"
    if decision.verdict is Verdict.ESCALATE and not exhausted:
        return "a call was escalated although it has epochs left"
    must_escalate = exhausted and decision.unsettled and not call.unsettled and call.commit is None
    if must_escalate and decision.status is not Status.ESCALATED:
        return "no epoch is left for a clean-up, and the call is not escalated"
    return None


def _is_operator_timeout(event: Event) -> bool:
    return type(event) is Timeout and event.cause is Cause.OPERATOR


def _check_compensation_key(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    """The idempotency key of compensations must change if and only if there is a new effect to undo.

    Undos are deduplicated by this key. A retry with a new key could undo twice, and an orphan's undo with the old key
    would be skipped.
    """
    dispatch = decision.dispatch
    if dispatch is None or dispatch.action is not Action.COMPENSATE or not call.compensation_key:
        return None
    has_orphan_now = _should_be_unsettled(call, event, decision) and _is_new_orphan(call, event, decision)
    had_orphan_since_key = call.orphan_epoch is not None and call.orphan_epoch >= call.key_first_epoch
    has_key_changed = dispatch.idempotency_key != call.compensation_key
    if has_key_changed == (has_orphan_now or had_orphan_since_key):
        return None
    return f"the compensation key went from {call.compensation_key} to {dispatch.idempotency_key}"


def _check_double_compensation(call: _TrackedCall, event: Event, decision: Decision) -> str | None:
    """If two different executions of an undo succeed under one key, deduplication failed, which must be reported."""
    execution_id = _get_successful_undo_id(call, event)
    is_double = execution_id is not None and call.first_ok_execution not in (None, execution_id)
    if (decision.reason is Reason.DOUBLE_COMPENSATION) == is_double:
        return None
    return "a double compensation was not reported" if is_double else "a double compensation did not happen"


def _get_successful_undo_id(call: _TrackedCall, event: Event) -> str | None:
    """Return the execution id if the event is a valid Compensation OK under the call's current compensation key."""
    if type(event) is not Compensation or event.outcome is not Outcome.OK or call.compensation_key is None:
        return None
    is_well_formed = event.execution_id and len(event.payload or b"") <= call.max_body_bytes
    has_current_key = event.epoch is not None and call.key_first_epoch <= event.epoch <= call.live_epoch
    return event.execution_id if is_well_formed and has_current_key and _matches_incarnation(call, event) else None


RULES: tuple[Callable[[_TrackedCall, Event, Decision], str | None], ...] = (
    _check_continuity,
    _check_epoch_monotonic,
    _check_fence_before_dispatch,
    _check_only_live_epoch_accepted,
    _check_single_commit,
    _check_no_ghost_write,
    _check_settle_ends_clean_up,
    _check_orphan_flag,
    _check_unsettled_flag,
    _check_epoch_budget,
    _check_compensation_key,
    _check_double_compensation,
    _check_kept,
)


# ---- state updates ---------------------------------------------------------------------------------------------------


def _apply_decision(call: _TrackedCall, event: Event, decision: Decision) -> None:
    if _matches_incarnation(call, event) and _is_new_orphan(call, event, decision):
        assert type(event) is Result
        call.orphans.append((event.execution_id, event.outcome))
        # A call that does not compensate orphans only reports them. Since rules version 2, an operator can still ask
        # for the undo after the commit, and that undo needs a new key too. Since version 4, so does one before it.
        if call.compensates_orphans or decision.rules_version >= (4 if call.commit is None else 2):
            call.orphan_epoch = call.live_epoch
    execution_id = _get_successful_undo_id(call, event)
    is_rejected_keep = execution_id == "kept" and decision.verdict is Verdict.REJECT and decision.rules_version >= 4
    has_undone_kept = call.is_kept and not decision.kept and execution_id is not None
    if (call.first_ok_execution is None and not is_rejected_keep) or has_undone_kept:
        call.first_ok_execution = execution_id
    call.is_kept = decision.kept
    if _starts_epoch_by_hand(event, decision):
        _record_epoch_by_hand(call, decision.live_epoch)
    if decision.verdict is Verdict.SETTLE:
        call.settled_epoch = decision.live_epoch
    call.live_epoch = decision.live_epoch
    call.call_seq = decision.call_seq
    call.status = decision.status or call.status
    call.unsettled = decision.unsettled
    call.commit = _extract_commit(decision) or call.commit
    _record_dispatch(call, decision.dispatch)


def _record_epoch_by_hand(call: _TrackedCall, epoch: int) -> None:
    """Such an epoch accepts an OK, and takes a new key if an undo would. No dispatch shows that key."""
    call.dispatched.add((Action.COMPENSATE, epoch))
    if call.compensation_key is None or (call.orphan_epoch is not None and call.orphan_epoch >= call.key_first_epoch):
        call.compensation_key = _UNSEEN_KEY
        call.key_first_epoch = epoch
        call.first_ok_execution = None


def _extract_commit(decision: Decision) -> _Commit | None:
    epoch = decision.committed_epoch
    committed_by = decision.committed_by
    outcome = decision.committed_outcome
    seq = decision.commit_seq
    if epoch is None or committed_by is None or outcome is None or seq is None:
        return None
    return _Commit(epoch, committed_by, outcome, seq)


def _record_dispatch(call: _TrackedCall, dispatch: Dispatch | None) -> None:
    if dispatch is None:
        return
    call.dispatched.add((dispatch.action, dispatch.epoch))
    if dispatch.action is Action.COMPENSATE and dispatch.idempotency_key != call.compensation_key:
        has_orphan = call.orphan_epoch is not None and call.orphan_epoch >= call.key_first_epoch
        if call.compensation_key != _UNSEEN_KEY or has_orphan:
            call.key_first_epoch = dispatch.epoch
            call.first_ok_execution = None
        call.compensation_key = dispatch.idempotency_key
