"""`epochfence backup`: copies what is new in the log to a folder or a bucket."""

from contextlib import closing
from functools import partial
from typing import Annotated

import typer

from epochfence.audit.backups.stores import open_store
from epochfence.audit.time_ranges import format_timestamp, parse_duration_ms
from epochfence.cli._options import BootstrapServers, Prefix, blame_option
from epochfence.cli._progress import show_progress
from epochfence.engine.process.supervisor import StopFlag
from epochfence.errors import UsageError
from epochfence.log.discovery import find_log
from epochfence.log.topics import DECISIONS
from epochfence.logger import configure_logs
from epochfence.operations.backing_up.live_logs import open_live_log
from epochfence.operations.backing_up.run import BackupResult, back_up
from epochfence.operations.backing_up.service import DEFAULT_ADDRESS, BackupStatus, back_up_continuously
from epochfence.operations.status_endpoint import serve_statuses
from epochfence.settings import load_settings
from epochfence.text.formatting import pluralize, printable


def register(app: typer.Typer) -> None:
    app.command("backup", epilog="Example: epochfence backup s3://backups/payments --every 1m")(backup)


def backup(
    location: Annotated[
        str, typer.Argument(metavar="LOCATION", help="A folder, or an s3://, gs:// or az:// URL. One for each log.")
    ],
    every: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Repeat at this interval, such as 1m, until SIGTERM or Ctrl-C."),
    ] = None,
    prune: Annotated[
        bool, typer.Option("--prune", help="On Kafka: delete from the backup what `archive` has moved out of the log.")
    ] = False,
    metrics_address: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help=f"With --every: address of /metrics, /ready and /live. Empty: off. Default: {DEFAULT_ADDRESS}.",
        ),
    ] = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """Copy what is new in the log to a folder or a bucket, as a recovery point that `import` restores.

    Runs online, and is safe to interrupt and rerun. The backup contains arguments and results, so protect it like the
    log.

    Exit codes:

    - 2: LOCATION refuses access or does not continue this log, or another run was first.
    - 3: the store or the cluster does not answer.
    - 4: the log is damaged, or the backup has lost records that the log no longer has.
    """
    with blame_option("--every"):
        interval_ms = None if every is None else parse_duration_ms(every)
    if interval_ms == 0:
        raise UsageError("--every must be at least 1s")
    if interval_ms is None and metrics_address:
        raise UsageError("--metrics-address needs --every")
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix, metrics_address=metrics_address)
    store = open_store(location)
    open_log = partial(open_live_log, settings, find_log(settings))
    configure_logs()
    if interval_ms is None:
        with closing(open_log()) as source, show_progress() as progress:
            result = back_up(source, store, prune=prune, progress=progress)
        typer.echo(printable(_format_result(result, store.location)))
        return
    # A configured address belongs to the processor, which may share this config file and host.
    address = None if metrics_address is None and settings.metrics_address else settings.metrics_address
    status, should_stop = BackupStatus(interval_ms / 1000), StopFlag()
    with serve_statuses([status], address, DEFAULT_ADDRESS):
        back_up_continuously(open_log, store, status, should_stop, prune=prune)


def _format_result(result: BackupResult, location: str) -> str:
    point = result.point
    name = f"point {point.number:,} of {format_timestamp(point.time_ms)}"
    pruned = f". Pruned {pluralize(result.deleted_count, 'object')}" if result.deleted_count else ""
    if not result.is_new:
        return f"nothing is new since {name} in {location}{pruned}"
    count = sum(piece.records for stored in point.objects for piece in stored.pieces if piece.topic == DECISIONS)
    return f"added {name} to {location}, with {pluralize(count, 'new decision')}{pruned}"
