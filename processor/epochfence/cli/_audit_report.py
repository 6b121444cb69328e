"""`epochfence audit report`: prints an incident report about a range of the log."""

import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from textwrap import wrap
from typing import Annotated, TypeVar

import typer
from rich import box
from rich.table import Table
from rich.text import Text

from epochfence.audit.archive import Archive
from epochfence.audit.render.report import range_words, report_advice, write_pages
from epochfence.audit.render.words import only_flagged, standing_effects, was_not_final
from epochfence.audit.report import (
    CallName,
    Distribution,
    Late,
    Noted,
    Report,
    Slow,
    WaitingCall,
    make_report,
    times,
    verdict_and_reason,
)
from epochfence.audit.times import duration_words
from epochfence.cli import _archive
from epochfence.cli._archive import FromDir, Since, Until, log_options, time_range
from epochfence.cli._lines import LINE_CELLS, STATE_STYLES, Lines, cropped, moment, room, to_copy
from epochfence.cli._options import BootstrapServers, NoBodies, OnePartition, Prefix
from epochfence.cli._streams import notify
from epochfence.errors import UsageError
from epochfence.protocol.vocabulary import Verdict
from epochfence.stories import State
from epochfence.stories.commands import command, shell_word
from epochfence.system.clock import wall_clock_ms
from epochfence.text.printable import printable


def register(audit: typer.Typer) -> None:
    """Add the verb to `audit`."""
    audit.command(epilog="Example: epochfence audit report --since 2026-12-01T10:00:00Z --html incident.html")(report)


def report(
    since: Since = None,
    until: Until = None,
    partition: OnePartition = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the whole report as one JSON object.")] = False,
    html_file: Annotated[
        Path | None,
        typer.Option("--html", metavar="FILE", help="Write one HTML page. It loads nothing from a network."),
    ] = None,
    timelines: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="With --html: directory for the pages of single calls. Default: FILE-timelines."
        ),
    ] = None,
    from_dir: FromDir = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    calls: Annotated[
        bool, typer.Option("--calls", help="Also list single calls: late, slow and waiting ones.")
    ] = False,
    no_bodies: NoBodies = False,
) -> None:
    """Print an incident report: what was decided in a range of time, what went wrong, and which calls to look at.

    The first lines count the calls with an effect that may still stand, by tool, with the command for them. A table
    counts each call once, by tool and outcome. Groups say why calls were not simply done, and name an example.
    The last part has the protocol's numbers: decisions over time, late results, and the ghost writes of a planner
    without epochs.

    The report shows no arguments and no answers. The pages of single calls, which --html writes too, show them.

    Without --since and --until the report is about the whole log.
    """
    if as_json and html_file is not None:
        raise UsageError("choose one of --json and --html")
    if timelines is not None and html_file is None:
        raise UsageError("--timelines needs --html")
    within = time_range(since, until)
    archive = _archive.open_archive(bootstrap_servers, prefix, from_dir)
    now_ms = None if from_dir is not None else wall_clock_ms()
    found = make_report(archive, _chosen(archive, partition), within, now_ms=now_ms)
    lines, log = Lines(), log_options(bootstrap_servers, prefix)
    if html_file is not None:
        count = write_pages(archive, found, html_file, timelines, log, bodies=not no_bodies)
        notify(f"wrote {html_file}, and the timelines of {count} calls")
    elif as_json:
        lines.json(json.dumps(found.to_json(), ensure_ascii=False).encode() + b"\n")
    else:
        source = log if from_dir is None else f"--from {shell_word(str(from_dir))}"
        for part in report_parts(found, source, log, calls=calls):
            if isinstance(part, Table):
                lines.table(part)
            else:
                lines.text(part)


def _chosen(archive: Archive, partition: int | None) -> list[int]:
    """The partition of --partition, or all partitions. Raises UsageError if the archive does not have it."""
    if partition is None:
        return list(archive.partitions)
    if partition not in archive.partitions:
        raise UsageError(f"there is no partition {partition}: there are {', '.join(map(str, archive.partitions))}")
    return [partition]


# ---- output -----------------------------------------------------------------------------------------------------


_SHOWN = 10
_TOOLS = 3
_GROUPS = 20
_TOOL_CELLS = 16
_BESIDE_A_SPARKLINE = 30
_STEPS = " ▁▂▃▄▅▆▇█"
_CALL = ("CALL", "TOOL", "P")
Row = TypeVar("Row", Noted, Late, WaitingCall, Slow)


