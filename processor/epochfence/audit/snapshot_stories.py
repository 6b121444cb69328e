"""Loads a partition's escalated calls from its latest snapshot, which avoids a full scan when tracking starts.

A snapshot is an index, attached to a decision, that lists the seqs of the decisions about each unfinished call. These
are fetched by random access and turned into summaries (`Story`). If the escalated call is an *undo call*, its summary
is merged with that of the successful call that it rolls back.
"""

from collections import defaultdict
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

from epochfence.audit.archive import ClusterArchive
from epochfence.audit.stories import stories_in, with_events
from epochfence.call_view import CallView
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.kafka.point_lookup import PointLookup
from epochfence.log.snapshots import FoundSnapshot, listed_work
from epochfence.protocol.conventions.relations import is_undo, success_seq_of
from epochfence.protocol.decisions import Decision
from epochfence.stories import State, Story
from epochfence.wire.routing import partition_of


class ListedStories(NamedTuple):
    """The calls that need an operator, as of the decisions before `next_offset`.

    `calls_to_reload` maps call_id to a decision's timestamp, for calls that the caller must find by scanning the log.
    """

    stories: list[Story]
    unread: dict[str, int]
    read_from: int


def read_listed_stories(archive: ClusterArchive, number: int) -> ListedStories | None:
    """Return None if no snapshot lists all of the partition's unfinished calls. Raises ClusterError."""
    with closing(archive.open_point_lookup()) as points:
        found = points.newest_snapshot(number)
        if found is None or found.snapshot.read_from_seq < found.snapshot.seq:
            return None
        # Also fetch the decision that carries the snapshot, because the caller resumes after it.
        with_carrier = FoundSnapshot(found.snapshot._replace(read_from_seq=found.snapshot.seq + 1), found.offset)
        work = listed_work(with_carrier, partial(points.decisions, number))
        if work is None:
            return None
        listed = ListedStories([], {}, found.offset + 1)
        decisions: list[Decision] = []
        for of_call in _escalated(work.decisions):
            listed.unread[of_call[0].decision.call_id] = of_call[0].decision.input.timestamp_ms
            with suppress(EpochfenceError):
                decisions += _from_opening(points, of_call)
        # Snapshots only count long series of failed undo attempts, instead of listing each one.
        omitted = {entry.incarnation: entry.omitted for entry in found.snapshot.entries}
        for story in stories_in(with_events(archive, number, decisions)):
            story.undo_failures += omitted[story.incarnation or 0]
            whole = _with_success(archive, points, story) if is_undo(story.call_id) else story
            if whole is not None:
                listed.stories.append(whole)
                del listed.unread[story.call_id]
        return listed


def _escalated(decisions: list[CommittedDecision]) -> list[list[CommittedDecision]]:
    by_call = defaultdict(list)
    for committed in decisions:
        by_call[committed.decision.call_id].append(committed)
    return [
        of_call
        for call_id, of_call in by_call.items()
        if CallView.of(call_id, (committed.decision for committed in of_call)).state is State.NEEDS_A_PERSON
    ]


def _from_opening(points: PointLookup, of_call: list[CommittedDecision]) -> list[Decision]:
    """Prepend the call's earlier decisions, back to the one that opened it."""
    earlier = [] if of_call[0].decision.call_seq == 1 else points.before(of_call[0], lambda _: False)
    return [committed.decision for committed in earlier + of_call]


def _with_success(archive: ClusterArchive, points: PointLookup, undo: Story) -> Story | None:
    """Merge an undo call with the successful call that its label points to. Returns None if that is not found."""
    seq = success_seq_of(undo.labels)
    if not seq or undo.undoes is None:
        return None
    number = partition_of(undo.undoes.encode(), archive.facts.partition_count)
    with suppress(EpochfenceError):
        answer = points.decision(number, seq)
        if answer.decision.call_id == undo.undoes and answer.decision.incarnation is not None:
            success = stories_in(with_events(archive, number, _from_opening(points, [answer])))[-1]
            return success.with_undo(undo) if success.is_success else None
    return None
