"""The input side of `epochfence import`: verify an export, and prepare its partitions for the target log."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from epochfence.audit.backups.reading import BackupSource, JoinedPoint
from epochfence.audit.backups.scratch import ScratchDirectory, translate_scratch_errors
from epochfence.audit.erasure import NOT_RECOMPUTED
from epochfence.audit.export_manifest import read_manifest
from epochfence.audit.export_source import ExportSource
from epochfence.audit.missing_data import describe_missing_data
from epochfence.audit.verification.final_checks import START_IS_MISSING
from epochfence.audit.verification.findings import FindingKind, Proof
from epochfence.audit.verification.inputs import SKIPPED_BUT_KEPT
from epochfence.audit.verification.verifier import check_undos, create_proof
from epochfence.errors import LogError, UsageError
from epochfence.log.file.history import REGISTRY_KEY_PREFIX
from epochfence.log.interface import LogRecord, TopicLayout
from epochfence.log.restores import Restore
from epochfence.log.topics import SCHEMAS
from epochfence.operations.importing.checks import VerifiedPartition, scan_partition, verify_partition
from epochfence.operations.importing.open_calls import OpenCallTracker
from epochfence.operations.importing.partition_records import read_exported_topic
from epochfence.operations.importing.partitions import PreparedPartition
from epochfence.operations.importing.workers import ProgressCallback, Workers
from epochfence.protocol.admission import Parameters
from epochfence.system.clock import wall_clock_ms


class ImportSource:
    """A verified export, or a backup's point.

    `parameters` are the target's, with which the import decides the events of a partition that has no decision yet.
    Raises UsageError if it is partial or has another topic prefix, or LogError if corrupt.
    """

    def __init__(
        self,
        origin: Path | BackupSource,
        prefix: str,
        progress: ProgressCallback,
        parameters: Parameters | None = None,
        workers: Workers | None = None,
    ) -> None:
        self.workers = workers or Workers(1, progress)
        self._backup = origin if isinstance(origin, BackupSource) else None
        directory, name = (origin.directory, origin.location) if isinstance(origin, BackupSource) else (origin, origin)
        self._name = str(name)
        self.manifest = read_manifest(directory)
        self._directory = directory
        self._export = self._backup or ExportSource(directory)
        self.report_progress = progress
        self.topic_metadata = self._export.facts
        if self.manifest.prefix != prefix:
            raise UsageError(
                f"{name} was exported with the topic prefix {self.manifest.prefix!r}, but topic_prefix is "
                f"{prefix!r}. An import cannot rename topics: pass --prefix {self.manifest.prefix!r}"
            )
        self.cuts = {} if self._backup is None else self._backup.cuts
        """The checkpoint after which each partition of a pruned backup begins."""
        if self._backup is None:
            self._require_complete(describe_missing_data(self._export, self._export.partitions))
        with translate_scratch_errors():
            self._scratch = ScratchDirectory()
        proof, verified = self._verify()
        with translate_scratch_errors():
            prepared = self._prepare_partitions(verified, parameters or Parameters())
        self.partitions = [partition.get_records() for partition in prepared]
        opened_count = sum(partition.opened_count for partition in prepared)
        self.call_count = proof.counts["calls"] + opened_count
        self.retention_ms = max(partition.retention_ms for partition in prepared)
        self.escalated_calls = [call for partition in prepared for call in partition.escalated]
        """The calls that were open or undecided at the point, and whose outcome is lost."""

    def _verify(self) -> tuple[Proof, list[VerifiedPartition]]:
        proof = create_proof(self._export)
        step = partial(verify_partition, self._export, self._scratch.path)
        verified = self.workers.map(step, self._export.partitions)
        for partition in verified:
            proof.add_all(partition.proof)
        check_undos(proof, self.topic_metadata.decisions_topic)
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
        return proof, verified

    def _drop_tables(self) -> bool:
        if not isinstance(self._export, JoinedPoint):
            self._export = JoinedPoint(self._directory)
        return self._export.drop_tables()

    def _require_complete(self, missing: list[str]) -> None:
        if missing:
            raise UsageError(f"{self._name} is not a complete export: {'; '.join(missing)}. Nothing was written")

    def _prepare_partitions(self, verified: list[VerifiedPartition], parameters: Parameters) -> list[PreparedPartition]:
        """They decide one after another, because a ledger entry that one adds can matter to a call of the next."""
        scanned = self.workers.map(partial(scan_partition, self._export), self._export.partitions)
        calls = OpenCallTracker()
        for scan in scanned:
            calls.add_all(scan.calls)
        last_decision_ms = max(scan.last_decision_ms for scan in scanned)
        point_ms = last_decision_ms if self._backup is None else self._backup.point.time_ms
        self._restore = Restore(wall_clock_ms(), point_ms, [scan.last_seq for scan in scanned])
        prepared = []
        for number, (_, replayed_to), scan in zip(self._export.partitions, verified, scanned, strict=True):
            partition = PreparedPartition(self._export, number, self._scratch.path, calls, replayed_to)
            partition.prepare(parameters, scan.last_decision_ms, self.report_progress)
            prepared.append(partition)
        return prepared

    def read_records(self, topic: str, partition: int, target_metadata: TopicLayout) -> Iterator[LogRecord]:
        """Yield the records to write to the target. `topic` has no prefix."""
        return self.partitions[partition].read(topic, target_metadata, self.report_progress)

    def read_schemas(self, target_metadata: TopicLayout) -> dict[bytes, bytes]:
        """Return the target's `schemas`, with the record of this restore. A registry's schemas are in the manifest."""
        latest = {record.key: record.value for record in read_exported_topic(self._export, 0, SCHEMAS)}
        latest.update([self._restore.encode(target_metadata.decisions_topic_id)])
        return {
            key: value
            for key, value in latest.items()
            if key and value is not None and not key.startswith(REGISTRY_KEY_PREFIX)
        }
