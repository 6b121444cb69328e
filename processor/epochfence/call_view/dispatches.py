"""When a dispatch is open: a decision has released it, and no later decision has ended it."""

from epochfence.protocol.conventions.closings import prepares_keeping
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Action, EventType, Kind, Status, Verdict

_ANSWERED = frozenset({Verdict.COMMIT, Verdict.SETTLE, Verdict.ESCALATE})


def released_by(decision: Decision) -> Dispatch | None:
    """The dispatch that a client must run after this decision. An epoch that is raised to keep an effect has none."""
    if decision.dispatch is None or prepares_keeping(decision):
        return None
    return decision.dispatch


def ends_dispatch(decision: Decision, action: Action, token: tuple[int | None, int]) -> bool:
    """Whether a later decision about a call ends the dispatch with this action and (incarnation, epoch).

    A CALL ends with its epoch, or when the call is not in flight any more. A COMPENSATE ends with its epoch, or when a
    compensator has answered it. A call that the watchdog has escalated still waits for its compensator.
    """
    if (decision.incarnation, decision.live_epoch) != token:
        return True
    if action is Action.CALL:
        return decision.status is not Status.INFLIGHT
    return decision.event is EventType.COMPENSATION and decision.verdict in _ANSWERED


def waits_for_compensator(record: CallRecord) -> bool:
    """Whether the record's live epoch waits for a compensator. An escalated call waits for an operator instead."""
    return record.kind is Kind.COMPENSATION and (record.status is Status.COMPENSATING or record.cleanup_in_flight)
