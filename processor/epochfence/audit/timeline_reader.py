"""Reads the timeline of a call: each of its input events, paired with the processor's decision on it.

Only the call's partition is scanned, and only the inputs that its decisions refer to are fetched. A call_id can be
reused after it expires. Each use is an *incarnation*, and a timeline covers all of them.
"""

from collections.abc import Collection, Container, Iterable
from dataclasses import replace

from epochfence.audit.archive import LogSource, MissingDecision, read_records_at, read_sealed, require_decision
from epochfence.audit.missing_data import GapDetector
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS, build_summaries, read_summaries
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, fetch_offset_bounds
from epochfence.audit.timeline import Moment, Timeline
from epochfence.log.interface import LogRecord, PartitionHistory
from epochfence.protocol.conventions.relations import to_undo_id
from epochfence.protocol.decisions import Decision
from epochfence.replay.sealed_runs import decode_logged_decision
from epochfence.stories.story import CallSummary
from epochfence.wire.codec import OutputDecoder, build_event_decoders
from epochfence.wire.routing import partition_for_key


def read_timeline(archive: LogSource, call_id: str, within: TimeRange = ALL_TIME) -> Timeline | None:
    """Read a call's timeline, or return None if it has no decision in the range.

    Events sent to the wrong partition are not included. Raises ClusterError if the cluster is unreachable, LogError if
    a decision is corrupt, and UsageError for an empty time range.
    """
    partition = partition_for_key(call_id.encode(), archive.facts.partition_count)
    return read_timelines(archive, partition, [call_id], within).get(call_id)


def read_timelines(
    log: LogSource, partition: int, call_ids: Collection[str], within: TimeRange = ALL_TIME
) -> dict[str, Timeline]:
    """Read several timelines in one scan of a partition. Calls with nothing but state queries are omitted."""
    history = log.partition(partition)
    call_id_by_key = {call_id.encode(): call_id for call_id in call_ids}
    decisions, gap = _read_call_decisions(log, partition, call_id_by_key, within)
    entries_by_call = _build_entries(log, history, decisions, call_id_by_key)
    extent = log.partitions[partition]
    log_start = history.bounds(log.facts.decisions_topic).earliest
    timelines = {}
    for call_id, call_entries in entries_by_call.items():
        visible_entries = tuple(entry for entry in call_entries if not entry.decision.is_question)
        if not visible_entries:
            continue
        later_gap = gap.description if gap is not None and gap.offset > call_entries[-1].offset else None
        timelines[call_id] = Timeline(
            call_id,
            partition,
            visible_entries,
            within,
            ends_early=not extent.has_table,  # an export that stops early has no state snapshot
            begins_with_log=extent.begins_after is None and log_start == 0,
            gap=later_gap,
            decided=tuple(entry.decision for entry in call_entries),
            story=_summarize_latest_incarnation(call_entries),
        )
    return _load_rollback_states(log, timelines) if within.until_ms is None else timelines


def _build_entries(
    log: LogSource,
    history: PartitionHistory,
    decisions: list[tuple[LogRecord, Decision]],
    call_id_by_key: dict[bytes, str],
) -> dict[str, list[Moment]]:
    """Pair each decision with its input event, and group the pairs by call_id."""
    inputs = _read_input_records(log, history, [decision for _, decision in decisions])
    decoders = dict(zip(log.facts.input_topics, build_event_decoders(log.lookup), strict=True))
    entries: dict[str, list[Moment]] = {}
    for record, decision in decisions:
        input_ref = decision.input
        input_record = inputs.get((input_ref.topic, input_ref.offset))
        missing_reason: str | None
        if input_record is None:
            event = None
            missing_reason = "it was deleted"
        else:
            event = decoders[input_ref.topic](input_record.key, input_record.value)
            missing_reason = "it does not decode" if event is None else None
        entry = Moment(decision, record.offset, record.timestamp_ms, event, missing_reason)
        entries.setdefault(call_id_by_key[record.key or b""], []).append(entry)
    return entries


def _summarize_latest_incarnation(entries: Iterable[Moment]) -> CallSummary | None:
    summaries = build_summaries((entry.decision, entry.event) for entry in entries)
    return summaries[-1] if summaries and summaries[-1].has_state else None


def _load_rollback_states(log: LogSource, timelines: dict[str, Timeline]) -> dict[str, Timeline]:
    """Update the summaries of successful calls that were later rolled back, directly or through a parent call.

    A rollback is logged under another call_id, so the call's own decisions do not show it.
    """
    summaries = {call_id: timeline.story for call_id, timeline in timelines.items()}
    succeeded = {call_id: summary for call_id, summary in summaries.items() if summary and summary.is_success}
    since_ms = max(0, min((summary.changed_at_ms for summary in succeeded.values()), default=0) - MAX_CLOCK_SKEW_MS)
    # A top-level call can only be rolled back under its undo id, so look for that. A nested call may also have been
    # rolled back with its parent, so reread the call itself. Both lookups return the summary of the original call.
    ids_to_read = [to_undo_id(call_id) if summary.outer is None else call_id for call_id, summary in succeeded.items()]
    for summary in read_summaries(log, ids_to_read, since_ms):
        if summary.call_id in succeeded and summary.incarnation == succeeded[summary.call_id].incarnation:
            timelines[summary.call_id] = replace(timelines[summary.call_id], story=summary)
    return timelines


def covers_full_history(log: LogSource, call_id: str, within: TimeRange) -> bool:
    """Whether reading this range is guaranteed to find every decision about the call."""
    partition = partition_for_key(call_id.encode(), log.facts.partition_count)
    extent = log.partitions[partition]
    bounds = log.partition(partition).bounds(log.facts.decisions_topic)
    return within == ALL_TIME and extent.begins_after is None and extent.has_table and bounds.earliest == 0


def _read_call_decisions(
    log: LogSource, partition: int, keys: Container[bytes | None], within: TimeRange
) -> tuple[list[tuple[LogRecord, Decision]], MissingDecision | None]:
    """Return the decisions with these keys, and the last gap in the scanned range."""
    history = log.partition(partition)
    topic = log.facts.decisions_topic
    bounds = fetch_offset_bounds(history, topic, within.checked())
    decoder = OutputDecoder(log.lookup)
    gap_detector = GapDetector(log, partition, bounds)
    # This omits the decisions of incomplete transactions, which no checkpoint follows.
    records = read_sealed(log, partition, bounds)
    decisions = []
    for record in records:
        gap_detector.add(record)
        if record.key in keys:
            decisions.append((record, require_decision(decode_logged_decision(record, decoder), topic, partition)))
    gap_detector.finish(records.trailing_gap_seq)
    return decisions, gap_detector.last_gap


def _read_input_records(
    log: LogSource, history: PartitionHistory, decisions: Iterable[Decision]
) -> dict[tuple[str, int], LogRecord]:
    """Return the inputs of these decisions by (topic, offset), omitting deleted ones."""
    input_refs = [decision.input for decision in decisions]
    return {
        (topic, record.offset): record
        for topic in log.facts.input_topics
        for record in read_records_at(history, topic, (ref.offset for ref in input_refs if ref.topic == topic))
    }
