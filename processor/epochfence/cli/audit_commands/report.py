"""`epochfence audit report`: prints an incident report for a time range, as text, JSON or HTML."""

from pathlib import Path
from typing import Annotated

import typer

from epochfence.audit.archive import LogSource
from epochfence.audit.rejected_inputs import fetch_offset_ranges, fetch_strays
from epochfence.audit.rejected_successes import Rejections, read_rejections
from epochfence.audit.render.report import write_pages
from epochfence.audit.report import Report
from epochfence.audit.report_builder import add_earlier_escalations, make_report
from epochfence.audit.restores import read_restores
from epochfence.audit.time_ranges import TimeRange
from epochfence.cli import _log_options
from epochfence.cli._file_arguments import check_output_file
from epochfence.cli._line_printer import LinePrinter, no_wrap
from epochfence.cli._log_options import FromDir, Since, Until, format_current_options, parse_time_range
from epochfence.cli._options import BootstrapServers, NoBodies, PartitionOption, Prefix, TenantOption
from epochfence.cli._print_report import render_report
from epochfence.cli._streams import notify, print_json
from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.rejections import SENDER_FAULTS
from epochfence.system.clock import wall_clock_ms
from epochfence.text.formatting import pluralize


def register(audit: typer.Typer) -> None:
    audit.command(epilog="Example: epochfence audit report --since 2026-12-01T10:00:00Z --html incident.html")(report)


def report(
    since: Since = None,
    until: Until = None,
    partition: PartitionOption = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the whole report as one JSON object.")] = False,
    html_file: Annotated[
        Path | None, typer.Option("--html", metavar="FILE", help="Write a self-contained HTML page.")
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
    tenant: TenantOption = None,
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
    check_output_file("--html", html_file)
    time_window = parse_time_range(since, until)
    log = _log_options.open_log(bootstrap_servers, prefix, from_dir)
    now_ms = wall_clock_ms() if from_dir is None else None
    incident = make_report(log, _select_partitions(log, partition), time_window, now_ms=now_ms, tenant=tenant)
    try:
        add_earlier_escalations(log, incident)
    except EpochfenceError as error:
        notify(f"calls that were escalated before this range are not counted: {error}")
    printer = LinePrinter()
    live_options = format_current_options(bootstrap_servers, prefix)
    rejections = _read_sender_faults(log, incident, time_window)
    incident.restores = read_restores(log)
    warnings = [warning for _, warning in rejections.format_warnings(live_options)]
    warnings += map(str, rejections.groups.values())
    if html_file is not None:
        bodies = not no_bodies
        count = write_pages(log, incident, html_file, timelines, live_options, bodies=bodies, warnings=warnings)
        notify(f"wrote {html_file}, and the timelines of {pluralize(count, 'call')}")
    elif as_json:
        extra_fields = {"rejected_inputs": rejections.to_json()} if rejections.groups else {}
        print_json(incident.to_json() | extra_fields)
    else:
        source_options = _log_options.format_source_options(bootstrap_servers, prefix, from_dir)
        printer.print_lines(map(no_wrap, warnings))
        printer.print_lines(render_report(incident, source_options, live_options, list_calls=calls))
        if incident.first_ms is None and time_window != TimeRange():
            printer.flush()
            notify("widen the range to see more. --since 2h means the last two hours, and --until 2h all before them")


def _read_sender_faults(log: LogSource, incident: Report, time_window: TimeRange) -> Rejections:
    """Read the events of misconfigured senders: rejected ones, and *strays* in partitions that the log does not use."""
    has_faults = any(reason in SENDER_FAULTS for _verdict, reason in incident.decided)
    if incident.tenant is not None or (not has_faults and not fetch_strays(log)):
        return Rejections()
    ranges = {}
    for (topic, partition), bounds in fetch_offset_ranges(log, time_window).items():
        is_stray = partition not in log.partitions
        if is_stray or (has_faults and partition in incident.partitions):
            ranges[topic, partition] = bounds
    return read_rejections(log, ranges)


def _select_partitions(log: LogSource, partition: int | None) -> list[int]:
    if partition is None:
        return list(log.partitions)
    if partition not in log.partitions:
        raise UsageError(f"there is no partition {partition}: there are {', '.join(map(str, log.partitions))}")
    return [partition]
