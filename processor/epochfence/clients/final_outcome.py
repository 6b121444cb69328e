"""Build the outcome of a finished call from any later decision about it.

    Committed      the tool succeeded
    Failed         the tool failed without an effect
    Compensated    the call was aborted, and its effect was undone
    Kept           the call was aborted, but an operator accepted its effect
    KeptAnswer     the call was aborted, but the tool's late result was used after all

A later decision repeats only the `committed_*` fields, which describe the event that finished the call, and
`commit_seq`, the position of the decision on that event. Those fields do not tell the last three outcomes apart, and
they omit the tool's result, so both are fetched from the log.
"""

from epochfence.clients.connections.interface import Connection
from epochfence.clients.decision_cache import DecisionCache
from epochfence.clients.outcomes import (
    Committed,
    Compensated,
    Failed,
    Kept,
    KeptAnswer,
    PermitOrOutcome,
)
from epochfence.clients.undo_closing import fetch_view_with_closing, has_closed_undo
from epochfence.errors import LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import CommittedBy, Outcome
from epochfence.stories.states import State


async def fetch_final_outcome(
    connection: Connection, cache: DecisionCache, record: CommittedDecision
) -> PermitOrOutcome:
    """Raises ClusterError, LogError or TimeoutError rather than guess that an effect was undone."""
    decision = record.decision
    call_id = decision.call_id
    incarnation = require_incarnation(decision)
    epoch = decision.committed_epoch
    assert epoch is not None, "a committed call has a committed epoch"
    if has_closed_undo(decision):
        view = await fetch_view_with_closing(connection, cache, record)
        if view.state is State.KEPT and view.kept_answer_seq is not None:
            result = await _fetch_kept_result(connection, record, view.kept_answer_seq)
            return KeptAnswer(call_id, incarnation, epoch, result, seq=decision.commit_seq or 0)
        if view.state is State.KEPT:
            return Kept(call_id, incarnation, decision.live_epoch, await cache.find_abort_reason())
    if decision.committed_by is CommittedBy.COMPENSATION:
        return Compensated(call_id, incarnation, epoch, decision.unsettled, await cache.find_abort_reason())
    payload = await _fetch_result_payload(connection, record)
    if decision.committed_outcome is Outcome.FAILURE:
        return Failed(call_id, incarnation, epoch, payload, decision.unsettled, seq=decision.commit_seq or 0)
    if payload is None:
        raise LogError(f"call {call_id!r}: the decision that commits its success carries no payload")
    return Committed(call_id, incarnation, epoch, payload, decision.unsettled, seq=decision.commit_seq or 0)


async def _fetch_kept_result(connection: Connection, record: CommittedDecision, seq: int) -> bytes:
    """Fetch the tool's late result. Decision `seq` ordered its undo, and attached the result as `evidence`."""
    decision = (await connection.decision(record.partition, seq)).decision
    if decision.call_id != record.decision.call_id or decision.dispatch is None or decision.dispatch.evidence is None:
        raise LogError(f"call {record.decision.call_id!r} is kept, but decision {seq} does not have its answer")
    return decision.dispatch.evidence


async def _fetch_result_payload(connection: Connection, record: CommittedDecision) -> bytes | None:
    decision = record.decision
    assert decision.commit_seq is not None, "a committed call has a commit_seq"
    if decision.seq == decision.commit_seq:
        return decision.payload
    return (await connection.decision(record.partition, decision.commit_seq)).decision.payload


def require_incarnation(decision: Decision) -> int:
    """Return the number that distinguishes calls which reuse a call_id."""
    assert decision.incarnation is not None, "only a CANCELLED call has none"
    return decision.incarnation
