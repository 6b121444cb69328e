"""`epochfence audit rejected`: lists events that were rejected because their sender is misconfigured.

A rejected successful result matters most: the tool had a side effect that the call's outcome does not reflect.
`EffectState.MAY_EXIST` means that no undo has started since. Other `audit` subcommands use the warnings defined here.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Annotated

import typer

from epochfence.audit.archive import LogSource
from epochfence.audit.rejected_inputs import fetch_offset_ranges, fetch_strays, limit_to_newest
from epochfence.audit.rejected_successes import EffectState, read_rejections
from epochfence.cli import _log_options
from epochfence.cli._line_printer import LinePrinter, no_wrap
from epochfence.cli._log_options import FromDir, Since, Until, format_current_options, parse_time_range
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._streams import notify, print_json
from epochfence.errors import LogError, UsageError
from epochfence.log.rejections import format_call_ids
from epochfence.wire.jsonl import to_json

_WARNING_SCAN_OFFSETS = 5_000  # a warning covers this many of each partition's newest offsets


def register(audit: typer.Typer) -> None:
    audit.command(epilog="Example: epochfence audit rejected --since 2h")(rejected)


def rejected(
    since: Since = None,
    until: Until = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    results: Annotated[
        bool,
        typer.Option(
            "--results", help="Print the results whose effect may remain, with payloads, as input for `send`."
        ),
    ] = False,
    from_dir: FromDir = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """List the inputs of misconfigured senders, with the fix, and each call whose success was rejected.

    These are inputs with reasons such as MISROUTED or UNDECODABLE, and records in partitions beyond the log's pinned
    count. Late and duplicate answers are normal, and are not listed.

    If the effect of a rejected success may remain, the exit code is 1, except with --results.
    """
    if as_json and results:
        raise UsageError("choose one of --json and --results")
    time_window = parse_time_range(since, until)
    log = _log_options.open_log(bootstrap_servers, prefix, from_dir)
    rejections = read_rejections(log, fetch_offset_ranges(log, time_window))
    printer = LinePrinter()
    if results:
        for success in rejections.successes:
            if success.state is EffectState.MAY_EXIST:
                print_json({"type": "result", **to_json(success.result)}, ensure_ascii=True)
        return
    warnings = [warning for _, warning in rejections.format_warnings(format_current_options(bootstrap_servers, prefix))]
    if as_json:
        print_json(rejections.to_json(), ensure_ascii=True)
    else:
        lines = [str(group) for group in rejections.groups.values()]
        if rejections.successes:
            lines.append("The effects of rejected successes:")
        for success in rejections.successes:
            lines.append(f"  {success.state:<12}  {format_call_ids([success.result.call_id])}")
        printer.print_lines(map(no_wrap, [*lines, *warnings] or ["no input was rejected"]))
    printer.flush()
    raise typer.Exit(code=1 if warnings else 0)


def warn_of_rejected_successes(log: LogSource, options: str, call_ids: Collection[str] | None = None) -> None:
    """Warn about recently rejected successful results, since the outcomes shown for their calls may be wrong."""
    # The calling subcommand reports a corrupt log or an unsupported rules version itself.
    with suppress(LogError, UsageError):
        rejections = read_rejections(log, limit_to_newest(fetch_offset_ranges(log), _WARNING_SCAN_OFFSETS), call_ids)
        for state, warning in rejections.format_warnings(options):
            if state is EffectState.MAY_EXIST:
                notify(warning)


def warn_of_stray_records(log: LogSource) -> None:
    """Warn about records in partitions beyond the log's pinned partition count."""
    topic_partitions = ", ".join(f"{stray.topic}[{stray.partition}]" for stray in fetch_strays(log))
    if topic_partitions:
        notify(
            f"the records in {topic_partitions} are left out, because the log has only {log.facts.partition_count} "
            "partitions: `epochfence audit rejected` lists them"
        )
