"""One run of `epochfence backup`. It keeps no state of its own: the newest point says what is copied.

`_Run.add_point` has the steps. A reader sees nothing of a run until it creates its point, and of two runs only one can.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from epochfence import __version__
from epochfence.audit.archive import LogSource
from epochfence.audit.backups import points
from epochfence.audit.backups.points import (
    Base,
    CopiedPartition,
    CopiedRange,
    DamagedObjectError,
    NewerFormatError,
    Point,
    StoredObject,
)
from epochfence.audit.backups.scratch import translate_scratch_errors
from epochfence.audit.backups.stores import Store, create_once
from epochfence.audit.export_manifest import to_manifest_checkpoint
from epochfence.audit.segmented_archive import list_segments
from epochfence.errors import LogError, UsageError
from epochfence.log.interface import Bounds
from epochfence.log.topics import DECISIONS, INPUT_TOPICS, SCHEMAS
from epochfence.logger import Logger
from epochfence.operations.backing_up import pruning
from epochfence.operations.backing_up.consistent_ends import find_consistent_ends
from epochfence.operations.backing_up.copying import KEEP_AND_START_ANEW, RecordCopier
from epochfence.operations.backing_up.damage import Gaps, NewestPoint, check_share, read_newest_point, salvage
from epochfence.operations.backing_up.live_logs import LiveLog, Offsets
from epochfence.operations.backing_up.objects import ObjectWriter, copy_table
from epochfence.protocol.decisions import Checkpoint

log = Logger()

Report = Callable[[str], None]


class OvertakenError(UsageError):
    """Another run has created the point that this one was writing."""

    def __init__(self, store: Store, number: int) -> None:
        super().__init__(f"another run has added point {number:,} to {store.location}, so this one added nothing")


class BackupResult(NamedTuple):
    point: Point
    is_new: bool
    current_at_ms: int
    """When the point was last known to have the whole log. An idle log moves this, but adds no point."""
    deleted_count: int = 0


def back_up(
    source: LiveLog,
    store: Store,
    *,
    prune: bool = False,
    known_point: int = 0,
    idle_runs: int = 0,
    progress: Report = lambda message: None,
    on_damage: Report = lambda message: None,
) -> BackupResult:
    """Raises UsageError if the location does not fit the log, LogError for damage, and the errors of both.

    A caller that repeats this passes the last point that it has seen, and the number of its runs that added none.
    `on_damage` is called before damage is mended.
    """
    if prune and source.is_file:
        raise UsageError("--prune is only for Kafka, because a file log is restored from its first call on: omit it")
    newest = read_newest_point(store, known_point)
    _require_own_location(source, store, newest)
    run = _Run(
        log=source,
        log_starts=source.fetch_start_offsets(),
        store=store,
        previous=newest.point,
        number=newest.number + 1,
        turn=newest.number + idle_runs,
        prune=prune,
        progress=progress,
        on_damage=on_damage,
    )
    with translate_scratch_errors():
        result = _add_point_despite_damage(run, newest.damage)
    if not prune:
        return result
    has_new_base = newest.point is not None and newest.point.base != result.point.base
    return result._replace(deleted_count=pruning.delete_unused(store, result.point, has_new_base=has_new_base))


def _add_point_despite_damage(run: "_Run", damage: list[DamagedObjectError]) -> BackupResult:
    """Start again whenever a step meets damage that the run's check has not found."""
    while True:
        try:
            return run.add_point(damage)
        except NewerFormatError:
            raise
        except DamagedObjectError as error:
            run.require_not_overtaken()
            if error.name in {known.name for known in damage}:
                raise _build_unmended_error(error) from None
            damage = [*damage, error]


def _build_unmended_error(error: DamagedObjectError) -> LogError:
    return LogError(f"{error}: restore that object, or give the log a new location")


def _get_topic_ids(source: LiveLog) -> dict[str, str]:
    input_ids = dict(zip(INPUT_TOPICS, source.facts.input_topic_ids, strict=True))
    return input_ids | {DECISIONS: source.facts.decisions_topic_id}


