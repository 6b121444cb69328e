"""The journal in a file: the contract, and what a process that dies, another one, or a bad file does to it."""

import os
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from epochfence.clients.journal.file import FileJournal, JournalError, MemoryJournal
from epochfence.clients.journal.interfaces import Done, Entry
from epochfence.errors import UsageError
from tests.support.contract import journal as contract
from tests.support.contract.journal import TOPIC, Scenario, answer, start

every_scenario = pytest.mark.parametrize("scenario", contract.SCENARIOS, ids=lambda scenario: scenario.__name__)


def asked(journal: FileJournal, statement: str) -> Sequence[Any]:
    return journal.run(lambda execute: execute(statement, {}).fetchall())


@every_scenario
def test_contract_in_a_file(scenario: Scenario, tmp_path: Path) -> None:
    with FileJournal(tmp_path / "journal") as journal:
        scenario(journal)


@every_scenario
def test_contract_in_memory(scenario: Scenario) -> None:
    with MemoryJournal() as journal:
        scenario(journal)


def test_records_are_there_after_a_restart(tmp_path: Path) -> None:
    with FileJournal(tmp_path / "journal") as journal:
        one = journal.starts(TOPIC, "gateway", "one")
        one.begin([start(), start("other")])
        one.answer([(start(), answer())])
        one.move({3: 17})
        journal.done_keys(TOPIC, "c").finish([Done("k", "x", b"gone")], 1)
    with FileJournal(tmp_path / "journal") as journal:
        one = journal.starts(TOPIC, "gateway", "one")
        assert one.unsettled() == [Entry(start(), "one", answer()), Entry(start("other"), "one", None)]
        assert one.positions() == {3: 17}
        assert journal.done_keys(TOPIC, "c").done(["k"]) == [Done("k", "x", b"gone")]


KILLED = """
import os, signal, sys
from epochfence.clients.journal.file import FileJournal
from tests.support.contract.journal import TOPIC, answer, start

one = FileJournal(sys.argv[1]).starts(TOPIC, "gateway", "one")
one.begin([start()])
if sys.argv[2] == "between":
    os.kill(os.getpid(), signal.SIGKILL)
one.answer([(start(), answer())])
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.parametrize(("where", "stands"), [("between", None), ("after", answer())])
def test_a_process_that_is_killed_leaves_what_it_had_recorded(where: str, stands: object, tmp_path: Path) -> None:
    root = Path(__file__).parents[3]
    killed = subprocess.run(
        [sys.executable, "-c", KILLED, str(tmp_path / "journal"), where],
        env={**os.environ, "PYTHONPATH": str(root)},
        check=False,
    )
    assert killed.returncode == -9
    with FileJournal(tmp_path / "journal") as journal:
        one = journal.starts(TOPIC, "gateway", "one")
        assert one.unsettled() == [Entry(start(), "one", stands)]  # type: ignore[arg-type]
        assert one.begin([start(execution_id="x2")]) == [Entry(start(), "one", stands)]  # type: ignore[arg-type]


BEGINS = """
import sys
from epochfence.clients.journal.file import FileJournal
from tests.support.contract.journal import TOPIC, start

own = FileJournal(sys.argv[1]).starts(TOPIC, "gateway", sys.argv[2])
sys.stdin.readline()
for call in range(100):
    if own.begin([start(f"call-{call}", execution_id=sys.argv[2])]) == [None]:
        print(call)