def report_parts(
    report: Report, source: str = "", log: str = "", *, calls: bool = False
) -> Iterator[Table | Text | str]:
    """The tables and lines in the order to print. Texts of senders are printable.

    `source` and `log` are the options of the commands that read and that resolve. `calls`: with lists of single calls.
    """
    yield from _may_stand(report, log)
    yield from wrap(printable(f"{report.prefix}*: {range_words(report)}"), room())
    if not report.decisions:
        return
    yield ""
    yield _outcomes(report)
    yield ""
    yield from _groups(report, source)
    for one in report.not_final[:_TOOLS]:
        yield from (*wrap(was_not_final(*one), room()), "")
    yield "In the protocol's words. A call may be in several of these counts:"
    yield _summary(report)
    yield from ("", *_over_time(report), "")
    yield _decided(report)
    yield ""
    yield _pairs("EPOCHS PER CALL", [(str(n), count) for n, count in sorted(report.epochs_per_call.items())])
    yield ""
    yield _pairs("STATUS AT THE END", [(str(status), count) for status, count in report.standing.most_common()])
    if not calls:
        return
    yield from _calls(report)
    named = list(report.named(_SHOWN))
    if named:
        yield ""
        yield "timelines of the calls named here:"
    for call in named:
        yield to_copy(f"  {command('audit timeline', call.call_id, source)}")


def _may_stand(report: Report, log: str) -> Iterator[Text | str]:
    """The effects that may still exist, with the commands for them."""
    if not report.may_stand:
        return
    yield from wrap(standing_effects(report.may_stand_by_tool), room())
    for step in report_advice(report, log):
        yield from wrap(f"{step.when}:", room())
        yield to_copy(f"  {step.command}")
    if report.flagged:
        yield from wrap(only_flagged(len(report.flagged)), room())
    yield ""


def _outcomes(report: Report) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, collapse_padding=True)
    table.add_column("TOOL", overflow="fold")
    for name in ("calls", *State):
        table.add_column(name.upper(), justify="right")
    tools = list(report.outcomes.items())
    others = [("(other tools)", sum((counts for _, counts in tools[_GROUPS:]), Counter[State]()))]
    everything = [("(all)", sum(report.outcomes.values(), Counter[State]()))]
    for tool, counts in (*tools[:_GROUPS], *others * (len(tools) > _GROUPS), *everything * (len(tools) > 1)):
        cells = (Text(f"{counts[state]:,}", STATE_STYLES[state] if counts[state] else "dim") for state in State)
        table.add_row(cropped(tool, LINE_CELLS) or "(unknown)", f"{counts.total():,}", *cells)
    return table


def _groups(report: Report, source: str) -> Iterator[Text | str]:
    for group in report.groups[:_GROUPS]:
        tool = cropped(group.tool, LINE_CELLS) or "an unknown tool"
        words = f"{group.state}, {group.calls:,} of {tool}: {printable(group.reason)}"
        for line in map(Text, wrap(words, room(), subsequent_indent="    ")):
            line.highlight_regex(f"^{group.state}", STATE_STYLES[group.state])
            yield line
        if group.state.is_open:
            yield to_copy(f"  {command('audit timeline', group.example, source)}")
    if len(report.groups) > _GROUPS:
        yield f"and {len(report.groups) - _GROUPS:,} smaller groups (--json has all)"
    if report.groups:
        yield from ("`epochfence audit find --tool TOOL --outcome WORD` lists such calls.", "")


def _summary(report: Report) -> Table:
    table = _table("", "COUNT", "")
    late, ghosts = report.late_results, report.ghost_writes
    unmeasured = (
        f"; {late.unmeasured:,} not measured, because their epoch ended before the range" if late.unmeasured else ""
    )
    undone = f"; {report.undone_since:,} undone since" if report.undone_since else ""
    alarms: tuple[tuple[str, int, str], ...] = (
        ("unsettled calls", len(report.unsettled), "a late effect is not undone yet"),
        ("escalated calls", len(report.escalated), "no epoch is left: a person must act"),
        (
            "reported effects",
            len(report.reported) + len(report.flagged),
            "a success came after a final OK",
        ),
        ("double compensations", times(report.double_compensations), "a compensator ran twice for one key"),
        ("orphaned effects", times(report.orphaned_effects), f"rejected results that report an effect{undone}"),
    )
    for name, count, meaning in alarms:
        table.add_row(name, Text(f"{count:,}", "bold red" if count else ""), meaning)
    table.add_row("late results", f"{late.count:,}", f"rejected as stale{_spread(late.lateness)}{unmeasured}")
    table.add_row(
        "ghost writes",
        f"{ghosts.count:,}",
        f"of a planner without epochs; {ghosts.rejected:,} rejected here, {ghosts.accepted:,} accepted",
    )
    table.add_row("open to commit", f"{report.open_to_commit.count:,}", f"calls{_spread(report.open_to_commit)}")
    return table


