"""Work out how a closed call ended, from any later decision about it in the log.

A client repeats a booking that closed an hour ago. The processor's new decision says that the call is closed, and
points to the decision that closed it (`commit_seq`, a position in the log). The rest has to be fetched:

    how it ended                                  returned as    fetched
    the tool succeeded                            Committed      its result
    the tool failed without an effect             Failed         its result
    aborted, and undone                           Compensated    how the undo ended
    aborted, but an operator kept the effect      Kept           how the undo ended
    aborted, but its late result was kept         KeptAnswer     how the undo ended, and that result

A closed call has the status COMMITTED whatever its outcome, so a decision's `commit*` fields do not imply success.
A result that arrives after the call has closed may start another undo, in a new *epoch*. The last undo is what counts.
"""

from functools import partial

from epochfence.clients.connections.interface import Connection
from epochfence.clients.decision_cache import DecisionCache
from epochfence.clients.outcomes import Committed, Compensated, Failed, Kept, KeptAnswer, PermitOrOutcome
from epochfence.errors import ClusterError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import CommittedBy, Outcome, Verdict
from epochfence.stories.call_view import CallView
from epochfence.stories.states import State

_MAX_SCANNED_DECISIONS = 10_000


async def fetch_final_outcome(
    connection: Connection, cache: DecisionCache, record: CommittedDecision
) -> PermitOrOutcome:
    """Raises ClusterError, LogError or TimeoutError rather than guess that an effect was undone."""
    decision = record.decision
    call_id = decision.call_id
    incarnation = require_incarnation(decision)
    epoch = decision.committed_epoch
    assert epoch is not None, "a committed call has a committed epoch"
    closing_seq = decision.commit_seq or 0
    closed_by = decision.committed_by
    has_pending_undo = decision.unsettled
    was_undo_ordered = closed_by is not CommittedBy.RESULT or _has_undo_after_closing(decision)
    if was_undo_ordered and not has_pending_undo:
        view = await _fetch_undo_summary(connection, cache, record)
        if view.state is State.KEPT and view.kept_answer_seq is not None:
            late_result = await _fetch_late_result(connection, record, view.kept_answer_seq)
            return KeptAnswer(call_id, incarnation, epoch, late_result, seq=closing_seq)
        if view.state is State.KEPT:
            return Kept(call_id, incarnation, decision.live_epoch, await cache.find_abort_reason())
    if closed_by is CommittedBy.COMPENSATION:
        return Compensated(call_id, incarnation, epoch, has_pending_undo, await cache.find_abort_reason())
    result = await _fetch_result(connection, record)
    if decision.committed_outcome is Outcome.FAILURE:
        return Failed(call_id, incarnation, epoch, result, has_pending_undo, seq=closing_seq)
    if result is None:
        raise LogError(f"call {call_id!r}: the decision that commits its success carries no payload")
    return Committed(call_id, incarnation, epoch, result, has_pending_undo, seq=closing_seq)


async def _fetch_late_result(connection: Connection, record: CommittedDecision, seq: int) -> bytes:
    """Fetch the tool's late result. Decision `seq` ordered its undo, and attached the result."""
    decision = (await connection.decision(record.partition, seq)).decision
    if decision.call_id != record.decision.call_id or decision.dispatch is None or decision.dispatch.evidence is None:
        raise LogError(f"call {record.decision.call_id!r} is kept, but decision {seq} does not have its answer")
    return decision.dispatch.evidence


async def _fetch_result(connection: Connection, record: CommittedDecision) -> bytes | None:
    decision = record.decision
    assert decision.commit_seq is not None, "a committed call has a commit_seq"
    if decision.seq == decision.commit_seq:
        return decision.payload
    return (await connection.decision(record.partition, decision.commit_seq)).decision.payload


def require_incarnation(decision: Decision) -> int:
    """Return the number that distinguishes calls which reuse a call_id."""
    assert decision.incarnation is not None, "only a CANCELLED call has none"
    return decision.incarnation


async def _fetch_undo_summary(connection: Connection, cache: DecisionCache, record: CommittedDecision) -> CallView:
    """Summarize the call up to `record`, including the decision that ended its last undo as "undone" or "kept".

    That decision is at `commit_seq`, unless a late result started another undo after the call had closed.
    """
    decision = record.decision
    view = cache.build_view(record)
    if view.closed_by is not None:  # that decision was cached
        return view
    assert decision.commit_seq is not None, "a committed call has a commit_seq"
    if _has_undo_after_closing(decision):
        return await _search_for_undo_end(connection, cache, record, decision.commit_seq)
    return cache.build_view(record, await connection.decision(record.partition, decision.commit_seq))


async def _search_for_undo_end(
    connection: Connection, cache: DecisionCache, record: CommittedDecision, commit_seq: int
) -> CallView:
    decision = record.decision
    ends_last_undo = partial(_ends_undo, decision.live_epoch)
    earlier = await cache.fetch_history(stop_at=ends_last_undo)
    view = cache.build_view(record)
    is_history_complete = len(earlier) >= decision.call_seq - 1  # `call_seq` numbers this call's decisions from 1
    if view.closed_by is not None or is_history_complete:
        return view
    # The connection could not supply the call's history, so read the partition's decisions one by one.
    for seq in range(commit_seq + 1, decision.seq):
        if seq > commit_seq + _MAX_SCANNED_DECISIONS:
            raise ClusterError("the decision that says whether the effect was undone or kept was not found")
        candidate = await connection.decision(record.partition, seq)
        if candidate.decision.call_id == decision.call_id and ends_last_undo(candidate):
            return cache.build_view(record, candidate)
    return cache.build_view(record)


def _has_undo_after_closing(decision: Decision) -> bool:
    return decision.committed_epoch != decision.live_epoch


def _ends_undo(epoch: int, record: CommittedDecision) -> bool:
    decision = record.decision
    reports_undo_done = decision.outcome is Outcome.OK
    is_accepted = decision.verdict in (Verdict.COMMIT, Verdict.SETTLE)  # SETTLE if the call had closed before
    return reports_undo_done and is_accepted and decision.live_epoch == epoch
