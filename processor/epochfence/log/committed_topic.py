"""A common reader interface for the processor's output topics, on Kafka or in a SQLite file."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from epochfence.log.file.committed_log import FileCommittedLog
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.log.interface import CommittedRecord, Span
from epochfence.log.kafka.committed_log import CommittedLog
from epochfence.settings import Settings
from epochfence.wire.codec import SchemaLookup


class CommittedTopic(AbstractContextManager["CommittedTopic"], Protocol):
    """A reader of the committed records in `decisions` or `epoch-table`."""

    @property
    def topic(self) -> str:
        """The full name of the topic."""

    @property
    def partition_count(self) -> int:
        """The partition count used to route keys, fixed when the log was created."""

    @property
    def actual_partition_count(self) -> int:
        """The count including partitions added later, which an older release may have written to."""

    @property
    def schema_lookup(self) -> SchemaLookup:
        """Resolves the Avro schemas of other writers."""

    def fetch_full_spans(self, partitions: Sequence[int]) -> dict[int, Span]:
        """Return each partition's current offset range."""

    def fetch_tail_spans(self, partitions: Sequence[int]) -> dict[int, Span]:
        """Return an empty span at the end of each partition, for following only new records."""

    def read(self, spans: Mapping[int, Span], *, follow: bool = False) -> Iterator[CommittedRecord]:
        """Yield the records in `spans` in broker timestamp order. With `follow`, keep tailing until stopped."""


def open_topic(
    settings: Settings,
    address: str,
    name: str,
    *,
    stop: Callable[[], bool] = lambda: False,
    notify: Callable[[str], None] = lambda line: None,
) -> CommittedTopic:
    """Open a topic by its unprefixed name, at an address from `epochfence.log.discovery.find_log`.

    Reads poll `stop` at least every 100 ms and end when it returns True. `notify` receives a user-facing message when a
    read has to wait. Raises UsageError if the topic is missing, and ClusterError if no broker responds.
    """
    if is_file_address(address):
        return FileCommittedLog(resolve_log_path(address), settings.topic_prefix, name, stop)
    return CommittedLog(settings, address, name, stop=stop, notify=notify)
