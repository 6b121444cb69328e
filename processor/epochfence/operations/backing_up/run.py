"""One run of `epochfence backup`. It keeps no state of its own: the newest point says what is copied.

1. Read the newest point, and check that it is of this log.
2. Choose where the backup begins (pruning.py), and where to find records that have left the log.
3. Choose the ends (consistent_ends.py), and copy the records up to them into objects with new names.
4. Create the next point. Until then a reader sees nothing of this run. Of two runs, only one can create it.
5. If pruning, delete what the point does not need.

Each range is read from the last record that the backup has, and its decisions must continue the hash chain. So an
older copy of the log is refused, although it has the same topic ids.
"""

from collections.abc import Callable, Iterator
from hashlib import sha256
from typing import NamedTuple

from epochfence import __version__
from epochfence.audit.archive import LogSource
from epochfence.audit.backups import points
from epochfence.audit.backups.downloads import translate_scratch_errors
from epochfence.audit.backups.points import Base, CopiedPartition, CopiedRange, DamagedObjectError, Point, StoredObject
from epochfence.audit.backups.stores import Store, create_once
from epochfence.audit.export_files import encode_raw_record
from epochfence.audit.export_manifest import ManifestHead, to_manifest_checkpoint, to_manifest_head
from epochfence.audit.import_warnings import describe_leading_marker
from epochfence.audit.segmented_archive import list_segments
from epochfence.errors import LogError, UsageError
from epochfence.log.interface import Bounds, LogRecord
from epochfence.log.topics import DECISIONS, INPUT_TOPICS, SCHEMAS
from epochfence.logger import Logger
from epochfence.operations.backing_up import pruning
from epochfence.operations.backing_up.consistent_ends import (
    PointEnds,
    add_to_seal,
    build_damage_error,
    find_consistent_ends,
)
from epochfence.operations.backing_up.live_logs import LiveLog
from epochfence.operations.backing_up.objects import ObjectWriter, copy_table
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.seal import Seal, SealHead
from epochfence.wire.codec import OutputDecoder

log = Logger()

_PROGRESS_EVERY = 2_000
_KEEP_AND_START_ANEW = "Keep this backup, and give the log a new location"


class OvertakenError(UsageError):
    """Another run has created the point that this one was writing."""


class BackupResult(NamedTuple):
    point: Point
    is_new: bool
    current_at_ms: int
    """When the point was last known to have the whole log. An idle log moves this, but adds no point."""
    deleted_count: int = 0


def back_up(
    source: LiveLog, store: Store, *, prune: bool = False, progress: Callable[[str], None] = lambda message: None
) -> BackupResult:
    """Raises UsageError if the location does not fit the log, LogError for damage, and the errors of both."""
    if prune and source.is_file:
        raise UsageError("--prune is only for Kafka, because a file log is restored from its first call on: omit it")
    try:
        with translate_scratch_errors():
            result = _Run(source, store, prune, progress).add_point()
        return result._replace(deleted_count=pruning.delete_unused(store, result.point)) if prune else result
    except DamagedObjectError as error:
        raise LogError(f"{error}: restore that object, or give the log a new location") from None


