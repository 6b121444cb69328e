"""The input side of `epochfence import`: verify an export, and adapt its records to the target log.

The target has new topic ids, so that clients cannot mistake it for the original. Checkpoints embed those ids and are
rewritten, which is safe because the hash chain does not cover them. Events keep their offsets, so the fencing tokens
derived from them stay valid.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from epochfence.audit.archive import read_checkpointed_records
from epochfence.audit.erasure import NOT_RECOMPUTED
from epochfence.audit.export_manifest import read_manifest
from epochfence.audit.export_source import ExportSource
from epochfence.audit.import_warnings import find_kafka_import_blocker
from epochfence.audit.missing_data import describe_missing_data
from epochfence.audit.verification.verifier import prove
from epochfence.errors import LogError, UsageError
from epochfence.log.file.history import REGISTRY_KEY_PREFIX
from epochfence.log.interface import LogRecord, TopicLayout
from epochfence.log.topics import DECISIONS, EPOCH_TABLE, SCHEMAS
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause, Status
from epochfence.wire.bundled_codecs import checkpoint_encoders
from epochfence.wire.codec import CHECKPOINT_KEY, FRAME_BYTES, OutputDecoder, encode_checkpoint, encode_event

ProgressCallback = Callable[[str], None]
_AVRO_MARKER_BYTES = 2
_PROGRESS_EVERY = 2_000
_MAX_OFFSET = 1 << 62


class ImportSource:
    """A verified export. Raises UsageError if it is partial or has another topic prefix, or LogError if corrupt."""

    def __init__(self, directory: Path, prefix: str, progress: ProgressCallback) -> None:
        self.manifest = read_manifest(directory)
        self._export = ExportSource(directory)
        self._progress = progress
        self.topic_metadata = self._export.facts
        self.decoder = OutputDecoder(self._export.lookup)
        if self.manifest.prefix != prefix:
            raise UsageError(
                f"{directory} was exported with the topic prefix {self.manifest.prefix!r}, but topic_prefix is "
                f"{prefix!r}. An import cannot rename topics: pass --prefix {self.manifest.prefix!r}"
            )
        self._require_complete(directory, describe_missing_data(self._export, self._export.partitions))
        proof = prove(
            self._export,
            at_rest=False,  # the export may have inputs that were not decided yet
            on_disk=True,  # use temporary files to save memory
            progress=lambda partition, done, total: progress(f"partition {partition}: verified {done:,} of {total:,}"),
        )
        if proof.contradiction is not None:
            raise LogError(f"{directory} is damaged: {proof.contradiction}. Nothing was written")
        # Decisions that were archived without their bodies cannot be fully verified, but may be imported.
        self._require_complete(directory, [part for part in proof.unverified if NOT_RECOMPUTED not in part])
        self.kafka_import_blocker = find_kafka_import_blocker(self._export, self.manifest)
        self.call_count = proof.counts["calls"]
        self.retention_ms = 0  # the highest among the partitions' final checkpoints
        self._timeouts = {partition: self._build_timeout_records(partition) for partition in self._export.partitions}
        self.running_call_count = sum(map(len, self._timeouts.values()))

    def _require_complete(self, directory: Path, missing: list[str]) -> None:
        if missing:
            raise UsageError(f"{directory} is not a complete export: {'; '.join(missing)}. Nothing was written")

    def _build_timeout_records(self, partition: int) -> list[LogRecord]:
        """Build a Timeout for each in-flight call, so that no gateway runs its tool again in the new log.

        Also updates `retention_ms` from this partition's final checkpoint.
        """
        running: dict[str, Decision] = {}
        last_checkpoint: Checkpoint | None = None
        for record in self._read_decisions(partition):
            decision = self.decoder.decode_decision(record.value)
            last_checkpoint = decision.checkpoint or last_checkpoint
            if decision.status is Status.INFLIGHT:
                running[decision.call_id] = decision
            elif decision.status is not None:
                running.pop(decision.call_id, None)
        if last_checkpoint is None:
            return []
        self.retention_ms = max(self.retention_ms, last_checkpoint.retention_ms)
        if not running:
            return []
        history = self._export.partition(partition)
        latest_ms = last_checkpoint.stream_time_ms
        # Timestamp the timeouts after all undecided inputs, so that a pending result is processed first.
        for position in last_checkpoint.inputs:
            last_decided_offset = max(0, position.next_offset - 1)
            for record in history.read(position.topic, last_decided_offset, _MAX_OFFSET):
                latest_ms = max(latest_ms, record.timestamp_ms)
        first_offset = history.bounds(self._export.prefix + "timeouts").high_watermark
        calls = enumerate(running.values(), first_offset)
        return [_build_timeout_record(decision, offset, latest_ms + 1) for offset, decision in calls]

    def _read_decisions(self, partition: int) -> Iterator[LogRecord]:
        bounds = self._export.partition(partition).bounds(self.topic_metadata.decisions_topic)
        return iter(read_checkpointed_records(self._export, partition, bounds))

    def read_records(self, topic: str, partition: int, target_metadata: TopicLayout) -> Iterator[LogRecord]:
        """Yield the records to write to the target, skipping decisions that never committed. `topic` has no prefix."""
        for count, record in enumerate(self._read_adapted_records(topic, partition, target_metadata)):
            if count % _PROGRESS_EVERY == 0:
                self._progress(f"partition {partition}: {count:,} of {topic}")
            yield record

    def _read_adapted_records(self, topic: str, partition: int, target_metadata: TopicLayout) -> Iterator[LogRecord]:
        if topic == DECISIONS:
            for offset, (_, timestamp_ms, key, value) in enumerate(self._read_decisions(partition)):
                yield LogRecord(offset, timestamp_ms, key, self._rewrite_decision(value or b"", target_metadata))
            return
        history = self._export.partition(partition)
        name = self._export.prefix + topic
        for record in history.read(name, *history.bounds(name)):
            if topic == EPOCH_TABLE and record.key == CHECKPOINT_KEY and record.value is not None:
                checkpoint = _replace_topic_ids(self.decoder.decode_checkpoint(record.value), target_metadata)
                yield record._replace(value=encode_checkpoint(checkpoint))
            else:
                yield record
        if topic == "timeouts":
            yield from self._timeouts[partition]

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


def _build_timeout_record(decision: Decision, offset: int, timestamp_ms: int) -> LogRecord:
    call_id, epoch = decision.call_id, decision.live_epoch
    event_id = f"{call_id}@{decision.incarnation}:import:{epoch}"
    timeout = Timeout(event_id, call_id, epoch, decision.incarnation, Cause.WATCHDOG, "import", timestamp_ms)
    return LogRecord(offset, timestamp_ms, call_id.encode(), encode_event(timeout))
