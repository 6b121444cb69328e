"""Builds the incident report of `epochfence audit report`, in one pass over the processor's decisions.

The report has statistics for a time range, and lists the *unresolved* calls: aborted calls whose side effect may still
exist, such as a booking that went through after its timeout. A call is *escalated* once automatic recovery has failed
and an operator must act.
"""

import heapq
from collections import Counter
from collections.abc import Iterable, Sequence

from epochfence.audit.archive import LogSource, read_decisions
from epochfence.audit.escalated_calls import EscalatedCalls, find_tools_without_undo
from epochfence.audit.export_reading import get_live_log
from epochfence.audit.live_sources import FileSource
from epochfence.audit.missing_data import describe_missing_data
from epochfence.audit.outcome_counts import CallIndex
from epochfence.audit.report import NotFinal, Report
from epochfence.audit.report_tally import MAX_SLOWEST_CALLS, PartitionTally
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.wire.codec import build_event_decoders
from epochfence.wire.routing import key_of, partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS

MAX_SOURCE_SCAN_OFFSETS = 10_000
"""Limits the scan for the senders of undo results to this many offsets before the newest one."""


def make_report(
    archive: LogSource,
    partitions: Iterable[int] | None = None,
    within: TimeRange = ALL_TIME,
    *,
    now_ms: int | None = None,
) -> Report:
    """Build the report for a time range, over the given partitions or all of them.

    Waits are measured up to the end of the range or `now_ms`, whichever is earlier. Without either, they end at the
    last decision.

    Raises ClusterError if the cluster is unreachable, LogError if a decision is missing or corrupt, and UsageError for
    a log from a newer protocol version or an empty time range.
    """
    partition_ids = tuple(archive.partitions if partitions is None else partitions)
    report = Report(archive.prefix, partition_ids, within.checked())
    report.lacks = describe_missing_data(archive, partition_ids, within)
    live_log = get_live_log(archive)
    report.file_name = live_log.path.name if isinstance(live_log, FileSource) else None
    report.has_all_partitions = len(set(partition_ids)) == archive.facts.partition_count
    tallies = [PartitionTally(report, partition) for partition in partition_ids]
    with CallIndex() as call_index:
        for tally in tallies:
            for logged in read_decisions(archive, tally.partition, within):
                tally.add(logged)
                call_index.add(logged.decision)
        report.outcomes = call_index.count_by_tool()
        report.groups = call_index.count_by_reason()
        report.outcomes_over_time = call_index.count_over_time(report.over_time.width_ms)
    ends_ms = [end_ms for end_ms in (within.until_ms, now_ms) if end_ms is not None]
    report.as_of_ms = min(ends_ms) if ends_ms else report.last_ms or 0
    for tally in tallies:
        tally.finish()
    report.not_final = _summarize_non_final_undos(archive, tallies)
    waiting = ((entry.call.tool, entry.call.call_id, entry.since_ms) for entry in report.may_stand)
    report.without_undo = find_tools_without_undo(archive, waiting)
    _sort_call_lists(report)
    return report


def add_earlier_escalations(log: LogSource, report: Report) -> None:
    """Add the calls still escalated from before an open-ended range. Raises ClusterError or LogError."""
    since_ms, until_ms = report.asked
    if since_ms is None or until_ms is not None:
        return
    escalated = EscalatedCalls(log)
    escalated.refresh()
    listed_ids = {waiting.call.call_id for waiting in report.may_stand}
    for summary in escalated.summaries:
        call_id = summary.undo_call_id or summary.call_id  # a rollback is logged under an id of its own
        partition = partition_for_key(key_of(call_id), log.facts.partition_count)
        if summary.changed_at_ms < since_ms and call_id not in listed_ids and partition in report.partitions:
            report.escalated_before.append(summary)
    # Whether a tool has an undo is already known if it has unresolved calls. Otherwise its newest call tells.
    newest_by_tool = {summary.tool: summary for summary in report.escalated_before}
    without_undo = {tool for tool, summary in newest_by_tool.items() if not summary.has_undo}
    report.without_undo |= without_undo.difference(report.may_stand_by_tool)


def _summarize_non_final_undos(log: LogSource, tallies: Iterable[PartitionTally]) -> list[NotFinal]:
    """Count, per tool, the calls that succeeded after their undo, and name the clients that ran those undos."""
    count_by_tool = Counter[str | None]()
    sources_by_tool = dict[str | None, set[str]]()
    for tally in tallies:
        offsets = [offset for _, offset in tally.non_final_undos if offset is not None]
        source_by_offset = _read_compensation_sources(log, tally.partition, offsets)
        for tool, offset in tally.non_final_undos:
            count_by_tool[tool] += 1
            sources = sources_by_tool.setdefault(tool, set())
            if offset in source_by_offset:
                sources.add(source_by_offset[offset])
    return [NotFinal(tool, count, tuple(sorted(sources_by_tool[tool]))) for tool, count in count_by_tool.most_common()]


def _read_compensation_sources(log: LogSource, partition: int, offsets: Sequence[int]) -> dict[int | None, str]:
    """Return the sender of the undo result at each offset, omitting deleted records and those beyond the limit."""
    if not offsets:
        return {}
    history = log.partition(partition)
    topic_index = INPUT_TOPICS.index("compensations")
    topic = log.facts.input_topics[topic_index]
    decode = build_event_decoders(log.lookup)[topic_index]
    offset_set = set(offsets)
    start = max(min(offset_set), max(offset_set) - MAX_SOURCE_SCAN_OFFSETS, history.bounds(topic).earliest)
    records = [record for record in history.read(topic, start, max(offset_set) + 1) if record.offset in offset_set]
    events = ((record.offset, decode(record.key, record.value)) for record in records)
    return {offset: event.source for offset, event in events if event is not None}


def _sort_call_lists(report: Report) -> None:
    for entries in (report.orphaned_effects, report.double_compensations, report.ghost_writes.calls):
        entries.sort(key=lambda entry: (entry.timestamp_ms, entry.call.partition, entry.seq))
    for waiting_calls in (
        report.unsettled,
        report.escalated,
        report.reported,
        report.flagged,
    ):
        waiting_calls.sort(key=lambda entry: (entry.since_ms, entry.call.partition, entry.call.call_id))
    report.late_results.calls.sort(key=lambda entry: (-1 if entry.latest_ms is None else entry.latest_ms, entry.times))
    report.late_results.calls.reverse()
    report.slowest = heapq.nlargest(MAX_SLOWEST_CALLS, report.slowest, key=lambda entry: entry.open_to_commit_ms)
