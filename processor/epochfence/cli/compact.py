"""`epochfence compact`: migrates a file log to the compact storage format."""

import typer

from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._progress import show_progress
from epochfence.errors import UsageError
from epochfence.log.discovery import find_log
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.operations import compaction
from epochfence.settings import load_settings
from epochfence.text.formatting import printable


def register(app: typer.Typer) -> None:
    app.command("compact", epilog="Example: epochfence compact --log file:agent.epochfence")(compact)


def compact(bootstrap_servers: BootstrapServers = None, prefix: Prefix = None) -> None:
    """Migrate a 0.2.0 file log to the compact format. No record is lost, but 0.2.0 can no longer open it.

    Stop the programs that use the log first. Safe to interrupt and rerun.
    """
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    address = find_log(settings)
    if not is_file_address(address):
        raise UsageError("`compact` works only on a file log, and the log is on Kafka: pass --log file:PATH")
    with show_progress() as progress:
        sizes = compaction.compact(resolve_log_path(address), settings.topic_prefix, progress)
    typer.echo(printable(f"{resolve_log_path(address)} had {sizes.before:,} bytes, and has {sizes.after:,}"))
