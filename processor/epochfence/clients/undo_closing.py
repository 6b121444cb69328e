"""Find the *closing* of a finished call's last undo: the decision that says whether the effect was undone or kept.

The caller has some later decision about the call. Its `commit_seq` is the position at which the call first finished.
A tool's late result starts another undo after that, so the closing is in one of two places:

    timeout, undo, closing                                at `commit_seq`
    timeout, undo, closing, late result, undo, closing    somewhere after `commit_seq`

Each attempt at the tool or its undo has a number, its *epoch*. `live_epoch` is the newest, and `committed_epoch` is the
one in which the call first finished.
"""

from functools import partial

from epochfence.clients.connections.interface import Connection
from epochfence.clients.decision_cache import DecisionCache
from epochfence.errors import ClusterError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import CommittedBy, Outcome, Verdict
from epochfence.stories.call_view import CallView

_MAX_SCANNED_DECISIONS = 10_000


def has_closed_undo(decision: Decision) -> bool:
    if decision.unsettled:  # the undo of a late result is still pending
        return False
    was_aborted = decision.committed_by is not CommittedBy.RESULT
    return was_aborted or _has_later_undo(decision)


async def fetch_view_with_closing(connection: Connection, cache: DecisionCache, record: CommittedDecision) -> CallView:
    """Summarize the call up to `record`, including the closing. Raises ClusterError, LogError or TimeoutError."""
    decision = record.decision
    view = cache.build_view(record)
    if view.closed_by is not None:  # the closing was cached
        return view
    assert decision.commit_seq is not None, "a committed call has a commit_seq"
    if _has_later_undo(decision):
        return await _search_after(connection, cache, record, decision.commit_seq)
    closing = await connection.decision(record.partition, decision.commit_seq)
    return cache.build_view(record, closing)


async def _search_after(
    connection: Connection, cache: DecisionCache, record: CommittedDecision, commit_seq: int
) -> CallView:
    decision = record.decision
    is_closing = partial(_closes_epoch, decision.live_epoch)
    earlier = await cache.fetch_history(stop_at=is_closing)
    view = cache.build_view(record)
    is_history_complete = len(earlier) >= decision.call_seq - 1  # `call_seq` counts this call's decisions
    if view.closed_by is not None or is_history_complete:
        return view
    # The connection could not supply the call's history, so read the partition's decisions one by one.
    for seq in range(commit_seq + 1, decision.seq):
        if seq > commit_seq + _MAX_SCANNED_DECISIONS:
            raise ClusterError("the decision that says whether the effect was undone or kept was not found")
        candidate = await connection.decision(record.partition, seq)
        if candidate.decision.call_id == decision.call_id and is_closing(candidate):
            return cache.build_view(record, candidate)
    return cache.build_view(record)


def _has_later_undo(decision: Decision) -> bool:
    return decision.committed_epoch != decision.live_epoch


def _closes_epoch(epoch: int, record: CommittedDecision) -> bool:
    decision = record.decision
    is_accepted_ok = decision.outcome is Outcome.OK and decision.verdict in (Verdict.COMMIT, Verdict.SETTLE)
    return is_accepted_ok and decision.live_epoch == epoch
