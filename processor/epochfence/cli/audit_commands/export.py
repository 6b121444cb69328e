"""`epochfence audit export`: writes a range of the topics to files."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from epochfence.audit.export import export as export_topics
from epochfence.audit.export_manifest import Manifest, RequestedRange
from epochfence.audit.import_warnings import iter_import_warnings
from epochfence.audit.render.report_sections import format_range_suffix
from epochfence.cli import _log_options
from epochfence.cli._line_printer import LinePrinter
from epochfence.cli._log_options import Since, Until
from epochfence.cli._options import BootstrapServers, PartitionOption, Prefix
from epochfence.cli._streams import notify
from epochfence.cli.audit_commands.rejected import warn_of_stray_records
from epochfence.errors import UsageError
from epochfence.log.topics import DECISIONS
from epochfence.wire.schemas import INPUT_TOPICS


def register(audit: typer.Typer) -> None:
    example = "Example: epochfence audit export incident-7 --since 2026-12-01T10:00:00Z --partition 2"
    audit.command(epilog=example)(export)


def export(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory for the files. It must be empty or new.")],
    partition: PartitionOption = None,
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
    only you can read them. Processors can keep running.

    If `epochfence import` will not be able to restore the export, standard error says so.
    """
    if partition is None and (from_offset is not None or to_offset is not None):
        raise UsageError("--from-offset and --to-offset need --partition")
    if to_offset is not None and to_offset <= (from_offset or 0):
        raise UsageError(
            f"the range is empty: --to-offset is exclusive, and must be greater than --from-offset ({from_offset or 0})"
        )
    time_window = _log_options.parse_time_range(since, until)
    requested_range = RequestedRange(
        partition=partition,
        since_ms=time_window.since_ms,
        until_ms=time_window.until_ms,
        from_offset=from_offset,
        to_offset=to_offset,
    )
    log = _log_options.open_log(bootstrap_servers, prefix, from_dir=None)
    unknown_schemas: set[str] = set()
    with _show_progress() as progress:
        manifest = export_topics(log, directory, requested_range, progress, unknown_schemas.add)
    printer = LinePrinter()
    if not any(file.records for file in manifest.files if file.topic == DECISIONS):
        printer.print_text(f"nothing was decided in this range{format_range_suffix(time_window)}")
    printer.print_lines(_format_summary(directory, manifest))
    printer.flush()
    for warning in iter_import_warnings(directory, manifest, unknown_schemas):
        notify(warning)
    warn_of_stray_records(log)


def _format_summary(directory: Path, manifest: Manifest) -> Iterator[str]:
    decision_count = sum(file.records for file in manifest.files if file.topic == DECISIONS)
    input_count = sum(file.records for file in manifest.files if file.topic in INPUT_TOPICS)
    size_bytes = sum(file.size_bytes for file in manifest.files)
    yield (
        f"{decision_count:,} decisions and {input_count:,} inputs of {len(manifest.partitions)} partitions, "
        f"{size_bytes:,} bytes in {directory}"
    )
    for partition in manifest.partitions:
        start = partition.begins_after
        chain_head = partition.ends_at
        if chain_head is None:
            yield f"partition {partition.number}: no committed decisions to export"
            continue
        start_text = "" if start is None else f"after seq {start.head.seq} "
        yield f"chain of partition {partition.number} {start_text}to seq {chain_head.seq}"
        yield f"  decisions {chain_head.decisions}"
        yield f"  inputs    {chain_head.inputs}"


@contextmanager
def _show_progress() -> Iterator[Callable[[int, str, int], None]]:
    """Yield a (partition, topic, record count) callback that shows progress only on a terminal."""
    console = Console(stderr=True)
    if not console.is_terminal:
        yield lambda partition, topic, records: None
        return
    with console.status("") as status:
        yield lambda partition, topic, records: status.update(f"partition {partition}: {records:,} of {topic}")
