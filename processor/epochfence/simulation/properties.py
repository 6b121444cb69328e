"""An independent oracle that checks a trace's decisions against the protocol's safety properties.

It sees only events and decisions, like any reader of the log, and tracks each call without using the processor's state
machine. Terms:
- *incarnation*: the offset that opened a call. It distinguishes reuses of a call_id.
- *fence*: advancing the live epoch, after which results of older epochs are rejected.
- *orphan*: a possible effect, reported by a rejected result, that no commit accounts for.
- *clean-up*: a further compensation that undoes an orphan. The call is *unsettled* until it succeeds.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import (
    Action,
    Cause,
    CommittedBy,
    Orphans,
    Outcome,
    Reason,
    Status,
    Verdict,
)

REMEMBERED_ORPHANS = 32

Commit = tuple[int, CommittedBy, Outcome, int]
"""(epoch, committed_by, outcome, seq)"""


class Failure(NamedTuple):
    """A property violation. `number` is the event's offset, which is its 0-based line index."""

    number: int
    why: str

    def __str__(self) -> str:
        return f"event {self.number}: {self.why}"


@dataclass(slots=True)
class _Life:
    """The state of one incarnation of a call, as reconstructed from its decisions."""

    incarnation: int | None
    live_epoch: int
    status: Status
    call_seq: int
    max_body_bytes: int
    max_epochs: int = 0
    clean_up_wanted: bool = False
    dispatched: set[tuple[Action, int]] = field(default_factory=set)
    """(action, epoch) of each dispatch. Only replies to these may commit."""
    commit: Commit | None = None
    settled_epoch: int | None = None
    unsettled: bool = False
    orphan_epoch: int | None = None
    """The live epoch when the latest orphan arrived."""
    orphans: list[tuple[str, Outcome]] = field(default_factory=list)
    compensation_key: str | None = None
    key_first_epoch: int = 0
    first_ok_execution: str | None = None

    @property
    def released(self) -> bool:
        return self.compensation_key is not None

    @property
    def held(self) -> bool:
        return self.commit is not None and self.commit[1:3] == (CommittedBy.RESULT, Outcome.SUCCESS)

    @property
    def closed(self) -> bool:
        """Whether the call is neither in flight nor unsettled, and so may expire."""
        if self.status is Status.CANCELLED:
            return True
        done = self.commit is not None and self.live_epoch in (self.commit[0], self.settled_epoch)
        return done and not self.unsettled


