"""`epochfence import` for Kafka: write an export into empty topics.

1. Switch the input topics and `decisions` to CreateTime, so that records keep their timestamps. The processor refuses
   to start on such topics, so it never sees a partial import. A mark in `schemas` makes clients wait.
2. Write each record at its original offset (writer.py). Decisions go first: even a processor that skips the
   topic checks rejects decisions whose events are missing.
3. Delete the mark, and switch the topics back to LogAppendTime.

A pruned backup begins in the middle of each topic, and Kafka cannot skip offsets. So step 2 first writes empty *filler*
records up to there, and deletes them at its end.

After a crash, the next run finds CreateTime still set, compares the topics with the export, and writes the rest.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from itertools import chain, islice
from typing import NamedTuple

from confluent_kafka.admin import ConfigResource, ResourceType

from epochfence.audit.import_warnings import count_skipped_offsets
from epochfence.errors import AccessError, UsageError
from epochfence.log.interface import LogRecord, TopicLayout
from epochfence.log.kafka.acls_by_role import is_authorized
from epochfence.log.kafka.admin_requests import (
    RESPONSE_TIMEOUT_S,
    call_kafka,
    delete_records,
    send_with_retries,
    wait_for_response,
)
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.propagation import set_topic_config
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.kafka.schemas import IMPORT_KEY
from epochfence.log.kafka.topic_metadata import fetch_topic_metadata
from epochfence.log.topics import DECISIONS, EPOCH_TABLE, INPUT_TOPICS, SCHEMAS
from epochfence.operations.archiving.continuity import encode_first_seqs
from epochfence.operations.consumer_group_lag import has_members
from epochfence.operations.importing.partition_records import PartitionRecords
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.workers import ProgressCallback
from epochfence.operations.importing.writer import (
    ImportWriter,
    WriteMode,
    WriteStep,
    build_filler,
    plan_write_steps,
    require_exact_transactions,
)
from epochfence.settings import Settings
from epochfence.text.formatting import pluralize

_TIMESTAMP_TYPE = "message.timestamp.type"
_TIMESTAMPED_TOPICS = (DECISIONS, *INPUT_TOPICS)


class _Remainder(NamedTuple):
    """What is still to be written to one partition of a topic."""

    records: PartitionRecords
    topic: str
    target: TopicLayout
    has_filler: bool = False  # the last filler is a step like any record, since a transaction's marker may follow it
    written_count: int = 0
    end_offset: int = 0

    def read(self, progress: ProgressCallback) -> Iterator[LogRecord]:
        filler = [build_filler(self.records.get_start_offset(self.topic) - 1)] if self.has_filler else []
        return islice(chain(filler, self.records.read(self.topic, self.target, progress)), self.written_count, None)

    def plan(self, progress: ProgressCallback) -> Iterator[WriteStep]:
        if self.topic == EPOCH_TABLE:  # its offsets do not matter
            return (WriteStep(WriteMode.NON_TRANSACTIONAL, record, range(0)) for record in self.read(progress))
        return plan_write_steps(self.read(progress), self.end_offset)


class ClusterImport:
    """An import into the configured topics. Raises UsageError if they are missing, in use or not empty."""

    def __init__(self, settings: Settings, bootstrap: str) -> None:
        self._settings = settings
        self._bootstrap = bootstrap
        self._prefix = settings.topic_prefix
        self._admin = open_admin(settings, bootstrap)
        config = reader_config(settings, bootstrap)
        self._topic_metadata = fetch_topic_metadata(self._admin, config, self._prefix)
        partitions = range(self._topic_metadata.partition_count)
        self._histories = [KafkaHistory(partition, self._admin, config, stop=lambda: False) for partition in partitions]
        self._require_no_processors()
        if not self._was_interrupted():
            for topic in (*_TIMESTAMPED_TOPICS, EPOCH_TABLE):
                if any(history.bounds(self._prefix + topic).high_watermark for history in self._histories):
                    raise self._not_empty_error(topic)

    def _not_empty_error(self, topic: str) -> UsageError:
        return UsageError(
            f"{self._prefix}{topic} is not empty, and does not hold an unfinished import of this export: import into "
            "new topics. Nothing was written"
        )

    def _require_no_processors(self) -> None:
        if has_members(self._admin, f"{self._prefix}processor"):
            raise UsageError("a processor is running on these topics: stop it and all clients. Nothing was written")

    def _was_interrupted(self) -> bool:
        """Return whether an unfinished import left any topic set to CreateTime."""
        resources = [ConfigResource(ResourceType.TOPIC, self._prefix + topic) for topic in _TIMESTAMPED_TOPICS]
        futures = send_with_retries(lambda: self._admin.describe_configs(resources, request_timeout=RESPONSE_TIMEOUT_S))
        for topic, future in futures.items():
            required_acl = f"DESCRIBE_CONFIGS on the topic {topic.name}"
            config = wait_for_response(f"ask for the settings of {topic.name}", future, required_acl)
            entry = config.get(_TIMESTAMP_TYPE)
            if entry is not None and entry.value == "CreateTime":
                return True
        return False

    def run(self, source: ImportSource) -> None:
        """Write the export. Safe to retry after a ClusterError."""
        self.require_partition_count(source.topic_metadata.partition_count)
        # Check again: a processor may have started while the export was being verified.
        self._require_no_processors()
        partitions = range(self._topic_metadata.partition_count)
        has_gaps = count_skipped_offsets(source.manifest) > 0
        if has_gaps:
            require_exact_transactions(self._fetch_cluster_id())
        writer = ImportWriter(self._settings, self._bootstrap, self._admin, has_gaps=has_gaps)
        starts = {
            (topic, partition): source.partitions[partition].get_start_offset(topic)
            for topic in _TIMESTAMPED_TOPICS
            for partition in source.cuts
        }
        self._require_delete_acls(starts)
        decisions = [self._find_remainder(source, DECISIONS, number) for number in partitions]
        inputs = [self._find_remainder(source, topic, number) for topic in INPUT_TOPICS for number in partitions]
        # The table is keyed, so writing it again after an interruption is harmless.
        tables = [_Remainder(records, EPOCH_TABLE, self._topic_metadata) for records in source.partitions]
        self._set_timestamp_type("CreateTime")
        # All schemas go to partition 0. `append` ignores the records' offsets and timestamps.
        schemas = source.read_schemas(self._topic_metadata)
        if source.cuts:
            first_seqs = [source.cuts[number].seq + 1 if number in source.cuts else 1 for number in partitions]
            schemas.update([encode_first_seqs(self._topic_metadata, first_seqs)])
        schemas[IMPORT_KEY.encode()] = b"running"
        writer.append(self._prefix + SCHEMAS, 0, (LogRecord(0, 0, *pair) for pair in schemas.items()))
        for (topic, partition), start in starts.items():
            end = self._histories[partition].bounds(self._prefix + topic).high_watermark
            writer.fill(self._prefix + topic, partition, range(end, start - 1), source.report_progress)
        self._write(source, writer, decisions)
        self._write(source, writer, inputs + tables)
        for (topic, partition), start in starts.items():
            self._delete_filler(self._prefix + topic, partition, start)
        writer.append(self._prefix + SCHEMAS, 0, [LogRecord(0, 0, IMPORT_KEY.encode(), None)])
        self._set_timestamp_type("LogAppendTime")

    def _fetch_cluster_id(self) -> str:
        request = partial(self._admin.list_topics, self._prefix + DECISIONS, RESPONSE_TIMEOUT_S)
        return str(call_kafka("ask for the cluster's id", request).cluster_id)

    def _require_delete_acls(self, starts: Mapping[tuple[str, int], int]) -> None:
        for name in {self._prefix + topic for (topic, _), start in starts.items() if start}:
            if not is_authorized(self._admin, "DELETE", name):
                raise AccessError(f"a pruned backup needs DELETE on the topic {name}: grant it. Nothing was written")

    def _delete_filler(self, name: str, partition: int, start: int) -> None:
        if start > self._histories[partition].bounds(name).earliest:
            delete_records(f"delete the filler of {name}[{partition}]", self._admin, name, partition, start)

    def require_partition_count(self, count: int) -> None:
        if count != self._topic_metadata.partition_count:
            raise UsageError(
                f"the export has {pluralize(count, 'partition')}, "
                f"but the topics have {self._topic_metadata.partition_count}: "
                f"create them with `epochfence topics apply --partitions {count}`. Nothing was written"
            )

    def _find_remainder(self, source: ImportSource, topic: str, partition: int) -> _Remainder:
        """Skip what an earlier attempt wrote. Raises UsageError if the topic has other records."""
        history = self._histories[partition]
        name = self._prefix + topic
        earliest, end = history.bounds(name)
        records = source.partitions[partition]
        start = records.get_start_offset(topic)
        has_filler = start > earliest
        first_offset = start - 1 if has_filler else start
        is_filling = earliest < min(end, first_offset)
        if is_filling and next(history.read(name, earliest, end), None) != build_filler(earliest):
            raise self._not_empty_error(topic)
        whole = _Remainder(records, topic, self._topic_metadata, has_filler, 0, max(end, first_offset))
        expected = whole.read(source.report_progress)
        written_count = 0
        for actual in history.read(name, max(earliest, first_offset), end):
            if actual != next(expected, None):
                raise self._not_empty_error(topic)
            written_count += 1
        return whole._replace(written_count=written_count)

    def _write(self, source: ImportSource, writer: ImportWriter, remainders: list[_Remainder]) -> None:
        """The workers write what they can, and this process the rest."""
        if source.workers.count > 1:
            shares = [[one for one in remainders if one.records is records] for records in source.partitions]
            left = source.workers.map(partial(_write_plain, self._settings, self._bootstrap), shares)
            remainders = list(chain.from_iterable(left))
        for topic in _TIMESTAMPED_TOPICS:
            steps = {one.records.number: one.plan(source.report_progress) for one in remainders if one.topic == topic}
            writer.run_steps(self._prefix + topic, steps)
        for one in remainders:
            if one.topic == EPOCH_TABLE:
                writer.append(self._prefix + EPOCH_TABLE, one.records.number, one.read(source.report_progress))

    def _set_timestamp_type(self, value: str) -> None:
        names = [self._prefix + topic for topic in _TIMESTAMPED_TOPICS]
        set_topic_config(self._admin, names, _TIMESTAMP_TYPE, value)


def _write_plain(
    settings: Settings, bootstrap: str, remainders: list[_Remainder], progress: ProgressCallback
) -> list[_Remainder]:
    """Run in a worker. Return what is left."""
    admin = open_admin(settings, bootstrap)
    writer = ImportWriter(settings, bootstrap, admin, has_gaps=False)
    left = []
    for one in remainders:
        name, has_offsets = settings.topic_prefix + one.topic, one.topic != EPOCH_TABLE
        count = writer.write_plain(name, one.records.number, one.plan(progress), has_offsets=has_offsets)
        if count is not None:
            left.append(one._replace(written_count=one.written_count + count, end_offset=one.end_offset + count))
    close_admin(admin)
    return left
