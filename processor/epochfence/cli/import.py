"""`epochfence import`: restores a backup or an export into an empty log."""  # noqa: N999 - named after the subcommand

from contextlib import AbstractContextManager, closing, nullcontext
from pathlib import Path
from typing import Annotated

import typer

from epochfence.audit.backups.reading import BackupSource, is_backup, open_backup
from epochfence.audit.backups.stores import Store, open_store
from epochfence.audit.export_manifest import read_manifest
from epochfence.cli._log_options import format_current_options
from epochfence.cli._options import BootstrapServers, Prefix
from epochfence.cli._progress import show_progress
from epochfence.cli._streams import notify
from epochfence.errors import LogError, UsageError
from epochfence.log.discovery import find_log
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_cluster import ClusterImport
from epochfence.operations.importing.to_file import import_to_file, require_empty_log, require_unpruned, reserve_path
from epochfence.operations.importing.workers import Workers, choose_worker_count
from epochfence.protocol.admission import Parameters
from epochfence.settings import load_settings
from epochfence.system.gc_tuning import reduce_gc_frequency
from epochfence.text.formatting import pluralize, printable
from epochfence.text.input import expand_home


def register(app: typer.Typer) -> None:
    app.command("import", epilog="Example: epochfence import backup --log file:restored.epochfence")(import_command)


def import_command(
    location: Annotated[
        str, typer.Argument(metavar="LOCATION", help="The folder or URL of a backup, or the files of `audit export`.")
    ],
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss", help="If a backup is damaged: restore its newest whole point, and lose the rest."
        ),
    ] = False,
    point: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="With --accept-loss: restore this point of a backup, and lose the rest."),
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="Partitions to work on at once. Default: one per core, for a large log."),
    ] = None,
    bootstrap_servers: BootstrapServers = None,
    prefix: Prefix = None,
) -> None:
    """Restore a backup or a full export into a new file or empty topics.

    Stop the processors first. The records are verified before anything is written. Safe to rerun after an interruption.

    Calls that were open or undecided in the copy are escalated and listed, because the old log may have ended them in
    any way. `epochfence resolve --cause restore` keeps or undoes them.

    Exit codes:

    - 2: the export has no readable manifest or is only a part of a log, or the log is in use or not empty.
    - 3: the store or the cluster does not answer.
    - 4: the backup or the export is damaged.
    """
    directory = expand_home(Path(location))
    store = open_store(location) if is_backup(location) else None
    if point is not None and (store is None or not accept_loss):
        raise UsageError("--point is for a backup, and needs --accept-loss, because the calls after it are lost")
    settings = load_settings(bootstrap_servers=bootstrap_servers, topic_prefix=prefix)
    address = find_log(settings)
    cluster_import = None if is_file_address(address) else ClusterImport(settings, address)
    parameters = Parameters(settings.retention_ms, settings.max_body_bytes, settings.rules_version)
    reservation: AbstractContextManager[None] = nullcontext()
    if cluster_import is None:
        require_empty_log(resolve_log_path(address))
        reservation = reserve_path(resolve_log_path(address))
        parameters = ProcessorOptions.from_settings(settings).parameters
    reduce_gc_frequency()
    with reservation, show_progress() as progress:
        backup = None if store is None else _open_restorable(store, cluster_import, point, accept_loss=accept_loss)
        manifest = read_manifest(directory if backup is None else backup.directory)
        with closing(Workers(choose_worker_count(manifest, workers), progress)) as pool:
            source = ImportSource(backup or directory, settings.topic_prefix, progress, parameters, pool)
            if cluster_import is None:
                import_to_file(source, resolve_log_path(address))
            else:
                cluster_import.run(source)
    for call_id, tool in source.escalated_calls:
        typer.echo(f"escalated\t{printable(tool)}\t{printable(call_id)}")
    typer.echo(printable(f"imported {source.call_count:,} calls into {address}. Do not use the old log again."))
    if backup is not None:
        typer.echo(f"It ends at {backup.describe_point()}. Reconcile the calls that were made since then.")
        typer.echo("Back up the new log to a new location.")
    if source.escalated_calls:
        command = f"epochfence resolve --cause restore {format_current_options(bootstrap_servers, prefix)}".rstrip()
        typer.echo(
            f"The outcome of {pluralize(len(source.escalated_calls), 'call')}, listed above, was lost with the old "
            f"log. No tool or undo starts for them. Check your backends, and then keep or undo them with `{command}`."
        )
    if cluster_import is not None:
        if source.manifest.registry_schemas and backup is not None:
            ids = ", ".join(sorted(source.manifest.registry_schemas, key=int))
            typer.echo(f"Its schema registry must have the old schemas under the ids {ids}.")
        elif source.manifest.registry_schemas:
            typer.echo("Its schema registry must have the ids and schemas that manifest.json of the export lists.")
        if source.retention_ms > settings.retention_ms:
            typer.echo(
                f"The processor will forget the calls and keys that are older than its retention_ms, which is "
                f"{settings.retention_ms:,} here. The old log kept them longer: set retention_ms before you start it."
            )
    typer.echo("Existing journals stay valid, and read the new log from its beginning. Rebuild any views.")


def _open_restorable(
    store: Store, cluster_import: ClusterImport | None, point: int | None, *, accept_loss: bool
) -> BackupSource:
    """Refuse what can be known before the verification, which takes long."""
    backup = open_backup(store, point)
    if cluster_import is None:
        require_unpruned(backup.cuts)
    else:
        cluster_import.require_partition_count(backup.facts.partition_count)
    if backup.damage and not accept_loss:
        raise LogError(
            f"{backup.describe_damage()}. Restore the object, or add --accept-loss to import that point. Nothing was "
            "written"
        )
    if backup.damage:
        notify(backup.describe_damage())
    if backup.warning:
        notify(backup.warning)
    return backup
