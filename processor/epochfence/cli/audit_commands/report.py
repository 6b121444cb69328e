"""`epochfence audit report`: prints an incident report for a time range, as text, JSON or HTML."""

import json
from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table

from epochfence.audit.archive import Archive
from epochfence.audit.rejected_inputs import fetch_offset_ranges, fetch_strays
from epochfence.audit.rejected_successes import Rejections, read_rejections
from epochfence.audit.render.report import write_pages
from epochfence.audit.report import (
    Report,
    add_earlier_escalations,
    make_report,
)
from epochfence.audit.time_ranges import TimeRange
from epochfence.cli import _log_options
from epochfence.cli._line_printer import LinePrinter, no_wrap
from epochfence.cli._log_options import FromDir, Since, Until, format_current_options, parse_time_range
from epochfence.cli._options import BootstrapServers, NoBodies, PartitionOption, Prefix
from epochfence.cli._print_report import render_report
from epochfence.cli._streams import notify
from epochfence.errors import EpochfenceError, UsageError
from epochfence.stories.commands import shell_quote
from epochfence.stories.rejections import SENDER_FAULTS
from epochfence.system.clock import wall_clock_ms


def register(audit: typer.Typer) -> None:
    """Add the subcommand to `audit`."""
    audit.command(epilog="Example: epochfence audit report --since 2026-12-01T10:00:00Z --html incident.html")(report)


def report(
    since: Since = None,
    until: Until = None,
    partition: PartitionOption = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the whole report as one JSON object.")] = False,
    html_file: Annotated[
        Path | None,
        typer.Option("--html", metavar="FILE", help="Write a self-contained HTML page."),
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
    """Print an incident report for a time range, or for the whole log.

    The report counts unresolved effects by tool, with the command that resolves them, and all calls by tool and
    outcome. It groups failures by cause, with an example of each. Protocol statistics follow: decisions over time, late
    results, and the ghost writes that would have occurred without epochs.

    Arguments and results appear only in the per-call pages that --html writes.

    Set the range with --since and --until. Without --until, the first line includes older calls that are still
    escalated.
    """
    if as_json and html_file is not None:
        raise UsageError("choose one of --json and --html")
    if timelines is not None and html_file is None:
        raise UsageError("--timelines needs --html")
    time_window = parse_time_range(since, until)
    source_log = _log_options.open_log(bootstrap_servers, prefix, from_dir)
    now_ms = None
    if from_dir is None:
        now_ms = wall_clock_ms()
    incident_report = make_report(source_log, _select_partitions(source_log, partition), time_window, now_ms=now_ms)
    try:
        add_earlier_escalations(source_log, incident_report)
    except EpochfenceError as error:
        notify(f"calls that were escalated before this range are not counted: {error}")
    printer = LinePrinter()
    live_options = format_current_options(bootstrap_servers, prefix)
    rejections = _read_sender_faults(source_log, incident_report, time_window)
    warnings = [warning for _, warning in rejections.format_warnings(live_options)] + list(
        map(str, rejections.groups.values())
    )
    if html_file is not None:
        timeline_count = write_pages(
            source_log, incident_report, html_file, timelines, live_options, bodies=not no_bodies, warnings=warnings
        )
        notify(f"wrote {html_file}, and the timelines of {timeline_count} calls")
    elif as_json:
        extra_fields = {"rejected_inputs": rejections.to_json()} if rejections.groups else {}
        printer.print_json(json.dumps(incident_report.to_json() | extra_fields, ensure_ascii=False).encode() + b"\n")
    else:
        source_options = live_options if from_dir is None else f"--from {shell_quote(str(from_dir))}"
        for warning in warnings:
            printer.print_text(no_wrap(warning))
        for part in render_report(incident_report, source_options, live_options, list_calls=calls):
            if isinstance(part, Table):
                printer.print_table(part)
            else:
                printer.print_text(part)


def _read_sender_faults(source_log: Archive, incident_report: Report, time_window: TimeRange) -> Rejections:
    """Read the events rejected because of misconfigured senders.

    Decisions are re-read only if the report counted such rejections. Stray records, which are in partitions beyond the
    log's pinned count, are always read.
    """
    has_faults = any(reason in SENDER_FAULTS for _, reason in incident_report.decided)
    if not has_faults and not fetch_strays(source_log):
        return Rejections()
    skipped_partitions = source_log.partitions.keys() - set(incident_report.partitions if has_faults else ())
    ranges = fetch_offset_ranges(source_log, time_window)
    return read_rejections(
        source_log,
        {
            topic_partition: bounds
            for topic_partition, bounds in ranges.items()
            if topic_partition[1] not in skipped_partitions
        },
    )


def _select_partitions(source_log: Archive, partition: int | None) -> list[int]:
    if partition is None:
        return list(source_log.partitions)
    if partition not in source_log.partitions:
        raise UsageError(f"there is no partition {partition}: there are {', '.join(map(str, source_log.partitions))}")
    return [partition]
