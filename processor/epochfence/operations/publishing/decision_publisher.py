"""Copy the processor's decisions to the same partition of `published-decisions`.

1. Wait to be the active publisher (election.py), and find where each partition resumes (decision_topics.py).
2. Read from there, keeping only *sealed* decisions: those confirmed by the checkpoint that ends their transaction.
3. Write each new decision, except internal ledger traffic, and wait for the acknowledgements.

After a cluster error, or if either topic was recreated, the caller restarts from step 1.

The writer needs no fence: a publisher that wakes from a freeze only repeats decisions, which consumers skip by `seq`.
"""

from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from epochfence.errors import LogError, UsageError
from epochfence.log.gap_watch import lost_decisions_error
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.reader import Stopped
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.topics import FORWARDED_UNDOS, OUTCOMES, PUBLISHED_DECISIONS
from epochfence.logger import Logger
from epochfence.operations.publishing.decision_batches import BatchCopier
from epochfence.operations.publishing.decision_positions import (
    PositionFile,
    format_group_position,
    parse_group_position,
)
from epochfence.operations.publishing.decision_records import DecisionRecordEncoder
from epochfence.operations.publishing.decision_topics import DecisionTopics, ResumeState
from epochfence.operations.publishing.election import Election, Progress, Role
from epochfence.operations.publishing.gapless_writer import GaplessWriter
from epochfence.operations.publishing.options import PublisherOptions
from epochfence.operations.publishing.published_topic import PublishedTopic
from epochfence.operations.publishing.source_reader import SourceReader
from epochfence.operations.publishing.state_files import POSITIONS_SUFFIX
from epochfence.operations.publishing.status import PublisherStatus
from epochfence.operations.publishing.target import access_error_as_outage, register_schema, require_publisher_acls
from epochfence.settings import Settings
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.data_files import read_published_decision_schema

log = Logger()

_ELECTION_POLL_S = 0.1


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
        require_publisher_acls(admin, prefix, unused_topics=[OUTCOMES, FORWARDED_UNDOS])
        self._decoder = OutputDecoder(TopicSchemaLookup(settings, bootstrap, admin))
        self._topic = PublishedTopic(PUBLISHED_DECISIONS, settings, bootstrap, admin)
        self._topics = DecisionTopics(self._topic, settings, bootstrap, admin, should_stop, is_avro=options.is_avro)
        self.state_path = Path(f"{options.get_state_path(prefix, self._topic.ids.source)}{POSITIONS_SUFFIX}")
        self._position_file = stack.enter_context(closing(PositionFile(self.state_path, prefix)))
        self._initial_state: ResumeState | None = self._topics.fetch_resume_state(self._position_file)
        self._election = Election(settings, bootstrap, status, PUBLISHED_DECISIONS)
        self._schema_id = None
        if options.is_avro:
            schema = read_published_decision_schema()
            self._schema_id = register_schema(settings, self._topics.target, schema, should_stop)

    def run(self) -> None:
        """Publish until stopped or, without `follow`, until the initial backlog is written."""
        state = self._initial_state
        self._initial_state = None
        with access_error_as_outage(), closing(self._election):
            if state is None:
                self._topic.refresh()
                state = self._topics.fetch_resume_state(self._position_file)
            if self._election.poll() is Role.ACTIVE:
                self._initial_state = state  # it is still current
            elif not self._stand_by(state):
                return
            self._topic.run_within_limit(self._copy)

    def _stand_by(self, state: ResumeState) -> bool:
        """Wait until this publisher is active. Return False if another has done what `--once` asks."""
        ends = {partition: bounds.high_watermark for partition, bounds in state.source_bounds.items()}
        self._status.record_start(
            self._topic.source, {number: self._get_start_offset(state, number) for number in ends}
        )
        while (role := self._election.poll(_ELECTION_POLL_S)) is not Role.ACTIVE:
            if self._should_stop():
                raise Stopped
            if role is Role.JOINING or not self._topic.check_if_due():
                continue
            offsets = {}
            for partition, (offset, metadata) in self._election.fetch_progress(ends).items():
                if metadata.startswith(format_group_position(state.ids, None)):
                    offsets[partition] = offset
                if position := parse_group_position(state.ids, metadata):
                    state.positions[partition] = position
            self._position_file.save(state.ids, state.positions)
            has_passed = all(offsets.get(partition, 0) >= end for partition, end in ends.items())
            self._status.record_published(offsets, is_caught_up=has_passed)
            if has_passed and not self._options.follow:
                return False
        return True

    def _copy(self) -> None:
        state = self._initial_state or self._topics.fetch_resume_state(self._position_file)
        self._initial_state = None
        max_bytes = self._topic.max_bytes
        encoder = DecisionRecordEncoder(max_bytes, self._schema_id, with_bodies=self._options.with_bodies)
        with (
            closing(self._open_reader(state)) as reader,
            closing(
                GaplessWriter(self._settings, self._bootstrap, self._topic.name, max_bytes, self._should_stop)
            ) as writer,
        ):
            on_gap = partial(self._report_gap, state)
            copier = BatchCopier(
                self._topic.source, state.ids, self._decoder, encoder, write=writer.write, on_gap=on_gap
            )
            while (self._options.follow or not reader.is_caught_up) and not self._should_stop():
                published_offsets = dict(reader.offsets)
                batch = reader.fetch()
                self._election.poll()
                if self._topic.check_if_due():
                    self._save(state, published_offsets)
                written = copier.copy(batch.records, state.positions)
                writer.flush()  # if this raises, the positions must not be saved
                self._status.written += written
                self._status.record_published(reader.offsets, is_caught_up=reader.is_caught_up)
        self._position_file.save(state.ids, state.positions)
        if not self._should_stop():
            self._topic.check_unchanged()

    def _save(self, state: ResumeState, offsets: dict[int, int]) -> None:
        self._position_file.save(state.ids, state.positions)
        progress = {
            partition: Progress(offset, format_group_position(state.ids, state.positions.get(partition)))
            for partition, offset in offsets.items()
        }
        self._election.commit_progress(progress)

    def _open_reader(self, state: ResumeState) -> SourceReader:
        offsets = {partition: self._get_start_offset(state, partition) for partition in state.source_bounds}
        reader = SourceReader(
            reader_config(self._settings, self._bootstrap),
            self._topic.source,
            self._decoder,
            self._status,
            positions=offsets,
            read_from=offsets,
            follow=self._options.follow,
        )
        self._status.record_start(self._topic.source, offsets)
        reader.set_goal({partition: bounds.high_watermark for partition, bounds in state.source_bounds.items()})
        return reader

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

    def _report_gap(self, state: ResumeState, partition: int, first_seq: int, last_seq: int) -> None:
        """Refuse missing decisions, unless they may be archived, the file had no position, and the user allows it."""
        position = state.positions.get(partition)
        if position is not None and position.offset >= state.source_bounds[partition].earliest:
            raise lost_decisions_error(self._topic.source, partition, first_seq)
        gap = f"{self._topics.source}[{partition}]: seq {first_seq} to {last_seq} are archived or deleted"
        if partition in state.saved_partitions:
            raise LogError(f"{gap}, and may not be published: add --skip-archived and delete {self.state_path}")
        if not self._options.skip_archived:
            raise UsageError(f"{gap}, and may not be published. To go on without them, add --skip-archived")
        log.warning("decisions may be left out", why=gap, what_to_do="`epochfence audit` also reads the archive")
