"""The RocksDB backend for closed_calls_on_disk.py, used when `store_directory` is set. Needs `epochfence[store]`."""

import errno
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from epochfence.engine.table_writing import KeyValueRow
from epochfence.errors import FencedError, StoreDirectoryError, StoreError, extra
from epochfence.logger import Logger
from epochfence.system.boot_id import read_boot_id
from epochfence.system.files import replace_file

with extra("store"):
    from rocksdict import BlockBasedOptions, Cache, Options, Rdict, ReadOptions, WriteBatch

log = Logger()

_BLOCK_CACHE_BYTES = 64 << 20
_WRITE_BUFFER_BYTES = 32 << 20
_BLOOM_BITS_PER_KEY = 10
"""Gives about 1% false positives, each a needless disk read for a new call."""
_LOCK_ERROR_TEXT = "While lock file:"
"""Marks RocksDB's error for a store in use. Matching just "lock" would also match "block" in corruption errors."""
_LOCK_TIMEOUT_S = 20.0
"""A killed process releases the lock immediately. A replaced one exits within its session timeout."""
_LOCK_POLL_INTERVAL_S = 0.1
_BOOT_ID_FILE = "open-since-boot"
"""Holds the machine's boot id while the store is open, and is deleted on a clean close."""
_ROOM_FILE = "room-check"
_MIN_ROOM_BYTES = 256 << 10
_DISK_FAULTS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO})

_T = TypeVar("_T")


