"""Other programs clean up, read and copy the files of a log or a journal that is in use."""

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from epochfence.clients import Committed, FileJournal, blocking
from epochfence.clients.journal.file import JournalError
from epochfence.errors import LogError
from epochfence.log.file.processor_launcher import fetch_processor_pid
from tests.support.logs.file_log import end_processors, proof_of
from tests.support.processes.verbs import environment, start_verb
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="programs on a file")

SIDE_FILES = [("-wal",), ("-shm",), ("-wal", "-shm")]


@pytest.fixture
def path(tmp_path):
    yield tmp_path / "agent.epochfence"
    end_processors(tmp_path / "agent.epochfence")


@contextmanager
def between_calls(path):
    """Calls before and after the block. Then the processor is killed, and no call may run again."""
    ran = []

    def book(run):
        ran.append(run.call_id)
        return b"booked"

    with blocking.connect(f"file:{path}") as log, blocking.Planner(log, answer_timeout_ms=30_000) as planner:

        def call(names):
            for name in names:
                assert isinstance(planner.run(book, call_id=name), Committed)

        call("abc")
        yield call
        call("def")
        os.kill(fetch_processor_pid(path), signal.SIGKILL)
        call("abcdef")
    assert ran == list("abcdef")
    proof = proof_of(path)
    assert (proof.holds, proof.counts["calls"]) == (True, 6)


@pytest.mark.parametrize("endings", SIDE_FILES, ids=str)
def test_a_log_loses_nothing_when_sqlites_files_beside_it_are_deleted(path, endings):
    with between_calls(path):
        for ending in endings:
            path.with_name(path.name + ending).unlink()
    assert "was deleted" in path.with_name(f"{path.name}-processor.log").read_text()


def test_an_idle_processor_saves_a_deleted_write_ahead_log_too(path):
    with between_calls(path):
        first = fetch_processor_pid(path)
        path.with_name(f"{path.name}-wal").unlink()
        until(lambda: fetch_processor_pid(path) not in (first, None), "another processor")


def test_a_client_refuses_a_log_that_has_lost_its_newest_decisions(path):
    with blocking.connect(f"file:{path}"):
        pass
    end_processors(path)  # so the log itself is in the file
    with blocking.connect(f"file:{path}") as log, blocking.Planner(log) as planner:
        planner.open("book", call_id="lost")
        processor = fetch_processor_pid(path)
        os.kill(processor, signal.SIGSTOP)
        for ending in ("-wal", "-shm"):
            path.with_name(path.name + ending).unlink()
        os.kill(processor, signal.SIGKILL)
        with pytest.raises(LogError, match="has lost decisions"):
            planner.open("book", call_id="lost")


def test_a_deleted_lock_does_not_let_two_processors_decide(path):
    with between_calls(path) as call:
        first = fetch_processor_pid(path)
        os.kill(first, signal.SIGSTOP)  # so it notices nothing before the second one has started
        path.with_name(f"{path.name}-lock").unlink()
        second = start_verb("run", "--log", f"file:{path}")
        assert second.stdout.readline().startswith(b"ready")
        os.kill(first, signal.SIGCONT)
        call("d")
        with blocking.connect(f"file:{path}") as log, blocking.Planner(log) as other:
            assert isinstance(other.resume("d"), Committed)
    assert second.wait(30) == -signal.SIGKILL


def test_a_reader_that_keeps_its_transaction_open_holds_up_no_call(path):
    with between_calls(path) as call, closing(sqlite3.connect(path, isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute('SELECT * FROM "decisions-0"').fetchall()
        call("de")


def test_a_program_may_open_the_files_of_its_own_log(path):
    """Closing any descriptor of a file releases all of the process's locks on it."""
    with between_calls(path):
        for ending in ("", "-wal", "-shm"):
            shutil.copy(f"{path}{ending}", path.with_name("backup"))
        with closing(sqlite3.connect(path)) as reader:
            reader.execute("SELECT * FROM topics").fetchall()


_JOURNAL = """
import os, subprocess, sys
from epochfence.clients import FileJournal
path = sys.argv[1]
journal = FileJournal(path)
journal.run(lambda execute: execute("CREATE TABLE notes AS SELECT 'before' AS note", {{}}))
{harm}
journal.run(lambda execute: execute("INSERT INTO notes VALUES ('after')", {{}}))
os._exit(0)
"""
_LOCKS_LOST = """
open(path, "rb").close()
read = "import sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.execute('SELECT * FROM notes').fetchall(); c.close()"
subprocess.run([sys.executable, "-c", read, path], check=True)  # takes itself for the last user, and deletes both files
"""


@pytest.mark.parametrize(
    "harm",
    [*(f"for ending in {endings}: os.unlink(path + ending)" for endings in SIDE_FILES), _LOCKS_LOST],
    ids=[*map(str, SIDE_FILES), "by a reader"],
)
def test_a_journal_loses_nothing_when_sqlites_files_beside_it_are_deleted(tmp_path, harm):
    path = tmp_path / "journal"
    subprocess.run([sys.executable, "-c", _JOURNAL.format(harm=harm), path], env=environment(), check=True)
    with FileJournal(path) as journal:
        assert journal.run(lambda execute: execute("SELECT * FROM notes", {}).fetchall()) == [("before",), ("after",)]


def test_a_deleted_journal_records_nothing(tmp_path):
    with FileJournal(tmp_path / "journal") as journal:
        for file in tmp_path.iterdir():
            file.unlink()
        with pytest.raises(JournalError, match="was deleted or moved"):
            journal.run(lambda execute: execute("SELECT 1", {}))


_WRITER = """
import sys
from epochfence.clients import FileJournal
from epochfence.clients.journal.file import JournalError
journal = FileJournal(sys.argv[1])
journal.run(lambda execute: execute("CREATE TABLE IF NOT EXISTS notes (note)", {}))
for line in sys.stdin:
    try:
        journal.run(lambda execute: execute("INSERT INTO notes VALUES (zeroblob(50000))", {}))
        print("written", flush=True)
    except JournalError as error:
        print(error, flush=True)
"""


@pytest.mark.parametrize("endings", SIDE_FILES, ids=str)
@pytest.mark.parametrize("writes_again", [True, False])
def test_a_process_with_deleted_files_does_not_damage_what_another_has_written_since(tmp_path, endings, writes_again):
    path = tmp_path / "journal"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "env": environment()}

    def write(process):
        print(file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    with subprocess.Popen([sys.executable, "-c", _WRITER, path], **pipes) as idle:
        with subprocess.Popen([sys.executable, "-c", _WRITER, path], **pipes) as busy:
            assert write(idle) == write(busy) == "written"
            for ending in endings:
                path.with_name(path.name + ending).unlink()
            assert {write(busy) for _ in range(10)} == {"written"}
        assert not writes_again or "start this program again" in write(idle)
    with closing(sqlite3.connect(path)) as reader:
        assert reader.execute("SELECT count(*) FROM notes").fetchall() == [(12,)]


def test_a_new_processor_waits_until_the_last_one_has_saved_its_deleted_files(path):
    with between_calls(path):
        for file in path.parent.glob(f"{path.name}-*"):
            file.unlink()
        with blocking.connect(f"file:{path}") as log, blocking.Planner(log) as other:
            assert isinstance(other.resume("a"), Committed)
