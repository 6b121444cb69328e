"""The RocksDB backend for closed_calls_on_disk.py, used when `store_directory` is set. Needs `epochfence[store]`."""

import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

from epochfence.engine.table_writing import KeyValueRow
from epochfence.errors import FencedError, StoreError, UsageError, extra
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

_T = TypeVar("_T")


class DiskStore:
    """A KeyValueStore in a directory, for one process at a time.

    The data survives a process crash but not a power failure, where unsynced writes can leave an undetectable gap. So
    after a machine crash or a store error, the store is recreated and recovery refills it from `epoch-table`.

    Raises FencedError if another process has it open, and StoreError if RocksDB fails.
    """

    def __init__(self, directory: Path, *, wait_for_lock: bool = True) -> None:
        self._directory = directory
        self._has_failed = False
        table_options = BlockBasedOptions()
        table_options.set_bloom_filter(_BLOOM_BITS_PER_KEY, False)  # not block-based
        table_options.set_block_cache(Cache(_BLOCK_CACHE_BYTES))
        options = Options(raw_mode=True)
        options.create_if_missing(True)
        options.set_block_based_table_factory(table_options)
        options.set_write_buffer_size(_WRITE_BUFFER_BYTES)
        options.set_keep_log_file_num(2)
        self._options = options
        try:
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._database = self._open(_LOCK_TIMEOUT_S if wait_for_lock else 0.0)
            if self._was_open_during_reboot():
                self._database.close()
                self._database = self._recreate("the machine rebooted while it was open")
            self._write_boot_id()
        except OSError as error:
            raise UsageError(f"store_directory: {error.strerror}: {directory}") from None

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
        log.warning("the store may be damaged and begins empty", directory=str(self._directory), why=reason)
        try:
            Rdict.destroy(str(self._directory))
            return Rdict(str(self._directory), self._options)
        except Exception as error:  # noqa: BLE001 - as above
            raise StoreError(f"the store in {self._directory} cannot be opened: {error}") from None

    def _was_open_during_reboot(self) -> bool:
        try:
            return (self._directory / _BOOT_ID_FILE).read_text("utf-8") != read_boot_id()
        except FileNotFoundError:
            return False  # the store was closed

    def _write_boot_id(self) -> None:
        """Sync the boot id to disk. This must precede any data write."""
        replace_file(self._directory / _BOOT_ID_FILE, read_boot_id(), durable=True)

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
                self._has_failed = True
        if self._has_failed:
            shutil.rmtree(self._directory, ignore_errors=True)
        else:
            (self._directory / _BOOT_ID_FILE).unlink(missing_ok=True)

    def _call_rocksdb(self, operation: Callable[[], _T]) -> _T:
        try:
            return operation()
        except Exception as error:  # noqa: BLE001 - as above
            self._has_failed = True
            raise StoreError(
                f"the store in {self._directory} failed: {error}. Restart the processor to rebuild the store"
            ) from None


def _with_upper_bound(end: bytes) -> ReadOptions:
    options = ReadOptions()
    options.set_iterate_upper_bound(end)
    return options
