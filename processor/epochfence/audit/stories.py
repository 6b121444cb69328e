"""Builds summaries (`Story`) of selected calls from the log, even after the processor has expired them.

Only the decisions about these calls are held in memory. Calls and summaries do not map one to one:

- A call_id can be reused after it expires. Each use is an *incarnation*, identified by the offset of the ToolCall that
  opened it, and has its own summary.
- A successful call is rolled back by a separate *undo call*. The two are merged into one summary.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from math import inf
from urllib.parse import quote

from epochfence.audit.archive import Archive, believed, read_records_at, read_sealed
from epochfence.audit.time_ranges import TimeRange, bounds_in
from epochfence.errors import AccessError
from epochfence.log.interface import SearchableHistory
from epochfence.protocol.conventions.relations import conversation_of, is_undo, order_of, undo_id
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.vocabulary import EventType, Outcome, Verdict
from epochfence.replay.sealed_runs import logged_decision
from epochfence.stories import State, Story
from epochfence.wire.codec import OutputDecoder, event_decoders
from epochfence.wire.routing import key_of, partition_of

CLOCKS_DIFFER_MS = 600_000
"""Allowed skew between brokers, which can give a decision an earlier timestamp than its event."""
_MOST_QUOTINGS = 4


def read_stories(
    archive: Archive, call_ids: Collection[str], since_ms: int | None = None, last_seqs: Mapping[int, int] | None = None
) -> list[Story]:
    """Read the summaries of these calls, ordered by start time. A call's id or its undo call's id both select it.

    `since_ms` selects only calls with a decision since then, but their full history is still read. `last_seqs` cuts the
    history off at the given seq of each partition. Raises ClusterError if the cluster is unreachable, and LogError if a
    decision is corrupt.
    """
    undo_ids = (undo_id(call_id) for call_id in call_ids if not is_undo(call_id))
    stories = _read(archive, {*call_ids, *undo_ids}, since_ms, last_seqs)
    read = {(story.call_id, story.incarnation) for story in stories}
    lacking = {story.undoes for story in with_undos(stories) if story.undoes is not None}
    older = [story for story in _read(archive, lacking, None) if (story.call_id, story.incarnation) not in read]
    joined = with_undos([*stories, *older])
    asked = [story for story in joined if story.undo_call_id or (story.call_id, story.incarnation) in read]
    return _with_outer_states(archive, asked)


def _with_outer_states(archive: Archive, stories: list[Story]) -> list[Story]:
    """Set `outer_state` on each successful nested call that has an ancestor being undone or escalated.

    Each iteration climbs one level. `pending` pairs a summary with the id of its next ancestor (`outer`).
    """
    inner = [(story, story.outer) for story in stories if story.is_success and story.outer is not None]
    known: list[Story] = []
    asked: set[str] = set()
    for _ in range(_MOST_QUOTINGS):
        if not inner:
            break
        since_ms = max(0, min(story.began_ms for story, _ in inner) - CLOCKS_DIFFER_MS)
        new = {call_id for _, outer in inner for call_id in (outer, undo_id(outer))} - asked
        asked |= new
        known += _read(archive, new, since_ms)
        by_id: dict[str, list[Story]] = {}
        for story in with_undos(known):
            by_id.setdefault(story.call_id, []).append(story)
        further = []
        for story, outer_id in inner:
            outer = _holder_at(story.began_ms, by_id.get(outer_id, ()))
            if outer is None:
                continue
            if outer.state in (State.BEING_UNDONE, State.NEEDS_A_PERSON):
                story.outer_state = outer.state
            elif outer.is_success and outer.outer is not None:
                further.append((story, outer.outer))
        inner = further
    return stories


def with_undos(stories: Iterable[Story]) -> list[Story]:
    """Merge each undo call into the successful call that it rolls back, and sort by start time."""
    by_undo_id: dict[str, list[Story]] = {}
    lone_undos = []
    for story in sorted(stories, key=lambda story: (is_undo(story.call_id), story.began_ms)):
        if not is_undo(story.call_id):
            by_undo_id.setdefault(undo_id(story.call_id), []).append(story)
            continue
        calls = by_undo_id.get(story.call_id, [])
        target = _target_of(story, calls)
        if target is not None and target.is_success:
            calls[calls.index(target)] = target.with_undo(story)
        else:
            lone_undos.append(story)
    joined = chain(*by_undo_id.values(), lone_undos)
    return sorted(joined, key=lambda story: (story.began_ms, story.outer is not None))


def _target_of(undo: Story, calls: Sequence[Story]) -> Story | None:
    """Pick the incarnation that an undo call rolls back: by its labels if available, otherwise by time."""
    order = order_of(undo.labels)
    if order is None:
        return _holder_at(undo.began_ms, calls)
    return next((call for call in calls if call.incarnation == order.incarnation), None)


def _holder_at(at_ms: int, oldest_first: Sequence[Story]) -> Story | None:
    """Return the incarnation that was current at `timestamp_ms`, allowing for clock skew."""
    begun = [call for call in oldest_first if call.began_ms <= at_ms]
    if begun:
        return begun[-1]
    return next((call for call in oldest_first if call.began_ms <= at_ms + CLOCKS_DIFFER_MS), None)


def stories_in(decided: Iterable[tuple[Decision, Event | None]]) -> list[Story]:
    """Build one summary per incarnation from a partition's decisions."""
    stories: list[Story] = []
    newest: dict[str, Story] = {}
    for decision, event in decided:
        if decision.status is None:
            continue
        story = newest.get(decision.call_id)
        if story is None or not story.is_continued_by(decision):
            story = newest[decision.call_id] = Story(decision.call_id)
            stories.append(story)
        story.take(decision, event)
    return stories


