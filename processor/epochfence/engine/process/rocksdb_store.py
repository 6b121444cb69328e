"""The RocksDB backend for closed_calls_on_disk.py, used when `store_directory` is set. Needs `epochfence[store]`."""

import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

from epochfence.engine.table_writing import Change
from epochfence.errors import FencedError, StoreError, UsageError, extra
from epochfence.logger import Log
from epochfence.system.files import replace_file

with extra("store"):
    from rocksdict import BlockBasedOptions, Cache, Options, Rdict, ReadOptions, WriteBatch

log = Log()

_CACHE_BYTES = 64 << 20
_WRITE_BUFFER_BYTES = 32 << 20
_BLOOM_BITS = 10
"""Gives about 1% false positives, each a needless disk read for a new call."""
_LOCKED = "While lock file:"
"""Marks RocksDB's error for a store in use. Matching just "lock" would also match "block" in corruption errors."""
_LOCK_PATIENCE_S = 20.0
"""A killed process releases the lock immediately. A replaced one exits within its session timeout."""
_ASK_AGAIN_S = 0.1
_OPEN_SINCE = "open-since-boot"
"""Holds the machine's boot id while the store is open, and is deleted on a clean close."""

Returned = TypeVar("Returned")


class DiskStore:
    """A KeyValueStore in a directory, for one process at a time.

    The data survives a process crash but not a power failure, where unsynced writes can leave an undetectable gap. So
    after a machine crash or a store error, the store is recreated and recovery refills it from `epoch-table`.

    Raises FencedError if another process has it open, and StoreError if RocksDB fails.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._has_failed = False
        blocks = BlockBasedOptions()
        blocks.set_bloom_filter(_BLOOM_BITS, False)
        blocks.set_block_cache(Cache(_CACHE_BYTES))
        options = Options(raw_mode=True)
        options.create_if_missing(True)
        options.set_block_based_table_factory(blocks)
        options.set_write_buffer_size(_WRITE_BUFFER_BYTES)
        options.set_keep_log_file_num(2)
        self._options = options
        try:
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._database = self._open()
            if self._is_of_another_boot():
                self._database.close()
                self._database = self._begin_empty("the machine has stopped while it was open")
            self._write_boot_id()
        except OSError as error:
            raise UsageError(f"store_directory: {error.strerror}: {directory}") from None

    def _open(self) -> Rdict:
        deadline = time.monotonic() + _LOCK_PATIENCE_S
        while True:
            try:
                return Rdict(str(self._directory), self._options)
            except Exception as error:  # noqa: BLE001 - rocksdict has no exception type for RocksDB's errors
                if _LOCKED not in str(error):
                    return self._begin_empty(str(error))
                if time.monotonic() > deadline:
                    raise FencedError(
                        f"store_directory: another process has {self._directory}. One slot is for one process"
                    ) from None
            time.sleep(_ASK_AGAIN_S)

    def _begin_empty(self, why: str) -> Rdict:
        log.warning("the store may be damaged and begins empty", directory=str(self._directory), why=why)
        try:
            Rdict.destroy(str(self._directory))
            return Rdict(str(self._directory), self._options)
        except Exception as error:  # noqa: BLE001 - as above
            raise StoreError(f"the store in {self._directory} cannot be opened: {error}") from None

    def _is_of_another_boot(self) -> bool:
        try:
            return (self._directory / _OPEN_SINCE).read_text("utf-8") != _this_boot()
        except FileNotFoundError:
            return False  # the store was closed

    def _write_boot_id(self) -> None:
        """Sync the boot id to disk. This must precede any data write."""
        replace_file(self._directory / _OPEN_SINCE, _this_boot(), durable=True)

    def get(self, key: bytes) -> bytes | None:
        found: bytes | None = self._guarded(lambda: self._database.get(key))
        return found

    def write(self, changes: list[Change]) -> None:
        """Write all changes in one atomic batch. A value of None deletes its key."""
        batch = WriteBatch(raw_mode=True)
        for key, value in changes:
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        self._guarded(lambda: self._database.write(batch))

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs in [start, end) in key order. Raises StoreError on corruption."""
        last = start
        items: Iterator[Any] = self._guarded(lambda: self._database.items(from_key=start, read_opt=_up_to(end)))
        for key, value in items:
            yield key, value
            last = key
        self._guarded(lambda: self._raise_if_cut_short(last, end))

    def _raise_if_cut_short(self, last: bytes, end: bytes) -> None:
        """Detect a scan that ended on corruption. `items()` stops silently, but a raw iterator reports the error."""
        rest = self._database.iter(_up_to(end))
        rest.seek(last + b"\0")
        rest.status()

    def remove(self, start: bytes, end: bytes) -> None:
        self._guarded(lambda: self._database.delete_range(start, end))

    def close(self) -> None:
        """Close the store, and delete it if any operation has failed."""
        for end in (self._database.flush, self._database.close):
            try:
                end()
            except Exception as error:  # noqa: BLE001 - as above; an earlier failure matters more
                log.warning("the store could not be closed", directory=str(self._directory), why=str(error))
                self._has_failed = True
        if self._has_failed:
            shutil.rmtree(self._directory, ignore_errors=True)
        else:
            (self._directory / _OPEN_SINCE).unlink(missing_ok=True)

    def _guarded(self, call: Callable[[], Returned]) -> Returned:
        try:
            return call()
        except Exception as error:  # noqa: BLE001 - as above
            self._has_failed = True
            raise StoreError(f"the store in {self._directory} failed: {error}. The next start fills it") from None


def _up_to(end: bytes) -> ReadOptions:
    bounds = ReadOptions()
    bounds.set_iterate_upper_bound(end)
    return bounds


def _this_boot() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text("ascii")
    except OSError:
        return ""
