"""The input side of `epochfence import`: verify an export, and adapt its records to the target log.

The target has new topic ids, so that clients cannot mistake it for the original. Checkpoints embed those ids and are
rewritten, which is safe because the hash chain does not cover them. Events keep their offsets, so the fencing tokens
derived from them stay valid.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from epochfence.audit.archive import describe_missing_data, read_sealed
from epochfence.audit.erasure import NOT_RECOMPUTED
from epochfence.audit.export_manifest import read_manifest
from epochfence.audit.export_reading import ExportSource
from epochfence.audit.import_targets import find_kafka_import_blocker
from epochfence.audit.verify import prove
from epochfence.errors import LogError, UsageError
from epochfence.log.file.history import REGISTRY_KEY_PREFIX
from epochfence.log.interface import LogRecord, TopicFacts
from epochfence.log.topics import DECISIONS, EPOCH_TABLE, SCHEMAS
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause, Status
from epochfence.wire.codec import CHECKPOINT_KEY, FRAME_BYTES, OutputDecoder, encode_checkpoint, encode_event
from epochfence.wire.own_codecs import checkpoint_encoders

Progress = Callable[[str], None]
_PROGRESS_EVERY = 2_000


class ImportSource:
    """A complete, verified export.

    Raises UsageError if `directory` is not a full export with the topic prefix `prefix`, or LogError if it is corrupt.
    """

    def __init__(self, directory: Path, prefix: str, progress: Progress) -> None:
        self.manifest = read_manifest(directory)
        self._archive = ExportSource(directory)
        self._progress = progress
        self.facts, self.decoder = self._archive.facts, OutputDecoder(self._archive.lookup)
        if self.manifest.prefix != prefix:
            raise UsageError(
                f"the topics of {directory} have the prefix {self.manifest.prefix!r}, and topic_prefix is {prefix!r}. "
                "The chain covers the names of the topics: set topic_prefix to that of the export"
            )
        self._refuse_a_part(directory, describe_missing_data(self._archive, self._archive.partitions))
        proof = prove(
            self._archive,
            at_rest=False,
            on_disk=True,
            progress=lambda number, done, total: progress(f"partition {number}: verified {done:,} of {total:,}"),
        )
        if proof.contradiction is not None:
            raise LogError(f"{directory} is damaged: {proof.contradiction}. Nothing was written")
        self._refuse_a_part(directory, [part for part in proof.unverified if NOT_RECOMPUTED not in part])
        self.why_not_into_kafka = find_kafka_import_blocker(self._archive, self.manifest)
        self.calls = proof.counts["calls"]
        self.retention_ms = 0
        """The highest `retention_ms` among the partitions' final checkpoints."""
        self._timeouts = {number: self._timeouts_of(number) for number in self._archive.partitions}
        self.running_calls = sum(map(len, self._timeouts.values()))

    def _refuse_a_part(self, directory: Path, missing: list[str]) -> None:
        if missing:
            raise UsageError(f"{directory} is not a whole log: {'; '.join(missing)}. Nothing was written")

    def _timeouts_of(self, number: int) -> list[LogRecord]:
        """Build a Timeout for each in-flight call, so that no gateway runs its tool again in the new log.

        Also updates `retention_ms` from this partition's final checkpoint.
        """
        running: dict[str, Decision] = {}
        last: Checkpoint | None = None
        for record in self._sealed(number):
            decision = self.decoder.decision(record.value)
            last = decision.checkpoint or last
            if decision.status is Status.INFLIGHT:
                running[decision.call_id] = decision
            elif decision.status is not None:
                running.pop(decision.call_id, None)
        self.retention_ms = max(self.retention_ms, 0 if last is None else last.retention_ms)
        if last is None or not running:
            return []
        history = self._archive.partition(number)
        at_ms = last.stream_time_ms
        # Timestamp the timeouts after all undecided inputs, so that a pending result is processed first.
        for position in last.inputs:
            for record in history.read(position.topic, max(0, position.next_offset - 1), 1 << 62):
                at_ms = max(at_ms, record.timestamp_ms)
        start = history.bounds(self._archive.prefix + "timeouts").high_watermark
        return [
            LogRecord(offset, at_ms + 1, running_call.call_id.encode(), encode_event(_timeout(running_call, at_ms + 1)))
            for offset, running_call in enumerate(running.values(), start)
        ]

    def _sealed(self, number: int) -> Iterator[LogRecord]:
        bounds = self._archive.partition(number).bounds(self.facts.decisions_topic)
        return iter(read_sealed(self._archive, number, bounds))

    def records(self, topic: str, number: int, facts: TopicFacts) -> Iterator[LogRecord]:
        """Yield the records to write to the target, skipping decisions that never committed. `topic` has no prefix."""
        for count, record in enumerate(self._records(topic, number, facts)):
            if count % _PROGRESS_EVERY == 0:
                self._progress(f"partition {number}: {count:,} of {topic}")
            yield record

    def _records(self, topic: str, number: int, facts: TopicFacts) -> Iterator[LogRecord]:
        if topic == DECISIONS:
            for offset, (_, timestamp_ms, key, value) in enumerate(self._sealed(number)):
                yield LogRecord(offset, timestamp_ms, key, self._decision(value or b"", facts))
            return
        history = self._archive.partition(number)
        name = self._archive.prefix + topic
        for record in history.read(name, *history.bounds(name)):
            if topic == EPOCH_TABLE and record.key == CHECKPOINT_KEY and record.value is not None:
                yield record._replace(value=encode_checkpoint(_moved(self.decoder.checkpoint(record.value), facts)))
            else:
                yield record
        if topic == "timeouts":
            yield from self._timeouts[number]

    def schemas(self) -> dict[bytes, bytes]:
        """Return the writer schemas by record key, except those from a schema registry, which are in the manifest."""
        newest = {record.key: record.value for record in self._records(SCHEMAS, 0, self.facts)}
        return {
            key: value
            for key, value in newest.items()
            if key and value is not None and not key.startswith(REGISTRY_KEY_PREFIX)
        }

    def _decision(self, value: bytes, facts: TopicFacts) -> bytes:
        """Put the target's topic ids into the checkpoint, if any, at the end of an encoded decision."""
        checkpoint = self.decoder.glance(value).checkpoint
        if checkpoint is None:
            return value
        encode = checkpoint_encoders().get(value[2:FRAME_BYTES])
        if encode is None or not value.endswith(encode(checkpoint)):
            raise UsageError("the export has decisions in a form that this version cannot write: use a newer one")
        return value.removesuffix(encode(checkpoint)) + encode(_moved(checkpoint, facts))


def _moved(checkpoint: Checkpoint, facts: TopicFacts) -> Checkpoint:
    old_id = checkpoint.topic_ids(facts.decisions_topic)[facts.decisions_topic]
    inputs = zip(checkpoint.inputs, facts.input_topic_ids, strict=True)
    return replace(
        checkpoint,
        inputs=tuple(position._replace(topic_id=topic_id) for position, topic_id in inputs),
        decisions_topic_id=facts.decisions_topic_id + checkpoint.decisions_topic_id.removeprefix(old_id),
    )


def _timeout(last: Decision, at_ms: int) -> Timeout:
    event_id = f"{last.call_id}@{last.incarnation}:import:{last.live_epoch}"
    return Timeout(event_id, last.call_id, last.live_epoch, last.incarnation, Cause.WATCHDOG, "import", at_ms)
