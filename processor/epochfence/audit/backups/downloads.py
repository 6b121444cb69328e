"""Fetches a backup's objects to the local disk, and joins their pieces into the files of an export.

Every object is an Avro container with one schema and one sync marker, so pieces are joined without decoding them.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import NamedTuple, TypeVar

from epochfence.audit.backups.points import Piece, StoredObject
from epochfence.audit.backups.stores import Store
from epochfence.audit.export_files import ContainerWriter
from epochfence.audit.export_manifest import ExportedFile, get_file_path
from epochfence.log.interface import Bounds

RECORD_SCHEMA = {
    "type": "record",
    "name": "epochfence.backup.Record",
    "fields": [
        {"name": "offset", "type": "long"},
        {"name": "timestamp_ms", "type": "long"},
        {"name": "key", "type": ["null", "bytes"]},
        {"name": "raw", "type": ["null", "bytes"]},
        {"name": "value_bytes", "type": "long"},
        {"name": "value", "type": ["null"]},
    ],
}
"""An export's record with the value always in `raw`. It must never change, because the sync marker is its hash."""
_PARALLEL_REQUESTS = 16
_QUEUED_REQUESTS = 256

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


def map_in_parallel(request: Callable[[_Item], _Result], items: Iterable[_Item]) -> Iterator[_Result]:
    """Yield the results in order, reading only a little ahead in `items`. Raises the error of the first that fails."""
    remaining = iter(items)
    with ThreadPoolExecutor(_PARALLEL_REQUESTS) as pool:
        while batch := list(islice(remaining, _QUEUED_REQUESTS)):
            yield from pool.map(request, batch)


class LocalPiece(NamedTuple):
    piece: Piece
    position: int  # in the file of the download


class Download:
    """Verified copies of objects, in one file of `directory`. Raises DamagedObjectError, or OSError for that file."""

    def __init__(self, store: Store, objects: list[StoredObject], directory: Path) -> None:
        self._store, self._directory = store, directory
        self._path = directory / "download"
        self._path.write_bytes(b"")
        self._append_lock = threading.Lock()
        self.pieces: dict[tuple[str, int], list[LocalPiece]] = defaultdict(list)
        """By topic and partition, in the order of their offsets."""
        for stored, position in zip(objects, map_in_parallel(self._fetch, objects), strict=True):
            for piece in stored.pieces:
                self.pieces[piece.topic, piece.partition].append(LocalPiece(piece, position + piece.position))
        for pieces in self.pieces.values():
            pieces.sort(key=lambda local: local.piece.first_offset)

    def _fetch(self, stored: StoredObject) -> int:
        """Append the object to the file, and return its position."""
        data = self._store.read(stored.name)
        if data is None or not stored.matches(data):
            raise stored.build_error(self._store, is_missing=data is None)
        with self._append_lock, self._path.open("ab") as file:
            position = file.tell()
            file.write(data)
        return position

    def join(self, topic: str, partition: int, bounds: Bounds, pieces: Iterable[LocalPiece]) -> ExportedFile:
        """Write an export's file. The pieces must cover exactly `bounds`."""
        path = self._directory / get_file_path(topic, partition)
        path.parent.mkdir(exist_ok=True)
        with self._path.open("rb") as source, path.open("wb") as file:
            container = ContainerWriter(file, RECORD_SCHEMA)
            for piece, position in pieces:
                source.seek(position)
                container.append_blocks(source.read(piece.size_bytes), piece.records)
            stats = container.finish()
        first_offset, next_offset = bounds
        return ExportedFile(
            topic=topic, partition=partition, first_offset=first_offset, next_offset=next_offset, **stats._asdict()
        )

    def discard(self) -> None:
        self._path.unlink()
