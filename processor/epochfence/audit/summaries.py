"""Answer "what happened to this call?" for the audit commands, from the log alone, even after the call has expired.

Say a booking succeeded on Monday and was rolled back on Tuesday. The log has two calls, the booking and a separate
*undo call*, each with several decisions. The operator wants one summary, "undone", which `read_summaries` builds:

1. `read_unmerged` reads the decisions of both calls, and `build_summaries` folds them into one summary each.
2. `merge_undos` merges the undo call's summary into the booking's.
3. `_load_outer_states` adds, for a call made inside another call, whether that outer call is being undone.

A call_id can be reused after it expires. Each use is an *incarnation* with its own summary. An incarnation is
identified by the offset of the ToolCall that opened it, so it can be compared with other offsets in `tool-calls`.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from math import inf
from urllib.parse import quote

from epochfence.audit.archive import LogSource, read_checkpointed_records, read_records_at, require_decision
from epochfence.audit.call_history import fetch_events
from epochfence.audit.decrypting import decrypt_pair
from epochfence.audit.time_ranges import TimeRange, fetch_offset_bounds
from epochfence.conventions.relations import get_conversation, parse_undo_order
from epochfence.errors import AccessError
from epochfence.log.interface import SearchableHistory
from epochfence.log.replay.sealed_runs import decode_logged_decision
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.vocabulary import EventType, Outcome, Verdict
from epochfence.stories import State
from epochfence.stories.story import Story
from epochfence.wire.call_names import is_undo, to_undo_id
from epochfence.wire.codec import OutputDecoder, build_event_decoders
from epochfence.wire.routing import key_of, partition_for_key

MAX_CLOCK_SKEW_MS = 600_000
"""Allowed skew between brokers, which can give a decision an earlier timestamp than its event."""
_MAX_NESTING_DEPTH = 4


def read_summaries(
    log: LogSource, call_ids: Collection[str], since_ms: int | None = None, last_seqs: Mapping[int, int] | None = None
) -> list[Story]:
    """Read the summaries of these calls, ordered by start time. A call's id or its undo call's id both select it.

    `since_ms` selects only calls with a decision since then, but their full history is still read. `last_seqs` cuts the
    history off at the given seq of each partition. Raises ClusterError if the cluster is unreachable, and LogError if a
    decision is corrupt, or a missing one hides later ones.
    """
    undo_ids = (to_undo_id(call_id) for call_id in call_ids if not is_undo(call_id))
    summaries = read_unmerged(log, {*call_ids, *undo_ids}, since_ms, last_seqs)
    return load_outer_states(partial(read_unmerged, log), _merge_with_undo_targets(log, summaries))


def refresh_rollback_status(log: LogSource, summaries: Iterable[Story]) -> Iterator[Story]:
    """Yield updated summaries for the successful calls that may have been rolled back since."""
    successes = {summary.call_id: summary for summary in summaries if summary.is_success}
    since_ms = max(0, min((summary.changed_at_ms for summary in successes.values()), default=0) - MAX_CLOCK_SKEW_MS)
    # A top-level call is only rolled back under its undo id. A nested call may also be rolled back with its outer
    # call, so reread the call itself. Either id yields the original call's summary.
    ids_to_read = [to_undo_id(call_id) if summary.outer is None else call_id for call_id, summary in successes.items()]
    for summary in read_summaries(log, ids_to_read, since_ms):
        if summary.call_id in successes and summary.incarnation == successes[summary.call_id].incarnation:
            yield summary


def without_bodies(summary: Story) -> Story:
    """Return a copy without the call's arguments and result."""
    # `uuid` is derived from the idempotency key, unless the bodies show that the tool received no UUID.
    # In that case clear the key too, so that removing the bodies does not make a UUID appear.
    key = summary.idempotency_key if summary.uuid else ""
    return replace(summary, arguments=None, answer=None, idempotency_key=key)


def _merge_with_undo_targets(log: LogSource, selected: list[Story]) -> list[Story]:
    """Like `merge_undos`, but first read the calls that are rolled back by a selected undo call and are missing.

    A search since Tuesday, for example, selects the undo call without its target, Monday's booking.
    """
    selected_keys = {(summary.call_id, summary.incarnation) for summary in selected}

    def is_selected(summary: Story) -> bool:
        return (summary.call_id, summary.incarnation) in selected_keys

    # A trial merge leaves exactly those undo calls unmatched whose target is missing.
    missing_ids = {summary.undoes for summary in merge_undos(selected) if summary.undoes is not None}
    candidates = read_unmerged(log, missing_ids, since_ms=None)
    merged = merge_undos(selected + [summary for summary in candidates if not is_selected(summary)])
    # The candidates include every incarnation of those ids. Only the real targets have gained an `undo_call_id`.
    return [summary for summary in merged if summary.undo_call_id or is_selected(summary)]


