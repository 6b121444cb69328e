"""Determine a log's *pinned* partition count, which routes keys even if partitions are added later.

The first available source wins:

1. A checkpoint in `decisions`. Every release writes the count there.
2. The *pin record* in `schemas`, for an empty log or a client that may not read decisions.
3. The smallest topic, since Kafka never removes partitions.

The pin record is a dummy Avro schema, because readers parse every record in `schemas` as one. Its name includes the
topic id of `decisions`, so it has no effect when copied to another log.
"""

import json
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from confluent_kafka import IsolationLevel, KafkaError, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient, TopicDescription

from epochfence.errors import AccessError, LogError
from epochfence.log.interface import Bounds, iter_search_starts
from epochfence.log.kafka.admin_requests import LATEST, RESPONSE_TIMEOUT_S, failed_with, list_offsets, no_response_error
from epochfence.log.kafka.reader import KafkaHistory, Stopped
from epochfence.log.kafka.schemas import read_schemas
from epochfence.log.topics import DECISIONS, SCHEMAS
from epochfence.protocol.decisions import Checkpoint
from epochfence.wire.codec import NoLookup, OutputDecoder
from epochfence.wire.errors import DecodeError
from epochfence.wire.fingerprint import schema_key

_TAIL_OFFSETS = 2
"""A partition of `decisions` normally ends with a checkpoint and a commit marker."""
_READ_TIMEOUT_S = 30.0


def build_pin_record(decisions: TopicDescription, count: int) -> tuple[str, str]:
    """Return the pin record's (key, value). The key does not depend on the count."""
    name = f"PartitionCount_{str(decisions.topic_id).encode().hex()}"
    text = json.dumps({"type": "record", "name": name, "namespace": "epochfence", "fields": [], "partitions": count})
    return schema_key(text), text


class PartitionCountResolver:
    """Resolves the count for one log. The constructor queries the cluster and may raise ClusterError."""

    def __init__(self, admin: AdminClient, reader_config: Mapping[str, Any], decisions: TopicDescription) -> None:
        self._admin = admin
        self._reader_config = reader_config
        self._decisions = decisions
        specs = {TopicPartition(decisions.name, partition): LATEST for partition in range(len(decisions.partitions))}
        ends = list_offsets(f"ask for the offsets of {decisions.name}", admin, specs, IsolationLevel.READ_COMMITTED)
        self._stable_offsets = {topic_partition.partition: end for topic_partition, end in ends.items() if end > 0}
        self.checkpoint = self._find_checkpoint()
        """A recent checkpoint from the first partition that has one. None if there is none or access is denied."""

    @property
    def is_new_log(self) -> bool:
        """Whether `decisions` has never had a committed record."""
        return not self._stable_offsets

    def resolve(self, other_topic_counts: Iterable[int] = ()) -> int:
        """Return the pinned count. The other topics' current partition counts are used only as a last resort."""
        if self.checkpoint is not None:
            return self.checkpoint.partition_count
        return self.read_pin() or min([len(self._decisions.partitions), *other_topic_counts])

    def read_pin(self) -> int | None:
        """Return the pin record's count, or None if there is no such record or access is denied."""
        topic = self._decisions.name.removesuffix(DECISIONS) + SCHEMAS
        future = self._admin.describe_topics(TopicCollection([topic]), request_timeout=RESPONSE_TIMEOUT_S)[topic]
        if failed_with(future, KafkaError.UNKNOWN_TOPIC_OR_PART):
            return None
        key, _ = build_pin_record(self._decisions, count=0)
        try:
            text = read_schemas(self._admin, self._reader_config, topic).get(key)
        except AccessError:
            return None
        if text is None:
            return None
        with suppress(ValueError, KeyError, TypeError):
            count = json.loads(text)["partitions"]
            if type(count) is int and count > 0:
                return count
        raise LogError(f"{topic}: the record {key} must have the log's partition count, and is damaged: delete it")

    def lacks_commit_markers(self) -> bool:
        """Return whether all non-empty partitions end in a data record, which suggests a mirrored copy."""
        deadline_s = time.monotonic() + _READ_TIMEOUT_S
        try:
            for partition, end in self._stable_offsets.items():
                history = self._open_history(partition, deadline_s)
                if not list(history.read(self._decisions.name, end - 1, end)):
                    return False
        except Stopped:
            raise no_response_error(f"read {self._decisions.name}", "timed out before the end of the topic") from None
        return True

    def _open_history(self, partition: int, deadline_s: float) -> KafkaHistory:
        return KafkaHistory(partition, self._admin, self._reader_config, stop=lambda: time.monotonic() > deadline_s)

    def _find_checkpoint(self) -> Checkpoint | None:
        deadline_s = time.monotonic() + _READ_TIMEOUT_S
        try:
            for partition, end in sorted(self._stable_offsets.items()):
                checkpoint = self._find_checkpoint_before(self._open_history(partition, deadline_s), end)
                if checkpoint is not None:
                    return checkpoint
        except AccessError:
            return None
        except Stopped:
            raise no_response_error(f"read {self._decisions.name}", "timed out waiting for a checkpoint") from None
        return None

    def _find_checkpoint_before(self, history: KafkaHistory, end: int) -> Checkpoint | None:
        """Search backward for any checkpoint. Even one from a superseded transaction has the right count."""
        topic = self._decisions.name
        decoder = OutputDecoder(NoLookup())
        earliest = history.bounds(topic).earliest
        for start in (max(earliest, end - _TAIL_OFFSETS), *iter_search_starts(Bounds(earliest, end))):
            for record in history.read(topic, start, end):
                try:
                    checkpoint = decoder.peek(record.value).checkpoint
                except DecodeError:
                    # Corrupt, or from a newer release, which will also have written the pin record.
                    return None
                if checkpoint is not None and checkpoint.partition_count > 0:
                    return checkpoint
        return None
