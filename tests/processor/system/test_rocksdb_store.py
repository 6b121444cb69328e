"""The store on a disk that fails: whatever is lost or damaged, it says so or begins anew, and never gives less."""

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from epochfence.engine.process import rocksdb_store
from epochfence.engine.process.rocksdb_store import DiskStore
from epochfence.errors import FencedError, StoreError

FIRST, AFTER = b"k", b"l"
KEYS = [b"k%05d" % number for number in range(3_000)]


def filled(directory: Path) -> DiskStore:
    store = DiskStore(directory)
    store.write([(key, os.urandom(100)) for key in KEYS])
    return store


def damage(directory: Path, at: Callable[[int], int]) -> None:
    """Overwrite a few bytes of the largest file, at a place that is given its size."""
    file = max(directory.glob("*.sst"), key=lambda path: path.stat().st_size)
    with file.open("r+b") as content:
        content.seek(at(file.stat().st_size))
        content.write(b"\xff" * 16)


def count(store: DiskStore) -> int:
    return sum(1 for _ in store.scan(FIRST, AFTER))


def test_written_values_are_there_after_a_clean_end(tmp_path: Path) -> None:
    filled(tmp_path).close()
    store = DiskStore(tmp_path)
    assert count(store) == len(KEYS)
    assert [key for key, _ in store.scan(KEYS[7], KEYS[9])] == KEYS[7:9]
    assert list(store.scan(b"x", b"y")) == []
    store.close()


def test_a_walk_over_damaged_records_does_not_end_as_if_there_were_no_more(tmp_path: Path) -> None:
    filled(tmp_path).close()
    damage(tmp_path, lambda size: size // 2)
    store = DiskStore(tmp_path)
    with pytest.raises(StoreError, match="The next start rebuilds it"):
        count(store)
    store.close()
    begun_anew = DiskStore(tmp_path)
    assert count(begun_anew) == 0
    begun_anew.close()


def test_a_damaged_record_ends_the_process_once(tmp_path: Path) -> None:
    filled(tmp_path).close()
    damage(tmp_path, lambda size: size // 2)
    store = DiskStore(tmp_path)
    with pytest.raises(StoreError):
        list(map(store.get, KEYS))
    store.close()
    begun_anew = DiskStore(tmp_path)
    assert [begun_anew.get(key) for key in KEYS] == [None] * len(KEYS)
    begun_anew.close()


@pytest.mark.parametrize("from_the_end", [10, 53, 100, 400, 700, 1_000, 1_500, 2_000])
def test_damage_is_not_taken_for_another_process(tmp_path: Path, from_the_end: int) -> None:
    """RocksDB speaks of blocks then, and of a lock file where there is one."""
    directory = tmp_path / "lock file"
    filled(directory).close()
    damage(directory, lambda size: size - from_the_end)
    store = DiskStore(directory)
    with suppress(StoreError):
        assert count(store) in (0, len(KEYS))
    store.close()


def test_a_store_that_another_process_has_is_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rocksdb_store, "_LOCK_TIMEOUT_S", 0.2)
    script = (
        "import sys; from pathlib import Path; from epochfence.engine.process.rocksdb_store import DiskStore;"
        "store = DiskStore(Path(sys.argv[1])); print(flush=True); sys.stdin.read()"
    )
    command = [sys.executable, "-c", script, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        other.stdout.readline()
        with pytest.raises(FencedError, match="another process has"):
            DiskStore(tmp_path)
        other.kill()
    DiskStore(tmp_path).close()


def test_a_store_left_by_a_power_cut_is_not_believed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of two write-ahead logs it may have kept the newer, and nobody would notice the hole."""
    filled(tmp_path).close()
    monkeypatch.setattr(rocksdb_store, "read_boot_id", lambda: "the next")
    after_a_clean_end = DiskStore(tmp_path)
    assert count(after_a_clean_end) == len(KEYS)
    after_a_clean_end._database.close()  # as the end of the process leaves it

    after_a_kill = DiskStore(tmp_path)
    assert count(after_a_kill) == len(KEYS)
    after_a_kill._database.close()

    monkeypatch.setattr(rocksdb_store, "read_boot_id", lambda: "the one after")
    after_a_power_cut = DiskStore(tmp_path)
    assert count(after_a_power_cut) == 0
    after_a_power_cut.close()


def test_a_full_disk_ends_the_process_once(tmp_path: Path) -> None:
    """In a process of its own, which may write no large file: to RocksDB that is the same."""
    script = """
import os, resource, sys
from pathlib import Path
from epochfence.engine.process.rocksdb_store import DiskStore
from epochfence.errors import StoreError
store = DiskStore(Path(sys.argv[1]))
soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, hard))
try:
    for number in range(3_000):
        store.write([(b"k%05d" % number, os.urandom(1_000))])
except StoreError:
    store.close()
    resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    begun_anew = DiskStore(Path(sys.argv[1]))
    print(sum(1 for _ in begun_anew.scan(b"k", b"l")))
"""
    done = subprocess.run([sys.executable, "-c", script, str(tmp_path)], stdout=subprocess.PIPE, check=True)
    assert done.stdout.split()[-1:] == [b"0"]


def test_a_store_that_cannot_be_made_is_a_sentence(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / "CURRENT").mkdir()
    with pytest.raises(StoreError, match="cannot be opened"):
        DiskStore(tmp_path / "store")
