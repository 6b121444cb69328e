"""Reads the stories of the calls that need an operator from a snapshot, without the decisions about other calls."""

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
    """The calls of a partition that need an operator before the offset `read_from`.

    `unread`: call_id -> the time of a decision, for the calls whose stories need a search of the log.
    """

    stories: list[Story]
    unread: dict[str, int]
    read_from: int


def read_listed_stories(archive: ClusterArchive, number: int) -> ListedStories | None:
    """None if the partition has no snapshot that lists all its unfinished calls. Raises ClusterError."""
    with closing(archive.open_point_lookup()) as points:
        found = points.newest_snapshot(number)
        if found is None or found.snapshot.read_from_seq < found.snapshot.seq:
            return None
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
        omitted = {entry.incarnation: entry.omitted for entry in found.snapshot.entries}
        for story in stories_in(with_events(archive, number, decisions)):
            story.undo_failures += omitted[story.incarnation or 0]
            whole = _with_success(archive, points, story) if is_undo(story.call_id) else story
            if whole is not None:
                listed.stories.append(whole)
                del listed.unread[story.call_id]
        return listed


def _escalated(decisions: list[CommittedDecision]) -> list[list[CommittedDecision]]:
    """The decisions of each call that needs an operator."""
    by_call = defaultdict(list)
    for committed in decisions:
        by_call[committed.decision.call_id].append(committed)
    return [
        of_call
        for call_id, of_call in by_call.items()
        if CallView.of(call_id, (committed.decision for committed in of_call)).state is State.NEEDS_A_PERSON
    ]


def _from_opening(points: PointLookup, of_call: list[CommittedDecision]) -> list[Decision]:
    """These decisions about a call, behind the earlier ones."""
    earlier = [] if of_call[0].decision.call_seq == 1 else points.before(of_call[0], lambda _: False)
    return [committed.decision for committed in earlier + of_call]


def _with_success(archive: ClusterArchive, points: PointLookup, undo: Story) -> Story | None:
    """The story of an undo call, joined to the success that its label names. None if that cannot be found so."""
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
