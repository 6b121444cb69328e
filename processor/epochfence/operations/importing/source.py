"""The input side of `epochfence import`: verify an export, and adapt its records to the target log.

The target has new topic ids, so that clients cannot mistake it for the original. Checkpoints embed those ids and are
rewritten, which is safe because the hash chain does not cover them. Events keep their offsets, so the fencing tokens
derived from them stay valid.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import chain
from pathlib import Path

from epochfence.audit.archive import read_checkpointed_records
from epochfence.audit.backups.reading import BackupSource, JoinedPoint
from epochfence.audit.backups.scratch import ScratchDirectory, translate_scratch_errors
from epochfence.audit.erasure import NOT_RECOMPUTED
from epochfence.audit.export_manifest import read_manifest
from epochfence.audit.export_source import ExportSource
from epochfence.audit.missing_data import describe_missing_data
from epochfence.audit.verification.final_checks import START_IS_MISSING
from epochfence.audit.verification.findings import FindingKind, Proof
from epochfence.audit.verification.inputs import SKIPPED_BUT_KEPT
from epochfence.audit.verification.on_disk import ReplayedTable
from epochfence.audit.verification.verifier import prove
from epochfence.errors import LogError, UsageError
from epochfence.log.archive_marks import build_noop_timeout
from epochfence.log.file.history import REGISTRY_KEY_PREFIX
from epochfence.log.interface import LogRecord, TopicLayout
from epochfence.log.topics import DECISIONS, EPOCH_TABLE, INPUT_TOPICS, SCHEMAS
from epochfence.operations.importing.open_calls import OpenCallTracker
from epochfence.operations.importing.partitions import PreparedPartition
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint
from epochfence.wire.bundled_codecs import checkpoint_encoders
from epochfence.wire.codec import (
    CHECKPOINT_KEY,
    FRAME_BYTES,
    OutputDecoder,
    encode_checkpoint,
    encode_event,
)

ProgressCallback = Callable[[str], None]
_AVRO_MARKER_BYTES = 2
_PROGRESS_EVERY = 2_000


class ImportSource:
    """A verified export, or a backup's point.

    `parameters` are the target's, with which the import decides the events of a partition that has no decision yet.
    Raises UsageError if it is partial or has another topic prefix, or LogError if corrupt.
    """

    def __init__(
        self, origin: Path | BackupSource, prefix: str, progress: ProgressCallback, parameters: Parameters | None = None
    ) -> None:
        self._backup = origin if isinstance(origin, BackupSource) else None
        directory, name = (origin.directory, origin.location) if isinstance(origin, BackupSource) else (origin, origin)
        self._name = str(name)
        self.manifest = read_manifest(directory)
        self._directory = directory
        self._export = self._backup or ExportSource(directory)
        self.report_progress = progress
        self.topic_metadata = self._export.facts
        self.decoder = OutputDecoder(self._export.lookup)
        if self.manifest.prefix != prefix:
            raise UsageError(
                f"{name} was exported with the topic prefix {self.manifest.prefix!r}, but topic_prefix is "
                f"{prefix!r}. An import cannot rename topics: pass --prefix {self.manifest.prefix!r}"
            )
        self.cuts = {} if self._backup is None else self._backup.cuts
        """The checkpoint after which each partition of a pruned backup begins."""
        if self._backup is None:
            self._require_complete(describe_missing_data(self._export, self._export.partitions))
        self._calls = OpenCallTracker()
        with translate_scratch_errors():
            self._scratch = ScratchDirectory()
        proof = self._verify()
        with translate_scratch_errors():
            self._prepare_partitions(parameters or Parameters())
        opened_count = sum(partition.opened_count for partition in self._partitions.values())
        self.call_count = proof.counts["calls"] + opened_count
        self.retention_ms = max(partition.retention_ms for partition in self._partitions.values())
        self.escalated_calls = [call for partition in self._partitions.values() for call in partition.escalated]
        """The calls that were open or undecided at the point, and whose outcome is lost."""

    def _verify(self) -> Proof:
        self._partitions = {
            number: PreparedPartition(self._export, number, self._scratch.path, self._calls)
            for number in self._export.partitions
        }
        proof = prove(
            self._export,
            at_rest=False,  # the export may have inputs that were not decided yet
            on_disk=True,  # use temporary files to save memory
            on_table=self._save_table,
            progress=lambda number, done, total: self.report_progress(
                f"partition {number}: verified {done:,} of {total:,}"
            ),
        )
        if proof.findings_by_kind[FindingKind.TABLE] and self._drop_tables():
            return self._verify()  # the log's table was damaged when it was copied, and a replay can replace it
        if proof.contradiction is not None:
            advice = ""
            if self._backup is not None and (number := self._backup.point.number) > 1:
                advice = f". This is point {number:,}: try an earlier one with --point N --accept-loss"
            raise LogError(f"{self._name} is damaged: {proof.contradiction}{advice}. Nothing was written")
        # Decisions that were archived without their bodies cannot be fully verified, but may be imported.
        accepted = [NOT_RECOMPUTED, SKIPPED_BUT_KEPT, *([START_IS_MISSING] if self.cuts else [])]
        self._require_complete([part for part in proof.unverified if not any(text in part for text in accepted)])
        return proof

    def _save_table(self, table: ReplayedTable) -> None:
        with translate_scratch_errors():
            self._partitions[table.partition].save_replayed_table(table)

    def _drop_tables(self) -> bool:
        if not isinstance(self._export, JoinedPoint):
            self._export = JoinedPoint(self._directory)
        return self._export.drop_tables()

    def _require_complete(self, missing: list[str]) -> None:
        if missing:
            raise UsageError(f"{self._name} is not a complete export: {'; '.join(missing)}. Nothing was written")

    def get_start_offset(self, topic: str, partition: int) -> int:
        """Return the offset at which the target's topic must begin. `topic` has no prefix."""
        cut = self.cuts.get(partition)
        if cut is None:
            return 0
        # Decisions are renumbered. Any offset but 0 tells the processor that the earlier ones were deleted.
        return 1 if topic == DECISIONS else cut.inputs[INPUT_TOPICS.index(topic)].next_offset

    def _prepare_partitions(self, parameters: Parameters) -> None:
        last_decision_ms = dict.fromkeys(self._export.partitions, 0)
        for number in self._export.partitions:
            for record in self._read_decisions(number):
                self._calls.apply(self.decoder.decode_decision(record.value))
                last_decision_ms[number] = record.timestamp_ms
        for number, partition in self._partitions.items():
            partition.prepare(parameters, last_decision_ms[number], self.report_progress)

    def _build_cut_record(self, partition: int, target_metadata: TopicLayout) -> LogRecord:
        """Restate the archive's cut with the target's topic ids, so that its table can be rebuilt from there."""
        history, topic = self._export.partition(partition), self._export.prefix + "timeouts"
        cut, added = self.cuts[partition], self._partitions[partition].timeouts
        earlier = [*deque(history.read(topic, *history.bounds(topic)), maxlen=1), *added]
        timestamp_ms = max([cut.stream_time_ms, *(record.timestamp_ms for record in earlier)])
        cut = _replace_topic_ids(cut, target_metadata)
        event = build_noop_timeout(partition, target_metadata.partition_count, timestamp_ms, cut)
        offset = history.bounds(topic).high_watermark + len(added)
        return LogRecord(offset, timestamp_ms, event.call_id.encode(), encode_event(event))

    def _read_decisions(self, partition: int) -> Iterator[LogRecord]:
        bounds = self._export.partition(partition).bounds(self.topic_metadata.decisions_topic)
        return iter(read_checkpointed_records(self._export, partition, bounds))

    def read_records(self, topic: str, partition: int, target_metadata: TopicLayout) -> Iterator[LogRecord]:
        """Yield the records to write to the target, skipping decisions that never committed. `topic` has no prefix."""
        for count, record in enumerate(self._read_adapted_records(topic, partition, target_metadata)):
            if count % _PROGRESS_EVERY == 0:
                self.report_progress(f"partition {partition}: {count:,} of {topic}")
            yield record

    def _read_adapted_records(self, topic: str, partition: int, target_metadata: TopicLayout) -> Iterator[LogRecord]:
        if topic == DECISIONS:
            decisions = chain(self._read_decisions(partition), self._partitions[partition].read_decisions())
            for offset, (_, timestamp_ms, key, value) in enumerate(decisions, self.get_start_offset(topic, partition)):
                yield LogRecord(offset, timestamp_ms, key, self._rewrite_decision(value or b"", target_metadata))
            return
        history = self._export.partition(partition)
        name = self._export.prefix + topic
        is_table = topic == EPOCH_TABLE
        records = self._partitions[partition].read_table() if is_table else history.read(name, *history.bounds(name))
        for record in records:
            if is_table and record.key == CHECKPOINT_KEY and record.value is not None:
                checkpoint = _replace_topic_ids(self.decoder.decode_checkpoint(record.value), target_metadata)
                yield record._replace(value=encode_checkpoint(checkpoint))
            else:
                yield record
        if topic == "timeouts":
            yield from self._partitions[partition].timeouts
            if partition in self.cuts:
                yield self._build_cut_record(partition, target_metadata)

    def read_schemas(self) -> dict[bytes, bytes]:
        """Return the writer schemas by record key, except those from a schema registry, which are in the manifest."""
        latest = {record.key: record.value for record in self._read_adapted_records(SCHEMAS, 0, self.topic_metadata)}
        return {
            key: value
            for key, value in latest.items()
            if key and value is not None and not key.startswith(REGISTRY_KEY_PREFIX)
        }

    def _rewrite_decision(self, value: bytes, target_metadata: TopicLayout) -> bytes:
        """Put the target's topic ids into the checkpoint, if any, at the end of an encoded decision."""
        checkpoint = self.decoder.peek(value).checkpoint
        if checkpoint is None:
            return value
        schema_fingerprint = value[_AVRO_MARKER_BYTES:FRAME_BYTES]
        encode = checkpoint_encoders().get(schema_fingerprint)
        if encode is None or not value.endswith(encode(checkpoint)):
            raise UsageError(
                "the export has decisions in a format that this version cannot write: use a newer epochfence"
            )
        return value.removesuffix(encode(checkpoint)) + encode(_replace_topic_ids(checkpoint, target_metadata))


def _replace_topic_ids(checkpoint: Checkpoint, target_metadata: TopicLayout) -> Checkpoint:
    old_id = checkpoint.topic_ids(target_metadata.decisions_topic)[target_metadata.decisions_topic]
    inputs = zip(checkpoint.inputs, target_metadata.input_topic_ids, strict=True)
    return replace(
        checkpoint,
        inputs=tuple(position._replace(topic_id=topic_id) for position, topic_id in inputs),
        # Keep the suffix, which names the rules version.
        decisions_topic_id=target_metadata.decisions_topic_id + checkpoint.decisions_topic_id.removeprefix(old_id),
    )
