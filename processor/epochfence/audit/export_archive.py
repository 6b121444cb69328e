"""Reads an export like the topics of a cluster, without a cluster.

Before the first record of a file, its SHA-256 is compared with the manifest. It holds a block in memory, and the
positions of the blocks that it has read, so that a later read can begin there.
"""

import hashlib
import sys
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from pathlib import Path
from stat import S_ISREG

from epochfence.audit.archive import Archive, Extent, archive_of
from epochfence.audit.export_files import ContainerReader, RecordDecoder
from epochfence.audit.export_manifest import ExportedFile, read_manifest
from epochfence.errors import LogError, UsageError
from epochfence.log.file.paths import address_of, default_path
from epochfence.log.interface import Bounds, History, LogRecord
from epochfence.log.topics import SCHEMAS
from epochfence.settings import Settings, load_settings
from epochfence.wire.codec import SchemaLookup
from epochfence.wire.errors import DecodeError
from epochfence.wire.fingerprint import fingerprint_key, is_under_its_key

_NOTHING = Bounds(0, 0)


class DirectoryArchive:
    """An export in a directory. See archive.Archive."""

    def __init__(self, directory: Path) -> None:
        """Raises UsageError if this version cannot read the export, LogError if a file is incomplete."""
        manifest = read_manifest(directory)
        self.prefix = manifest.prefix
        self.facts = manifest.facts()
        self.partitions: Mapping[int, Extent] = {
            partition.number: manifest.extent(partition)
            for partition in sorted(manifest.partitions, key=lambda one: one.number)
        }
        self._files = {(file.topic, file.partition): _File(directory, file) for file in manifest.files}
        registered = {int(number): text for number, text in manifest.registry_schemas.items()}
        self.lookup: SchemaLookup = _ExportedSchemas(self._files[SCHEMAS, 0], registered)

    def check_files(self) -> None:
        """Raises LogError if any file differs from the manifest."""
        for file in self._files.values():
            file.check()

    def partition(self, number: int) -> History:
        """See Archive. Raises UsageError for a partition that was not exported."""
        if number not in self.partitions:
            there = ", ".join(map(str, self.partitions))
            raise UsageError(f"partition {number} is not in the export, which has {there or 'none'}")
        return _PartitionFiles(self.prefix, number, self._files)


class _PartitionFiles:
    """The History of one partition."""

    def __init__(self, prefix: str, number: int, files: Mapping[tuple[str, int], "_File"]) -> None:
        self._prefix, self._number, self._files = prefix, number, files

    def _file(self, topic: str) -> "_File | None":
        return self._files.get((topic.removeprefix(self._prefix), self._number))

    def bounds(self, topic: str) -> Bounds:
        """See History. A topic that was not exported is empty."""
        file = self._file(topic)
        return _NOTHING if file is None else file.bounds

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """See History. Raises LogError if the file differs from the manifest."""
        file = self._file(topic)
        return iter(()) if file is None else file.read(start, end)


class _File:
    def __init__(self, directory: Path, manifest: ExportedFile) -> None:
        self._path = directory / manifest.path
        self._manifest = manifest
        self.bounds = Bounds(manifest.first_offset, manifest.next_offset)
        self._container: ContainerReader | None = None
        self._blocks: list[tuple[int, int]] = []
        """(first offset, position) of the known blocks, without a gap from the first one on."""
        try:
            there = self._path.stat()
        except OSError as error:
            raise LogError(f"{self._path}: a file of the export is missing ({error.strerror})") from None
        if not S_ISREG(there.st_mode):
            raise LogError(f"{self._path}: a file of the export is missing: a folder or a device has its name")
        size = there.st_size
        if size != manifest.size_bytes:
            raise LogError(f"{self._path} has {size} bytes, and the manifest says {manifest.size_bytes}")

    def read(self, start: int, end: int) -> Iterator[LogRecord]:
        """The records from offset `start` to before `end`."""
        container = self.check()
        try:
            decoder = RecordDecoder(container.schema)
        except ValueError as error:
            raise LogError(f"{self._path}: {error}") from None
        known = bisect_right(self._blocks, (start, sys.maxsize)) - 1
        offset, position = self._blocks[known] if known >= 0 else (-1, container.first_block)
        first_block, previous, count = known <= 0, offset - 1, 0
        try:
            for block in container.blocks(position):
                new = True
                for record in decoder.records(block):
                    if new:
                        self._met(record.offset, block.position)
                        new = False
                    if not max(previous + 1, self.bounds.earliest) <= record.offset < self.bounds.high_watermark:
                        raise LogError(
                            f"{self._path}: offset {record.offset} is out of order, or not in the range that the "
                            "manifest states"
                        )
                    previous = record.offset
                    if previous >= end:
                        return
                    count += 1
                    if previous >= start:
                        yield record
        except DecodeError as error:
            raise LogError(f"{self._path}: {error}") from None
        if first_block and count != self._manifest.records:
            raise LogError(f"{self._path} has {count} records, and the manifest says {self._manifest.records}")

    def _met(self, offset: int, position: int) -> None:
        if not self._blocks or position > self._blocks[-1][1]:
            self._blocks.append((offset, position))

    def check(self) -> ContainerReader:
        """The file, checked once. Raises LogError if its SHA-256 differs, or it is no Avro file."""
        if self._container is not None:
            return self._container
        try:
            with self._path.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
            if digest != self._manifest.sha256:
                raise LogError(
                    f"{self._path} was changed after it was exported: its SHA-256 is {digest}, and the manifest says "
                    f"{self._manifest.sha256}"
                )
            self._container = ContainerReader(self._path)
        except OSError as error:
            raise LogError(f"cannot read {self._path}: {error.strerror}") from None
        return self._container


class _ExportedSchemas:
    """Finds other writers' schemas in the files. See wire.codec.SchemaLookup."""

    def __init__(self, file: _File, registered: Mapping[int, str]) -> None:
        self._file, self._registered = file, registered
        self._known: dict[str, str] | None = None

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        """The JSON text of the schema, or None."""
        if self._known is None:
            self._known = {}
            for record in self._file.read(*self._file.bounds):
                key, text = ((data or b"").decode("utf-8", "replace") for data in (record.key, record.value))
                if is_under_its_key(key, text):
                    self._known[key] = text
        return self._known.get(fingerprint_key(fingerprint))

    def by_registry_id(self, schema_id: int) -> str | None:
        """The JSON text of the schema, or None."""
        return self._registered.get(schema_id)


# ---- opening ----------------------------------------------------------------------------------------------------


def open_cluster(settings: Settings | None = None) -> Archive:
    """The topics of a cluster, or of a log in a file. Without `settings` those in force apply.

    They come from epochfence.toml and the EPOCHFENCE_… variables. If they name no log, it is the file in the user's
    data folder, if there is one; a local broker must be named. Raises UsageError if there is none or a topic is
    missing, ClusterError if the cluster does not answer.
    """
    settings = load_settings() if settings is None else settings
    address = settings.log or settings.bootstrap_servers
    if address is None:
        path = default_path()
        if not path.exists():
            raise UsageError("no log is named: set bootstrap_servers or log, or their EPOCHFENCE_… variables")
        address = address_of(path)
    return archive_of(settings, address)


def open_export(directory: Path | str) -> Archive:
    """An export in a directory. It needs no cluster.

    Raises UsageError if this version cannot read the export, LogError if a file is incomplete.
    """
    return DirectoryArchive(Path(directory))
