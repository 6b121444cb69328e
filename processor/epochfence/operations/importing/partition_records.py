"""All that an import writes to one partition: the export's records, and those that it has added.

The target has new topic ids, so that clients cannot mistake it for the original. Checkpoints embed those ids and are
rewritten, which is safe because the hash chain does not cover them. Events keep their offsets, so the fencing tokens
derived from them stay valid.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

from epochfence.audit.archive import LogSource, read_checkpointed_records
from epochfence.audit.backups.downloads import RECORD_SCHEMA
from epochfence.audit.export_datums import RecordDecoder
from epochfence.audit.export_files import ContainerReader
from epochfence.errors import UsageError
from epochfence.log.archive_marks import build_noop_timeout
from epochfence.log.interface import LogRecord, TopicLayout
from epochfence.log.topics import DECISIONS, EPOCH_TABLE, INPUT_TOPICS
from epochfence.operations.importing.workers import ProgressCallback
from epochfence.protocol.decisions import Checkpoint
from epochfence.wire.bundled_codecs import checkpoint_encoders
from epochfence.wire.codec import CHECKPOINT_KEY, FRAME_BYTES, OutputDecoder, encode_checkpoint, encode_event

_AVRO_MARKER_BYTES = 2
_PROGRESS_EVERY = 2_000


@dataclass(frozen=True)
class PartitionRecords:
    """It can be sent to a worker process. Topics are named without their prefix."""

    export: LogSource
    number: int
    added_timeouts: list[LogRecord]
    added_decisions: Path
    keeps_exported_table: bool
    table_files: list[Path]

    @property
    def cut(self) -> Checkpoint | None:
        """The checkpoint after which the partition begins, if its backup is pruned."""
        return self.export.partitions[self.number].begins_after

    def get_start_offset(self, topic: str) -> int:
        """Return the offset at which the target's topic must begin."""
        if self.cut is None:
            return 0
        # Decisions are renumbered. Any offset but 0 tells the processor that the earlier ones were deleted.
        return 1 if topic == DECISIONS else self.cut.inputs[INPUT_TOPICS.index(topic)].next_offset

    def read(self, topic: str, target: TopicLayout, progress: ProgressCallback) -> Iterator[LogRecord]:
        """Yield the records to write to the target, skipping decisions that never committed."""
        if topic == DECISIONS:
            records = self._read_decisions(target)
        elif topic == EPOCH_TABLE:
            records = self._read_table(target)
        else:
            records = self._read_timeouts(target) if topic == "timeouts" else self._read_exported(topic)
        for count, record in enumerate(records):
            if count % _PROGRESS_EVERY == 0:
                progress(f"partition {self.number}: {count:,} of {topic}")
            yield record

    def _read_exported(self, topic: str) -> Iterator[LogRecord]:
        return read_exported_topic(self.export, self.number, topic)

    def _read_decisions(self, target: TopicLayout) -> Iterator[LogRecord]:
        decoder = OutputDecoder(self.export.lookup)
        decisions = chain(read_exported_decisions(self.export, self.number), read_scratch_file(self.added_decisions))
        for offset, (_, timestamp_ms, key, value) in enumerate(decisions, self.get_start_offset(DECISIONS)):
            yield LogRecord(offset, timestamp_ms, key, _rewrite_decision(decoder, value or b"", target))

    def _read_table(self, target: TopicLayout) -> Iterator[LogRecord]:
        decoder = OutputDecoder(self.export.lookup)
        exported = self._read_exported(EPOCH_TABLE) if self.keeps_exported_table else ()
        for record in chain(exported, *map(read_scratch_file, self.table_files)):
            if record.key == CHECKPOINT_KEY and record.value is not None:
                checkpoint = _replace_topic_ids(decoder.decode_checkpoint(record.value), target)
                yield record._replace(value=encode_checkpoint(checkpoint))
            else:
                yield record

    def _read_timeouts(self, target: TopicLayout) -> Iterator[LogRecord]:
        yield from self._read_exported("timeouts")
        yield from self.added_timeouts
        if self.cut is not None:
            yield self._build_cut_record(self.cut, target)

    def _build_cut_record(self, cut: Checkpoint, target: TopicLayout) -> LogRecord:
        """Restate the archive's cut with the target's topic ids, so that its table can be rebuilt from there."""
        earlier = [*deque(self._read_exported("timeouts"), maxlen=1), *self.added_timeouts]
        timestamp_ms = max([cut.stream_time_ms, *(record.timestamp_ms for record in earlier)])
        event = build_noop_timeout(self.number, target.partition_count, timestamp_ms, _replace_topic_ids(cut, target))
        end = self.export.partition(self.number).bounds(self.export.prefix + "timeouts").high_watermark
        return LogRecord(end + len(self.added_timeouts), timestamp_ms, event.call_id.encode(), encode_event(event))


def read_exported_topic(export: LogSource, number: int, topic: str) -> Iterator[LogRecord]:
    history, name = export.partition(number), export.prefix + topic
    return history.read(name, *history.bounds(name))


def read_exported_decisions(export: LogSource, number: int) -> Iterator[LogRecord]:
    bounds = export.partition(number).bounds(export.facts.decisions_topic)
    return iter(read_checkpointed_records(export, number, bounds))


def read_scratch_file(path: Path) -> Iterator[LogRecord]:
    container, decoder = ContainerReader(path), RecordDecoder(RECORD_SCHEMA)
    return chain.from_iterable(map(decoder.decode_block, container.read_blocks(container.first_block_position)))


def _rewrite_decision(decoder: OutputDecoder, value: bytes, target: TopicLayout) -> bytes:
    """Put the target's topic ids into the checkpoint, if any, at the end of an encoded decision."""
    checkpoint = decoder.peek(value).checkpoint
    if checkpoint is None:
        return value
    schema_fingerprint = value[_AVRO_MARKER_BYTES:FRAME_BYTES]
    encode = checkpoint_encoders().get(schema_fingerprint)
    if encode is None or not value.endswith(encode(checkpoint)):
        raise UsageError("the export has decisions in a format that this version cannot write: use a newer epochfence")
    return value.removesuffix(encode(checkpoint)) + encode(_replace_topic_ids(checkpoint, target))


def _replace_topic_ids(checkpoint: Checkpoint, target: TopicLayout) -> Checkpoint:
    old_id = checkpoint.topic_ids(target.decisions_topic)[target.decisions_topic]
    inputs = zip(checkpoint.inputs, target.input_topic_ids, strict=True)
    return replace(
        checkpoint,
        inputs=tuple(position._replace(topic_id=topic_id) for position, topic_id in inputs),
        # Keep the suffix, which names the rules version.
        decisions_topic_id=target.decisions_topic_id + checkpoint.decisions_topic_id.removeprefix(old_id),
    )