def _read(
    archive: Archive, call_ids: Collection[str], since_ms: int | None, last_seqs: Mapping[int, int] | None = None
) -> list[Story]:
    """Read the summaries of exactly these call ids.

    If a call opened before `since_ms`, its partition is reread from that point to get the full history.
    """
    keys: dict[int, set[bytes]] = {}
    for key in map(str.encode, call_ids):
        keys.setdefault(partition_of(key, archive.facts.partition_count), set()).add(key)
    stories: list[Story] = []
    for number in keys.keys() & archive.partitions.keys():
        decisions = list(decisions_with_keys(archive, number, keys[number], since_ms))
        begun = {decision.incarnation for decision in decisions if decision.call_seq == 1}
        earlier = {decided.incarnation for decided in decisions if decided.incarnation is not None} - begun
        if earlier and since_ms is not None:
            known = {(decision.call_id, decision.incarnation) for decision in decisions}
            again = decisions_with_keys(archive, number, keys[number], _opened_ms(archive, number, min(earlier)))
            decisions = [decision for decision in again if (decision.call_id, decision.incarnation) in known]
        if last_seqs is not None:
            decisions = [decision for decision in decisions if decision.seq <= last_seqs[number]]
        stories += stories_in(with_events(archive, number, decisions))
    return [story for story in stories if story.has_state]


def decisions_with_keys(archive: Archive, number: int, keys: set[bytes], since_ms: int | None) -> Iterator[Decision]:
    history = archive.partition(number)
    topic = archive.facts.decisions_topic
    bounds = bounds_in(history, topic, TimeRange(since_ms))
    decoder = OutputDecoder(archive.lookup)
    if isinstance(history, SearchableHistory):
        records = history.with_keys(topic, *bounds, keys)
    else:
        records = iter(read_sealed(archive, number, bounds))
    for record in records:
        if record.key in keys:
            yield believed(logged_decision(record, decoder), topic, number)


def _opened_ms(archive: Archive, number: int, incarnation: int) -> int | None:
    """Return a timestamp safely before the call opened, or None if its ToolCall is unreadable."""
    topic = archive.facts.input_topics[0]
    with suppress(AccessError):
        for record in read_records_at(archive.partition(number), topic, [incarnation]):
            return max(0, record.timestamp_ms - CLOCKS_DIFFER_MS)
    return None


def with_events(archive: Archive, number: int, decisions: list[Decision]) -> Iterator[tuple[Decision, Event | None]]:
    """Pair each decision with its input event, or with None if that is not needed, deleted or denied by ACLs."""
    events: dict[tuple[str, int], Event | None] = {}
    wanted = [decision.input for decision in decisions if _event_says_more(decision)]
    for topic, decode in zip(archive.facts.input_topics, event_decoders(archive.lookup), strict=True):
        offsets = [at.offset for at in wanted if at.topic == topic]
        with suppress(AccessError):
            for record in read_records_at(archive.partition(number), topic, offsets):
                events[topic, record.offset] = decode(record.key, record.value)
    for decision in decisions:
        yield decision, events.get((decision.input.topic, decision.input.offset))


def _event_says_more(decision: Decision) -> bool:
    """Whether the event has data that the decision omits: labels, a late result, or a failed undo's payload."""
    if decision.event is EventType.RESULT:
        return decision.verdict is not Verdict.COMMIT
    return decision.verdict is Verdict.OPEN or decision.outcome is Outcome.FAILED


def read_conversation(archive: Archive, conversation: str, within: TimeRange) -> list[Story]:
    """Read the summaries of a conversation's calls that opened in the range. Raises like `read_summaries`.

    A ToolCall names its conversation either in a label or as part of its call id.
    """
    key_of(conversation)  # raises UsageError if it is not UTF-8
    # Filter on raw bytes before decoding. A nested call's id embeds its parent's id, URL-quoted once per level.
    forms = [conversation]
    for _ in range(_MOST_QUOTINGS):
        forms.append(quote(forms[-1], safe=":@+=,-._"))
    parts = {form.encode() for form in forms}
    topic = archive.facts.input_topics[0]
    decode = event_decoders(archive.lookup)[0]
    opened_ms = dict[str, int]()
    offsets = dict[str, list[int]]()
    for number in archive.partitions:
        history = archive.partition(number)
        bounds = bounds_in(history, topic, within)
        if isinstance(history, SearchableHistory):
            records = history.containing(topic, *bounds, parts)
        else:
            records = history.read(topic, *bounds)
        for record in records:
            if any(part in (record.value or b"") for part in parts):
                call = decode(record.key, record.value)
                if isinstance(call, ToolCall) and conversation_of(call.call_id, call.labels) == conversation:
                    opened_ms.setdefault(call.call_id, record.timestamp_ms)
                    offsets.setdefault(call.call_id, []).append(record.offset)
    if not opened_ms:
        return []
    stories = read_stories(archive, opened_ms, max(0, min(opened_ms.values()) - CLOCKS_DIFFER_MS))
    return _requested_at(offsets, stories)


def _requested_at(offsets: dict[str, list[int]], stories: list[Story]) -> list[Story]:
    """Keep only the incarnations that were current at one of the given ToolCall offsets of their call_id."""
    next_opening: dict[str, int] = {}
    requested = []
    for story in reversed(stories):
        if story.incarnation is None or story.call_id not in offsets:
            requested.append(story)
            continue
        end = next_opening.get(story.call_id, inf)
        if any(story.incarnation <= offset < end for offset in offsets[story.call_id]):
            requested.append(story)
        next_opening[story.call_id] = story.incarnation
    return requested[::-1]
