"""Opens a live log or an export for reading, including the old records that `epochfence archive` has moved out.

The readers of exports, backups and archives are imported on use, because most commands only read a live log.
"""

from pathlib import Path

from epochfence.audit.archive import LogSource
from epochfence.audit.decrypting import with_keys
from epochfence.audit.live_sources import ClusterSource, FileSource, open_source_log
from epochfence.errors import LogError, UsageError
from epochfence.log.file.paths import default_log_path, to_file_address
from epochfence.logger import Logger
from epochfence.settings import Settings, load_settings
from epochfence.text.local_paths import to_local_path
from epochfence.text.setting_sources import refuse_unread_settings

log = Logger()


def attach_archive(source: LogSource) -> LogSource:
    """Join a log with its archived records, if any. If their directory is missing, warn and return the log alone."""
    path = source.archive_directory if isinstance(source, FileSource | ClusterSource) else None
    if path is None:
        return source
    from epochfence.audit.log_with_archive import LogWithArchive
    from epochfence.audit.segmented_archive import SegmentedArchive, list_segments

    if not list_segments(path):
        log.warning("the archive of this log is missing, so older calls are left out", path=str(path))
        return source
    segments = SegmentedArchive(path)
    if segments.facts != source.facts:
        raise LogError(f"{path} has the archive of another log")
    return LogWithArchive(source, segments)


def get_live_log(source: LogSource) -> LogSource:
    """Return the log without the archived records that `attach_archive` has joined to it."""
    if isinstance(source, FileSource | ClusterSource):
        return source
    from epochfence.audit.log_with_archive import LogWithArchive

    return source.log if isinstance(source, LogWithArchive) else source


def open_cluster(settings: Settings | None = None) -> LogSource:
    """Open the configured Kafka cluster or log file for reading, including its archived records.

    `settings` default to epochfence.toml and the EPOCHFENCE_… variables. If they specify no log, the file in the user's
    data directory is used. A local broker is not detected automatically.

    Raises UsageError if there is no log or a topic is missing, and ClusterError if the cluster is unreachable.
    """
    if settings is None:
        settings = load_settings()
    address = settings.log or settings.bootstrap_servers
    if address is None:
        refuse_unread_settings()
        path = default_log_path()
        if not path.exists():
            raise UsageError(
                "no log is configured: set EPOCHFENCE_LOG=file:PATH, or EPOCHFENCE_BOOTSTRAP_SERVERS=HOST:PORT for "
                "Kafka"
            )
        address = to_file_address(path)
    return with_keys(attach_archive(open_source_log(settings, address)), settings)


def open_export(directory: Path | str) -> LogSource:
    """Open an export, a directory of archive segments, or the location of a backup. No cluster is needed.

    A backup is read up to its newest whole point, with a warning if that is not its newest.

    Raises UsageError if this version cannot read the export, LogError if a file is incomplete.
    """
    from epochfence.audit.backups.reading import is_backup, open_backup
    from epochfence.audit.backups.stores import open_store
    from epochfence.audit.export_manifest import MANIFEST_FILE_NAME
    from epochfence.audit.export_source import ExportSource
    from epochfence.audit.segmented_archive import SegmentedArchive, list_segments

    if is_backup(directory):
        backup = open_backup(open_store(directory))
        if backup.damage:
            log.warning("the newest points of this backup are left out", why=backup.describe_damage())
        if backup.warning:
            log.warning("the newest point of this backup may be lost", why=backup.warning)
        return with_keys(backup)
    directory = to_local_path("directory", directory)
    is_archive = not (directory / MANIFEST_FILE_NAME).exists() and list_segments(directory)
    source: LogSource = SegmentedArchive(directory) if is_archive else ExportSource(directory)
    return with_keys(source)