class _Run:
    def __init__(self, source: LiveLog, store: Store, prune: bool, progress: Callable[[str], None]) -> None:
        self._log, self._store, self._prune, self._progress = source, store, prune, progress
        self._topic_ids = dict(zip(INPUT_TOPICS, source.facts.input_topic_ids, strict=True))
        self._topic_ids[DECISIONS] = source.facts.decisions_topic_id
        self._number = next(points.iter_point_numbers(store), 0) + 1
        self._previous = points.read_point(store, self._number - 1) if self._number > 1 else None
        self._require_own_location()
        self._log_starts = source.fetch_start_offsets()
        self._ranges = dict.fromkeys(self._log_starts, CopiedRange())
        self._heads: dict[int, ManifestHead | None] = dict.fromkeys(source.partitions)
        for number, partition in enumerate(self._previous.partitions if self._previous else ()):
            self._heads[number] = partition.head
            self._ranges |= {(topic, number): copied for topic, copied in partition.ranges.items()}

    def _require_own_location(self) -> None:
        location, previous = self._store.location, self._previous
        if previous is None:
            if set(self._store.list_names("")) - {*points.DIRECTORIES, "lost+found"}:
                raise UsageError(f"{location} is not empty and is not a backup: specify a new or empty location")
            numbers = (points.parse_point_number(name) for name in self._list_data_and_bases())
            if any((number or 0) > 1 for number in numbers) and not any(points.iter_point_numbers(self._store)):
                raise UsageError(
                    f"{location} has lost its directory {points.POINTS}: restore it, or use a new location"
                )
        elif (previous.prefix, previous.topic_ids) != (self._log.prefix, self._topic_ids):
            raise UsageError(
                f"{location} has the backup of another log. A log that was restored or created again counts as "
                f"another, even under the same name. {_KEEP_AND_START_ANEW}"
            )

    def _list_data_and_bases(self) -> list[str]:
        directories = points.DATA, points.BASES
        return [f"{directory}/{name}" for directory in directories for name in self._store.list_names(directory)]

    def add_point(self) -> BackupResult:
        try:
            return self._add_point()
        except DamagedObjectError:
            if next(points.iter_point_numbers(self._store), 0) >= self._number:  # its pruning has deleted the object
                raise self._build_overtaken_error() from None
            raise

    def _add_point(self) -> BackupResult:
        previous = self._previous
        # Unless pruned, the base is among the oldest objects. So reading it notices a bucket that expires them.
        base = old_base = Base() if previous is None else points.read_base(self._store, previous)
        cuts = self._move_starts()
        source = self._find_source()
        if cuts or source is not self._log:  # the archive may have erased what a replay needs
            base = self._build_base(old_base, cuts)
        ends = find_consistent_ends(self._log, self._log_starts, {} if base is old_base else base.table_seqs)
        objects = self._copy_new_records(source, ends)
        schemas = self._copy_schemas()
        if previous is not None and base is old_base and not objects and schemas == previous.schemas:
            return BackupResult(previous, is_new=False, current_at_ms=ends.time_ms)
        if self._log.fetch_layout() != self._log.facts:
            raise UsageError(f"the topics were created again while they were read. {_KEEP_AND_START_ANEW}")
        point = Point(
            program_version=__version__,
            rules_version=max((last.rules_version for last in ends.last_transactions.values()), default=1),
            number=self._number,
            time_ms=ends.time_ms,
            prefix=self._log.prefix,
            topic_ids=self._topic_ids,
            partitions=[self._describe_partition(partition) for partition in self._log.partitions],
            base=previous.base if previous is not None and base is old_base else self._store_base(base),
            schemas=schemas,
            objects=objects,
        )
        if previous is not None:
            points.read_point(self._store, previous.number)  # a volume may have gone since, or this run was frozen
        if not create_once(self._store, points.format_point_name(self._number), points.encode_description(point)):
            raise self._build_overtaken_error()
        return BackupResult(point, is_new=True, current_at_ms=ends.time_ms)

    def _build_overtaken_error(self) -> OvertakenError:
        return OvertakenError(
            f"another run has added point {self._number:,} to {self._store.location}, so this one added nothing"
        )

    def _describe_partition(self, partition: int) -> CopiedPartition:
        ranges = {topic: self._ranges[topic, partition] for topic in points.COPIED_TOPICS}
        return CopiedPartition(ranges=ranges, head=self._heads[partition])

    def _create_writer(self, directory: str) -> ObjectWriter:
        return ObjectWriter(self._store, directory, self._number, self._log.lookup)

    # ---- where the backup begins ------------------------------------------------------------------------------------

    def _move_starts(self) -> dict[int, Checkpoint]:
        """Begin at the archive's cuts if pruning, or if the log was itself restored from there. Return the new cuts."""
        is_new_without_archive = self._previous is None and self._log.archive_directory is None
        if self._log.is_file or not (self._prune or is_new_without_archive):
            return {}
        backup_starts = {key: copied.first_offset for key, copied in self._ranges.items()}
        cuts = pruning.find_archive_cuts(self._log, self._log_starts, backup_starts)
        for partition, cut in cuts.items():
            starts = {topic: position.next_offset for topic, position in zip(INPUT_TOPICS, cut.inputs, strict=True)}
            starts[DECISIONS] = self._log_starts[DECISIONS, partition]
            if starts[DECISIONS] > self._ranges[DECISIONS, partition].next_offset:
                self._heads[partition] = to_manifest_head(cut)
                log.warning("calls before the archive's cut were never backed up", partition=partition, seq=cut.seq)
            for topic, start in starts.items():
                copied = self._ranges[topic, partition]
                update = {"first_offset": start, "next_offset": max(start, copied.next_offset)}
                self._ranges[topic, partition] = copied.model_copy(update=update)
        return cuts

    def _find_source(self) -> LogSource:
        """Return the log, with its archive if records have left it before they were copied. Raises UsageError."""
        gaps = [key for key, copied in self._ranges.items() if copied.next_offset < self._log_starts[key]]
        if not gaps:
            return self._log
        directory = self._log.archive_directory
        has_archive = directory is not None and bool(list_segments(directory))
        source = self._log.open_with_archive() if has_archive else self._log
        for topic, partition in gaps:
            needed = self._ranges[topic, partition].next_offset
            if source.partition(partition).bounds(self._log.prefix + topic).earliest > needed:
                last = self._log_starts[topic, partition] - 1
                raise UsageError(
                    f"offsets {needed:,} to {last:,} of {self._log.prefix}{topic}[{partition}] have left the log, and "
                    f"are not in {self._store.location}. {self._advise_on_gap(has_archive)}"
                )
        return source

    def _advise_on_gap(self, has_archive: bool) -> str:
        directory = self._log.archive_directory
        if directory is not None and not has_archive:
            pruning_advice = "" if self._log.is_file or self._prune else ", or add --prune to begin at its cut"
            return f"Let `epochfence archive` finish. Then run the backup where {directory} can be read{pruning_advice}"
        if self._log.is_file:
            return f"Restore the missing segments of {directory}"
        return (
            "A retention has deleted them, or the archive has lost segments. Set retention.ms and retention.bytes to "
            "-1, archive past the gap with `epochfence archive`, and add --prune to begin at its cut"
        )

    def _build_base(self, base: Base, cuts: dict[int, Checkpoint]) -> Base:
        """Write the objects of a new base: what pruning keeps of older ones, and the table."""
        if cuts:
            self._progress("pruning")
            starts = {key: copied.first_offset for key, copied in self._ranges.items()}
            base = pruning.fold_points(
                self._store, base, self._number - 1, starts, self._create_writer(points.SNAPSHOTS)
            )
        writer = self._create_writer(points.SNAPSHOTS)
        table_seqs = {}
        for partition in self._log.partitions:
            if self._log_starts[DECISIONS, partition] == 0:
                continue
            self._progress(f"partition {partition}: copying the table")
            seq = copy_table(self._log, partition, writer)
            if seq is None:
                raise LogError(f"{self._log.facts.table_topic}[{partition}] has no checkpoint: run `epochfence repair`")
            table_seqs[partition] = seq
        all_cuts = base.cuts | {partition: to_manifest_checkpoint(cut) for partition, cut in cuts.items()}
        return base.model_copy(update={"cuts": all_cuts, "tables": writer.finish(), "table_seqs": table_seqs})

    def _store_base(self, base: Base) -> str:
        name, data = points.create_object_name(points.BASES, self._number, ".json.gz"), points.encode_description(base)
        create_once(self._store, name, data)
        if self._previous is None and self._store.create(name, data):
            raise UsageError(
                f"{self._store.location} overwrites an object although it was asked only to create it, so two runs "
                "could damage the backup: use a store with conditional writes"
            )
        return name

    # ---- copying ----------------------------------------------------------------------------------------------------

    def _copy_schemas(self) -> StoredObject:
        history, topic = self._log.partition(0), self._log.prefix + SCHEMAS
        bounds = history.bounds(topic)
        stored = None if self._previous is None else self._previous.schemas
        if stored is not None and stored.pieces[-1].next_offset == bounds.high_watermark:
            if stored.matches(self._store.read(stored.name)):
                return stored
            log.warning("the backup's copy of the schemas is missing or damaged: writing another", name=stored.name)
        writer = ObjectWriter(self._store, points.SNAPSHOTS, self._number, self._log.lookup, is_split=False)
        writer.write(SCHEMAS, 0, bounds, history.read(topic, *bounds))
        return writer.finish()[0]

    def _copy_new_records(self, source: LogSource, ends: PointEnds) -> list[StoredObject]:
        for key, copied in self._ranges.items():
            if ends.offsets[key] < copied.next_offset:
                raise self._build_other_history_error(*key, f"ends at offset {ends.offsets[key]:,}, before the backup")
        writer = self._create_writer(points.DATA)
        for (topic, partition), copied in self._ranges.items():
            last = ends.last_transactions.get(partition)
            head = None if last is None else to_manifest_head(last.checkpoint)
            bounds = Bounds(copied.next_offset, ends.offsets[topic, partition])
            if bounds.earliest < bounds.high_watermark:
                records = self._read_new_records(source, topic, partition, bounds)
                if topic == DECISIONS:
                    records = self._check_chain(records, partition, head)
                writer.write(topic, partition, bounds, records)
            elif topic == DECISIONS and head != self._heads[partition]:
                raise self._build_other_history_error(topic, partition, "ends with another decision than the backup")
        return writer.finish()

    def _read_new_records(self, source: LogSource, topic: str, partition: int, bounds: Bounds) -> Iterator[LogRecord]:
        """Yield the records in `bounds`, and then note them as copied."""
        copied = self._ranges[topic, partition]
        known_offset = copied.last_offset
        can_compare = known_offset is not None and known_offset >= self._log_starts[topic, partition]
        start = known_offset if known_offset is not None and can_compare else bounds.earliest
        records = source.partition(partition).read(self._log.prefix + topic, start, bounds.high_watermark)
        if can_compare and _hash_record(next(records, None)) != copied.last_sha256:
            raise self._build_other_history_error(topic, partition, f"has another record at offset {start:,}")
        update: dict[str, object] = {"next_offset": bounds.high_watermark}
        record = None
        for count, record in enumerate(records):
            is_first_input = topic != DECISIONS and count == 0 and known_offset is None and copied.first_offset == 0
            if is_first_input and record.offset == 1:
                why = describe_leading_marker(topic, partition)
                log.warning("this backup can be imported only into a file", why=why)
            if count % _PROGRESS_EVERY == 0:
                self._progress(f"partition {partition}: {count:,} of {topic}")
            yield record
        if record is not None:
            update |= {"last_offset": record.offset, "last_sha256": _hash_record(record)}
        self._ranges[topic, partition] = copied.model_copy(update=update)

    def _check_chain(
        self, records: Iterator[LogRecord], partition: int, new_head: ManifestHead | None
    ) -> Iterator[LogRecord]:
        """Yield the records, and raise LogError unless they lead from the partition's head to `new_head`."""
        seal, decoder = Seal[LogRecord](_to_seal_head(self._heads[partition])), OutputDecoder(self._log.lookup)
        for record in records:
            add_to_seal(seal, record, decoder, partition)
            yield record
        if seal.head != _to_seal_head(new_head):
            raise build_damage_error(partition, "its decisions do not continue the hash chain of the backup")
        self._heads[partition] = new_head

    def _build_other_history_error(self, topic: str, partition: int, evidence: str) -> UsageError:
        return UsageError(
            f"{self._log.prefix}{topic}[{partition}] {evidence}: the log is an older copy of the one in "
            f"{self._store.location}, or has lost records. {_KEEP_AND_START_ANEW}"
        )


def _hash_record(record: LogRecord | None) -> str:
    return sha256(b"" if record is None else encode_raw_record(record)).hexdigest()


def _to_seal_head(head: ManifestHead | None) -> SealHead:
    return SealHead(0, bytes(32)) if head is None else SealHead(head.seq, bytes.fromhex(head.decisions))
