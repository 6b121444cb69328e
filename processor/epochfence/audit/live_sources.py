"""Read-only access to a live log: `LogSource` implementations for a Kafka cluster and a SQLite file.

They see only the records that are still in the log. `archive_directory` says where older ones were moved.

`ClusterSource` imports the Kafka client where it uses it, because that takes longer than a short read of a file.
"""

import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from epochfence.audit.archive import Extent, LogSource, default_extents
from epochfence.log.file.archive_commands import ARCHIVE_DIRECTORY_KEY, archived_checkpoint_key
from epochfence.log.file.database import LogFile
from epochfence.log.file.history import FileHistory, FileSchemaLookup
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.log.file.sqlite_side_files import get_inode
from epochfence.log.interface import LogReplacedError, PartitionHistory
from epochfence.settings import Settings
from epochfence.wire.codec import OutputDecoder, SchemaLookup

if TYPE_CHECKING:
    from epochfence.log.kafka.extra_partitions import StrayRecords
    from epochfence.log.kafka.point_lookup import PointLookup

_TOPIC_CHECK_INTERVAL_S = 10.0


class ClusterSource:
    """A `LogSource` backed by Kafka. Reads poll `should_stop`, and raise `Stopped` once it returns True."""

    def __init__(self, settings: Settings, bootstrap: str, should_stop: Callable[[], bool] = lambda: False) -> None:
        """Raises UsageError if a topic is missing, ClusterError if the cluster is unreachable."""
        from epochfence.log.kafka.first_connection import open_admin
        from epochfence.log.kafka.options import reader_config
        from epochfence.log.kafka.schemas import TopicSchemaLookup
        from epochfence.log.kafka.topic_metadata import fetch_topic_metadata

        self.admin = open_admin(settings, bootstrap)
        self._reader_config = reader_config(settings, bootstrap)
        self._should_stop = should_stop
        self._settings = settings
        self._bootstrap = bootstrap
        self.prefix = settings.topic_prefix
        self.facts = fetch_topic_metadata(self.admin, self._reader_config, settings.topic_prefix)
        self.partitions: Mapping[int, Extent] = default_extents(self.facts)
        self.lookup: SchemaLookup = TopicSchemaLookup(settings, bootstrap, self.admin)
        self._topics_checked_at_s = time.monotonic()

    def require_same_log(self) -> None:
        """Raise LogReplacedError if the topics were created anew. Asks the cluster only every few seconds."""
        from epochfence.log.kafka.topic_metadata import fetch_topic_metadata

        if time.monotonic() - self._topics_checked_at_s < _TOPIC_CHECK_INTERVAL_S:
            return
        current = fetch_topic_metadata(self.admin, self._reader_config, self.prefix)
        if current.decisions_topic_id != self.facts.decisions_topic_id:
            raise LogReplacedError(f"the topic {current.decisions_topic} was deleted and created again")
        self._topics_checked_at_s = time.monotonic()

    def partition(self, number: int) -> PartitionHistory:
        from epochfence.log.kafka.reader import KafkaHistory

        return KafkaHistory(number, self.admin, self._reader_config, self._should_stop)

    def open_point_lookup(self) -> "PointLookup":
        """Open a random-access reader for decisions. The caller must close it."""
        from epochfence.log.kafka.point_lookup import PointLookup

        return PointLookup(self._settings, self._bootstrap, self.facts, self.lookup, self.admin)

    def fetch_stray_records(self) -> list["StrayRecords"]:
        """Return the non-empty input partitions that were added after the partition count was pinned."""
        from epochfence.log.kafka.extra_partitions import find_stray_records

        return find_stray_records(self.admin, self.facts)

    @property
    def archive_directory(self) -> Path | None:
        """Where `epochfence archive` moved the old records, or None if no decision was archived."""
        from epochfence.log.kafka.archive_location import fetch_archive_directory

        topic = self.facts.decisions_topic
        is_truncated = any(self.partition(partition).bounds(topic).earliest for partition in self.partitions)
        return fetch_archive_directory(self.admin, self._reader_config, self.facts) if is_truncated else None


class FileSource:
    """A `LogSource` backed by a SQLite log file. Not thread-safe."""

    def __init__(self, path: Path, prefix: str | None = None) -> None:
        """Raises UsageError if `path` has no log with this prefix, LogError if the log is corrupt."""
        self.path = path
        self._inode = get_inode(str(path))
        self.file = LogFile(path, prefix=prefix)
        self.prefix, self.facts = self.file.prefix, self.file.topic_metadata
        self.lookup: SchemaLookup = FileSchemaLookup(path)
        self.partitions: Mapping[int, Extent] = {
            partition: self._read_extent(partition) for partition in default_extents(self.facts)
        }
        directory = self.file.get_metadata(ARCHIVE_DIRECTORY_KEY)
        self.archive_directory = None if directory is None else Path(directory)

    def require_same_log(self, positions: Mapping[int, int]) -> None:
        """Raise LogReplacedError unless the path still has this log, with its decisions up to these offsets."""
        if get_inode(str(self.path)) != self._inode:
            raise LogReplacedError(f"{self.path} was moved, deleted or replaced while it was read")
        # A copy onto the file keeps its inode, and an open connection would answer from its cache.
        with LogFile(self.path) as current:
            is_shorter = any(current.end_offset("decisions", number) < end for number, end in positions.items())
            if is_shorter or current.topic_metadata != self.facts:
                raise LogReplacedError(f"{self.path} was overwritten while it was read")

    def _read_extent(self, partition: int) -> Extent:
        checkpoint_hex = self.file.get_metadata(archived_checkpoint_key(partition))
        if checkpoint_hex is None:
            return Extent()  # nothing was archived, so the file has the whole partition
        return Extent(begins_after=OutputDecoder(self.lookup).decode_checkpoint(bytes.fromhex(checkpoint_hex)))

    def partition(self, number: int) -> PartitionHistory:
        return FileHistory(number, self.file)


def open_source_log(settings: Settings, address: str, should_stop: Callable[[], bool] = lambda: False) -> LogSource:
    """Open the log file or cluster at `address`, without its archived records."""
    if is_file_address(address):
        return FileSource(resolve_log_path(address), settings.topic_prefix)
    return ClusterSource(settings, address, should_stop)
