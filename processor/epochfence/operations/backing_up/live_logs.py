"""A Kafka log and a file log as a backup reads them: with the offsets of all topic-partitions in a few requests."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from pathlib import Path

from epochfence.audit.archive import LogSource
from epochfence.audit.backups.points import COPIED_TOPICS
from epochfence.audit.export_reading import attach_archive
from epochfence.audit.live_sources import ClusterSource, FileSource
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.log.interface import PartitionHistory, TopicLayout
from epochfence.log.kafka.options import backup_reader_config
from epochfence.log.kafka.reader import CommittedReader, KafkaHistory, fetch_bounds, fetch_stable_offsets
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.kafka.topic_metadata import fetch_topic_metadata
from epochfence.log.topics import DECISIONS, INPUT_TOPICS
from epochfence.settings import Settings

Offsets = dict[tuple[str, int], int]
"""By topic, without its prefix, and partition."""


class LiveLog(ABC):
    """A `LogSource` of a log without its archive."""

    is_file: bool

    def __init__(self, source: ClusterSource | FileSource) -> None:
        self._source = source
        self.prefix, self.facts, self.lookup = source.prefix, source.facts, source.lookup
        self.partitions = source.partitions

    def partition(self, number: int) -> PartitionHistory:
        return self._source.partition(number)

    @property
    def archive_directory(self) -> Path | None:
        return self._source.archive_directory

    def open_with_archive(self) -> LogSource:
        return attach_archive(self._source)

    @abstractmethod
    def fetch_start_offsets(self) -> Offsets: ...

    @abstractmethod
    def fetch_end_offsets(self) -> Offsets:
        """Return the ends of what is committed. No input's end is taken later than any end of `decisions`."""

    @abstractmethod
    def fetch_layout(self) -> TopicLayout:
        """Return what `facts` would be now."""

    @abstractmethod
    def close(self) -> None: ...


def open_live_log(settings: Settings, address: str, should_stop: Callable[[], bool] = lambda: False) -> LiveLog:
    if is_file_address(address):
        return LiveFile(resolve_log_path(address), settings.topic_prefix)
    return LiveCluster(settings, address, should_stop)


class LiveCluster(LiveLog):
    """Its partitions share one consumer for each topic, so read one range of a topic at a time."""

    is_file = False

    def __init__(self, settings: Settings, bootstrap: str, should_stop: Callable[[], bool]) -> None:
        source = ClusterSource(settings, bootstrap, should_stop)
        super().__init__(source)
        self._admin, self._should_stop = source.admin, should_stop
        self._reader_config = backup_reader_config(settings, bootstrap)
        self._readers: dict[str, CommittedReader] = {}

    def partition(self, number: int) -> PartitionHistory:
        return KafkaHistory(number, self._admin, self._reader_config, self._should_stop, readers=self._readers)

    def fetch_start_offsets(self) -> Offsets:
        bounds = fetch_bounds(self._admin, tuple(self.prefix + topic for topic in COPIED_TOPICS), list(self.partitions))
        return self._strip_prefix({key: earliest for key, (earliest, _) in bounds.items()})

    def fetch_end_offsets(self) -> Offsets:
        input_ends = self._fetch_stable_offsets(INPUT_TOPICS)
        return input_ends | self._fetch_stable_offsets([DECISIONS])

    def _fetch_stable_offsets(self, topics: Iterable[str]) -> Offsets:
        names = [self.prefix + topic for topic in topics]
        return self._strip_prefix(fetch_stable_offsets(self._admin, names, list(self.partitions)))

    def _strip_prefix(self, offsets: Offsets) -> Offsets:
        return {(topic.removeprefix(self.prefix), partition): offset for (topic, partition), offset in offsets.items()}

    def fetch_layout(self) -> TopicLayout:
        return fetch_topic_metadata(self._admin, self._reader_config, self.prefix)

    def close(self) -> None:
        for reader in self._readers.values():
            reader.consumer.close()
        close_admin(self._admin)


class LiveFile(LiveLog):
    is_file = True

    def __init__(self, path: Path, prefix: str | None = None) -> None:
        source = FileSource(path, prefix)
        super().__init__(source)
        self._log = source.file

    def fetch_start_offsets(self) -> Offsets:
        return self._read_offsets(self._log.start_offset)

    def fetch_end_offsets(self) -> Offsets:
        return self._read_offsets(self._log.end_offset)

    def _read_offsets(self, read: Callable[[str, int], int]) -> Offsets:
        keys = [(topic, partition) for topic in COPIED_TOPICS for partition in self.partitions]
        with self._log.read_snapshot():
            return {key: read(*key) for key in keys}

    def fetch_layout(self) -> TopicLayout:
        return self.facts  # an open file stays the same, even if another takes its name

    def close(self) -> None:
        self._log.close()
