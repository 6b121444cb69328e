"""Tracks the calls that currently need an operator, for `watch`, `resolve` and the console.

The initial set comes from the latest snapshot of unfinished calls or, failing that, from the epoch table (the compacted
topic with each call's state). Tailing the decisions then keeps it current.

A `Story` is the summary of one call. A successful call is rolled back by a separate *undo call*. The two share one
summary, which is keyed here by the undo call's id, because that is the call that an operator resolves.
"""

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
"""Upper bound on the time between a transaction's first decision and its write to the epoch table."""
_SAMPLES = 20


class NewDecisions:
    """Tails the decisions topic. `positions` maps each partition to the next offset to read."""

    def __init__(self, archive: Archive, positions: Mapping[int, int]) -> None:
        self._archive = archive
        self.positions = dict(positions)

    def read(self) -> Iterator[Decision]:
        """Yield the decisions committed since the last read. After an error, the next read resumes there."""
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
    """The calls that need an operator, as of the last `refresh`. Use it only on the thread that opened `log`.

    Raises ClusterError if the cluster is unreachable, and LogError if a record is corrupt.
    """

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._stories: dict[str, Story] = {}
        self._changed: dict[str, int] = {}
        """call_id -> the timestamp of one of its decisions, which limits how far back the log is searched."""
        self._new = NewDecisions(archive, {number: self._begin(number) for number in archive.partitions})

    @property
    def stories(self) -> list[Story]:
        """The escalated calls, longest-waiting first."""
        return sorted(self._stories.values(), key=lambda story: story.changed_at_ms)

    def _begin(self, number: int) -> int:
        """Load a partition's escalated calls, and return the offset at which to start tailing."""
        listed = read_listed_stories(self._archive, number) if isinstance(self._archive, ClusterArchive) else None
        if listed is None:
            return self._read_table(number)
        self._stories |= {story.undo_call_id or story.call_id: story for story in listed.stories}
        self._changed |= listed.unread
        return listed.read_from

    def _read_table(self, number: int) -> int:
        """Queue the table's escalated calls for loading. Returns the first decision offset that it may not reflect."""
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
        """Apply the new decisions. `on_ok` receives the id of each call whose compensation reported OK."""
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
        """Read current summaries of these calls, escalated or not, if they have a decision since `since_ms`."""
        return read_stories(self._archive, call_ids, max(0, since_ms - CLOCKS_DIFFER_MS))

    def _continue_story(self, decision: Decision) -> bool:
        """Apply a decision to a cached summary. Returns whether the call is cached and still escalated.

        A failing undo is retried for days, so rereading the call's history on every attempt would be too slow.
        """
        story = self._stories.get(decision.call_id)
        if story is None:
            return False
        # A summary merged from two calls cannot apply decisions, so only its failure details are updated.
        if story.undo_call_id is not None:
            still_waits = state_after(decision) in (None, State.NEEDS_A_PERSON)
            newest = Story.of(decision.call_id, [decision])
            if newest.undo_failed_at_ms is not None:
                story = self._stories[decision.call_id] = replace(story, undo_failed_at_ms=newest.undo_failed_at_ms)
            # Calls are grouped by their latest error, which must match what `resolve --cause` sees.
            if newest.undo_error:
                updated = replace(story, undo_error=newest.undo_error, undo_failure=newest.undo_failure)
                self._stories[decision.call_id] = updated
        elif decision.seq <= story.seq:
            # The summary already includes this decision.
            return True
        elif still_waits := story.is_about(decision):
            # Copy before mutating: another thread may be rendering it.
            story = self._stories[decision.call_id] = replace(story)
            story.take(decision)
            still_waits = story.state is State.NEEDS_A_PERSON
        if not still_waits:
            del self._stories[decision.call_id]
        return still_waits


def unfinished_calls(archive: Archive, number: int) -> Iterator[tuple[LogRecord, CallRecord | None]]:
    """Yield a partition's epoch table as (record, decoded call). The call is None for tombstones and checkpoints.

    Later records supersede earlier ones with the same key. Closed calls without a late effect may be omitted. Raises
    LogError if a record is corrupt.
    """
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
    """Return the tools whose newest call in `calls` has no undo, or an empty set if the log is unreadable.

    Each call is given as (tool, call_id, any timestamp within its lifetime).
    """
    newest = {tool: (call_id, at_ms) for tool, call_id, at_ms in sorted(calls, key=lambda call: call[2])}
    samples = dict(list(newest.values())[:_SAMPLES])
    with suppress(EpochfenceError):
        since_ms = max(0, min(samples.values(), default=0) - CLOCKS_DIFFER_MS)
        return {story.tool for story in read_stories(archive, samples, since_ms) if not story.has_undo}
    return set()
