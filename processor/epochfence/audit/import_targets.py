"""Checks whether an export can be restored into Kafka or a log file.

`audit export` prints these warnings, so that an unusable backup is noticed before it is needed. Decisions refer to
input events by offset, so an import must reproduce every input offset, including the gaps left by Kafka transactions.
"""

from collections.abc import Collection, Iterator
from pathlib import Path

from epochfence.audit.archive import Archive, lacking
from epochfence.audit.export_manifest import ExportedFile, Manifest
from epochfence.audit.export_reading import DirectoryArchive
from epochfence.wire.schemas import INPUT_TOPICS

_NAMED = 3


def offsets_without_record(manifest: Manifest) -> int:
    """Count the input offsets occupied by transaction markers and aborted records."""
    return sum(file.next_offset - file.records for file in _inputs(manifest))


def why_not_into_kafka(archive: Archive, manifest: Manifest) -> str | None:
    """Return why the export cannot be imported into Kafka, or None.

    The importer can reproduce any offset gap except a gap of exactly one before the first record.
    """
    for file in _inputs(manifest):
        if file.records != file.next_offset:
            records = archive.partition(file.partition).read(manifest.prefix + file.topic, 0, 2)
            if next((record.offset for record in records), file.next_offset) == 1:
                return f"{_place(file)} begins with the marker of an empty transaction, which a producer cannot repeat"
    return None


def import_advice(directory: Path, manifest: Manifest, unknown_schemas: Collection[str]) -> Iterator[str]:
    """Yield a line for each limitation. `unknown_schemas` are the writer schemas that the export could not resolve."""
    archive = DirectoryArchive(directory)
    missing = lacking(archive, archive.partitions) or list(_missing_records(manifest))
    if missing:
        yield f"This export is no backup, and cannot be imported: {'; '.join(missing)}."
        return
    if unknown_schemas:
        yield (
            f"The schemas of some events were not found ({', '.join(sorted(unknown_schemas)[:_NAMED])}). Unless the "
            "processor has rejected these events, this export cannot be imported: set schema_registry_url as for the "
            "processor, and export again."
        )
        return
    obstacle = why_not_into_kafka(archive, manifest)
    if obstacle is not None:
        yield f"This export can be imported only into a file: {obstacle}."
        return
    if gaps := offsets_without_record(manifest):
        yield f"An import into Kafka is slower, because it must repeat {gaps:,} offsets of senders' transactions."
    if manifest.registry_schemas:
        yield "On Kafka, the schema registry must have the same ids. manifest.json lists them with their schemas."


def _missing_records(manifest: Manifest) -> Iterator[str]:
    cut = [_place(file) for file in _inputs(manifest) if file.first_offset > 0]
    if cut:
        yield f"the oldest events are deleted, as in {', '.join(cut[:_NAMED])}. A retention on the topics does that"
    if any(partition.ends_at is not None and partition.table_seq is None for partition in manifest.partitions):
        yield "epoch-table has no checkpoint yet. Export again when the processor has written it"


def _inputs(manifest: Manifest) -> list[ExportedFile]:
    return [file for file in manifest.files if file.topic in INPUT_TOPICS]


def _place(file: ExportedFile) -> str:
    return f"{file.topic}[{file.partition}]"