def load_outer_states(read_calls: Callable[[set[str], int], list[Story]], summaries: list[Story]) -> list[Story]:
    """Set `outer_state` on each successful call that has an ancestor being undone or waiting for an operator.

    Such a call's own decisions say only "done", which would hide that it may be about to be undone.
    Each iteration reads one level of ancestors for all summaries at once. `read_calls` is like `read_unmerged`.
    """
    pending = [(summary, summary.outer) for summary in summaries if summary.is_success and summary.outer is not None]
    ancestors: list[Story] = []
    fetched_ids: set[str] = set()
    for _ in range(_MAX_NESTING_DEPTH):
        if not pending:
            break
        since_ms = max(0, min(summary.began_ms for summary, _ in pending) - MAX_CLOCK_SKEW_MS)
        new_ids = {call_id for _, outer in pending for call_id in (outer, to_undo_id(outer))} - fetched_ids
        fetched_ids |= new_ids
        ancestors += read_calls(new_ids, since_ms)
        by_id: dict[str, list[Story]] = {}
        for summary in merge_undos(ancestors):
            by_id.setdefault(summary.call_id, []).append(summary)
        next_level = []
        for summary, outer_id in pending:
            outer = _find_incarnation_at(summary.began_ms, by_id.get(outer_id, ()))
            if outer is None:
                continue
            if outer.state in (State.BEING_UNDONE, State.NEEDS_A_PERSON):
                summary.outer_state = outer.state
            elif outer.is_success and outer.outer is not None:
                next_level.append((summary, outer.outer))
        pending = next_level
    return summaries


def merge_undos(summaries: Iterable[Story]) -> list[Story]:
    """Merge each undo call into the successful call that it rolls back, and sort by start time."""
    by_undo_id: dict[str, list[Story]] = {}
    unmatched_undos = []
    # Undo calls sort last, so that all possible targets are indexed before the first one is looked up.
    for summary in sorted(summaries, key=lambda summary: (is_undo(summary.call_id), summary.began_ms)):
        if not is_undo(summary.call_id):
            by_undo_id.setdefault(to_undo_id(summary.call_id), []).append(summary)
            continue
        calls = by_undo_id.get(summary.call_id, [])
        target = _find_undo_target(summary, calls)
        if target is not None and target.is_success:
            calls[calls.index(target)] = target.with_undo(summary)
        else:
            unmatched_undos.append(summary)
    merged = chain(*by_undo_id.values(), unmatched_undos)
    return sorted(merged, key=lambda summary: (summary.began_ms, summary.outer is not None))


def _find_undo_target(undo: Story, calls: Sequence[Story]) -> Story | None:
    """Pick the incarnation that an undo call rolls back. If its labels do not name one, go by its start time."""
    target_ref = parse_undo_order(undo.labels)
    if target_ref is None:
        return _find_incarnation_at(undo.began_ms, calls)
    return next((call for call in calls if call.incarnation == target_ref.incarnation), None)


def _find_incarnation_at(timestamp_ms: int, oldest_first: Sequence[Story]) -> Story | None:
    """Return the incarnation that was current at `timestamp_ms`, allowing for clock skew."""
    started = [call for call in oldest_first if call.began_ms <= timestamp_ms]
    if started:
        return started[-1]
    return next((call for call in oldest_first if call.began_ms <= timestamp_ms + MAX_CLOCK_SKEW_MS), None)


def build_summaries(decisions_and_events: Iterable[tuple[Decision, Event | None]]) -> list[Story]:
    """Build one summary per incarnation from a partition's decisions."""
    summaries: list[Story] = []
    latest_by_id: dict[str, Story] = {}
    for decision, event in decisions_and_events:
        if decision.status is None:  # the decision carries no call state
            continue
        summary = latest_by_id.get(decision.call_id)
        if summary is None or not summary.is_continued_by(decision):
            summary = latest_by_id[decision.call_id] = Story(decision.call_id)
            summaries.append(summary)
        summary.take(decision, event)
    return summaries


def read_unmerged(
    log: LogSource, call_ids: Collection[str], since_ms: int | None, last_seqs: Mapping[int, int] | None = None
) -> list[Story]:
    """Read the summaries of exactly these ids, without merging undo calls. For the limits, see `read_summaries`."""
    keys_by_partition: dict[int, set[bytes]] = {}
    for key in map(str.encode, call_ids):
        keys_by_partition.setdefault(partition_for_key(key, log.facts.partition_count), set()).add(key)
    summaries: list[Story] = []
    for partition in keys_by_partition.keys() & log.partitions.keys():
        decisions = read_full_histories(log, partition, keys_by_partition[partition], since_ms)
        if last_seqs is not None:
            decisions = [decision for decision in decisions if decision.seq <= last_seqs[partition]]
        summaries += build_summaries(fetch_input_events(log, partition, decisions))
    return [summary for summary in summaries if summary.has_state]


