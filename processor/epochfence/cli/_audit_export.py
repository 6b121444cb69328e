"""`epochfence audit export`: writes a range of the topics to files."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from epochfence.audit.export import export as export_topics
from epochfence.audit.export_manifest import Manifest, RequestedRange
from epochfence.audit.import_targets import iter_import_warnings
from epochfence.audit.render.report_sections import format_range_suffix
from epochfence.cli import _log_options
from epochfence.cli._audit_rejected import warn_of_stray_records
from epochfence.cli._lines import Lines
from epochfence.cli._log_options import Since, Until
from epochfence.cli._options import BootstrapServers, OnePartition, Prefix
from epochfence.cli._streams import notify
from epochfence.errors import UsageError
from epochfence.log.topics import DECISIONS


def register(audit: typer.Typer) -> None:
    """Add the subcommand to `audit`."""
    audit.command(epilog="Example: epochfence audit export incident-7 --since 2026-12-01T10:00:00Z --partition 2")(
        export
    )


def export(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory for the files. It must be empty or new.")],
    partition: OnePartition = None,
    since: Since = None,
    until: Until = None,
    from_offset: Annotated[
        int | None, typer.Option(min=0, metavar="N", help="With --partition: begin at this offset of `decisions`.")
    ] = None,
    to_offset: Annotated[
        int | None, typer.Option(min=0, metavar="N", help="With --partition: end before this offset of `decisions`.")
    ] = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """Copy the log, or a range of it, into Avro files.

    The other `audit` subcommands read these files offline with --from DIR. They contain arguments and payloads, so
    protect them like the topics. Processors can keep running.

    If `epochfence import` will not be able to restore the export, standard error says so.
    """
    if partition is None and (from_offset is not None or to_offset is not None):
        raise UsageError("--from-offset and --to-offset need --partition")
    if to_offset is not None and to_offset <= (from_offset or 0):
        raise UsageError(f"the range is empty: it begins at offset {from_offset or 0}, and ends before {to_offset}")
    times = _log_options.time_range(since, until)
    asked = RequestedRange(
        partition=partition,
        since_ms=times.since_ms,
        until_ms=times.until_ms,
        from_offset=from_offset,
        to_offset=to_offset,
    )
    archive = _log_options.open_archive(bootstrap_servers, prefix, None)
    unknown_schemas: set[str] = set()
    with _progress() as progress:
        manifest = export_topics(archive, directory, asked, progress, unknown_schemas.add)
    lines = Lines()
    if not any(file.records for file in manifest.files if file.topic == DECISIONS):
        lines.text(f"nothing was decided in this range{format_range_suffix(times)}")
    for line in _summary(directory, manifest):
        lines.text(line)
    lines.flush()
    for advice in iter_import_warnings(directory, manifest, unknown_schemas):
        notify(advice)
    warn_of_stray_records(archive)


def _summary(directory: Path, manifest: Manifest) -> Iterator[str]:
    """Yield the export's totals, then the head of each partition's hash chain."""
    records = dict.fromkeys(("decisions", "tool-calls", "timeouts", "results", "compensations"), 0)
    for file in manifest.files:
        if file.topic in records:
            records[file.topic] += file.records
    decisions = records.pop("decisions")
    size = sum(file.size_bytes for file in manifest.files)
    yield (
        f"{decisions:,} decisions and {sum(records.values()):,} inputs of {len(manifest.partitions)} partitions, "
        f"{size:,} bytes in {directory}"
    )
    for partition in manifest.partitions:
        begins = partition.begins_after
        ends = partition.ends_at
        if ends is None:
            yield f"partition {partition.number}: no committed decisions to export"
            continue
        after = ""
        if begins is not None:
            after = f"after seq {begins.head.seq} "
        yield f"chain of partition {partition.number} {after}to seq {ends.seq}"
        yield f"  decisions {ends.decisions}"
        yield f"  inputs    {ends.inputs}"


@contextmanager
def _progress() -> Iterator[Callable[[int, str, int], None]]:
    """Yield a (partition, topic, record count) callback that shows progress only on a terminal."""
    console = Console(stderr=True)
    if not console.is_terminal:
        yield lambda partition, topic, records: None
        return
    with console.status("") as status:
        yield lambda partition, topic, records: status.update(f"partition {partition}: {records:,} of {topic}")
