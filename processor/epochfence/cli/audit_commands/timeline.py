"""`epochfence audit timeline`: prints one call's history as text, JSON, Mermaid or HTML."""

from pathlib import Path
from typing import Annotated

import typer

from epochfence.audit.aliases import expand_alias
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.audit.timeline import covers_full_history, read_timeline
from epochfence.cli import _log_options
from epochfence.cli._file_arguments import check_output_file, write_output_file
from epochfence.cli._line_printer import LinePrinter
from epochfence.cli._log_options import FromDir, Since, Until, format_current_options, parse_time_range
from epochfence.cli._options import BootstrapServers, NoBodies, Prefix
from epochfence.cli._print_timeline import render_timeline
from epochfence.cli._streams import notify, print_json
from epochfence.cli.audit_commands.rejected import warn_of_rejected_successes
from epochfence.errors import EpochfenceError, UsageError, tag_not_found
from epochfence.stories.commands import suggest_search
from epochfence.wire.routing import key_of


def register(audit: typer.Typer) -> None:
    audit.command(epilog="Example: epochfence audit timeline 7 --html call-7.html")(timeline)


def timeline(
    call_id: Annotated[str, typer.Argument(metavar="CALL_ID", help="The call id, as `audit find` prints it.")],
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one JSON object, with arguments and payloads.")
    ] = False,
    as_mermaid: Annotated[bool, typer.Option("--mermaid", help="Print a Mermaid sequence diagram.")] = False,
    html_file: Annotated[
        Path | None, typer.Option("--html", metavar="FILE", help="Write a self-contained HTML page.")
    ] = None,
    since: Since = None,
    until: Until = None,
    from_dir: FromDir = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    no_bodies: NoBodies = False,
) -> None:
    """Show one call's outcome and its events: sender, epoch, decision and reason.

    A summary comes first, with the arguments, the result and, for an escalated call, the commands that resolve it.
    --mermaid shows only the events. Sender names are self-reported.

    Exits with 1 if the call is unknown or one of its decisions is missing.
    """
    if sum((as_json, as_mermaid, html_file is not None)) > 1:
        raise UsageError("choose one of --json, --mermaid and --html")
    if as_json and no_bodies:
        raise UsageError("--json always has arguments and payloads: leave out --no-bodies")
    key_of(call_id)  # raises UsageError if the id is not UTF-8
    check_output_file("--html", html_file)
    time_window = parse_time_range(since, until)
    log = _log_options.open_log(bootstrap_servers, prefix, from_dir)
    call_id = expand_alias(log, call_id)
    history = read_timeline(log, call_id, time_window)
    if history is None:
        scope_text = "" if covers_full_history(log, call_id, time_window) else _describe_partial_search(time_window)
        options = _log_options.format_source_options(bootstrap_servers, prefix, from_dir)
        message = f"there is no decision about call {call_id!r}{scope_text}. {suggest_search(call_id, options)}"
        raise tag_not_found("call", EpochfenceError(message))
    live_options = format_current_options(bootstrap_servers, prefix)
    history = history.shown(live_options, bodies=not no_bodies)
    printer = LinePrinter()
    if html_file is not None:
        from epochfence.audit.render.timeline import page

        write_output_file(html_file, page(history).encode())
        notify(f"wrote {html_file}")
    elif as_json:
        print_json(history.to_json())
    elif as_mermaid:
        from epochfence.audit.render.mermaid import render_mermaid

        printer.print_text(render_mermaid(history).rstrip("\n"))
    else:
        printer.print_lines(render_timeline(history))
    printer.flush()
    if time_window.until_ms is None:  # the warning is about the newest records, which --until may exclude
        warn_of_rejected_successes(log, live_options, {call_id})
    if history.broken is not None:
        raise EpochfenceError(
            f"the log lacks decisions about call {call_id!r}: {history.broken}. `epochfence audit verify` shows more"
        )


def _describe_partial_search(time_window: TimeRange) -> str:
    if time_window == ALL_TIME:
        return " in the available part of the log"
    return " in this range. Try without --since and --until, where a duration such as 2d means two days ago"
