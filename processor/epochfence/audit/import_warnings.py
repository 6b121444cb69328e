"""Checks whether an export can be restored into Kafka or a log file.

`audit export` prints these warnings, so that an unusable backup is noticed before it is needed. Decisions refer to
input events by offset, so an import must reproduce every input offset, including the gaps left by Kafka transactions.
"""

from collections.abc import Collection, Iterator
from pathlib import Path

from epochfence.audit.export_manifest import ExportedFile, Manifest
from epochfence.audit.export_source import ExportSource
from epochfence.audit.missing_data import describe_missing_data
from epochfence.text.formatting import pluralize
from epochfence.wire.schemas import INPUT_TOPICS

_MAX_EXAMPLES = 3


def count_skipped_offsets(manifest: Manifest) -> int:
    """Count the input offsets occupied by transaction markers and aborted records."""
    return sum(file.next_offset - file.first_offset - file.records for file in _get_input_files(manifest))


def iter_import_warnings(directory: Path, manifest: Manifest, unknown_schemas: Collection[str]) -> Iterator[str]:
    """Yield a line for each limitation. `unknown_schemas` are the writer schemas that the export could not resolve."""
    export = ExportSource(directory)
    missing = describe_missing_data(export, export.partitions) or list(_describe_missing_records(manifest))
    if missing:
        yield f"This export is not a backup and cannot be imported: {'; '.join(missing)}."
        return
    if unknown_schemas:
        examples = ", ".join(sorted(unknown_schemas)[:_MAX_EXAMPLES])
        yield (
            f"The schemas of some events were not found ({examples}). Unless the processor has rejected these events, "
            "this export cannot be imported: set schema_registry_url as for the processor, and export again."
        )
        return
    if gaps := count_skipped_offsets(manifest):
        offsets = pluralize(gaps, "offset")
        yield f"An import into Kafka is slower, because it must reproduce {offsets} of senders' transactions."
    if manifest.registry_schemas:
        yield "On Kafka, the schema registry must have the same ids. manifest.json lists them with their schemas."


def _describe_missing_records(manifest: Manifest) -> Iterator[str]:
    truncated = [_format_topic_partition(file) for file in _get_input_files(manifest) if file.first_offset > 0]
    if examples := ", ".join(truncated[:_MAX_EXAMPLES]):
        yield f"the oldest events are deleted, as in {examples}. Check the retention settings of the topics"
    # A partition has decisions (`ends_at`), but its table has no checkpoint.
    if any(partition.ends_at is not None and partition.table_seq is None for partition in manifest.partitions):
        yield "epoch-table has no checkpoint yet. Export again when the processor has written it"


def _get_input_files(manifest: Manifest) -> list[ExportedFile]:
    return [file for file in manifest.files if file.topic in INPUT_TOPICS]


def _format_topic_partition(file: ExportedFile) -> str:
    return f"{file.topic}[{file.partition}]"
