"""Turns an incident `Report` into the headlines, figures and tables that the terminal and HTML output share.

`Report.may_stand` lists the calls whose side effect may still exist. The *flagged* ones among them must be undone by
hand, so no command is suggested for them. `log_options` are CLI options to append to suggested commands.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, TypeVar

from epochfence.audit.render.decision_sentences import advice, only_flagged, standing_effects, was_not_final
from epochfence.audit.render.sections import CallList, CallRow, CellKind, Column, CountTable, Figure
from epochfence.audit.report import Distribution, Late, Noted, Report, Slow, WaitingCall, times, verdict_and_reason
from epochfence.audit.time_ranges import TimeRange, duration_words, when
from epochfence.stories.commands import Advice

Listed = TypeVar("Listed", Noted, Late, WaitingCall, Slow)

_WAITING = (Column("status", CellKind.TEXT), Column("epoch"), Column("since", CellKind.TIME), Column("for"))
_NOTED = (Column("times"), Column("last seq"), Column("decided", CellKind.TIME, is_wide=True))
_LATE = (Column("times"), Column("last seq"), Column("latest"))
_SLOW = (Column("epochs"), Column("open to commit"))


class ReportSections(NamedTuple):
    may_stand: str
    """The headline about calls whose effect may still exist. Empty if there are none."""
    advice: list[Advice]
    flagged: str
    """The advice for the calls that no command can undo. Empty if there are none."""
    not_final: list[str]
    """A warning for each tool that succeeded after a compensation declared final."""
    range: str
    figures: list[Figure]
    counts: list[CountTable]
    lists: list[CallList]


def report_sections(report: Report, most_rows: int, log_options: str = "") -> ReportSections:
    flagged = len(report.flagged) + sum(story.is_only_flagged for story in report.escalated_before)
    return ReportSections(
        may_stand=_headline(report),
        advice=report_advice(report, log_options),
        flagged=only_flagged(flagged) if flagged else "",
        not_final=[was_not_final(*tool) for tool in report.not_final],
        range=range_words(report),
        figures=list(_figures(report)),
        counts=list(_counts(report)),
        lists=list(_lists(report, most_rows)),
    )


def _headline(report: Report) -> str:
    earlier = report.escalated_before_by_tool
    by_tool = report.may_stand_by_tool + earlier
    if not by_tool:
        return ""
    if not earlier:
        return standing_effects(by_tool)
    return f"{standing_effects(by_tool)}. That includes {earlier.total():,} escalated before this range"


def report_advice(report: Report, log_options: str = "") -> list[Advice]:
    flagged = {waiting.call for waiting in report.flagged}
    tools = Counter(waiting.call.tool for waiting in report.may_stand if waiting.call not in flagged)
    tools.update(story.tool for story in report.escalated_before if not story.is_only_flagged)
    return advice(tools, report.without_undo, log_options)


def range_words(report: Report) -> str:
    lacks = ""
    if report.lacks:
        lacks = f" In part: {'; '.join(report.lacks)}."
    asked = asked_for(report.asked)
    if report.first_ms is None or report.last_ms is None:
        return f"Nothing was decided in this range{asked}.{lacks}"
    partitions = "" if report.has_all_partitions else f" (partitions: {', '.join(map(str, report.partitions))})"
    return (
        f"{report.decisions:,} decisions from {when(report.first_ms)} to {when(report.last_ms)}"
        f"{asked}{partitions}. {report.calls:,} calls: "
        f"{report.opened:,} opened in the range, {report.opened_before:,} before it, {report.cancelled_before_open:,} "
        f"cancelled before they opened.{lacks}"
    )


def asked_for(within: TimeRange) -> str:
    if within == TimeRange():
        return ""
    return f" (asked for: {from_to(within)})"


def from_to(within: TimeRange) -> str:
    since = "the beginning" if within.since_ms is None else when(within.since_ms)
    until = "the end" if within.until_ms is None else when(within.until_ms)
    return f"{since} to {until}"


def _figures(report: Report) -> Iterator[Figure]:
    """Yield the key metrics, most urgent first."""
    yield _alarm("unsettled calls", len(report.unsettled), "a possible late effect is not undone yet")
    yield _alarm("escalated calls", len(report.escalated), "no epoch is left: a person must act")
    reported = len(report.reported) + len(report.flagged)
    yield Figure("reported effects", reported, "a success or error came after a final OK", is_alarm=reported > 0)
    yield _alarm("double compensations", times(report.double_compensations), "a compensator ran twice for one key")

    meaning = "rejected results that may mean an effect"
    if report.undone_since:
        meaning += f"; {report.undone_since:,} undone since"
    yield _alarm("orphaned effects", times(report.orphaned_effects), meaning)

    late = report.late_results
    meaning = _with_spread("rejected as stale", late.lateness, "max")
    if late.unmeasured:
        meaning += f"; {late.unmeasured:,} not measured, because their epoch ended before the range"
    yield Figure("late results", late.count, meaning, tile="late results, all rejected")

    ghosts = report.ghost_writes
    meaning = f"of a planner without epochs; {ghosts.rejected:,} rejected here, {ghosts.accepted:,} accepted"
    yield Figure("ghost writes", ghosts.count, meaning, tile="ghost writes of a planner without epochs")
    yield Figure("open to commit", report.open_to_commit.count, _with_spread("calls", report.open_to_commit, "max"))


def _alarm(name: str, number: int, meaning: str) -> Figure:
    return Figure(name, number, meaning, is_alarm=number > 0, tile=name)


def _with_spread(what: str, spread: Distribution, longest: str = "at most") -> str:
    p50 = spread.percentile(50)
    p99 = spread.percentile(99)
    if p50 is None or p99 is None or spread.max_ms is None:
        return what
    return f"{what}: p50 {duration_words(p50)}, p99 {duration_words(p99)}, {longest} {duration_words(spread.max_ms)}"


def _counts(report: Report) -> Iterator[CountTable]:
    decided = [(verdict_and_reason(*pair), count) for pair, count in report.decided.most_common()]
    yield CountTable("By verdict and reason", "verdict, reason", decided)
    epochs = [(str(epoch), count) for epoch, count in sorted(report.epochs_per_call.items())]
    yield CountTable("Epochs per call", "epochs per call", epochs, "The epoch that is live at the end of the range.")
    statuses = [(str(status), count) for status, count in report.standing.most_common()]
    yield CountTable("How the calls stand at the end", "status at the end", statuses)


def _lists(report: Report, most_rows: int) -> Iterator[CallList]:

    def listed(
        title: str, about: str, calls: Sequence[Listed], columns: Sequence[Column], cells: Callable[[Listed], list[str]]
    ) -> CallList:
        rows = [CallRow(entry.call, cells(entry)) for entry in calls[:most_rows]]
        return CallList(title, about, columns, rows, len(calls))

    until = f"Until {when(report.as_of_ms)}."
    about = f"A possible late effect is not undone yet. {until}"
    yield listed("unsettled at the end", about, report.unsettled, _WAITING, _waiting)
    about = f"No epoch is left: a person must act. {until}"
    yield listed("escalated at the end", about, report.escalated, _WAITING, _waiting)
    about = "A success or error came after a final OK."
    yield listed("reported at the end", about, report.reported, _WAITING, _waiting)._replace(is_rare=True)
    yield listed("flagged under rules 1, at the end", about, report.flagged, _WAITING, _waiting)._replace(is_rare=True)
    about = f"Rejected results that may mean an effect. Undone since: {report.undone_since:,}."
    yield listed("orphaned effects", about, report.orphaned_effects, _NOTED, _noted)
    about = "A compensator ran twice for one key. It is not idempotent."
    yield listed("double compensations", about, report.double_compensations, _NOTED, _noted)
    about = _about_ghost_writes(report)
    yield listed("ghost writes of a planner without epochs", about, report.ghost_writes.calls, _NOTED, _noted)
    yield listed("late results", _about_late_results(report), report.late_results.calls, _LATE, _late)
    about = f"{_with_spread('From open to commit', report.open_to_commit)}."
    yield listed("slowest calls", about, report.slowest, _SLOW, _slow)


def _about_ghost_writes(report: Report) -> str:
    ghosts = report.ghost_writes
    return (
        "Without epochs, these late successes would have overwritten the results of compensations. Rejected here: "
        f"{ghosts.rejected:,}. Accepted here, because they answered a live epoch: {ghosts.accepted:,}."
    )


def _about_late_results(report: Report) -> str:
    late = report.late_results
    outcomes = ", ".join(f"{outcome} {count:,}" for outcome, count in sorted(late.by_outcome.items()))
    sentences = [f"{late.count:,} results came after their epoch had ended ({outcomes})."]
    if late.lateness.count:
        sentences.append(f"{_with_spread('How late', late.lateness)}.")
    if late.unmeasured:
        sentences.append(f"For {late.unmeasured:,} of them, the epoch ended before the range.")
    return " ".join(sentences)


def _waiting(call: WaitingCall) -> list[str]:
    since = when(call.since_ms)
    duration = duration_words(call.for_ms)
    if call.since_before:
        return [str(call.status), str(call.live_epoch), f"before {since}", f"over {duration}"]
    return [str(call.status), str(call.live_epoch), since, duration]


def _noted(call: Noted) -> list[str]:
    return [f"{call.times:,}", str(call.seq), when(call.timestamp_ms)]


def _late(call: Late) -> list[str]:
    latest = "not measured" if call.latest_ms is None else duration_words(call.latest_ms)
    return [f"{call.times:,}", str(call.seq), latest]


def _slow(call: Slow) -> list[str]:
    return [str(call.epochs), duration_words(call.open_to_commit_ms)]
