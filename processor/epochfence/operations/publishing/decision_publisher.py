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

from epochfence.errors import LogError
from epochfence.log.committed_decision import decode_committed
from epochfence.log.interface import CommittedRecord
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.reader import CommittedReader
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_metadata import fetch_topic_metadata
from epochfence.log.sealed_records import SealFilter
from epochfence.log.topics import OUTCOMES
from epochfence.logger import Logger
from epochfence.operations.publishing.decision_positions import PositionFile, PublishPosition, build_position_header
from epochfence.operations.publishing.decision_records import DecisionRecordEncoder
from epochfence.operations.publishing.decision_topics import DecisionTopics, ResumeState
from epochfence.operations.publishing.gapless_writer import GaplessWriter
from epochfence.operations.publishing.options import PublisherOptions
from epochfence.operations.publishing.state_files import POSITIONS_SUFFIX
from epochfence.operations.publishing.status import PublisherStatus
from epochfence.operations.publishing.target import access_error_as_outage, register_schema, require_publisher_acls
from epochfence.protocol.ledgers import is_ledger_decision
from epochfence.settings import Settings
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.data_files import read_published_decision_schema

log = Logger()

_SAVE_INTERVAL_S = 2.0


class DecisionPublisher:
    """Publishes decisions. Raises UsageError for bad setup, LogError for missing decisions, or ClusterError."""

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        options: PublisherOptions,
        should_stop: Callable[[], bool],
        stack: ExitStack,
        *,
        status: PublisherStatus,
    ) -> None:
        prefix = settings.topic_prefix
        self._settings = settings
        self._bootstrap = bootstrap
        self._options = options
        self._should_stop = should_stop
        self._status = status
        admin = open_admin(settings, bootstrap)
        stack.callback(close_admin, admin)
        require_publisher_acls(admin, prefix, unused_topics=[OUTCOMES])
        self._decoder = OutputDecoder(TopicSchemaLookup(settings, bootstrap, admin))
        self._topics = DecisionTopics(settings, bootstrap, admin, should_stop, is_avro=options.is_avro)
        source_id = fetch_topic_metadata(admin, reader_config(settings, bootstrap), prefix).decisions_topic_id
        self.state_path = Path(f"{options.get_state_path(prefix, source_id)}{POSITIONS_SUFFIX}")
        self._position_file = stack.enter_context(closing(PositionFile(self.state_path, prefix)))
        self._initial_state: ResumeState | None = self._topics.fetch_resume_state(self._position_file)
        self._schema_id = None
        if options.is_avro:
            schema = read_published_decision_schema()
            self._schema_id = register_schema(settings, self._topics.target, schema, should_stop)

    def run(self) -> None:
        """Publish until stopped or, without `follow`, until the initial backlog is written."""
        state = self._initial_state
        self._initial_state = None
        with access_error_as_outage():
            self._copy(state or self._topics.fetch_resume_state(self._position_file))

    def _copy(self, state: ResumeState) -> None:
        source = self._topics.source
        end_offsets = {partition: bounds.high_watermark for partition, bounds in state.source_bounds.items()}
        offsets = {partition: self._get_start_offset(state, partition) for partition in end_offsets}
        lagging = {partition for partition, end in end_offsets.items() if offsets[partition] < end}
        self._status.record_start(source, offsets)
        encoder = DecisionRecordEncoder(state.max_bytes, self._schema_id, with_bodies=self._options.with_bodies)
        seal_filter = SealFilter(source, self._decoder)
        writer = GaplessWriter(self._settings, self._bootstrap, self._topics.target, state.max_bytes, self._should_stop)
        reader = CommittedReader(reader_config(self._settings, self._bootstrap), source)
        next_save_s = 0.0
        with closing(writer), closing(reader.consumer):
            reader.assign(offsets)
            while (lagging or self._options.follow) and not self._should_stop():
                batch = seal_filter.add_batch(fetched := reader.fetch())
                if time.monotonic() >= next_save_s:
                    self._topics.check_not_recreated(state)
                    self._position_file.save(state.ids, state.positions)
                    next_save_s = time.monotonic() + _SAVE_INTERVAL_S
                self._publish_batch(batch.records, state, encoder, writer)
                delivered = batch.delivered_offsets
                if not self._options.follow:
                    for partition in fetched.at_end:
                        seal_filter.raise_if_cut_off(partition)
                lagging -= {partition for partition, offset in delivered.items() if offset >= end_offsets[partition]}
                self._status.record_published(delivered, is_caught_up=not lagging)
        self._position_file.save(state.ids, state.positions)
        if not self._should_stop():
            self._topics.check_not_recreated(state)
            for partition in end_offsets:
                seal_filter.raise_if_cut_off(partition)

    def _get_start_offset(self, state: ResumeState, partition: int) -> int:
        """Return the offset to read from. No look-back is needed: a saved position is known to be sealed."""
        first, end = state.source_bounds[partition]
        position = state.positions.get(partition)
        if position is None:
            return first
        if position.offset >= end:
            raise LogError(
                f"{self._topics.source}[{partition}] ends before seq {position.seq}, which the publisher has read: "
                "decisions were lost. `epochfence audit verify` lists all faults"
            )
        return max(first, position.offset)

    def _publish_batch(
        self, records: list[CommittedRecord], state: ResumeState, encoder: DecisionRecordEncoder, writer: GaplessWriter
    ) -> None:
        """Publish new decisions and advance `state.positions`, which must not be saved if this raises."""
        written = 0
        for record in records:
            decision, partition, offset, _ = decode_committed(self._topics.source, record, self._decoder)
            last_seq, _, published_seq = state.positions.get(partition, (0, 0, 0))
            if decision.seq <= last_seq:
                continue
            if decision.seq > last_seq + 1:
                self._report_gap(state, partition, last_seq + 1, decision.seq - 1)
            if not is_ledger_decision(decision):
                key, value = encoder.encode(decision, partition, offset)
                writer.write(partition, key, value, build_position_header(state.ids, decision.seq, offset))
                published_seq = decision.seq
                written += 1
            state.positions[partition] = PublishPosition(decision.seq, offset, published_seq)
        writer.flush()
        self._status.written += written

    def _report_gap(self, state: ResumeState, partition: int, first_seq: int, last_seq: int) -> None:
        """Raise LogError for deleted decisions, or only warn if the state file had no position for the partition."""
        gap = f"{self._topics.source}[{partition}]: seq {first_seq} to {last_seq} are archived or deleted"
        if partition in state.saved_partitions:
            raise LogError(f"{gap}, and may not be published. To continue without them, delete {self.state_path}")
        log.warning("decisions may be left out", why=gap, what_to_do="`epochfence audit` also reads the archive")