def _require_own_location(source: LiveLog, store: Store, newest: NewestPoint) -> None:
    location, point = store.location, newest.point
    if point is not None:
        if (point.prefix, point.topic_ids) != (source.prefix, _get_topic_ids(source)):
            raise UsageError(
                f"{location} has the backup of another log. A log that was restored or created again counts as "
                f"another, even under the same name. {KEEP_AND_START_ANEW}"
            )
    elif newest.damage:
        raise LogError(f"{newest.damage[0]}, and no other point is left: mount or restore it, or use a new location")
    elif set(store.list_names("")) - {*points.DIRECTORIES, "lost+found"}:
        raise UsageError(f"{location} is not empty and is not a backup: specify a new or empty location")
    else:
        names = (
            f"{directory}/{name}" for directory in (points.DATA, points.BASES) for name in store.list_names(directory)
        )
        has_later_objects = any((points.parse_point_number(name) or 0) > 1 for name in names)
        if has_later_objects and not any(points.iter_point_numbers(store)):
            raise UsageError(f"{location} has lost its directory {points.POINTS}: restore it, or use a new location")


@dataclass(frozen=True)
class _Run:
    """The run that writes point `number`. `previous` is the newest whole one, and `turn` is as in damage.py."""

    log: LiveLog
    log_starts: Offsets
    store: Store
    previous: Point | None
    number: int
    turn: int
    prune: bool
    progress: Report
    on_damage: Report

    def add_point(self, known_damage: list[DamagedObjectError]) -> BackupResult:
        previous = self.previous

        # 1. Choose where the backup begins.
        partitions = self._get_copied_partitions()
        cuts = self._find_new_cuts(partitions)
        partitions = pruning.begin_at_cuts(partitions, cuts, self.log_starts)
        starts = _get_starts(partitions)

        # 2. Check what it has.
        base, gaps, damage = self._check_backup(known_damage, starts, cuts)

        # 3. Write a new base after a cut or damage, or if the archive may have erased what a replay needs.
        source = self._find_source(partitions, gaps, damage)
        has_new_base = bool(cuts or damage) or source is not self.log
        if has_new_base:
            base = self._prune(base, cuts, starts)
            base = self._fill_gaps(base, gaps, source)
            base = self._copy_tables(base)

        # 4. Choose the ends, and copy the records up to them.
        ends = find_consistent_ends(self.log, self.log_starts, base.table_seqs if has_new_base else {})
        copier = self._create_copier(source, points.DATA)
        for number, copied in enumerate(partitions):
            copier.require_no_shorter_log(number, copied, ends)
        partitions = [copier.copy_new_records(number, copied, ends) for number, copied in enumerate(partitions)]
        objects = copier.writer.finish()
        schemas = self._copy_schemas()
        if previous is not None and not has_new_base and not objects and schemas == previous.schemas:
            return BackupResult(previous, is_new=False, current_at_ms=ends.time_ms)

        # 5. Create the point.
        if self.log.fetch_layout() != self.log.facts:
            raise UsageError(f"the topics were created again while they were read. {KEEP_AND_START_ANEW}")
        point = Point(
            program_version=__version__,
            rules_version=max((last.rules_version for last in ends.last_transactions.values()), default=1),
            number=self.number,
            time_ms=ends.time_ms,
            prefix=self.log.prefix,
            topic_ids=_get_topic_ids(self.log),
            partitions=partitions,
            base=self._store_base(base) if previous is None or has_new_base else previous.base,
            schemas=schemas,
            objects=objects,
        )
        if previous is not None:
            points.read_point(self.store, previous.number)  # a volume may have gone since, or this run was frozen
        if not create_once(self.store, points.format_point_name(self.number), points.encode_description(point)):
            raise OvertakenError(self.store, self.number)
        return BackupResult(point, is_new=True, current_at_ms=ends.time_ms)

    def require_not_overtaken(self) -> None:
        """An object is not lost if another run has pruned it."""
        if next(points.iter_point_numbers(self.store), 0) >= self.number:
            raise OvertakenError(self.store, self.number)

    def _create_writer(self, directory: str) -> ObjectWriter:
        return ObjectWriter(self.store, directory, self.number, self.log.lookup)

    def _create_copier(self, source: LogSource, directory: str) -> RecordCopier:
        return RecordCopier(source, self.log_starts, self._create_writer(directory), self.progress)

    # ---- 1. where the backup begins ---------------------------------------------------------------------------------

    def _get_copied_partitions(self) -> list[CopiedPartition]:
        if self.previous is not None:
            return self.previous.partitions
        empty = CopiedPartition(ranges=dict.fromkeys(points.COPIED_TOPICS, CopiedRange()), head=None)
        return [empty] * len(self.log.partitions)

    def _find_new_cuts(self, partitions: list[CopiedPartition]) -> dict[int, Checkpoint]:
        """Begin at the archive's cuts if pruning, or if the log was itself restored from there."""
        is_new_without_archive = self.previous is None and self.log.archive_directory is None
        if self.log.is_file or not (self.prune or is_new_without_archive):
            return {}
        return pruning.find_archive_cuts(self.log, self.log_starts, _get_starts(partitions))

    # ---- 2. what it has lost ----------------------------------------------------------------------------------------

    def _check_backup(
        self, known_damage: list[DamagedObjectError], starts: Offsets, cuts: dict[int, Checkpoint]
    ) -> tuple[Base, Gaps, list[DamagedObjectError]]:
        """Return a base without any damaged object, the offsets that it lacks from `starts` on, and the damage."""
        previous = self.previous
        if previous is None:
            return Base(), {}, []
        base_errors = [error for error in known_damage if error.name == previous.base]
        if base_errors:
            base = self._replace_lost_base(previous, cuts, base_errors[0])
        else:
            base = points.read_base(self.store, previous)
        damage = known_damage + check_share(self.store, base, previous, self.turn)
        if not damage:
            return base, {}, []
        self.require_not_overtaken()
        points.read_point(self.store, previous.number)  # a volume that has gone is not to be filled again
        self.on_damage(str(damage[0]))
        log.warning("the backup is damaged: copying the lost records again", why=str(damage[0]))
        names = {error.name for error in damage}
        base, gaps = salvage(self.store, base, previous, self.number, names, starts, self.progress)
        self.require_not_overtaken()
        if any(missing[0].earliest < self.log_starts[key] for key, missing in gaps.items()):
            # The archive may have erased bodies. A call does not verify if only some of its records lack theirs.
            base = Base(first_point=self.number, cuts=base.cuts)
            wholes = {key: Bounds(starts[key], copied.next_offset) for key, copied in previous.ranges.items()}
            gaps = {key: [whole] for key, whole in wholes.items() if whole.earliest < whole.high_watermark}
        return base, gaps, damage

    def _replace_lost_base(self, previous: Point, new_cuts: dict[int, Checkpoint], error: DamagedObjectError) -> Base:
        """A pruned partition needs its cut again, which the log has only until the next archive."""
        starts = _get_starts(previous.partitions)
        pruned = [number for number in self.log.partitions if starts[DECISIONS, number] and number not in new_cuts]
        log_cuts = pruning.find_archive_cuts(self.log, self.log_starts, dict.fromkeys(starts, 0)) if pruned else {}
        for number in pruned:
            if number not in log_cuts or self.log_starts[DECISIONS, number] != starts[DECISIONS, number]:
                raise error
        return Base(cuts={number: to_manifest_checkpoint(log_cuts[number]) for number in pruned})

    # ---- 3. the base ------------------------------------------------------------------------------------------------

    def _find_source(
        self, partitions: list[CopiedPartition], gaps: Gaps, damage: list[DamagedObjectError]
    ) -> LogSource:
        """Return the log, with its archive if records that the backup lacks have left it."""
        needed = {key: copied.next_offset for key, copied in points.index_ranges(partitions).items()}
        needed |= {key: bounds[0].earliest for key, bounds in gaps.items()}
        gone = {key: offset for key, offset in needed.items() if offset < self.log_starts[key]}
        if not gone:
            return self.log
        directory = self.log.archive_directory
        has_archive = directory is not None and bool(list_segments(directory))
        source = self.log.open_with_archive() if has_archive else self.log
        for (topic, partition), offset in gone.items():
            name = self.log.prefix + topic
            if source.partition(partition).bounds(name).earliest <= offset:
                continue
            advice = self._advise_on_gap(has_archive)
            if (topic, partition) in gaps:
                raise LogError(
                    f"{damage[0]}, and the log no longer has offset {offset:,} of {name}[{partition}]. Restore that "
                    f"object if you can, or use a new location. {advice}"
                )
            raise UsageError(
                f"offsets {offset:,} to {self.log_starts[topic, partition] - 1:,} of {name}[{partition}] have left "
                f"the log, and are not in {self.store.location}. {advice}"
            )
        return source

    def _advise_on_gap(self, has_archive: bool) -> str:
        directory = self.log.archive_directory
        if directory is not None and not has_archive:
            pruning_advice = "" if self.log.is_file or self.prune else ", or add --prune to begin at its cut"
            return f"Let `epochfence archive` finish. Then run the backup where {directory} can be read{pruning_advice}"
        if self.log.is_file:
            return f"Restore the missing segments of {directory}"
        return (
            "A retention has deleted them, or the archive has lost segments. Set retention.ms and retention.bytes to "
            "-1, archive past the gap with `epochfence archive`, and add --prune to begin at its cut"
        )

    def _prune(self, base: Base, cuts: dict[int, Checkpoint], starts: Offsets) -> Base:
        if not cuts:
            return base
        self.progress("pruning")
        base = pruning.fold_points(self.store, base, self.number, starts, self._create_writer(points.SNAPSHOTS))
        new_cuts = {partition: to_manifest_checkpoint(cut) for partition, cut in cuts.items()}
        return base.model_copy(update={"cuts": base.cuts | new_cuts})

    def _fill_gaps(self, base: Base, gaps: Gaps, source: LogSource) -> Base:
        copier = self._create_copier(source, points.SNAPSHOTS)
        for (topic, partition), missing in gaps.items():
            for bounds in missing:
                copier.copy_gap(topic, partition, bounds)
        return base.model_copy(update={"objects": base.objects + copier.writer.finish()})

    def _copy_tables(self, base: Base) -> Base:
        writer = self._create_writer(points.SNAPSHOTS)
        table_seqs = {}
        for partition in self.log.partitions:
            if self.log_starts[DECISIONS, partition] == 0:
                continue
            self.progress(f"partition {partition}: copying the table")
            seq = copy_table(self.log, partition, writer)
            if seq is None:
                raise LogError(f"{self.log.facts.table_topic}[{partition}] has no checkpoint: run `epochfence repair`")
            table_seqs[partition] = seq
        return base.model_copy(update={"tables": writer.finish(), "table_seqs": table_seqs})

    def _store_base(self, base: Base) -> str:
        name, data = points.create_object_name(points.BASES, self.number, ".json.gz"), points.encode_description(base)
        create_once(self.store, name, data)
        if self.previous is None and self.store.create(name, data):
            raise UsageError(
                f"{self.store.location} overwrites an object although it was asked only to create it, so two runs "
                "could damage the backup: use a store with conditional writes"
            )
        return name

    # ---- 4. the schemas ---------------------------------------------------------------------------------------------

    def _copy_schemas(self) -> StoredObject:
        history, topic = self.log.partition(0), self.log.prefix + SCHEMAS
        bounds = history.bounds(topic)
        stored = None if self.previous is None else self.previous.schemas
        if stored is not None and stored.pieces[-1].next_offset == bounds.high_watermark:
            if stored.matches(self.store.read(stored.name)):
                return stored
            log.warning("the backup's copy of the schemas is missing or damaged: writing another", name=stored.name)
        writer = ObjectWriter(self.store, points.SNAPSHOTS, self.number, self.log.lookup, is_split=False)
        writer.write(SCHEMAS, 0, bounds, history.read(topic, *bounds))
        return writer.finish()[0]


def _get_starts(partitions: list[CopiedPartition]) -> Offsets:
    return {key: copied.first_offset for key, copied in points.index_ranges(partitions).items()}
