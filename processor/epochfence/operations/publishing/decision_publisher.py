"""Copy the processor's decisions to the same partition of `published-decisions`.

1. Validate the target topic, and find where each partition resumes (decision_topics.py).
2. Read from there, keeping only *sealed* decisions: those confirmed by the checkpoint that ends their transaction.
3. Write each new decision, except internal ledger traffic, and wait for the acknowledgements.

After a cluster error, or if either topic was recreated, the caller restarts from step 1.

Kafka transactions are avoided on purpose. Java consumers read aborted records by default, and a delayed abort can
remove part of a later transaction (see "The seal" in docs/protocol.md).
"""

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from epochfence.errors import AccessError, ClusterError, LogError
from epochfence.log.committed_decision import decode_committed
from epochfence.log.interface import CommittedRecord
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.reader import CommittedReader
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_facts import fetch_topic_metadata
from epochfence.log.sealed_records import SealFilter
from epochfence.log.topics import OUTCOMES
from epochfence.logger import Log
from epochfence.operations.publishing.decision_positions import (
    Position,
    PositionFile,
    position_header,
)
from epochfence.operations.publishing.decision_records import DecisionRecords
from epochfence.operations.publishing.decision_topics import DecisionTopics, Start
from epochfence.operations.publishing.gapless_writer import GaplessWriter
from epochfence.operations.publishing.options import PublisherOptions
from epochfence.operations.publishing.state_files import POSITIONS_SUFFIX
from epochfence.operations.publishing.status import PublisherStatus
from epochfence.operations.publishing.target import register_schema, require_rights
from epochfence.protocol.ledgers import is_about_ledger
from epochfence.settings import Settings
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.data_files import published_decision_schema_text

log = Log()

_SAVE_EVERY_S = 2.0


class DecisionPublisher:
    """Publishes decisions. Raises UsageError for bad setup, LogError for missing decisions, or ClusterError."""

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        options: PublisherOptions,
        stopping: Callable[[], bool],
        stack: ExitStack,
        *,
        status: PublisherStatus,
    ) -> None:
        prefix = settings.topic_prefix
        self._settings = settings
        self._bootstrap = bootstrap
        self._options = options
        self._stopping = stopping
        self._status = status
        admin = open_admin(settings, bootstrap)
        stack.callback(close_admin, admin)
        require_rights(admin, prefix, unused_topics=[OUTCOMES])
        self._decoder = OutputDecoder(TopicSchemaLookup(settings, bootstrap, admin))
        self._topics = DecisionTopics(settings, bootstrap, admin, stopping, is_avro=options.is_avro)
        source_id = fetch_topic_metadata(admin, reader_config(settings, bootstrap), prefix).decisions_topic_id
        path = Path(f"{options.state_path(prefix, source_id)}{POSITIONS_SUFFIX}")
        self._file = stack.enter_context(closing(PositionFile(path, prefix)))
        self._first_start: Start | None = self._topics.find_start(self._file)
        self._schema_id = None
        if options.is_avro:
            self._schema_id = register_schema(settings, self._topics.target, published_decision_schema_text(), stopping)
        self.state_path = path

    def run(self) -> None:
        """Publish until stopped or, without `follow`, until the initial backlog is written."""
        start = self._first_start
        self._first_start = None
        try:
            self._copy(start or self._topics.find_start(self._file))
        except AccessError as error:
            # The ACLs were present at startup, so treat their loss as a retryable outage.
            raise ClusterError(str(error)) from None

    def _copy(self, start: Start) -> None:
        source = self._topics.source
        ends = {partition: bounds.high_watermark for partition, bounds in start.bounds.items()}
        offsets = {partition: self._first_offset(start, partition) for partition in ends}
        behind = {partition for partition, end in ends.items() if offsets[partition] < end}
        self._status.note_start(source, offsets)
        records = DecisionRecords(start.max_bytes, self._schema_id, with_bodies=self._options.with_bodies)
        sealed = SealFilter(source, self._decoder)
        writer = GaplessWriter(self._settings, self._bootstrap, self._topics.target, start.max_bytes, self._stopping)
        reader = CommittedReader(reader_config(self._settings, self._bootstrap), source)
        save_at_s = 0.0
        with closing(writer), closing(reader.consumer):
            reader.assign(offsets)
            while (behind or self._options.follow) and not self._stopping():
                batch = sealed.add_batch(reader.fetch())
                if time.monotonic() >= save_at_s:
                    self._topics.check_ids(start)
                    self._file.save(start.ids, start.positions)
                    save_at_s = time.monotonic() + _SAVE_EVERY_S
                self._write(batch.records, start, records, writer)
                behind -= {
                    partition for partition, offset in batch.delivered_offsets.items() if offset >= ends[partition]
                }
                self._status.note_published(batch.delivered_offsets, is_caught_up=not behind)
        self._file.save(start.ids, start.positions)
        if not self._stopping():
            self._topics.check_ids(start)
            for partition in ends:
                sealed.raise_if_cut_off(partition)

    def _first_offset(self, start: Start, partition: int) -> int:
        """Return the offset to read from. No look-back is needed: a saved position is known to be sealed."""
        first, end = start.bounds[partition]
        position = start.positions.get(partition)
        if position is None:
            return first
        if position.offset >= end:
            raise LogError(
                f"{self._topics.source}[{partition}] ends before seq {position.seq}, which the publisher has read: "
                "decisions were lost. `epochfence audit verify` lists all faults"
            )
        return max(first, position.offset)

    def _write(
        self, sealed: list[CommittedRecord], start: Start, records: DecisionRecords, writer: GaplessWriter
    ) -> None:
        """Publish new decisions and advance `state.positions`, which must not be saved if this raises."""
        written = 0
        for record in sealed:
            decision, partition, offset, _ = decode_committed(self._topics.source, record, self._decoder)
            seq, _, published_seq = start.positions.get(partition, (0, 0, 0))
            if decision.seq <= seq:
                continue
            if decision.seq > seq + 1:
                self._report_gap(start, partition, seq + 1, decision.seq - 1)
            if not is_about_ledger(decision):
                key, value = records.encode(decision, partition, offset)
                writer.write(partition, key, value, position_header(start.ids, decision.seq, offset))
                published_seq = decision.seq
                written += 1
            start.positions[partition] = Position(decision.seq, offset, published_seq)
        writer.flush()
        self._status.written += written

    def _report_gap(self, start: Start, partition: int, first_seq: int, last_seq: int) -> None:
        """Raise LogError for deleted decisions, or only warn if the state file had no position for the partition."""
        gap = f"{self._topics.source}[{partition}]: seq {first_seq} to {last_seq} are archived or deleted"
        if partition in start.in_file:
            raise LogError(f"{gap}, and may not be published. To continue without them, delete {self._file.path}")
        log.warning("decisions may be left out", why=gap, what_to_do="`epochfence audit` also reads the archive")
