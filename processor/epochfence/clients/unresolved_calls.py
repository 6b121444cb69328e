"""Find the calls that need a human operator, and explain why another call does not. There are three kinds:

- *Escalated*: the undo has run out of attempts.
- *Unsettled*: the tool's result arrived late, and the undo of that effect has not succeeded yet.
- With a *reported effect*: a success arrived after the call had closed, and its policy is only to report that.

A closed call has the status COMMITTED, whether it succeeded, failed or was undone.
"""

from contextlib import suppress

from epochfence.clients.closing_search import find_last_transition
from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.log_reader import as_log_reader
from epochfence.errors import ClusterError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import CommittedBy, Outcome, Status
from epochfence.stories import State
from epochfence.stories.resolutions import describe_resolution
from epochfence.stories.sentences import matches_tool_name

_OPEN_STATE_BY_STATUS: dict[Status | None, str] = {
    Status.INFLIGHT: State.RUNNING,
    Status.COMPENSATING: State.BEING_UNDONE,
}


async def fetch_unresolved(
    connection: Connection, tool: str | None, since_ms: int | None, until_ms: int | None
) -> list[CallRecord]:
    """Scan all calls. `tool="charge"` also matches `shop/charge`, but only if no call has the exact name."""
    has_exact_name = False

    def visit_and_filter(record: CallRecord) -> bool:
        nonlocal has_exact_name
        has_exact_name = has_exact_name or record.tool == tool  # a closed call counts too
        if tool is not None and not matches_tool_name(record.tool, tool):
            return False
        waiting_since_ms = _waiting_since_ms(record)
        if waiting_since_ms < (since_ms or 0) or (until_ms is not None and waiting_since_ms >= until_ms):
            return False
        is_unresolved = record.may_stand
        has_legacy_reported_effect = record.has_flagged_effect
        return is_unresolved or has_legacy_reported_effect

    records = await as_log_reader(connection).calls(visit_and_filter)
    if has_exact_name:
        records = [record for record in records if record.tool == tool]
    return sorted(records, key=_waiting_since_ms)


def _waiting_since_ms(record: CallRecord) -> int:
    return record.live_since_ms if record.closed_at_ms is None else record.closed_at_ms


def is_escalated_or_unsettled(decision: Decision) -> bool:
    return decision.status is Status.ESCALATED or decision.unsettled


def may_need_operator(decision: Decision) -> bool:
    """A decision does not show reported effects, so any call that closed without success might have one."""
    has_closed_without_success = (
        decision.status is Status.COMMITTED and decision.committed_outcome is not Outcome.SUCCESS
    )
    return is_escalated_or_unsettled(decision) or has_closed_without_success


def has_changed(reviewed: CallRecord, state: Decision) -> bool:
    """Whether the call has had a late result or a new attempt (epoch) since the operator reviewed it."""
    if state.incarnation != reviewed.incarnation:  # the id now belongs to another call
        return True
    return state.live_epoch != reviewed.live_epoch or (state.unsettled and not reviewed.unsettled)


async def describe_closing(connection: Connection, later: CommittedDecision) -> str:
    """Describe who undid or kept the effect before `later`. Return "" if nobody did, or if that is unknown."""
    if later.decision.status is not Status.COMMITTED or later.decision.unsettled:
        return ""
    with suppress(ClusterError):
        transition = await find_last_transition(connection, later)
        if transition is not None and transition.outcome is Outcome.OK:
            return describe_resolution(transition)
    return ""


def explain_nothing_to_resolve(decision: Decision, closing: str = "") -> str:
    """`closing` describes who closed the call, if known."""
    if decision.status is not Status.COMMITTED:
        outcome = _OPEN_STATE_BY_STATUS.get(decision.status, "failed")
    elif closing:
        outcome = closing
    elif decision.committed_by is CommittedBy.COMPENSATION:
        outcome = "undone or kept"
    elif decision.committed_outcome is Outcome.SUCCESS:
        outcome = "its tool succeeded"
    else:
        outcome = "failed"
    return (
        f"call {decision.call_id!r} has nothing to resolve: it is {decision.status} ({outcome}) and does not need a "
        "person. `epochfence audit timeline` shows its history"
    )
