"""Opens the optional disk store for the closed calls of a slot (a worker's fixed name in the consumer group)."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from epochfence.engine.closed_calls_on_disk import StoredTable
from epochfence.errors import FencedError, StoreError, UsageError
from epochfence.settings import Settings
from epochfence.wire.codec import OutputDecoder

if TYPE_CHECKING:  # needs an extra that most users do not install
    from epochfence.engine.process.rocksdb_store import DiskStore


class SlotStore:
    """Does nothing unless `store_directory` is set. Raises UsageError if it is, and `epochfence[store]` is missing."""

    def __init__(self, settings: Settings, slot: str, make_decoder: Callable[[], OutputDecoder]) -> None:
        self._make_decoder = make_decoder  # one for each table, because a standby's are used in another thread
        self._lock = threading.Lock()
        self._store: DiskStore | None = None
        self._directory: Path | None = None
        if settings.store_directory is not None:
            self._directory = settings.store_directory / f"{settings.topic_prefix}@{slot}"  # "@" is in no slot name
            _import_disk_store()  # to fail at startup if the extra is missing

    def open_table(self, partition: int) -> StoredTable | None:
        """Return a partition's table. A store that was locked opens only now, after its process is fenced."""
        if self._directory is None:
            return None
        with self._lock:
            if self._store is None:
                self._store = _import_disk_store()(self._directory)
        return StoredTable(partition, self._store, self._make_decoder())

    def try_open(self) -> bool:
        """Open the store before joining the group. Return False if another process has it open."""
        if self._directory is not None and self._store is None:
            try:
                self._store = _import_disk_store()(self._directory, wait_for_lock=False)
            except FencedError:
                return False
        return True

    def is_open_and_empty(self) -> bool:
        return self._store is not None and self._store.is_empty()

    def require_room(self) -> None:
        if self._store is not None:
            self._store.require_room()

    @property
    def has_failed(self) -> bool:
        return self._store is not None and self._store.failure is not None

    def raise_if_failed(self) -> None:
        """Raise StoreError if an operation has failed, also one of a standby's thread."""
        if self._store is not None and self._store.failure is not None:
            raise StoreError(self._store.failure)

    def close(self) -> None:
        if self._store is not None:
            self._store.close()


def _import_disk_store() -> "type[DiskStore]":
    try:
        from epochfence.engine.process.rocksdb_store import DiskStore
    except ModuleNotFoundError as error:
        raise UsageError(f"store_directory: {error.msg}") from None
    return DiskStore