def check(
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
    lives: dict[str, _Life] = {}
    failures = []
    for number, (event, decision) in enumerate(zip(events, decisions, strict=True)):
        offset = offsets[number] if offsets else number  # a blank line leaves a gap
        broken = [*_numbered(number, offset, decision), *_step(lives, event, decision, max_body_bytes)]
        failures += [Failure(offset, why) for why in broken]
    return failures


def _numbered(number: int, offset: int, decision: Decision) -> list[str]:
    if decision.seq == number + 1 and decision.input.offset == offset:
        return []
    return [f"seq {decision.seq} answers offset {decision.input.offset}: one is lost or decided twice"]


def _step(lives: dict[str, _Life], event: Event | None, decision: Decision, max_body_bytes: int) -> list[str]:
    if event is None:
        rejected = decision.reason is Reason.UNDECODABLE
        wrong = [] if rejected else ["a record that is no event did not get UNDECODABLE"]
        return _about_no_record(None, None, decision) + wrong
    life = lives.get(event.call_id)
    if decision.call_seq == 0:
        return _about_no_record(life, event, decision)
    if decision.call_seq == 1:
        lives[event.call_id], broken = _begun(event, decision, max_body_bytes)
        return broken + (["an open call was opened again"] if life is not None and not life.closed else [])
    if life is None:
        return ["a decision is about a call that was never opened"]
    broken = [why for rule in RULES if (why := rule(life, event, decision)) is not None]
    _learn(life, event, decision)
    return broken


def _about_no_record(life: _Life | None, event: Event | None, decision: Decision) -> list[str]:
    broken = []
    if decision.verdict is not Verdict.REJECT or decision.dispatch is not None or decision.status is not None:
        broken.append("a decision about an unknown call must be a REJECT without a dispatch or a status")
    if decision.reason is Reason.UNKNOWN_CALL and life is not None and not life.closed:
        broken.append("a call that is still open was forgotten")
    known = decision.reason in (Reason.UNKNOWN_CALL, Reason.MALFORMED, Reason.OVERSIZED)
    if known and event is not None and event.call_id and decision.orphaned_effect != _tells_of_effect(event):
        if decision.orphaned_effect:
            broken.append("an event for an unknown call reports no effect, but orphaned_effect is set")
        else:
            broken.append("a result for an unknown call reports a possible effect, but orphaned_effect is not set")
    return broken


def _begun(event: Event, decision: Decision, max_body_bytes: int) -> tuple[_Life, list[str]]:
    """Check a call's first decision (an open, or a cancellation by an early Timeout). Return state and violations."""
    life = _Life(decision.incarnation, decision.live_epoch, decision.status or Status.INFLIGHT, 1, max_body_bytes)
    _note_dispatch(life, decision.dispatch)
    if type(event) is ToolCall:
        life.max_epochs = event.max_epochs
        life.clean_up_wanted = event.orphans is Orphans.COMPENSATE
        token = (decision.input.offset, 1)
        good = decision.verdict is Verdict.OPEN and life.status is Status.INFLIGHT and not life.released
        opened = good and _token(decision.dispatch) == token == (decision.incarnation, decision.live_epoch)
        return life, [] if opened else ["a call did not open in epoch 1 of its own offset, with a CALL"]
    good = type(event) is Timeout and event.epoch == 1 and decision.verdict is Verdict.FENCE
    cancelled = good and life.status is Status.CANCELLED and (decision.incarnation, decision.live_epoch) == (None, 2)
    if cancelled and decision.dispatch is None:
        return life, []
    return life, ["an incarnation of a call began without its ToolCall and without a timeout of epoch 1"]


def _token(dispatch: Dispatch | None) -> tuple[int, int] | None:
    if dispatch is None:
        return None
    return (dispatch.incarnation, dispatch.epoch)


def _of_this_life(life: _Life, event: Event) -> bool:
    if type(event) is ToolCall:
        return True
    if event.incarnation is None:
        return type(event) is Timeout
    return life.incarnation is not None and event.incarnation in (life.incarnation, -1)


def _tells_of_effect(event: Event) -> bool:
    return type(event) is Result and event.outcome in (Outcome.SUCCESS, Outcome.UNKNOWN)


# ---- properties: each returns a violation message or None ------------------------------------------------------------

Rule = Callable[[_Life, Event, Decision], str | None]


def _no_gap(life: _Life, event: Event, decision: Decision) -> str | None:
    if decision.call_seq != life.call_seq + 1:
        return f"call_seq went from {life.call_seq} to {decision.call_seq}"
    if decision.incarnation == life.incarnation:
        return None
    return "the incarnation changed without a new ToolCall"


def _epochs_never_fall(life: _Life, event: Event, decision: Decision) -> str | None:
    if decision.live_epoch < life.live_epoch:
        return f"the live epoch fell from {life.live_epoch} to {decision.live_epoch}"
    if decision.live_epoch > life.live_epoch + 1:
        return f"the live epoch jumped from {life.live_epoch} to {decision.live_epoch}"
    return None


def _fence_before_dispatch(life: _Life, event: Event, decision: Decision) -> str | None:
    dispatch = decision.dispatch
    raised = decision.live_epoch > life.live_epoch
    if dispatch is None:
        if not raised:
            return None
        return "the epoch was raised without a dispatch"
    if not raised:
        return f"a {dispatch.action} was dispatched without a fence before it: epoch {life.live_epoch} is still live"
    if _token(dispatch) != (decision.incarnation, decision.live_epoch):
        return f"a dispatch has the fence token {_token(dispatch)} instead of the live one"
    if dispatch.action is Action.CALL and life.released:
        return "a CALL was dispatched after a compensation"
    return None


def _only_the_live_epoch_is_heard(life: _Life, event: Event, decision: Decision) -> str | None:
    if decision.verdict is Verdict.REJECT or type(event) is ToolCall:
        if decision.verdict is Verdict.REJECT:
            return None
        return "a second ToolCall was not rejected"
    if not _of_this_life(life, event):
        return f"{decision.verdict} for incarnation {event.incarnation}, and the call's is {life.incarnation}"
    if event.epoch != life.live_epoch:
        return f"{decision.verdict} for epoch {event.epoch} while {life.live_epoch} was live"
    return None


def _one_commit(life: _Life, event: Event, decision: Decision) -> str | None:
    stated = _stated_commit(decision)
    if decision.verdict is not Verdict.COMMIT:
        if stated == life.commit:
            return None
        return f"the commit changed from {life.commit} to {stated} without a COMMIT"
    if life.commit is not None:
        return f"epoch {decision.committed_epoch} committed, and epoch {life.commit[0]} had committed already"
    if type(event) is Timeout or type(event) is ToolCall:
        return "an event that is not an answer committed"
    by = CommittedBy.RESULT if type(event) is Result else CommittedBy.COMPENSATION
    if stated != (life.live_epoch, by, event.outcome, decision.seq) or decision.status is not Status.COMMITTED:
        return f"a COMMIT has {stated}, which is not the answer in the live epoch"
    if event.outcome not in (Outcome.SUCCESS, Outcome.FAILURE, Outcome.OK):
        return f"the outcome {event.outcome} committed"
    action = Action.CALL if by is CommittedBy.RESULT else Action.COMPENSATE
    if (action, life.live_epoch) not in life.dispatched:
        return f"a {by} committed in an epoch in which no {action} was dispatched"
    if by is CommittedBy.RESULT and decision.payload != event.payload:
        return "a COMMIT has another payload than the result"
    return None


def _no_ghost_write(life: _Life, event: Event, decision: Decision) -> str | None:
    committed = decision.verdict is Verdict.COMMIT and type(event) is Result
    if committed and life.released:
        return (
            f"ghost write: {decision.committed_outcome} of epoch {decision.committed_epoch} was committed after a "
            "compensation had been sent"
        )
    dispatch = decision.dispatch
    if life.held and dispatch is not None and dispatch.action is Action.COMPENSATE:
        return f"epoch {dispatch.epoch} undoes the effect that epoch {decision.committed_epoch} has committed"
    return None


def _settles_only_a_clean_up(life: _Life, event: Event, decision: Decision) -> str | None:
    if decision.verdict is not Verdict.SETTLE:
        return None
    asked = (Action.COMPENSATE, life.live_epoch) in life.dispatched
    if (
        asked
        and type(event) is Compensation
        and event.outcome is Outcome.OK
        and life.commit is not None
        and life.live_epoch not in (life.commit[0], life.settled_epoch)
    ):
        return None
    return "a SETTLE was not for a clean-up in flight"


def _orphans_are_flagged(life: _Life, event: Event, decision: Decision) -> str | None:
    if decision.orphaned_effect == _is_orphan(life, event, decision):
        return None
    if decision.orphaned_effect:
        return "an effect was flagged as orphaned, but belongs to a commit or an open epoch, or was flagged before"
    return "an effect that belongs to no commit was rejected and not flagged"


def _is_orphan(life: _Life, event: Event, decision: Decision) -> bool:
    if type(event) is not Result or not _tells_of_effect(event) or decision.verdict is not Verdict.REJECT:
        return False
    if not _of_this_life(life, event):
        return True
    if life.status is Status.INFLIGHT or life.held:
        return False
    return (event.execution_id, event.outcome) not in life.orphans[-REMEMBERED_ORPHANS:]


def _unsettled_until_undone(life: _Life, event: Event, decision: Decision) -> str | None:
    if decision.unsettled == _is_unsettled(life, event, decision):
        return None
    if decision.unsettled:
        return "the call is unsettled without a reason"
    return "an orphaned effect may not be undone, and the call is not unsettled"


def _is_unsettled(life: _Life, event: Event, decision: Decision) -> bool:
    if life.clean_up_wanted and _of_this_life(life, event) and _is_orphan(life, event, decision):
        return True
    undone = type(event) is Compensation and decision.verdict in (Verdict.COMMIT, Verdict.SETTLE)
    if undone and life.orphan_epoch is not None and life.live_epoch > life.orphan_epoch:
        return False
    return life.unsettled


def _budget_is_kept(life: _Life, event: Event, decision: Decision) -> str | None:
    exhausted = life.live_epoch >= life.max_epochs
    if decision.live_epoch > life.live_epoch and exhausted and not _is_operators(event):
        return f"epoch {decision.live_epoch} was raised without an operator, and max_epochs is {life.max_epochs}"
    if decision.verdict is Verdict.ESCALATE and not exhausted:
        return "a call was escalated although it has epochs left"
    given_up = exhausted and decision.unsettled and not life.unsettled and life.commit is None
    if given_up and decision.status is not Status.ESCALATED:
        return "no epoch is left for a clean-up, and the call is not escalated"
    return None


def _is_operators(event: Event) -> bool:
    return type(event) is Timeout and event.cause is Cause.OPERATOR


def _keys_repeat(life: _Life, event: Event, decision: Decision) -> str | None:
    """The idempotency key of compensations must change if and only if there is a new effect to undo."""
    dispatch = decision.dispatch
    if dispatch is None or dispatch.action is not Action.COMPENSATE or life.compensation_key is None:
        return None
    new_effect = _is_unsettled(life, event, decision) and _is_orphan(life, event, decision)
    new_effect |= life.orphan_epoch is not None and life.orphan_epoch >= life.key_first_epoch
    if (dispatch.idempotency_key != life.compensation_key) == new_effect:
        return None
    return f"the compensation key went from {life.compensation_key} to {dispatch.idempotency_key}"


def _double_compensation_is_named(life: _Life, event: Event, decision: Decision) -> str | None:
    double = _is_double(life, event)
    if (decision.reason is Reason.DOUBLE_COMPENSATION) == double:
        return None
    if double:
        return "a double compensation was not reported"
    return "a double compensation did not happen"


def _is_double(life: _Life, event: Event) -> bool:
    first = life.first_ok_execution
    return _is_ok_under_key(life, event) and first is not None and event_execution(event) != first


def _is_ok_under_key(life: _Life, event: Event) -> bool:
    if type(event) is not Compensation or event.outcome is not Outcome.OK or life.compensation_key is None:
        return False
    if not event.execution_id or len(event.payload or b"") > life.max_body_bytes or not _of_this_life(life, event):
        return False
    return event.epoch is not None and life.key_first_epoch <= event.epoch <= life.live_epoch


def event_execution(event: Event) -> str | None:
    if type(event) is Result or type(event) is Compensation:
        return event.execution_id
    return None


RULES: tuple[Rule, ...] = (
    _no_gap,
    _epochs_never_fall,
    _fence_before_dispatch,
    _only_the_live_epoch_is_heard,
    _one_commit,
    _no_ghost_write,
    _settles_only_a_clean_up,
    _orphans_are_flagged,
    _unsettled_until_undone,
    _budget_is_kept,
    _keys_repeat,
    _double_compensation_is_named,
)
"""Applied to every decision after a call's first, in reporting order."""


# ---- state updates ---------------------------------------------------------------------------------------------------


def _learn(life: _Life, event: Event, decision: Decision) -> None:
    if _of_this_life(life, event) and _is_orphan(life, event, decision):
        assert type(event) is Result
        life.orphans.append((event.execution_id, event.outcome))
        if life.clean_up_wanted or (life.commit is not None and decision.rules_version >= 2):
            life.orphan_epoch = life.live_epoch
    if life.first_ok_execution is None and _is_ok_under_key(life, event):
        life.first_ok_execution = event_execution(event)
    if decision.verdict is Verdict.SETTLE:
        life.settled_epoch = decision.live_epoch
    life.live_epoch = decision.live_epoch
    life.call_seq = decision.call_seq
    life.status = decision.status or life.status
    life.unsettled = decision.unsettled
    life.commit = _stated_commit(decision) or life.commit
    _note_dispatch(life, decision.dispatch)


def _stated_commit(decision: Decision) -> Commit | None:
    epoch = decision.committed_epoch
    by = decision.committed_by
    outcome = decision.committed_outcome
    seq = decision.commit_seq
    if epoch is None or by is None or outcome is None or seq is None:
        return None
    return epoch, by, outcome, seq


def _note_dispatch(life: _Life, dispatch: Dispatch | None) -> None:
    if dispatch is None:
        return
    life.dispatched.add((dispatch.action, dispatch.epoch))
    if dispatch.action is Action.COMPENSATE and dispatch.idempotency_key != life.compensation_key:
        life.compensation_key = dispatch.idempotency_key
        life.key_first_epoch = dispatch.epoch
        life.first_ok_execution = None
