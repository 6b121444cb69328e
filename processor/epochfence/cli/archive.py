"""`epochfence archive`: runs an archiver from `operations.archiving`, and explains its `ArchiveResult`."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Annotated

import typer

from epochfence.audit.time_ranges import format_timestamp, parse_duration_ms
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._progress import show_progress
from epochfence.clients.journal.file import FileJournal
from epochfence.errors import UsageError
from epochfence.log.discovery import find_log
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.logger import configure_logs
from epochfence.operations.archiving.cluster import ClusterArchiver
from epochfence.operations.archiving.file import FileArchiver, make_command_sender
from epochfence.operations.archiving.segments import ArchiveResult
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms
from epochfence.text.formatting import printable

_HOUR_MS = 3_600_000  # clock jumps and cutoff differences of up to an hour are not reported


def register(app: typer.Typer) -> None:
    app.command("archive", epilog="Example: epochfence archive old-calls --older-than 90d --apply")(archive)


def archive(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Archive directory. Use the same one each time.")],
    older_than: Annotated[
        str,
        typer.Option(metavar="AGE", help="Archive calls that ended longer ago than this, such as 90d. At least 1d."),
    ],
    apply: Annotated[bool, typer.Option("--apply", help="Archive the calls. The default is a dry run.")] = False,
    without_bodies: Annotated[
        bool,
        typer.Option(
            "--without-bodies",
            help="Erase the arguments, results, labels and error messages of these calls, also in earlier archives.",
        ),
    ] = False,
    journal: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="FILE", help="With --without-bodies: also erase old results from this journal. Repeatable."
        ),
    ] = None,
    trust_clock: Annotated[
        bool, typer.Option("--trust-clock", help="On a file: do not wait ten minutes after the clock has jumped.")
    ] = False,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
    start_over: Annotated[
        bool, typer.Option("--start-over", help="Give up a lost archive, and start a new one in an empty DIR.")
    ] = False,
) -> None:
    """Move old calls to an archive directory to shrink the log. They can no longer be rolled back.

    Runs online, and is safe to interrupt and rerun. `audit` still finds the calls.

    Exit codes:

    - 1: old calls stay in the log. The output says why.
    - 2: DIR does not continue this log's archive, or another run is under way.
    - 4: the log or the archive is damaged. Nothing unverified was deleted.
    """
    try:
        older_than_ms = parse_duration_ms(older_than)
    except UsageError:  # its examples are below this option's minimum
        raise UsageError(
            f"--older-than: {older_than!r} is not a valid duration: write an age of at least 1d, such as 90d or 12w"
        ) from None
    now_ms = wall_clock_ms()
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    address = find_log(settings)
    configure_logs()
    for path in journal or ():
        if not without_bodies:
            raise UsageError("--journal needs --without-bodies")
        if not path.is_file():
            raise UsageError(f"invalid --journal: {path} is not an existing file")
    with ExitStack() as stack:
        journals = [stack.enter_context(FileJournal(path)) for path in journal or ()] if apply else []
        progress = stack.enter_context(show_progress())
        if is_file_address(address):
            path = resolve_log_path(address)
            file_archiver = FileArchiver(
                path, settings.topic_prefix, directory, older_than_ms, trust_clock=trust_clock, start_over=start_over
            )
            stack.enter_context(closing(file_archiver))
            send_command = make_command_sender(path, settings, file_archiver.read_parameters())
            if apply:
                result = file_archiver.run(send_command, now_ms, progress, without_bodies=without_bodies)
            else:
                result = file_archiver.plan(now_ms)
        else:
            cluster_archiver = ClusterArchiver(settings, address, directory, older_than_ms, start_over=start_over)
            if apply:
                result = cluster_archiver.run(now_ms, progress, without_bodies=without_bodies)
            else:
                result = cluster_archiver.plan(now_ms)
        for open_journal in journals:
            open_journal.erase_bodies(result.cutoff_ms)
    summary = _format_summary(result, directory, is_applied=apply, without_bodies=without_bodies)
    reasons = _explain_retained_calls(result, now_ms - older_than_ms, is_file_log=is_file_address(address))
    for line in (*summary, *reasons):
        typer.echo(printable(line))
    bodies_remain = without_bodies and result.open_call_ids
    is_partial = result.blocked_by or result.unexpired_count or result.clock_jump_ms > _HOUR_MS or bodies_remain
    raise typer.Exit(code=1 if is_partial else 0)


def _format_summary(result: ArchiveResult, directory: Path, *, is_applied: bool, without_bodies: bool) -> Iterator[str]:
    cutoff = format_timestamp(max(0, result.cutoff_ms))
    description = f"{result.decision_count:,} decisions and their events from before {cutoff} in {directory}"
    if is_applied:
        yield f"archived {description}"
    else:
        yield f"--apply would archive {description}. Their calls can then no longer be rolled back"
    if without_bodies:
        erased = "erased" if is_applied else "it would erase for ever"
        yield f"{erased} the arguments, answers, labels and error texts of all archived calls from before that time"
    if result.size_bytes is not None:
        before, after = result.size_bytes
        yield f"the log had {before:,} bytes, and has {after:,}"


def _explain_retained_calls(result: ArchiveResult, requested_cutoff_ms: int, *, is_file_log: bool) -> Iterator[str]:
    if result.open_call_ids:
        yield (
            f"{len(result.open_call_ids):,} old calls stay with their bodies, because they are open or need a "
            f"person, first {result.open_call_ids[0]!r}: `epochfence doctor` says what to do"
        )
    if result.clock_jump_ms > _HOUR_MS:
        yield (
            f"later calls stay, because the clock is {result.clock_jump_ms // _HOUR_MS:,} hours ahead of the log's "
            "time: the machine was restarted, or its clock was set. If the clock is right, add --trust-clock, or run "
            "the command with --apply again after ten minutes"
        )
    elif result.blocked_by and is_file_log:
        yield (
            f"later calls stay, because {len(result.blocked_by):,} old calls need a person or an undo, first "
            f"{result.blocked_by[0]!r}: `epochfence doctor` says what to do"
        )
    elif result.blocked_by:
        yield (
            f"some old calls stay with their bodies, because the processor remembers {len(result.blocked_by):,} "
            f"earlier calls or ledgers of their partitions, such as {result.blocked_by[0]!r}. These are open, need a "
            "person, are still in use, or are within retention_ms. "
            "`epochfence doctor` lists the calls that need a person"
        )
    elif result.unexpired_count:
        yield (
            f"{result.unexpired_count:,} old calls stay until a younger one is old enough. That call came within "
            "ten minutes after a restart of the machine or a jump of its clock, "
            "so the log has dated it like the old ones"
        )
    elif result.cutoff_ms < requested_cutoff_ms - _HOUR_MS:
        yield "the cutoff is earlier than --older-than, because retention_ms is longer, or two clocks differ"
