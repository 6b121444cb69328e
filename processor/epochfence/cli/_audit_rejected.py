"""`epochfence audit rejected`: lists events that were rejected because their sender is misconfigured.

A rejected successful result matters most: the tool had a side effect that the call's outcome does not reflect.
`EffectState.MAY_STAND` means that no undo has started since. Other `audit` subcommands use the warnings defined here.
"""

import json
from collections.abc import Collection
from contextlib import suppress
from typing import Annotated

import typer

from epochfence.audit.archive import Archive
from epochfence.audit.rejected_inputs import fetch_offset_ranges, fetch_strays, format_call_ids, limit_to_newest
from epochfence.audit.rejected_successes import EffectState, read_rejections
from epochfence.cli import _log_options
from epochfence.cli._lines import Lines, to_copy
from epochfence.cli._log_options import FromDir, Since, Until, log_options, time_range
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._streams import notify
from epochfence.errors import LogError, UsageError
from epochfence.wire.jsonl import to_json

_OFFSETS_FOR_A_WARNING = 5_000
"""How many of each partition's newest offsets to scan for a warning."""


def register(audit: typer.Typer) -> None:
    """Add the subcommand to `audit`."""
    audit.command(epilog="Example: epochfence audit rejected --since 2h")(rejected)


def rejected(
    since: Since = None,
    until: Until = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    results: Annotated[
        bool,
        typer.Option("--results", help="Print the results whose effect may stand, with payloads, as input for `send`."),
    ] = False,
    from_dir: FromDir = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """List the inputs of misconfigured senders, with the fix, and each call whose success was rejected.

    These are inputs with reasons such as MISROUTED or UNDECODABLE, and records in partitions beyond the log's pinned
    count. Late and duplicate answers are normal, and are not listed.

    If the effect of a rejected success may stand, the exit code is 1, except with --results.
    """
    if as_json and results:
        raise UsageError("choose one of --json and --results")
    within = time_range(since, until)
    archive = _log_options.open_archive(bootstrap_servers, prefix, from_dir)
    found = read_rejections(archive, fetch_offset_ranges(archive, within))
    lines = Lines()
    if results:
        for success in found.successes:
            if success.state is EffectState.MAY_EXIST:
                lines.json(json.dumps({"type": "result", **to_json(success.result)}).encode() + b"\n")
        return
    warnings = [warning for _, warning in found.format_warnings(log_options(bootstrap_servers, prefix))]
    if as_json:
        lines.json(json.dumps(found.to_json()).encode() + b"\n")
    else:
        calls = [f"  {each.state:<12}  {format_call_ids([each.result.call_id])}" for each in found.successes]
        heading = ["The effects of rejected successes:"] if calls else []
        for line in [*map(str, found.groups.values()), *heading, *calls, *warnings] or ["no input was rejected"]:
            lines.text(to_copy(line))
    lines.flush()
    raise typer.Exit(code=1 if warnings else 0)


def warn_of_rejected_successes(archive: Archive, options: str, call_ids: Collection[str] | None = None) -> None:
    """Warn about recently rejected successful results, since the outcomes shown for their calls may be wrong."""
    # The calling subcommand reports a corrupt log or an unsupported rules version itself.
    with suppress(LogError, UsageError):
        found = read_rejections(
            archive, limit_to_newest(fetch_offset_ranges(archive), _OFFSETS_FOR_A_WARNING), call_ids
        )
        for state, warning in found.format_warnings(options):
            if state is EffectState.MAY_EXIST:
                notify(warning)


def warn_of_stray_records(archive: Archive) -> None:
    """Warn about records in partitions beyond the log's pinned partition count."""
    places = ", ".join(f"{stray.topic}[{stray.partition}]" for stray in fetch_strays(archive))
    if places:
        notify(
            f"the records in {places} are left out, because the log has only {archive.facts.partition_count} "
            "partitions: `epochfence audit rejected` lists them"
        )
