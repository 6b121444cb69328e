"""Loads a partition's escalated calls from its latest snapshot, which avoids a full scan when tracking starts.

A snapshot is an index, attached to a decision, that lists the seqs of the decisions about each unfinished call. These
are fetched by random access and turned into summaries (`Story`). If the escalated call is an *undo call*, its summary
is merged with that of the successful call that it rolls back.
"""

from collections import defaultdict
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

from epochfence.audit.archive import ClusterSource
from epochfence.audit.summaries import build_summaries, fetch_input_events
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.kafka.point_lookup import PointLookup
from epochfence.log.snapshots import LocatedSnapshot, fetch_snapshot_work
from epochfence.protocol.conventions.relations import is_undo, parse_success_seq
from epochfence.protocol.decisions import Decision
from epochfence.stories import State, Story
from epochfence.stories.call_view import CallView
from epochfence.wire.routing import partition_for_key


class SnapshotEscalations(NamedTuple):
    """The calls that need an operator, as of the decisions before `next_offset`.

    `calls_to_reload` maps call_id to a decision's timestamp, for calls that the caller must find by scanning the log.
    """

    summaries: list[Story]
    calls_to_reload: dict[str, int]
    next_offset: int


def read_snapshot_escalations(log: ClusterSource, partition: int) -> SnapshotEscalations | None:
    """Return None if no snapshot lists all of the partition's unfinished calls. Raises ClusterError."""
    with closing(log.open_point_lookup()) as point_lookup:
        latest = point_lookup.fetch_newest_snapshot(partition)
        if latest is None or latest.snapshot.read_from_seq < latest.snapshot.seq:  # some calls did not fit
            return None
        # Only seqs below `read_from_seq` are fetched. Include the snapshot's own, because the caller resumes after it.
        inclusive = LocatedSnapshot(latest.snapshot._replace(read_from_seq=latest.snapshot.seq + 1), latest.offset)
        open_work = fetch_snapshot_work(inclusive, partial(point_lookup.fetch_decisions, partition))
        if open_work is None:
            return None
        result = SnapshotEscalations([], {}, latest.offset + 1)
        decisions: list[Decision] = []
        for call_decisions in _group_escalated_calls(open_work.decisions):
            result.calls_to_reload[call_decisions[0].decision.call_id] = call_decisions[0].decision.input.timestamp_ms
            with suppress(EpochfenceError):
                decisions += _fetch_full_history(point_lookup, call_decisions)
        # Snapshots only count long series of failed undo attempts, instead of listing each one.
        omitted_failures = {entry.incarnation: entry.omitted for entry in latest.snapshot.entries}
        for summary in build_summaries(fetch_input_events(log, partition, decisions)):
            summary.undo_failures += omitted_failures[summary.incarnation or 0]
            merged = _merge_with_undo_target(log, point_lookup, summary) if is_undo(summary.call_id) else summary
            if merged is not None:
                result.summaries.append(merged)
                del result.calls_to_reload[summary.call_id]
        return result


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
    """Merge an undo call with the successful call that its label points to. Returns None if that is not found."""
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
