"""The calls that are escalated now. A snapshot or the epoch table gives them, and new decisions keep them current."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace

from epochfence.audit.archive import Archive, ClusterArchive, read_decisions_in
from epochfence.audit.snapshot_stories import read_listed_stories
from epochfence.audit.stories import CLOCKS_DIFFER_MS, read_stories
from epochfence.audit.time_ranges import offset_at
from epochfence.errors import EpochfenceError, LogError
from epochfence.log.interface import Bounds, LiveHistory, LogRecord, SearchableHistory
from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import State, Story, state_after, state_of_record
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, is_ledger_row
from epochfence.wire.errors import DecodeError

_TABLE_BEHIND_MS = 10_000
"""A transaction writes the table later than its first decision, but by less than this."""
_SAMPLES = 20


class NewDecisions:
    """Reads the decisions that were committed since the last reading. `positions`: the first offset of each
    partition."""

    def __init__(self, archive: Archive, positions: Mapping[int, int]) -> None:
        self._archive = archive
        self.positions = dict(positions)

    def read(self) -> Iterator[Decision]:
        """The new decisions, each partition in order. Raises as `read_decisions`, and continues there next time."""
        topic = self._archive.facts.decisions_topic
        for number, position in self.positions.items():
            history = self._archive.partition(number)
            end = history.stable_end(topic) if isinstance(history, LiveHistory) else history.bounds(topic)[1]
            if position < end:
                for decided in read_decisions_in(self._archive, number, Bounds(position, end)):
                    yield decided.decision
                    self.positions[number] = decided.offset + 1
                self.positions[number] = end


class CallsNeedingAPerson:
    """The calls that need an operator, as `refresh` last saw them. For the thread of its archive.

    Raises ClusterError if the cluster does not answer, and LogError if a record cannot be read.
    """

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._stories: dict[str, Story] = {}
        """The stories by the id of the call that an operator resolves."""
        self._changed: dict[str, int] = {}
        """call_id -> a time at which the call has a decision."""
        self._new = NewDecisions(archive, {number: self._begin(number) for number in archive.partitions})

    @property
    def stories(self) -> list[Story]:
        """The call that has waited longest comes first."""
        return sorted(self._stories.values(), key=lambda story: story.changed_at_ms)

    def _begin(self, number: int) -> int:
        """Note the calls of a partition. Returns the offset from which on the decisions must be read."""
        listed = read_listed_stories(self._archive, number) if isinstance(self._archive, ClusterArchive) else None
        if listed is None:
            return self._read_table(number)
        self._stories |= {story.undo_call_id or story.call_id: story for story in listed.stories}
        self._changed |= listed.unread
        return listed.read_from

    def _read_table(self, number: int) -> int:
        """Note the table's calls. Returns the offset from which decisions may be newer than the table."""
        archive = self._archive
        written_ms = 0
        for record, call in unfinished_calls(archive, number):
            if record.key == CHECKPOINT_KEY:
                written_ms = 0
                if record.value is not None:
                    written_ms = record.timestamp_ms
            elif call is not None and state_of_record(call) is State.NEEDS_A_PERSON:
                self._changed[call.call_id] = call.opened_at_ms
            else:
                self._changed.pop((record.key or b"").decode(errors="replace"), None)
        history = archive.partition(number)
        topic = archive.facts.decisions_topic
        return max(history.bounds(topic).earliest, offset_at(history, topic, max(0, written_ms - _TABLE_BEHIND_MS)))

    def refresh(self, on_ok: Callable[[str], None] = lambda call_id: None) -> None:
        """Read the new decisions. `on_ok` gets the id of each call whose compensation was answered with OK."""
        for decision in self._new.read():
            if decision.outcome is Outcome.OK:
                on_ok(decision.call_id)
            if not self._continue_story(decision) and state_after(decision) is State.NEEDS_A_PERSON:
                self._changed.setdefault(decision.call_id, decision.input.timestamp_ms)
        if not self._changed:
            return
        for story in self.read_stories(self._changed, min(self._changed.values())):
            self._stories.pop(story.undo_call_id or story.call_id, None)
            if story.state is State.NEEDS_A_PERSON:
                self._stories[story.undo_call_id or story.call_id] = story
        self._changed.clear()

    def read_stories(self, call_ids: Collection[str], since_ms: int) -> list[Story]:
        """The present stories of calls that had a decision at `since_ms` or later. They need not be waiting."""
        return read_stories(self._archive, call_ids, max(0, since_ms - CLOCKS_DIFFER_MS))

    def _continue_story(self, decision: Decision) -> bool:
        """Add a decision to the story of a waiting call. Returns whether there is such a call, and it still waits.

        A fence tries an undo for days, and each try must not cause a reading of these days.
        """
        story = self._stories.get(decision.call_id)
        if story is None:
            return False
        if story.undo_call_id is not None:  # it is made of two calls, so it is only read again after a change
            still_waits = state_after(decision) in (None, State.NEEDS_A_PERSON)
            newest = Story.of(decision.call_id, [decision])
            if newest.undo_failed_at_ms is not None:
                story = self._stories[decision.call_id] = replace(story, undo_failed_at_ms=newest.undo_failed_at_ms)
            if newest.undo_error:  # its group must be the one in which `resolve --cause` finds it
                updated = replace(story, undo_error=newest.undo_error, undo_failure=newest.undo_failure)
                self._stories[decision.call_id] = updated
        elif decision.seq <= story.seq:
            return True  # the story was read further than the new decisions
        elif still_waits := story.is_about(decision):
            story = self._stories[decision.call_id] = replace(story)  # another thread may be showing it
            story.take(decision)
            still_waits = story.state is State.NEEDS_A_PERSON
        if not still_waits:
            del self._stories[decision.call_id]
        return still_waits


def unfinished_calls(archive: Archive, number: int) -> Iterator[tuple[LogRecord, CallRecord | None]]:
    """The records of a partition's table, each with its call if it has one. Closed calls without a late effect may be
    left out. A later record replaces an earlier one with its key. Raises LogError if a record cannot be read."""
    history = archive.partition(number)
    topic = archive.facts.table_topic
    decoder = OutputDecoder(archive.lookup)
    if not archive.partitions[number].has_table:
        return
    if isinstance(history, SearchableHistory):
        records = history.unfinished()
    else:
        records = history.read(topic, *history.bounds(topic))
    for record in (record for record in records if not is_ledger_row(record.key or b"")):
        try:
            yield record, None if record.value is None or record.key == CHECKPOINT_KEY else decoder.record(record.value)
        except DecodeError as error:
            raise LogError(
                f"{topic}[{number}]@{record.offset} cannot be read ({error}): `epochfence repair` builds it again"
            ) from error


def tools_without_undo(archive: Archive, calls: Iterable[tuple[str | None, str, int]]) -> set[str]:
    """The tools that have no undo, judged by the newest of these calls of each: (tool, call_id, a time in its life).

    The set is empty if the log cannot be read.
    """
    newest = {tool: (call_id, at_ms) for tool, call_id, at_ms in sorted(calls, key=lambda call: call[2])}
    samples = dict(list(newest.values())[:_SAMPLES])
    with suppress(EpochfenceError):
        since_ms = max(0, min(samples.values(), default=0) - CLOCKS_DIFFER_MS)
        return {story.tool for story in read_stories(archive, samples, since_ms) if not story.has_undo}
    return set()
