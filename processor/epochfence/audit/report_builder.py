"""Builds the incident report of `epochfence audit report`, in one pass over the processor's decisions.

Suppose a booking timed out during an outage and went through anyway. Until it is undone, the booking may still stand,
and an operator needs to know. `make_report` finds such calls, and gathers statistics, with one tally per partition:

1. `add` counts each decision, and updates the state of its call.
2. `finish` counts the calls by their last state, and lists those that still wait for an undo or an operator.

The counts need only the decisions, so the input events may be deleted. Durations use the inputs' broker timestamps,
which the decisions repeat, so a stalled processor does not inflate them. Those that began before the range are omitted.
"""

import heapq
from collections.abc import Iterable

from epochfence.audit.archive import Decided, LogSource
from epochfence.audit.call_in_range import CallInRange
from epochfence.audit.escalated_calls import EscalatedCalls, find_tools_without_undo
from epochfence.audit.export_reading import get_live_log
from epochfence.audit.live_sources import FileSource
from epochfence.audit.missing_data import describe_missing_data
from epochfence.audit.outcome_counts import CallIndex
from epochfence.audit.report import Report, SlowCall, sort_call_lists
from epochfence.audit.report_problems import ProblemCounter, count_successes_after_undo
from epochfence.audit.tenant_decisions import read_tenant_decisions
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import is_ledger_decision
from epochfence.protocol.vocabulary import Verdict
from epochfence.stories.call_view import CallView
from epochfence.wire.routing import key_of, partition_for_key

_MAX_SLOWEST_CALLS = 10


def make_report(
    archive: LogSource,
    partitions: Iterable[int] | None = None,
    within: TimeRange = ALL_TIME,
    *,
    now_ms: int | None = None,
    tenant: str | None = None,
) -> Report:
    """Build the report for a time range of a live or exported log, over the given partitions or all of them.

    Waits are measured up to the end of the range or `now_ms`, whichever is earlier. Without either, they end at the
    last decision. With `tenant`, only that tenant's calls count.

    Raises ClusterError if the cluster is unreachable, LogError if a decision is missing or corrupt, and UsageError for
    a log from a newer protocol version or an empty time range.
    """
    partition_ids = tuple(archive.partitions if partitions is None else partitions)
    report = Report(archive.prefix, partition_ids, asked=within.checked(), tenant=tenant)
    report.lacks = describe_missing_data(archive, partition_ids, within)
    live_log = get_live_log(archive)
    report.file_name = live_log.path.name if isinstance(live_log, FileSource) else None
    report.has_all_partitions = len(set(partition_ids)) == archive.facts.partition_count
    tallies = [_PartitionTally(report, partition) for partition in partition_ids]
    with CallIndex() as call_index:
        for tally in tallies:
            for record in read_tenant_decisions(archive, tally.partition, within, tenant):
                tally.add(record)
                call_index.add(record.decision)
        report.outcomes = call_index.count_by_tool()
        report.groups = call_index.count_by_reason()
        report.outcomes_over_time = call_index.count_over_time(report.over_time.width_ms)
    ends_ms = [end_ms for end_ms in (within.until_ms, now_ms) if end_ms is not None]
    report.as_of_ms = min(ends_ms, default=report.last_ms or 0)
    for tally in tallies:
        tally.finish()
    report.not_final = count_successes_after_undo(archive, [tally.problems for tally in tallies])
    unresolved = ((entry.call.tool, entry.call.call_id, entry.since_ms) for entry in report.may_stand)
    report.without_undo = find_tools_without_undo(archive, unresolved)
    sort_call_lists(report)
    report.slowest = _select_slowest(report.slowest)
    return report


