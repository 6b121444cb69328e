"""Reads an export of a log: a directory with a manifest and one Avro file per topic-partition."""

from collections.abc import Mapping
from pathlib import Path

from epochfence.audit.archive import Extent
from epochfence.audit.export_manifest import read_manifest
from epochfence.audit.export_records import ExportedSchemas, ExportFileReader, ExportHistory
from epochfence.errors import UsageError
from epochfence.log.interface import PartitionHistory
from epochfence.log.topics import SCHEMAS
from epochfence.wire.codec import SchemaLookup


class ExportSource:
    def __init__(self, directory: Path) -> None:
        """Raises UsageError if this version cannot read the export, LogError if a file is incomplete."""
        manifest = read_manifest(directory)
        self.prefix = manifest.prefix
        self.facts = manifest.facts()
        self.partitions: Mapping[int, Extent] = {
            partition.number: manifest.extent(partition)
            for partition in sorted(manifest.partitions, key=lambda partition: partition.number)
        }
        self._files = {(file.topic, file.partition): ExportFileReader(directory, file) for file in manifest.files}
        registry_schemas = {int(schema_id): text for schema_id, text in manifest.registry_schemas.items()}
        self.lookup: SchemaLookup = ExportedSchemas(self._files[SCHEMAS, 0], registry_schemas)

    def check_files(self) -> None:
        """Raises LogError if any file differs from the manifest."""
        for file in self._files.values():
            file.open_verified()

    def schemas_history(self) -> PartitionHistory:
        """Return a reader for `schemas`, which even an export without partition 0 has."""
        return ExportHistory(self.prefix, 0, self._files)

    def partition(self, number: int) -> PartitionHistory:
        if number not in self.partitions:
            available = ", ".join(map(str, self.partitions))
            raise UsageError(f"partition {number} is not in the export, which has {available or 'none'}")
        return ExportHistory(self.prefix, number, self._files)
