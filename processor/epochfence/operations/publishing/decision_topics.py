"""Validate `published-decisions`, and find where the decision publisher resumes (see decision_positions.py)."""

from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

from confluent_kafka import Message
from confluent_kafka.admin import AdminClient

from epochfence.errors import ClusterError, LogError, UsageError
from epochfence.log.interface import Bounds
from epochfence.log.kafka.options import lookup_config, reader_config
from epochfence.log.kafka.reader import CommittedReader, KafkaHistory, Stopped
from epochfence.operations.publishing.decision_positions import (
    PositionFile,
    PublishPosition,
    TopicIds,
    choose_position,
    parse_position_header,
)
from epochfence.operations.publishing.decision_records import is_avro
from epochfence.operations.publishing.published_topic import PublishedTopic
from epochfence.settings import Settings
from epochfence.text.formatting import pluralize

_POLL_TIMEOUT_S = 0.1


class ResumeState(NamedTuple):
    """The state of both topics when a run starts. The publisher advances `positions` in place."""

    ids: TopicIds
    source_bounds: dict[int, Bounds]
    positions: dict[int, PublishPosition]
    saved_partitions: frozenset[int]  # those that have a position in the state file


class DecisionTopics:
    """A log's `decisions` and `published-decisions` topics. Methods raise ClusterError during an outage."""

    def __init__(
        self,
        topic: PublishedTopic,
        settings: Settings,
        bootstrap: str,
        admin: AdminClient,
        should_stop: Callable[[], bool],
        *,
        is_avro: bool,
    ) -> None:
        self._topic = topic
        self.source = topic.source
        self.target = topic.name
        self._settings = settings
        self._bootstrap = bootstrap
        self._admin = admin
        self._should_stop = should_stop
        self._is_avro = is_avro
        self._reader_config = reader_config(settings, bootstrap)

    def fetch_resume_state(self, position_file: PositionFile) -> ResumeState:
        """Raises UsageError if the topic is unsuitable."""
        metadata = self._topic.log
        if self._topic.partition_count < metadata.partition_count:
            raise UsageError(
                f"the log has {pluralize(metadata.partition_count, 'partition')}, "
                f"but {self.target} has {self._topic.partition_count}: add the missing partitions"
            )
        ids = self._topic.ids
        file_positions = position_file.load(ids)
        return ResumeState(
            ids=ids,
            positions=self._find_positions(ids, file_positions, metadata.partition_count),
            # Fetched after the positions, so that no position can lie beyond the bounds.
            source_bounds=self._fetch_bounds(self.source, metadata.partition_count),
            saved_partitions=frozenset(file_positions),
        )

    def _fetch_bounds(self, topic: str, partition_count: int) -> dict[int, Bounds]:
        histories = (KafkaHistory(partition, self._admin, self._reader_config) for partition in range(partition_count))
        return {partition: history.bounds(topic) for partition, history in enumerate(histories)}

    def _find_positions(
        self, ids: TopicIds, file_positions: dict[int, PublishPosition], partition_count: int
    ) -> dict[int, PublishPosition]:
        bounds = self._fetch_bounds(self.target, partition_count)
        last_records = self._fetch_last_records(bounds)
        published = {record.partition(): self._parse_position(record, ids) for record in last_records}
        positions = {
            partition: choose_position(published.get(partition), file_positions.get(partition), was_written=end > 0)
            for partition, (_, end) in bounds.items()
        }
        return {partition: position for partition, position in positions.items() if position is not None}

    def _fetch_last_records(self, bounds: dict[int, Bounds]) -> list[Message]:
        unread = {partition: end - 1 for partition, (first, end) in bounds.items() if end > first}
        last_records: list[Message] = []
        reader = CommittedReader(lookup_config(self._settings, self._bootstrap), self.target)
        with closing(reader.consumer):
            reader.assign(unread)
            while unread:
                if self._should_stop():
                    raise Stopped
                try:
                    messages = reader.poll_batch(len(bounds), _POLL_TIMEOUT_S)
                except LogError as error:  # the record has just expired
                    raise ClusterError(str(error)) from None
                if not messages:
                    self._topic.check_if_due()  # a reader of a deleted topic gets neither records nor an error
                last_records += messages
                done = {*reader.eof_offsets, *(message.partition() for message in messages)}
                unread = {partition: offset for partition, offset in unread.items() if partition not in done}
        return last_records

    def _parse_position(self, last_record: Message, ids: TopicIds) -> PublishPosition | None:
        """Return the position in a record's header. Raises UsageError if it has another source log or format."""
        header = parse_position_header(last_record)
        if header is None:
            return None
        header_ids, position = header
        # The record was mirrored from elsewhere, or was in flight while the topic was recreated.
        if header_ids.target != ids.target:
            return None
        if header_ids.source != ids.source:
            raise UsageError(
                f"{self.target} has the decisions of an earlier topic {self.source}, so consumers would mistake new "
                f"ones for duplicates: delete {self.target} and restart to republish"
            )
        if is_avro(last_record.value() or b"") != self._is_avro:
            old_format = "json" if self._is_avro else "avro"
            raise UsageError(
                f"{self.target} has records in the format {old_format}, and mixing formats would break its consumers: "
                f"use --format {old_format}, or delete the topic and restart to republish"
            )
        return position