def add_earlier_escalations(archive: LogSource, report: Report) -> None:
    """Add the calls that have needed an operator since before an open-ended range. Raises ClusterError or LogError."""
    since_ms, until_ms = report.asked
    if since_ms is None or until_ms is not None:
        return
    escalated = EscalatedCalls(archive)
    escalated.refresh()
    listed_ids = {unresolved.call.call_id for unresolved in report.may_stand}
    for summary in escalated.summaries:
        if report.tenant not in (None, summary.tenant):
            continue
        call_id = summary.undo_call_id or summary.call_id  # a rollback is decided under an id of its own
        partition = partition_for_key(key_of(call_id), archive.facts.partition_count)
        if summary.changed_at_ms < since_ms and call_id not in listed_ids and partition in report.partitions:
            report.escalated_before.append(summary)
    # Whether a tool has an undo is already known if the report lists a call of it. Otherwise its newest call tells.
    newest_by_tool = {summary.tool: summary for summary in report.escalated_before}
    without_undo = {tool for tool, summary in newest_by_tool.items() if not summary.has_undo}
    report.without_undo |= without_undo.difference(report.may_stand_by_tool)


class _PartitionTally:
    """Every call stays in memory until `finish`."""

    def __init__(self, report: Report, partition: int) -> None:
        self.partition = partition
        self._report = report
        self._calls: dict[str, CallInRange] = {}
        self.problems = ProblemCounter(report, partition)

    def add(self, record: Decided) -> None:
        """Count the next decision, unless it only answers a status query or updates a client's ledger."""
        report = self._report
        decision = record.decision
        timestamp_ms = record.timestamp_ms
        if decision.is_question or is_ledger_decision(decision):
            return
        report.first_ms = timestamp_ms if report.first_ms is None else min(report.first_ms, timestamp_ms)
        report.last_ms = timestamp_ms if report.last_ms is None else max(report.last_ms, timestamp_ms)
        report.decided[decision.verdict, decision.reason] += 1
        report.over_time.add(timestamp_ms, decision.verdict, decision.reason)
        # `call_seq` numbers a call's decisions from 1, and is 0 if the decision belongs to no call.
        call = self._update_call(record) if decision.call_seq else None
        self.problems.add(record, call)

    def finish(self) -> None:
        for call in self._calls.values():
            self._count_last_state(call)
            call.add_waits_to(self._report)
        self.problems.finish()

    def _update_call(self, record: Decided) -> CallInRange:
        decision = record.decision
        call = self._calls.get(decision.call_id)
        if call is None or not call.view.is_continued_by(decision):  # a new or reused call_id
            if call is not None:
                self._count_last_state(call)
            self._count_new_call(decision)
            call = self._calls[decision.call_id] = CallInRange(self.partition, CallView(decision.call_id))
        call.apply(record)
        if decision.verdict is Verdict.COMMIT and call.view.opened_at_ms is not None:
            self._count_commit(call, decision.input.timestamp_ms - call.view.opened_at_ms)
        return call

    def _count_new_call(self, first: Decision) -> None:
        if first.call_seq > 1:
            self._report.opened_before += 1
        elif first.opens_call:
            self._report.opened += 1
        else:
            self._report.cancelled_before_open += 1

    def _count_last_state(self, call: CallInRange) -> None:
        if call.view.status is not None:
            self._report.standing[call.view.status] += 1
        self._report.epochs_per_call[call.view.live_epoch] += 1  # each attempt at the tool or undo is an epoch
        self.problems.add_last_state(call)

    def _count_commit(self, call: CallInRange, open_to_commit_ms: int) -> None:
        self._report.open_to_commit.add(open_to_commit_ms)
        slowest = self._report.slowest
        slowest.append(SlowCall(call.reported_id, open_to_commit_ms, epochs=call.view.live_epoch))
        # Trim only occasionally, to amortize the cost.
        if len(slowest) > 100 * _MAX_SLOWEST_CALLS:
            slowest[:] = _select_slowest(slowest)


def _select_slowest(calls: list[SlowCall]) -> list[SlowCall]:
    return heapq.nlargest(_MAX_SLOWEST_CALLS, calls, key=lambda entry: entry.open_to_commit_ms)
