"""Turns an incident `Report` into the headline, metrics and tables that the terminal and HTML output share.

Suppose three bookings timed out during an outage, went through anyway, and are not undone yet. The operator sees:

1. A headline saying that three effects may still stand, with the CLI commands that resolve them.
2. The time range that the report covers.
3. Key metrics, such as "unsettled calls: 3", each with its meaning.
4. Tables of counts, and then the calls behind each metric.

Why a booking is not undone yet decides where it is listed:

    unsettled   its automatic undo is still pending
    escalated   it has used up its epochs (attempts at the tool or its undo)
    reported    it landed after an undo whose OK the tool declares final, so an operator must request another
    flagged     likewise, but version 1 of the protocol's rules discarded its arguments, so it needs a manual undo
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, TypeVar

from epochfence.audit.render.messages import (
    format_manual_undo_advice,
    format_non_final_undo_warning,
    format_outstanding_effects,
    suggest_commands,
)
from epochfence.audit.render.sections import CallList, CallRow, CellKind, Column, CountTable, Metric
from epochfence.audit.report import (
    CallProblem,
    Distribution,
    LateCall,
    Report,
    SlowCall,
    WaitingCall,
    count_occurrences,
    format_verdict,
)
from epochfence.audit.time_ranges import TimeRange, format_duration, format_timestamp
from epochfence.log.restores import Restore
from epochfence.stories.commands import SuggestedCommand, format_tenant_option

CallEntryT = TypeVar("CallEntryT", CallProblem, LateCall, WaitingCall, SlowCall)

_WAITING_COLUMNS = (Column("status", CellKind.TEXT), Column("epoch"), Column("since", CellKind.TIME), Column("for"))
_PROBLEM_COLUMNS = (Column("times"), Column("last seq"), Column("decided", CellKind.TIME, is_wide=True))
_LATE_COLUMNS = (Column("times"), Column("last seq"), Column("latest"))
_SLOW_COLUMNS = (Column("epochs"), Column("open to commit"))


class ReportSections(NamedTuple):
    headline: str
    """Counts the calls whose effect may still stand. Empty if there are none."""
    advice: list[SuggestedCommand]
    manual_undo_advice: str
    tool_warnings: list[str]
    """A warning for each tool that succeeded after an undo that was meant to rule that out."""
    range: str
    metrics: list[Metric]
    counts: list[CountTable]
    lists: list[CallList]


def build_report_sections(report: Report, max_rows: int, log_options: str = "") -> ReportSections:
    """`log_options` are the CLI options that select the log. They are appended to each suggested command."""
    flagged_count = len(report.flagged) + sum(summary.is_only_flagged for summary in report.escalated_before)
    return ReportSections(
        headline=_format_headline(report),
        advice=_suggest_commands(report, log_options),
        manual_undo_advice=format_manual_undo_advice(flagged_count) if flagged_count else "",
        tool_warnings=[format_non_final_undo_warning(*entry) for entry in report.not_final],
        range=describe_report_range(report),
        metrics=list(_build_metrics(report)),
        counts=list(_build_count_tables(report)),
        lists=list(_build_call_lists(report, max_rows)),
    )


def _format_headline(report: Report) -> str:
    earlier = report.escalated_before_by_tool
    by_tool = report.may_stand_by_tool + earlier
    if not by_tool:
        return ""
    suffix = f". That includes {earlier.total():,} escalated before this range" if earlier else ""
    return format_outstanding_effects(by_tool) + suffix


def _suggest_commands(report: Report, log_options: str) -> list[SuggestedCommand]:
    """Suggest commands for the effects that may still stand, except those flagged for a manual undo."""
    flagged_calls = {waiting.call for waiting in report.flagged}
    tools = Counter(waiting.call.tool for waiting in report.may_stand if waiting.call not in flagged_calls)
    tools.update(summary.tool for summary in report.escalated_before if not summary.is_only_flagged)
    options = f"{format_tenant_option(report.tenant)} {log_options}".strip()
    return suggest_commands(tools, report.without_undo, options)


def describe_report_range(report: Report) -> str:
    missing_suffix = f" In part: {'; '.join(report.lacks)}." if report.lacks else ""
    missing_suffix += "".join(f" {describe_restore(restore)}" for restore in report.restores)
    range_suffix = format_range_suffix(within=report.asked)
    if report.first_ms is None or report.last_ms is None:
        return f"Nothing was decided in this range{range_suffix}.{missing_suffix}"
    partitions = "" if report.has_all_partitions else f" (partitions: {', '.join(map(str, report.partitions))})"
    return (
        f"{report.decisions:,} decisions from {format_timestamp(report.first_ms)} to {format_timestamp(report.last_ms)}"
        f"{range_suffix}{partitions}. {report.calls:,} calls: "
        f"{report.opened:,} opened in the range, {report.opened_before:,} before it, {report.cancelled_before_open:,} "
        f"cancelled before they opened.{missing_suffix}"
    )


def format_range_suffix(within: TimeRange) -> str:
    return "" if within == TimeRange() else f" (asked for: {format_time_range(within)})"


def format_time_range(within: TimeRange) -> str:
    since = "the beginning" if within.since_ms is None else format_timestamp(within.since_ms)
    until = "the end" if within.until_ms is None else format_timestamp(within.until_ms)
    return f"{since} to {until}"


def _build_metrics(report: Report) -> Iterator[Metric]:
    """Yield the key metrics, most urgent first."""
    yield _build_alert_metric("unsettled calls", len(report.unsettled), "a possible late effect is not undone yet")
    yield _build_alert_metric("escalated calls", len(report.escalated), "no epoch is left: a person must act")
    after_final_undo = len(report.reported) + len(report.flagged)
    meaning = "a success or error came after a final OK"
    yield Metric("reported effects", after_final_undo, meaning, is_alert=after_final_undo > 0)
    repeats = count_occurrences(report.double_compensations)
    yield _build_alert_metric("double compensations", repeats, "a compensator ran twice for one key")

    meaning = "rejected results that may mean an effect"
    if report.undone_since:
        meaning += f"; {report.undone_since:,} undone since"
    yield _build_alert_metric("orphaned effects", count_occurrences(report.orphaned_effects), meaning)

    late = report.late_results
    meaning = _format_percentiles("rejected as stale", late.lateness, "max")
    if late.unmeasured:
        meaning += f"; {late.unmeasured:,} not measured, because their epoch ended before the range"
    yield Metric("late results", late.count, meaning, tile_label="late results, all rejected")

    # A simulation: the late successes that a client without fencing would have applied after the undo.
    ghosts = report.ghost_writes
    meaning = f"of a planner without epochs; {ghosts.rejected:,} rejected here, {ghosts.accepted:,} accepted"
    yield Metric("ghost writes", ghosts.count, meaning, tile_label="ghost writes of a planner without epochs")
    meaning = _format_percentiles("calls", report.open_to_commit, "max")
    yield Metric("open to commit", report.open_to_commit.count, meaning)


def _build_alert_metric(name: str, count: int, meaning: str) -> Metric:
    return Metric(name, count, meaning, is_alert=count > 0, tile_label=name)


def _format_percentiles(label: str, distribution: Distribution, max_label: str = "at most") -> str:
    p50 = distribution.percentile(50)
    p99 = distribution.percentile(99)
    if p50 is None or p99 is None or distribution.max_ms is None:
        return label
    maximum = format_duration(distribution.max_ms)
    return f"{label}: p50 {format_duration(p50)}, p99 {format_duration(p99)}, {max_label} {maximum}"


def _build_count_tables(report: Report) -> Iterator[CountTable]:
    verdicts = [(format_verdict(*pair), count) for pair, count in report.decided.most_common()]
    yield CountTable("By verdict and reason", "verdict, reason", verdicts)
    epochs = [(str(epoch), count) for epoch, count in sorted(report.epochs_per_call.items())]
    yield CountTable("Epochs per call", "epochs per call", epochs, "The epoch that is live at the end of the range.")
    statuses = [(str(status), count) for status, count in report.standing.most_common()]
    yield CountTable("How the calls stand at the end", "status at the end", statuses)


def _build_call_lists(report: Report, max_rows: int) -> Iterator[CallList]:
    def build_list(
        title: str,
        caption: str,
        calls: Sequence[CallEntryT],
        columns: Sequence[Column],
        format_cells: Callable[[CallEntryT], list[str]],
    ) -> CallList:
        rows = [CallRow(entry.call, format_cells(entry)) for entry in calls[:max_rows]]
        return CallList(title, caption, columns, rows, len(calls))

    until = f"Until {format_timestamp(report.as_of_ms)}."
    caption = f"A possible late effect is not undone yet. {until}"
    yield build_list("unsettled at the end", caption, report.unsettled, _WAITING_COLUMNS, _format_waiting)
    caption = f"No epoch is left: a person must act. {until}"
    yield build_list("escalated at the end", caption, report.escalated, _WAITING_COLUMNS, _format_waiting)
    caption = "A success or error came after a final OK."
    rare_lists = {"reported at the end": report.reported, "flagged under rules 1, at the end": report.flagged}
    for title, calls in rare_lists.items():
        yield build_list(title, caption, calls, _WAITING_COLUMNS, _format_waiting)._replace(hide_if_empty=True)
    caption = f"Rejected results that may mean an effect. Undone since: {report.undone_since:,}."
    yield build_list("orphaned effects", caption, report.orphaned_effects, _PROBLEM_COLUMNS, _format_problem)
    caption = "A compensator ran twice for one key. It is not idempotent."
    yield build_list("double compensations", caption, report.double_compensations, _PROBLEM_COLUMNS, _format_problem)
    ghosts = report.ghost_writes
    caption = (
        "Without epochs, these late successes would have overwritten the results of compensations. Rejected here: "
        f"{ghosts.rejected:,}. Accepted here, because they answered a live epoch: {ghosts.accepted:,}."
    )
    title = "ghost writes of a planner without epochs"
    yield build_list(title, caption, ghosts.calls, _PROBLEM_COLUMNS, _format_problem)
    caption = _describe_late_results(report)
    yield build_list("late results", caption, report.late_results.calls, _LATE_COLUMNS, _format_late)
    caption = f"{_format_percentiles('From open to commit', report.open_to_commit)}."
    yield build_list("slowest calls", caption, report.slowest, _SLOW_COLUMNS, _format_slow)


def _describe_late_results(report: Report) -> str:
    late = report.late_results
    outcomes = ", ".join(f"{outcome} {count:,}" for outcome, count in sorted(late.by_outcome.items()))
    sentences = [f"{late.count:,} results came after their epoch had ended ({outcomes})."]
    if late.lateness.count:
        sentences.append(f"{_format_percentiles('How late', late.lateness)}.")
    if late.unmeasured:
        sentences.append(f"For {late.unmeasured:,} of them, the epoch ended before the range.")
    return " ".join(sentences)


def _format_waiting(call: WaitingCall) -> list[str]:
    since = format_timestamp(call.since_ms)
    duration = format_duration(call.for_ms)
    if call.since_before:
        return [str(call.status), str(call.live_epoch), f"before {since}", f"over {duration}"]
    return [str(call.status), str(call.live_epoch), since, duration]


def _format_problem(call: CallProblem) -> list[str]:
    return [f"{call.times:,}", str(call.seq), format_timestamp(call.timestamp_ms)]


def _format_late(call: LateCall) -> list[str]:
    max_delay = "not measured" if call.latest_ms is None else format_duration(call.latest_ms)
    return [f"{call.times:,}", str(call.seq), max_delay]


def _format_slow(call: SlowCall) -> list[str]:
    return [str(call.epochs), format_duration(call.open_to_commit_ms)]


def describe_restore(restore: Restore) -> str:
    return (
        f"The log was restored at {format_timestamp(restore.restored_at_ms)}, from the recovery point "
        f"{format_timestamp(restore.recovery_point_ms)}. It lacks any call that the old log decided after that point."
    )
