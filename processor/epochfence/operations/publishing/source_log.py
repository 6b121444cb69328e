"""The log as the outcome publisher reads it to find the labels and late results of calls."""

from collections.abc import Callable, Iterator

from confluent_kafka.admin import AdminClient

from epochfence.audit.archive import default_extents
from epochfence.log.interface import (
    Bounds,
    LogRecord,
    PartitionHistory,
    TopicLayout,
)
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.reader import CommittedReader, KafkaHistory, fetch_high_watermarks
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.operations.publishing import target
from epochfence.settings import Settings


class _EventHistory:
    """Makes the publisher wait if it may not read the input events, without which outcomes would lack their labels.

    It wraps KafkaHistory, which is compiled in the wheel and cannot be subclassed.
    """

    def __init__(self, history: KafkaHistory) -> None:
        self._history = history

    def bounds(self, topic: str) -> Bounds:
        with target.access_error_as_outage():
            return self._history.bounds(topic)

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        with target.access_error_as_outage():
            yield from self._history.read(topic, start, end)


class SourceLog:
    """A `LogSource` that reuses one consumer per topic, instead of reconnecting for every batch."""

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        admin: AdminClient,
        facts: TopicLayout,
        should_stop: Callable[[], bool],
    ) -> None:
        self._admin = admin
        self.reader_config = reader_config(settings, bootstrap)
        self._should_stop = should_stop
        self._readers: dict[str, CommittedReader] = {}
        self.prefix = settings.topic_prefix
        self.facts = facts
        self.partitions = default_extents(self.facts)
        self.lookup = TopicSchemaLookup(settings, bootstrap, admin)

    def partition(self, number: int) -> PartitionHistory:
        history = KafkaHistory(number, self._admin, self.reader_config, self._should_stop, readers=self._readers)
        return _EventHistory(history)

    def fetch_ends(self, partitions: list[int]) -> dict[int, int]:
        """Return the high watermarks of `decisions`."""
        ends = fetch_high_watermarks(self._admin, [self.facts.decisions_topic], partitions)
        return {partition: end for (_, partition), end in ends.items()}

    def close(self) -> None:
        for reader in self._readers.values():
            reader.consumer.close()