class DiskStore:
    """A KeyValueStore in a directory, for one process at a time.

    The data survives a process crash but not a power failure, where unsynced writes can leave an undetectable gap. So
    after a machine crash or a store error, the store is recreated and recovery refills it from `epoch-table`.

    Raises FencedError if another process has it open, StoreDirectoryError if the path is unusable, and StoreError if
    RocksDB or the disk fails.
    """

    def __init__(self, directory: Path, *, wait_for_lock: bool = True) -> None:
        self._directory = directory
        self.failure: str | None = None
        """The message of the first operation that failed, in any thread."""
        table_options = BlockBasedOptions()
        table_options.set_bloom_filter(_BLOOM_BITS_PER_KEY, False)  # not block-based
        table_options.set_block_cache(Cache(_BLOCK_CACHE_BYTES))
        options = Options(raw_mode=True)
        options.create_if_missing(True)
        options.set_block_based_table_factory(table_options)
        options.set_write_buffer_size(_WRITE_BUFFER_BYTES)
        options.set_keep_log_file_num(2)
        self._options = options
        _create_directory(directory)
        self._database = self._open(_LOCK_TIMEOUT_S if wait_for_lock else 0.0)
        try:
            if self._was_open_during_reboot():
                self._database.close()
                self._database = self._recreate("the machine rebooted while it was open")
            self._write_boot_id()
        except OSError as error:
            raise StoreError(f"the store in {directory} cannot be opened: {error.strerror}") from None

    def _open(self, lock_timeout_s: float) -> Rdict:
        deadline = time.monotonic() + lock_timeout_s
        while True:
            try:
                return Rdict(str(self._directory), self._options)
            except Exception as error:  # noqa: BLE001 - rocksdict has no exception type for RocksDB's errors
                if _LOCK_ERROR_TEXT not in str(error):
                    return self._recreate(str(error))
                if time.monotonic() > deadline:
                    raise FencedError(
                        f"store_directory: another process has locked {self._directory}. Give each processor its own "
                        "--slot"
                    ) from None
            time.sleep(_LOCK_POLL_INTERVAL_S)

    def _recreate(self, reason: str) -> Rdict:
        try:
            Rdict.destroy(str(self._directory))
            log.warning("the store may be damaged and begins empty", directory=str(self._directory), why=reason)
            return Rdict(str(self._directory), self._options)
        except Exception as error:  # noqa: BLE001 - as above
            raise StoreError(f"the store in {self._directory} cannot be opened: {error}") from None

    def _was_open_during_reboot(self) -> bool:
        try:
            return (self._directory / _BOOT_ID_FILE).read_text("utf-8", "replace") != read_boot_id()
        except FileNotFoundError:
            return False  # the store was closed

    def _write_boot_id(self) -> None:
        """Sync the boot id to disk. This must precede any data write."""
        replace_file(self._directory / _BOOT_ID_FILE, read_boot_id(), durable=True)

    def is_empty(self) -> bool:
        return self._call_rocksdb(lambda: next(iter(self._database.keys()), None) is None)

    def require_room(self) -> None:
        """Raise StoreError unless the disk has room for as much again as the store holds, up to one write buffer.

        RocksDB needs that to flush the buffer. Only a write tells, because free space shows no quota or size limit.
        """
        size = max(_MIN_ROOM_BYTES, min(self._measure_bytes(), _WRITE_BUFFER_BYTES))
        path = self._directory / _ROOM_FILE
        try:
            path.write_bytes(os.urandom(size))  # random, since a file system may compress
            path.unlink()
        except OSError as error:
            self.failure = f"the store in {self._directory} has no room to grow by {size:,} bytes: {error.strerror}"
            raise StoreError(self.failure) from None

    def _measure_bytes(self) -> int:
        total = 0
        for path in (*self._directory.glob("*.log"), *self._directory.glob("*.sst")):
            with suppress(OSError):  # a compaction has just deleted it
                total += path.stat().st_size
        return total

    def get(self, key: bytes) -> bytes | None:
        value: bytes | None = self._call_rocksdb(lambda: self._database.get(key))
        return value

    def write(self, changes: list[KeyValueRow]) -> None:
        batch = WriteBatch(raw_mode=True)
        for key, value in changes:
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        self._call_rocksdb(lambda: self._database.write(batch))

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        last_key = start
        items: Iterator[Any] = self._call_rocksdb(
            lambda: self._database.items(from_key=start, read_opt=_with_upper_bound(end))
        )
        for key, value in items:
            yield key, value
            last_key = key
        self._call_rocksdb(lambda: self._raise_if_truncated(last_key, end))

    def _raise_if_truncated(self, last_key: bytes, end: bytes) -> None:
        """Detect a scan that ended on corruption. `items()` stops silently, but a raw iterator reports the error."""
        iterator = self._database.iter(_with_upper_bound(end))
        iterator.seek(last_key + b"\0")
        iterator.status()

    def delete_range(self, start: bytes, end: bytes) -> None:
        self._call_rocksdb(lambda: self._database.delete_range(start, end))

    def close(self) -> None:
        """Close the store, and delete it if any operation has failed."""
        for operation in (self._database.flush, self._database.close):
            try:
                operation()
            except Exception as error:  # noqa: BLE001 - as above; an earlier failure matters more
                log.warning("the store could not be closed", directory=str(self._directory), why=str(error))
                self.failure = self.failure or str(error)
        if self.failure is not None:
            shutil.rmtree(self._directory, ignore_errors=True)
        else:
            with suppress(OSError):  # the file that remains only causes a rebuild after a reboot
                (self._directory / _BOOT_ID_FILE).unlink()

    def _call_rocksdb(self, operation: Callable[[], _T]) -> _T:
        try:
            return operation()
        except Exception as error:  # noqa: BLE001 - as above
            message = f"the store in {self._directory} failed: {error}. The next start rebuilds it"
            self.failure = self.failure or message
            raise StoreError(message) from None


def _create_directory(directory: Path) -> None:
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        if error.errno in _DISK_FAULTS:
            raise StoreError(f"the store in {directory} cannot be opened: {error.strerror}") from None
        raise StoreDirectoryError(f"store_directory: {error.strerror}: {directory}") from None


def _with_upper_bound(end: bytes) -> ReadOptions:
    options = ReadOptions()
    options.set_iterate_upper_bound(end)
    return options
