"""`epochfence archive`: moves old records from the log into a directory.

The archivers in `operations` do the work and return an `Archived` result, which is also the plan of a dry run. Its
`kept` field lists unfinished calls that stay in the log, and `held_by` those that also block archiving other records.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Annotated

import typer

from epochfence.audit.time_ranges import format_timestamp, parse_duration_ms
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._progress import progress_shown
from epochfence.clients.journal.file import FileJournal
from epochfence.errors import UsageError
from epochfence.log.choice import find_log
from epochfence.log.file.paths import is_file, path_of
from epochfence.logger import configure_logs
from epochfence.operations.archive_cluster import ClusterArchiver
from epochfence.operations.archive_file import FileArchiver, orders_to_processor
from epochfence.operations.archive_folder import Archived
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms
from epochfence.text.printable import printable

_NEARLY_MS = 3_600_000
"""Clock jumps and cutoff differences of up to an hour are not reported."""


def register(app: typer.Typer) -> None:
    """Add the subcommand to the command line."""
    app.command("archive", epilog="Example: epochfence archive old-calls --older-than 90d --apply")(archive)


def archive(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Archive directory. Use the same one each time.")],
    older_than: Annotated[
        str, typer.Option(metavar="AGE", help="Archive the calls that ended before this age, such as 90d. At least 1d.")
    ],
    apply: Annotated[bool, typer.Option("--apply", help="Archive the calls. The default is a dry run.")] = False,
    without_bodies: Annotated[
        bool,
        typer.Option(
            "--without-bodies",
            help="Erase the arguments, answers, labels and error texts of these calls, also in earlier archives.",
        ),
    ] = False,
    journal: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="FILE",
            help="With --without-bodies: also erase old results from this journal. Repeatable.",
        ),
    ] = None,
    trust_clock: Annotated[
        bool, typer.Option("--trust-clock", help="On a file: do not wait ten minutes after the clock has jumped.")
    ] = False,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """Move old calls to an archive directory to shrink the log. Their keys no longer deduplicate.

    Runs online, and is safe to interrupt and rerun. `audit` still finds the calls.

    Exit codes:

    - 1: old calls stay in the log. The output says why.
    - 4: the log or the archive is damaged. Nothing unverified was deleted.
    """
    older_than_ms = parse_duration_ms(older_than)
    now_ms = wall_clock_ms()
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    address = find_log(settings)
    configure_logs()
    for path in journal or ():
        if not without_bodies:
            raise UsageError("--journal needs --without-bodies")
        if not path.is_file():
            raise UsageError(f"there is no journal at {path}")
    with ExitStack() as stack:
        journals = []
        if apply:
            journals = [stack.enter_context(FileJournal(path)) for path in journal or ()]
        progress = stack.enter_context(progress_shown())
        if is_file(address):
            path = path_of(address)
            file = FileArchiver(path, settings.topic_prefix, directory, older_than_ms, trust_clock=trust_clock)
            stack.enter_context(closing(file))
            order = orders_to_processor(path, settings, file.parameters())
            done = file.run(order, now_ms, progress, without_bodies=without_bodies) if apply else file.plan(now_ms)
        else:
            cluster = ClusterArchiver(settings, address, directory, older_than_ms)
            done = cluster.run(now_ms, progress, without_bodies=without_bodies) if apply else cluster.plan(now_ms)
        for opened in journals:
            opened.erase_bodies(done.before_ms)
    lines = [*_summary(done, directory, is_applied=apply, without_bodies=without_bodies)]
    for line in (*lines, *_why_later_calls_stay(done, now_ms - older_than_ms, on_a_file=is_file(address))):
        typer.echo(printable(line))
    is_in_part = done.held_by or done.delayed or done.clock_step_ms > _NEARLY_MS or (without_bodies and done.kept)
    raise typer.Exit(code=1 if is_in_part else 0)


def _summary(done: Archived, directory: Path, *, is_applied: bool, without_bodies: bool) -> Iterator[str]:
    what = f"{done.decisions:,} decisions and their events from before {format_timestamp(max(0, done.before_ms))} in {directory}"
    if is_applied:
        yield f"archived {what}"
    else:
        yield f"--apply would archive {what}. The log forgets their calls and keys"
    if without_bodies:
        erased = "erased" if is_applied else "it would erase for ever"
        yield f"{erased} the arguments, answers, labels and error texts of all archived calls from before that time"
    if done.size_bytes is not None:
        yield f"the log had {done.size_bytes[0]:,} bytes, and has {done.size_bytes[1]:,}"


def _why_later_calls_stay(done: Archived, wanted_ms: int, *, on_a_file: bool) -> Iterator[str]:
    """Yield the reasons why calls past the cutoff remain in the log, with remedies."""
    if done.kept:
        yield (
            f"{len(done.kept):,} old calls stay with their bodies, because they are open or need a person, first "
            f"{done.kept[0]!r}: `epochfence doctor` says what to do"
        )
    if done.clock_step_ms > _NEARLY_MS:
        yield (
            f"later calls stay, because the clock is {done.clock_step_ms // _NEARLY_MS:,} hours ahead of the log's "
            "time: the machine was restarted, or its clock was set. If the clock is right, add --trust-clock, or run "
            "the command with --apply again after ten minutes"
        )
    elif done.held_by and on_a_file:
        yield (
            f"later calls stay, because {len(done.held_by):,} old calls need a person or an undo, first "
            f"{done.held_by[0]!r}: "
            "`epochfence doctor` says what to do"
        )
    elif done.held_by:
        yield (
            f"some old calls stay with their bodies, because the processor remembers {len(done.held_by):,} earlier "
            f"calls or ledgers of their partitions, such as {done.held_by[0]!r}. These are open, need a person, are "
            "still in use, or are within retention_ms. `epochfence doctor` lists the calls that need a person"
        )
    elif done.delayed:
        yield (
            f"{done.delayed:,} old calls stay until a younger one is old enough. That call came within ten minutes "
            "after a restart of the machine or a jump of its clock, so the log has dated it like the old ones"
        )
    elif done.before_ms < wanted_ms - _NEARLY_MS:
        yield "the time is earlier than --older-than, because retention_ms is longer, or two clocks differ"
