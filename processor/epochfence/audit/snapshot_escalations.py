"""Find a partition's escalated calls (those left to an operator) without scanning its whole log.

A refund that failed last month may lie millions of records back. But the processor periodically attaches a *snapshot*
to a decision. It lists the sequence numbers (`seq`) of the decisions about unfinished calls, to be fetched directly.
"""

from collections import defaultdict
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

from epochfence.audit.live_sources import ClusterSource
from epochfence.audit.summaries import build_summaries, fetch_input_events
from epochfence.conventions.relations import parse_success_seq
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.kafka.point_lookup import PointLookup
from epochfence.log.snapshots import LocatedSnapshot, fetch_snapshot_work
from epochfence.protocol.decisions import Decision
from epochfence.stories import State
from epochfence.stories.call_view import CallView
from epochfence.stories.story import Story
from epochfence.wire.call_names import is_undo
from epochfence.wire.routing import partition_for_key


class SnapshotEscalations(NamedTuple):
    """The escalated calls as of the decisions before `next_offset`.

    `calls_to_reload` has the id and a timestamp of each that could not be summarized. The caller must scan for those.
    """

    summaries: list[Story]
    calls_to_reload: dict[str, int]
    next_offset: int
    decisions: list[Decision]
    """Those about all unfinished calls, escalated or not."""


def read_snapshot_escalations(log: ClusterSource, partition: int) -> SnapshotEscalations | None:
    """Summarize the escalated calls in the newest snapshot. None if it is missing or partial. Raises ClusterError."""
    with closing(log.open_point_lookup()) as point_lookup:
        latest = point_lookup.fetch_newest_snapshot(partition)
        # If some calls did not fit into the snapshot, it covers only the decisions before `read_from_seq`.
        if latest is None or latest.snapshot.read_from_seq < latest.snapshot.seq:
            return None
        # Also fetch the decision that carries the snapshot, because the caller resumes after it.
        extended = latest._replace(snapshot=latest.snapshot._replace(read_from_seq=latest.snapshot.seq + 1))
        unfinished = fetch_snapshot_work(extended, partial(point_lookup.fetch_decisions, partition))
        if unfinished is None:
            return None
        escalated = _group_escalated_calls(unfinished.decisions)
        summary_by_id = _summarize_calls(log, point_lookup, partition, latest, escalated)
    first_decisions = [call_decisions[0].decision for call_decisions in escalated]
    calls_to_reload = {
        first.call_id: first.input.timestamp_ms for first in first_decisions if first.call_id not in summary_by_id
    }
    decisions = [committed.decision for committed in unfinished.decisions]
    return SnapshotEscalations(list(summary_by_id.values()), calls_to_reload, latest.offset + 1, decisions)


def _summarize_calls(
    log: ClusterSource,
    point_lookup: PointLookup,
    partition: int,
    located: LocatedSnapshot,
    calls: list[list[CommittedDecision]],
) -> dict[str, Story]:
    """Return a summary by call_id, leaving out the calls whose history cannot be fetched."""
    decisions: list[Decision] = []
    for call_decisions in calls:
        with suppress(EpochfenceError):
            decisions += _fetch_full_history(point_lookup, call_decisions)
    # A snapshot only counts a long series of failed undos. It names the call by `incarnation`, its opening offset,
    # or by 0 if it never opened.
    omitted_failures = {entry.incarnation: entry.omitted for entry in located.snapshot.entries}
    summary_by_id = {}
    for summary in build_summaries(fetch_input_events(log, partition, decisions)):
        summary.undo_failures += omitted_failures[summary.incarnation or 0]
        merged = _merge_with_undo_target(log, point_lookup, summary) if is_undo(summary.call_id) else summary
        if merged is not None:
            summary_by_id[summary.call_id] = merged
    return summary_by_id


def _group_escalated_calls(decisions: list[CommittedDecision]) -> list[list[CommittedDecision]]:
    by_call = defaultdict(list)
    for committed in decisions:
        by_call[committed.decision.call_id].append(committed)
    return [
        call_decisions
        for call_id, call_decisions in by_call.items()
        if CallView.of(call_id, (committed.decision for committed in call_decisions)).state is State.NEEDS_A_PERSON
    ]


def _fetch_full_history(point_lookup: PointLookup, call_decisions: list[CommittedDecision]) -> list[Decision]:
    first = call_decisions[0]
    is_opening = first.decision.call_seq == 1
    earlier = [] if is_opening else point_lookup.fetch_earlier_decisions(first, stop_at=lambda _: False)
    return [committed.decision for committed in earlier + call_decisions]


def _merge_with_undo_target(log: ClusterSource, point_lookup: PointLookup, undo: Story) -> Story | None:
    """A success is rolled back by a separate undo call. Merge the two. Return None if the success is not found."""
    seq = parse_success_seq(undo.labels)
    if not seq or undo.undoes is None:
        return None
    partition = partition_for_key(undo.undoes.encode(), log.facts.partition_count)
    with suppress(EpochfenceError):
        committed = point_lookup.fetch_decision(partition, seq)
        if committed.decision.call_id == undo.undoes and committed.decision.incarnation is not None:
            decisions = _fetch_full_history(point_lookup, [committed])
            target = build_summaries(fetch_input_events(log, partition, decisions))[-1]
            return target.with_undo(undo) if target.is_success else None
    return None
