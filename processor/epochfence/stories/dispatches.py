"""Determines whether a dispatch is still pending.

A dispatch is the part of a decision that tells a client to run a tool (CALL) or its undo (COMPENSATE). It is valid for
one epoch of the call, until a later decision ends it. The compensator is the client that runs undos.
"""

from epochfence.conventions.endings import prepares_manual_resolution
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.overdue import PendingCall
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Action, EventType, Kind, Status, Verdict
from epochfence.stories.states import State, state_after

_FINAL_VERDICTS = frozenset({Verdict.COMMIT, Verdict.SETTLE, Verdict.ESCALATE})


def get_runnable_dispatch(decision: Decision) -> Dispatch | None:
    """Return the dispatch to run, if any. An epoch opened only to close the call by hand has nothing to run."""
    return None if decision.dispatch is None or prepares_manual_resolution(decision) else decision.dispatch


def ends_dispatch(decision: Decision, action: Action, token: tuple[int | None, int]) -> bool:
    """Return whether a later decision ends the dispatch with this action and (incarnation, epoch) token.

    Any dispatch ends with its epoch. A CALL also ends once the call is no longer in flight, and a COMPENSATE once the
    compensator's result is accepted. An escalation by the watchdog leaves a COMPENSATE pending.
    """
    if (decision.incarnation, decision.live_epoch) != token:
        return True
    if action is Action.CALL:
        return decision.status is not Status.INFLIGHT
    return decision.event is EventType.COMPENSATION and decision.verdict in _FINAL_VERDICTS


def pending_after(previous: PendingCall | None, decision: Decision) -> PendingCall | None:
    """Apply a call's next decision. None means that the call is not pending."""
    state = state_after(decision)
    if state is None:
        return previous
    if state not in (State.RUNNING, State.BEING_UNDONE):
        return None
    if decision.dispatch is None:
        return previous
    since_ms = decision.input.timestamp_ms if previous is None else previous.since_ms
    return PendingCall(since_ms, decision.dispatch.timeout_ms, decision.dispatch.action is Action.COMPENSATE)


def waits_for_compensator(record: CallRecord) -> bool:
    """Whether the record's live epoch waits for a compensator. An escalated call waits for an operator instead."""
    return record.kind is Kind.COMPENSATION and (record.status is Status.COMPENSATING or record.cleanup_in_flight)
