"""Read the records and schemas in an export's Avro files, for `ExportSource`.

An export has one file per topic-partition, and a manifest with each file's size, SHA-256, offsets and record count. A
file that contradicts the manifest raises LogError. Files are streamed one block at a time.
"""

import hashlib
import sys
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from pathlib import Path
from stat import S_ISREG
from typing import NamedTuple

from epochfence.audit.export_datums import RecordDecoder
from epochfence.audit.export_files import ContainerReader
from epochfence.audit.export_manifest import ExportedFile
from epochfence.errors import LogError
from epochfence.log.interface import Bounds, LogRecord
from epochfence.text.formatting import pluralize
from epochfence.wire.errors import DecodeError
from epochfence.wire.fingerprint import fingerprint_key, matches_schema_key


class ExportHistory:
    """One partition of an export. A topic that was not exported reads as empty."""

    def __init__(self, prefix: str, partition: int, files: Mapping[tuple[str, int], "ExportFileReader"]) -> None:
        self._prefix = prefix
        self._partition = partition
        self._files = files

    def _get_reader(self, topic: str) -> "ExportFileReader | None":
        return self._files.get((topic.removeprefix(self._prefix), self._partition))

    def bounds(self, topic: str) -> Bounds:
        file = self._get_reader(topic)
        return Bounds(0, 0) if file is None else file.bounds

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        file = self._get_reader(topic)
        return iter(()) if file is None else file.read(start, end)


class _BlockStart(NamedTuple):
    offset: int
    byte_position: int


class ExportFileReader:
    def __init__(self, directory: Path, manifest_entry: ExportedFile) -> None:
        self._path = directory / manifest_entry.path
        self._manifest_entry = manifest_entry
        self.bounds = Bounds(manifest_entry.first_offset, manifest_entry.next_offset)
        self.directory_owner: object = None  # keeps a temporary directory from being deleted
        self._container: ContainerReader | None = None
        self._block_index: list[_BlockStart] = []  # the blocks seen so far, so that later reads can seek
        try:
            file_stat = self._path.stat()
        except OSError as error:
            raise LogError(f"{self._path}: a file of the export is missing ({error.strerror})") from None
        if not S_ISREG(file_stat.st_mode):
            raise LogError(f"{self._path}: a file of the export is missing: this is not a regular file")
        size = file_stat.st_size
        if size != manifest_entry.size_bytes:
            raise LogError(
                f"{self._path} has {pluralize(size, 'byte')}, but the manifest says {manifest_entry.size_bytes}"
            )

    def __getstate__(self) -> dict[str, object]:
        """A copy in a worker process does not own the directory."""
        return vars(self) | {"directory_owner": None}

    def read(self, start: int, end: int) -> Iterator[LogRecord]:
        """Yield the records with offsets in [start, end). Raises LogError if the file contradicts the manifest."""
        container = self.open_verified()
        try:
            decoder = RecordDecoder(container.schema)
        except ValueError as error:
            raise LogError(f"{self._path}: {error}") from None
        # Seek to the last indexed block that starts at or before `start`.
        block_number = bisect_right(self._block_index, (start, sys.maxsize)) - 1
        seek_to = _BlockStart(offset=-1, byte_position=container.first_block_position)
        if block_number >= 0:
            seek_to = self._block_index[block_number]
        is_from_start = block_number <= 0
        previous_offset = seek_to.offset - 1
        count = 0
        try:
            for block in container.read_blocks(seek_to.byte_position):
                for index, record in enumerate(decoder.decode_block(block)):
                    if index == 0:
                        self._index_block(record.offset, block.position)
                    self._validate_offset(record.offset, previous_offset)
                    previous_offset = record.offset
                    if record.offset >= end:
                        return
                    count += 1
                    if record.offset >= start:
                        yield record
        except DecodeError as error:
            raise LogError(f"{self._path}: {error}") from None
        if is_from_start and count != self._manifest_entry.records:
            raise LogError(
                f"{self._path} has {pluralize(count, 'record')}, but the manifest says {self._manifest_entry.records}"
            )

    def _validate_offset(self, offset: int, previous_offset: int) -> None:
        if offset <= previous_offset or not self.bounds.earliest <= offset < self.bounds.high_watermark:
            raise LogError(
                f"{self._path}: offset {offset} is out of order, or not in the range that the manifest states"
            )

    def _index_block(self, offset: int, position: int) -> None:
        if not self._block_index or position > self._block_index[-1].byte_position:
            self._block_index.append(_BlockStart(offset, position))

    def open_verified(self) -> ContainerReader:
        """Return the container, verifying its SHA-256 on first use. Raises LogError if the file is corrupt."""
        if self._container is not None:
            return self._container
        try:
            with self._path.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
            if digest != self._manifest_entry.sha256:
                raise LogError(
                    f"{self._path} was changed after it was exported: its SHA-256 is {digest}, but the manifest says "
                    f"{self._manifest_entry.sha256}"
                )
            self._container = ContainerReader(self._path)
        except OSError as error:
            raise LogError(f"cannot read {self._path}: {error.strerror}") from None
        return self._container


class ExportedSchemas:
    def __init__(self, file: ExportFileReader, registry_schemas: Mapping[int, str]) -> None:
        self._file = file
        self._registry_schemas = registry_schemas
        self._schemas_by_fingerprint: dict[str, str] | None = None

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        if self._schemas_by_fingerprint is None:
            self._schemas_by_fingerprint = {}
            for record in self._file.read(*self._file.bounds):
                key, text = ((data or b"").decode("utf-8", "replace") for data in (record.key, record.value))
                if matches_schema_key(key, text):
                    self._schemas_by_fingerprint[key] = text
        return self._schemas_by_fingerprint.get(fingerprint_key(fingerprint))

    def by_registry_id(self, schema_id: int) -> str | None:
        return self._registry_schemas.get(schema_id)