def _spread(spread: Distribution) -> str:
    p50, p99, longest = spread.percentile(50), spread.percentile(99), spread.max_ms
    if p50 is None or p99 is None or longest is None:
        return ""
    return f": p50 {duration_words(p50)}, p99 {duration_words(p99)}, max {duration_words(longest)}"


def _over_time(report: Report) -> Iterator[str]:
    buckets = list(report.over_time)
    together = -(-len(buckets) // max(1, room() - _BESIDE_A_SPARKLINE))
    yield f"from {moment(buckets[0].start_ms)}, {duration_words(together * report.over_time.width_ms)} for each column:"
    for name, verdicts in (("decisions", set(Verdict)), ("fences", {Verdict.FENCE}), ("rejections", {Verdict.REJECT})):
        counts = [sum(n for (verdict, _), n in b.counts.items() if verdict in verdicts) for b in buckets]
        counts = [sum(counts[start : start + together]) for start in range(0, len(counts), together)]
        yield f"  {name:<10} {_sparkline(counts)}  at most {max(counts):,}"


def _sparkline(counts: Sequence[int]) -> str:
    highest, steps = max(max(counts), 1), len(_STEPS) - 1
    return "".join(_STEPS[-(-count * steps // highest)] for count in counts)


def _decided(report: Report) -> Table:
    return _pairs(
        "VERDICT, REASON", [(verdict_and_reason(*pair), count) for pair, count in report.decided.most_common()]
    )


def _pairs(name: str, counted: Sequence[tuple[str, int]]) -> Table:
    table = _table(name, "COUNT")
    for what, count in counted:
        table.add_row(what, f"{count:,}")
    return table


# ---- calls ------------------------------------------------------------------------------------------------------


def _calls(report: Report) -> Iterator[Table | str]:
    standing = (*_CALL, "STATUS", "EPOCH", "SINCE", "FOR")
    noted = (*_CALL, "TIMES", "LAST SEQ")
    yield from _list("unsettled at the end", standing, report.unsettled, _standing)
    yield from _list("escalated at the end", standing, report.escalated, _standing)
    yield from _list("reported at the end", standing, report.reported, _standing)
    yield from _list("flagged under rules 1, at the end", standing, report.flagged, _standing)
    yield from _list("orphaned effects", noted, report.orphaned_effects, _noted)
    yield from _list("double compensations", noted, report.double_compensations, _noted)
    yield from _list("ghost writes of a planner without epochs", noted, report.ghost_writes.calls, _noted)
    yield from _list("late results", (*noted, "LATEST"), report.late_results.calls, _late)
    yield from _list("slowest calls", (*_CALL, "EPOCHS", "OPEN TO COMMIT"), report.slowest, _slow)


def _list(
    title: str, names: Sequence[str], calls: Sequence[Row], cells: Callable[[Row], list[str]]
) -> Iterator[Table | str]:
    if not calls:
        return
    yield ""
    yield f"{title}:" if len(calls) <= _SHOWN else f"{title}, {_SHOWN} of {len(calls):,} (--json has all):"
    table = _table(*names)
    for one in calls[:_SHOWN]:
        table.add_row(*_name(one.call), *cells(one))
    yield table


def _name(call: CallName) -> list[str]:
    return [printable(call.call_id), cropped(call.tool or "", _TOOL_CELLS), str(call.partition)]


def _standing(one: WaitingCall) -> list[str]:
    over = "over " if one.since_before else ""
    return [str(one.status), str(one.live_epoch), moment(one.since_ms), f"{over}{duration_words(one.for_ms)}"]


def _noted(one: Noted) -> list[str]:
    return [f"{one.times:,}", str(one.seq)]


def _late(one: Late) -> list[str]:
    latest = "not measured" if one.latest_ms is None else duration_words(one.latest_ms)
    return [f"{one.times:,}", str(one.seq), latest]


def _slow(one: Slow) -> list[str]:
    return [str(one.epochs), duration_words(one.open_to_commit_ms)]


def _table(*names: str) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False)
    for name in names:
        numbers = name in ("P", "COUNT", "TIMES", "LAST SEQ", "EPOCH", "EPOCHS", "FOR", "LATEST", "OPEN TO COMMIT")
        table.add_column(name, justify="right" if numbers else "left", overflow="fold")
    return table