"""


def test_of_several_processes_one_starts_each_token(tmp_path: Path) -> None:
    def process(owner: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-c", BEGINS, str(tmp_path / "journal"), owner],
            env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    processes = [process(owner) for owner in ("one", "two", "three")]
    started = [int(line) for each in processes for line in each.communicate("go\n", timeout=60)[0].split()]
    assert [each.returncode for each in processes] == [0, 0, 0]
    assert sorted(started) == list(range(100))


def test_many_that_come_at_once_make_the_file_once(tmp_path: Path) -> None:
    for number in range(12):
        path, together = tmp_path / f"journal-{number}", threading.Barrier(4)

        def come(_number: int, path: Path = path, together: threading.Barrier = together) -> None:
            together.wait()
            with FileJournal(path) as journal:
                assert asked(journal, "SELECT version FROM epochfence_journal_format") == [(1,)]

        with ThreadPoolExecutor(4) as threads:
            list(threads.map(come, range(4)))


def test_each_commit_waits_for_the_disk(tmp_path: Path) -> None:
    """Power cannot be cut here; that SQLite is told to wait can be seen."""
    with FileJournal(tmp_path / "journal") as journal:
        assert asked(journal, "PRAGMA synchronous") == [(2,)]
        assert asked(journal, "PRAGMA journal_mode") == [("wal",)]


def no_database(path: Path) -> None:
    path.write_bytes(b"something else" * 100)


def another_database(path: Path) -> None:
    with sqlite3.connect(path) as connection:
        connection.execute("CREATE TABLE seats (number INTEGER)")


def of_the_future(path: Path) -> None:
    with FileJournal(path) as journal:
        asked(journal, "UPDATE epochfence_journal_format SET version = 2")


@pytest.mark.parametrize("spoil", [no_database, another_database, of_the_future], ids=lambda spoil: spoil.__name__)
def test_a_file_that_is_no_journal_is_refused_by_its_name(spoil: Callable[[Path], None], tmp_path: Path) -> None:
    path = tmp_path / "journal"
    spoil(path)
    before = path.read_bytes()
    with pytest.raises(UsageError, match=str(path)):
        FileJournal(path)
    assert path.read_bytes() == before
    assert list(tmp_path.iterdir()) == [path]


def test_a_folder_that_is_not_there_is_named(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="nowhere"):
        FileJournal(tmp_path / "nowhere" / "journal")


def test_a_failed_write_is_reported(tmp_path: Path) -> None:
    with FileJournal(tmp_path / "journal") as journal:
        one = journal.starts(TOPIC, "gateway", "one")
        ((pages,),) = asked(journal, "PRAGMA page_count")
        asked(journal, f"PRAGMA max_page_count = {pages}")  # the disk is full
        with pytest.raises(JournalError, match="full"):
            one.begin([start(f"call-{number}" * 20) for number in range(1_000)])
        assert one.unsettled() == []


def test_on_a_networks_file_system_it_needs_no_shared_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    folder, mounts = tmp_path / "our files", tmp_path / "mountinfo"
    folder.mkdir()
    with FileJournal(folder / "journal") as journal:  # as an older release has made it
        journal.starts(TOPIC, "gateway", "one").begin([start()])
    escaped = str(folder).replace(" ", "\\040")
    mounts.write_text(f"21 1 8:1 / / rw - ext4 /dev/sda1 rw\n36 21 0:50 / {escaped} rw shared:1 - nfs4 server:/x rw\n")
    monkeypatch.setattr("epochfence.clients.journal.file._MOUNTS", mounts)
    with FileJournal(folder / "journal") as journal:
        assert asked(journal, "PRAGMA journal_mode") == [("delete",)]
        assert asked(journal, "PRAGMA synchronous") == [(3,)]  # the folder too
        assert journal.starts(TOPIC, "gateway", "one").unsettled() == [Entry(start(), "one", None)]
    assert "one machine only" in caplog.text


@pytest.mark.parametrize(("lower", "upper", "mode"), [("xfs", "nfs4", "delete"), ("nfs4", "ext4", "wal")])
def test_the_last_of_stacked_mounts_counts(
    lower: str, upper: str, mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts = tmp_path / "mountinfo"
    mounts.write_text(f"21 1 8:1 / {tmp_path} rw - {lower} a rw\n36 21 0:50 / {tmp_path} rw - {upper} b rw\n")
    monkeypatch.setattr("epochfence.clients.journal.file._MOUNTS", mounts)
    with FileJournal(tmp_path / "journal") as journal:
        assert asked(journal, "PRAGMA journal_mode") == [(mode,)]


def test_its_log_is_copied_back_while_nobody_writes_and_never_by_sqlite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("epochfence.clients.journal.file._CHECKPOINT_WAL_BYTES", 100_000)
    monkeypatch.setattr("epochfence.clients.journal.file._CHECKPOINT_TIMEOUT_MS", 10)
    path, log = tmp_path / "journal", tmp_path / "journal-wal"
    with FileJournal(path) as journal, closing(sqlite3.connect(path, isolation_level=None)) as reader:
        assert asked(journal, "PRAGMA wal_autocheckpoint") == [(0,)]
        one, calls = journal.starts(TOPIC, "gateway", "one"), iter(range(1_000))

        def begin_some() -> int:
            for _ in range(30):
                assert one.begin([start(f"call-{next(calls)}")]) == [None]
            return log.stat().st_size

        assert begin_some() < 100_000
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM epochfence_journal_starts").fetchall()
        assert begin_some() > 200_000  # somebody reads the file as it was, and holds nobody up
        reader.execute("COMMIT")
        begin_some()
        assert begin_some() < 200_000
        assert len(one.unsettled()) == next(calls)


def a_link(folder: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    (folder / "link").symlink_to(folder / "journal")
    return str(folder / "link")


def a_relative_path(folder: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(folder)
    return "journal"


@pytest.mark.parametrize("named", [a_link, a_relative_path], ids=lambda named: named.__name__)
def test_its_log_stays_short_under_every_name(
    named: Callable[[Path, pytest.MonkeyPatch], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("epochfence.clients.journal.file._CHECKPOINT_WAL_BYTES", 100_000)
    with FileJournal(named(tmp_path, monkeypatch)) as journal:
        monkeypatch.chdir("/")
        one = journal.starts(TOPIC, "gateway", "one")
        for number in range(60):
            one.begin([start(f"call-{number}")])
        assert (tmp_path / "journal-wal").stat().st_size < 200_000


def test_a_forked_process_is_told_to_open_it_anew(tmp_path: Path) -> None:
    """SQLite's locks are its process's, and two with one connection damage the file."""
    with FileJournal(tmp_path / "journal") as journal:
        if (child := os.fork()) == 0:
            try:
                journal.starts(TOPIC, "gateway", "one")
            except UsageError:
                os._exit(7)
            os._exit(1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7


def _rights(folder: Path) -> dict[str, int]:
    return {path.name: path.stat().st_mode & 0o777 for path in folder.iterdir()}


def test_a_new_journal_and_its_side_files_belong_to_their_owner_alone(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        with FileJournal(tmp_path / "journal"):
            assert _rights(tmp_path) == dict.fromkeys(["journal", "journal-wal", "journal-shm"], 0o600)
    finally:
        os.umask(before)


@pytest.mark.parametrize(("old", "new"), [(0o644, 0o600), (0o664, 0o660)])
def test_an_old_journal_is_closed_to_users_who_could_only_read_it(tmp_path: Path, old: int, new: int) -> None:
    FileJournal(tmp_path / "journal").close()
    (tmp_path / "journal").chmod(old)
    with FileJournal(tmp_path / "journal"):
        assert _rights(tmp_path) == dict.fromkeys(["journal", "journal-wal", "journal-shm"], new)