def read_full_histories(log: LogSource, partition: int, keys: set[bytes], since_ms: int | None) -> list[Decision]:
    """Return all decisions, including older ones, of the incarnations that have a decision since `since_ms`."""
    recent = list(read_decisions_by_key(log, partition, keys, since_ms))
    opened_in_range = {decision.incarnation for decision in recent if decision.call_seq == 1}  # a call's first decision
    incarnations = {decision.incarnation for decision in recent if decision.incarnation is not None}
    opened_earlier = incarnations - opened_in_range
    if not opened_earlier or since_ms is None:
        return recent
    selected = {(decision.call_id, decision.incarnation) for decision in recent}
    start_ms = _fetch_scan_start_ms(log, partition, min(opened_earlier))
    history = read_decisions_by_key(log, partition, keys, start_ms)
    return [decision for decision in history if (decision.call_id, decision.incarnation) in selected]


def read_decisions_by_key(log: LogSource, partition: int, keys: set[bytes], since_ms: int | None) -> Iterator[Decision]:
    history = log.partition(partition)
    topic = log.facts.decisions_topic
    bounds = fetch_offset_bounds(history, topic, TimeRange(since_ms))
    decoder = OutputDecoder(log.lookup)
    if isinstance(history, SearchableHistory):
        records = history.read_by_keys(topic, *bounds, keys)
    else:
        records = read_checkpointed_records(log, partition, bounds).read_or_raise(partition)
    for record in records:
        if record.key in keys:
            yield require_decision(decode_logged_decision(record, decoder), topic, partition)


def _fetch_scan_start_ms(log: LogSource, partition: int, incarnation: int) -> int | None:
    """Return a timestamp safely before the call opened, or None if its ToolCall is unreadable."""
    topic = log.facts.input_topics[0]  # tool-calls
    with suppress(AccessError):
        for record in read_records_at(log.partition(partition), topic, [incarnation]):
            return max(0, record.timestamp_ms - MAX_CLOCK_SKEW_MS)
    return None


def fetch_input_events(
    log: LogSource, partition: int, decisions: list[Decision]
) -> Iterator[tuple[Decision, Event | None]]:
    """Pair each decision with its input event, or with None if that is not needed, deleted or denied by ACLs."""
    events = fetch_events(log, partition, list(filter(_needs_event, decisions)), ignore=(AccessError,))
    for decision in decisions:
        yield decrypt_pair(log, decision, events.get((decision.input.topic, decision.input.offset)))


def _needs_event(decision: Decision) -> bool:
    """Whether the event has data that the decision omits: labels, a late result, or a failed undo's payload."""
    if decision.event is EventType.RESULT:
        return decision.verdict is not Verdict.COMMIT
    return decision.opens_call or decision.outcome is Outcome.FAILED


def read_conversation(log: LogSource, conversation: str, within: TimeRange) -> list[Story]:
    """Read the summaries of a conversation's calls that opened in the range. Raises like `read_summaries`.

    This scans `tool-calls` for their ids first. A ToolCall names its conversation in a label or as part of its call id.
    """
    key_of(conversation)  # raises UsageError if it is not UTF-8
    # Filter on raw bytes before decoding. A nested call's id embeds the outer call's id, URL-quoted once per level.
    encodings = [conversation]
    for _ in range(_MAX_NESTING_DEPTH):
        encodings.append(quote(encodings[-1], safe=":@+=,-._"))
    needles = {encoding.encode() for encoding in encodings}
    topic = log.facts.input_topics[0]  # tool-calls
    decode = build_event_decoders(log.lookup)[0]
    opened_ms = dict[str, int]()
    offsets = dict[str, list[int]]()
    for partition in log.partitions:
        history = log.partition(partition)
        bounds = fetch_offset_bounds(history, topic, within)
        if isinstance(history, SearchableHistory):
            records = history.read_containing(topic, *bounds, needles)
        else:
            records = history.read(topic, *bounds)
        for record in records:
            if any(needle in (record.value or b"") for needle in needles):
                call = decode(record.key, record.value)
                if isinstance(call, ToolCall) and get_conversation(call.call_id, call.labels) == conversation:
                    opened_ms.setdefault(call.call_id, record.timestamp_ms)
                    offsets.setdefault(call.call_id, []).append(record.offset)
    if not opened_ms:
        return []
    summaries = read_summaries(log, opened_ms, max(0, min(opened_ms.values()) - MAX_CLOCK_SKEW_MS))
    return _filter_incarnations(offsets, summaries)


def _filter_incarnations(offsets: dict[str, list[int]], summaries: list[Story]) -> list[Story]:
    """Keep only the incarnations to which the conversation's ToolCalls, at `offsets`, belong.

    Reading by call_id also finds uses of the id in other conversations or at other times. If an id was opened at
    offsets 10 and 90, a ToolCall at 10 to 89 belongs to the first incarnation: it opened that call or repeated the
    request.
    """
    next_incarnation: dict[str, int] = {}
    matching = []
    for summary in reversed(summaries):
        if summary.incarnation is None or summary.call_id not in offsets:
            matching.append(summary)
            continue
        end = next_incarnation.get(summary.call_id, inf)
        if any(summary.incarnation <= offset < end for offset in offsets[summary.call_id]):
            matching.append(summary)
        next_incarnation[summary.call_id] = summary.incarnation
    return matching[::-1]
