"""The requests that a backup makes of its location, which is a folder or a bucket (buckets.py).

A listing that fails raises an error, so a location is empty only if its store says so.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from epochfence.audit.backups.buckets import MAX_OBJECT_BYTES, BucketStore
from epochfence.errors import ClusterError, UsageError
from epochfence.system.files import sync_to_disk, write_private
from epochfence.text.input import expand_home
from epochfence.text.local_paths import is_url


class Store(Protocol):
    """Names are relative to the location. Methods raise UsageError, AccessError or ClusterError."""

    @property
    def location(self) -> str: ...

    def list_names(self, directory: str) -> list[str]:
        """Return the last parts of the names of the objects and directories in `directory`, in any order."""

    def read(self, name: str) -> bytes | None:
        """Return None if the object is missing. One above MAX_OBJECT_BYTES is damaged, and reads as empty."""

    def fetch_size(self, name: str) -> int | None:
        """Return None if the object is missing."""

    def create(self, name: str, data: bytes) -> bool:
        """Write a whole object durably. Return False, and change nothing, if the name is taken."""

    def delete(self, names: Sequence[str]) -> None:
        """Missing objects are ignored."""


def create_once(store: Store, name: str, data: bytes) -> bool:
    """Return whether the object now has this content, and False if it has another. Raises ClusterError if it is absent.

    A refusal alone does not tell. It also answers the retry of a write that has landed, and obstore reports S3's
    conflict between two requests as a refusal, although neither may land (apache/arrow-rs-object-store#852).
    """
    if store.create(name, data):
        return True
    stored = store.read(name)
    if stored is None:
        raise ClusterError(f"{store.location} has refused to create {name}, but does not have it: run the backup again")
    return stored == data


def open_store(location: str | Path) -> Store:
    if not str(location).strip():
        raise UsageError("the location is empty: specify a folder, or an s3://, gs:// or az:// URL")
    return BucketStore(str(location)) if is_url(location) else FolderStore(expand_home(Path(location)))


class FolderStore:
    """Not obstore's local store, because a folder needs no extra, and its files must be synced."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.location = str(path)

    @contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise UsageError(f"cannot {action} {error.filename or self._path}: {error.strerror}") from None

    def list_names(self, directory: str) -> list[str]:
        with self._translate_errors("read"), suppress(FileNotFoundError):
            return [path.name for path in (self._path / directory).iterdir()]
        return []

    def read(self, name: str) -> bytes | None:
        path = self._path / name
        with self._translate_errors("read"), suppress(FileNotFoundError):
            return path.read_bytes() if path.stat().st_size <= MAX_OBJECT_BYTES else b""
        return None

    def fetch_size(self, name: str) -> int | None:
        with self._translate_errors("read"), suppress(FileNotFoundError):
            return (self._path / name).stat().st_size
        return None

    def create(self, name: str, data: bytes) -> bool:
        path = self._path / name
        temp_path = path.with_name(f"{path.name}.{os.urandom(4).hex()}.new")
        with self._translate_errors("write"):
            # Not the location's parents, which may be a volume that is not mounted.
            for directory in reversed(Path(name).parents):
                with suppress(FileExistsError):
                    (self._path / directory).mkdir(mode=0o700)
                    sync_to_disk((self._path / directory).parent)
            try:
                write_private(temp_path, data)
                sync_to_disk(temp_path)
                os.link(temp_path, path)  # unlike a rename, this fails if the name is taken
            except FileExistsError:
                return False
            finally:
                temp_path.unlink(missing_ok=True)
            sync_to_disk(path.parent)
        return True

    def delete(self, names: Sequence[str]) -> None:
        with self._translate_errors("delete"):
            for name in names:
                (self._path / name).unlink(missing_ok=True)
