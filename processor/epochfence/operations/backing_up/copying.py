"""Copies a partition's new records, and checks that they continue what the backup has.

Each range is read from the last record that the backup has, and its decisions must continue the hash chain. So an
older copy of the log is refused, although it has the same topic ids.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from hashlib import sha256

from epochfence.audit.archive import LogSource
from epochfence.audit.backups.points import CopiedPartition, CopiedRange
from epochfence.audit.export_datums import encode_raw_record
from epochfence.audit.export_manifest import ManifestHead, to_manifest_head
from epochfence.errors import UsageError
from epochfence.log.interface import Bounds, LogRecord
from epochfence.log.topics import DECISIONS
from epochfence.operations.backing_up.consistent_ends import PointEnds, add_to_seal, build_damage_error
from epochfence.operations.backing_up.live_logs import Offsets
from epochfence.operations.backing_up.objects import ObjectWriter
from epochfence.protocol.seal import Seal, SealHead
from epochfence.wire.codec import OutputDecoder, is_stand_in

KEEP_AND_START_ANEW = "Keep this backup, and give the log a new location"
_PROGRESS_EVERY = 2_000


@dataclass(frozen=True)
class RecordCopier:
    """`source` may include the archive, whereas `log_starts` are those of the live log."""

    source: LogSource
    log_starts: Offsets
    writer: ObjectWriter
    progress: Callable[[str], None]

    def copy_gap(self, topic: str, partition: int, bounds: Bounds) -> None:
        records = self.source.partition(partition).read(self.source.prefix + topic, *bounds)
        self.writer.write(topic, partition, bounds, self._report_progress(records, topic, partition))

    def copy_new_records(self, partition: int, copied: CopiedPartition, ends: PointEnds) -> CopiedPartition:
        """Return what the backup then has of the partition. Raises UsageError for another log, LogError for damage."""
        last_transaction = ends.last_transactions.get(partition)
        head = None if last_transaction is None else to_manifest_head(last_transaction.checkpoint)
        ranges = dict(copied.ranges)
        for topic, known in copied.ranges.items():
            bounds = Bounds(known.next_offset, ends.offsets[topic, partition])
            if bounds.earliest >= bounds.high_watermark:
                if topic == DECISIONS and head != copied.head:
                    raise self._build_other_log_error(topic, partition, "ends with another decision than the backup")
                continue
            records = self._read_new_records(topic, partition, known, bounds)
            if topic == DECISIONS:
                records = self._check_chain(records, partition, copied.head, head)
            last = self.writer.write(topic, partition, bounds, self._report_progress(records, topic, partition))
            ranges[topic] = _extend_range(known, bounds.high_watermark, last)
        return CopiedPartition(ranges=ranges, head=head)

    def require_no_shorter_log(self, partition: int, copied: CopiedPartition, ends: PointEnds) -> None:
        for topic, known in copied.ranges.items():
            end = ends.offsets[topic, partition]
            if end < known.next_offset:
                evidence = f"ends at offset {end:,}, and its backup at {known.next_offset:,}"
                raise self._build_other_log_error(topic, partition, evidence)

    def _read_new_records(self, topic: str, partition: int, known: CopiedRange, bounds: Bounds) -> Iterator[LogRecord]:
        history, name = self.source.partition(partition), self.source.prefix + topic
        if known.last_offset is None or known.last_offset < self.log_starts[topic, partition]:
            return history.read(name, *bounds)
        records = history.read(name, known.last_offset, bounds.high_watermark)
        if not _is_last_record(next(records, None), known):
            raise self._build_other_log_error(topic, partition, f"has another record at offset {known.last_offset:,}")
        return records

    def _report_progress(self, records: Iterator[LogRecord], topic: str, partition: int) -> Iterator[LogRecord]:
        for count, record in enumerate(records):
            if count % _PROGRESS_EVERY == 0:
                self.progress(f"partition {partition}: {count:,} of {topic}")
            yield record

    def _check_chain(
        self, records: Iterator[LogRecord], partition: int, old_head: ManifestHead | None, new_head: ManifestHead | None
    ) -> Iterator[LogRecord]:
        """Yield the records, and raise LogError unless they lead from `old_head` to `new_head`."""
        seal, decoder = Seal[LogRecord](_to_seal_head(old_head)), OutputDecoder(self.source.lookup)
        for record in records:
            add_to_seal(seal, record, decoder, partition)
            yield record
        if seal.head != _to_seal_head(new_head):
            raise build_damage_error(partition, "its decisions do not continue the hash chain of the backup")

    def _build_other_log_error(self, topic: str, partition: int, evidence: str) -> UsageError:
        return UsageError(
            f"{self.source.prefix}{topic}[{partition}] {evidence}: the log is an older copy of the one in the backup, "
            f"or has lost records. {KEEP_AND_START_ANEW}"
        )


def _is_last_record(record: LogRecord | None, known: CopiedRange) -> bool:
    """Up to format 9, a backup had the record itself in place of a stand-in."""
    return record is not None and (_hash_record(record) == known.last_sha256 or is_stand_in(record.key, record.value))


def _extend_range(known: CopiedRange, next_offset: int, last: LogRecord | None) -> CopiedRange:
    last_record = {} if last is None else {"last_offset": last.offset, "last_sha256": _hash_record(last)}
    return known.model_copy(update={"next_offset": next_offset, **last_record})


def _hash_record(record: LogRecord) -> str:
    return sha256(encode_raw_record(record)).hexdigest()


def _to_seal_head(head: ManifestHead | None) -> SealHead:
    return SealHead(0, bytes(32)) if head is None else SealHead(head.seq, bytes.fromhex(head.decisions))
