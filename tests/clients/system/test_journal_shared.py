"""Several journals have the same file: in one process, in a forked process, and in other programs."""

import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager
from multiprocessing import Pipe, get_context

import pytest

from epochfence.clients.journal.file import FileJournal, JournalError
from epochfence.errors import EpochfenceError, UsageError

every_deletion = pytest.mark.parametrize("endings", [("-wal",), ("-shm",), ("-wal", "-shm")], ids=str)


@pytest.fixture
def path(tmp_path):
    with FileJournal(tmp_path / "journal") as journal:
        journal.run(lambda execute: execute("CREATE TABLE notes (note)", {}))
    return tmp_path / "journal"


def write(journal, note):
    journal.run(lambda execute: execute("INSERT INTO notes VALUES (:note)", {"note": note}))


def write_in_another_program(path, note):
    program = "import sqlite3, sys; sqlite3.connect(sys.argv[1], isolation_level=None).execute(sys.argv[2])"
    subprocess.run([sys.executable, "-S", "-c", program, path, f"INSERT INTO notes VALUES ('{note}')"], check=True)


def notes(path):
    with closing(sqlite3.connect(path)) as reader:
        return "".join(note for (note,) in reader.execute("SELECT note FROM notes"))


def delete(path, endings):
    for ending in endings:
        path.with_name(path.name + ending).unlink()


@contextmanager
def forked(path):
    """A child that opens the journal for its first note, and is killed at the end. It answers with errors or None."""
    here, there = Pipe()

    def serve():
        journal = None
        while note := there.recv():
            try:
                journal = journal or FileJournal(path)
                there.send(write(journal, note))
            except EpochfenceError as error:
                there.send(str(error))

    def ask(note):
        here.send(note)
        return here.recv()

    child = get_context("fork").Process(target=serve)
    with there:
        child.start()
    try:
        yield ask
    finally:
        child.kill()
        child.join()
        here.close()


def test_a_forked_process_loses_nothing_after_its_parent_has_closed_the_journal(path):
    with FileJournal(path) as journal, forked(path) as child:
        write(journal, "a")
        assert child("b") is None
        journal.close()
        assert child("c") is None
        write_in_another_program(path, "d")
        assert child("e") is None
    assert notes(path) == "abcde"


def test_a_process_that_was_forked_inside_a_transaction_is_refused(path, monkeypatch):
    monkeypatch.setattr("epochfence.clients.journal.file.BUSY_TIMEOUT_S", 0.01)
    with FileJournal(path) as journal, journal.transaction(), forked(path) as child:
        assert "was forked" in child("a")


def test_a_fork_does_not_open_a_closed_journal(path):
    with FileJournal(path) as journal, forked(path):
        pass
    with forked(path), pytest.raises(JournalError, match="closed"):
        write(journal, "a")


@every_deletion
@pytest.mark.parametrize("opens_later", [False, True])
def test_two_journals_of_one_process_lose_nothing_when_files_are_deleted(path, endings, opens_later):
    with FileJournal(path) as first:
        earlier = None if opens_later else FileJournal(path)
        write(first, "a")
        delete(path, endings)
        with earlier or FileJournal(path) as second:
            write(second, "b")
            write_in_another_program(path, "c")
            write(second, "d")
            write(first, "e")
    assert notes(path) == "abcde"


@every_deletion
def test_a_new_process_does_not_begin_before_deleted_records_are_saved(path, endings, monkeypatch):
    monkeypatch.setattr("epochfence.clients.journal.file.BUSY_TIMEOUT_S", 0.01)
    with forked(path) as running:
        assert running("a") is None
        delete(path, endings)
        with pytest.raises(UsageError, match="another process still uses"):
            FileJournal(path)
        assert running("b") is None
        with FileJournal(path) as journal:
            write(journal, "c")
    assert notes(path) == "abc"


def test_closing_saves_deleted_records_while_another_process_has_the_journal(path):
    with forked(path) as other, FileJournal(path) as journal:
        assert other("a") is None
        write(journal, "b")
        delete(path, ("-wal", "-shm"))
    assert notes(path) == "ab"


def test_a_running_journal_does_not_continue_with_an_older_copy(path):
    older = shutil.copy(path, path.with_name("older"))
    with FileJournal(path) as journal:
        write(journal, "a")
        older.replace(path)
        with pytest.raises(JournalError, match="replaced"):
            write(journal, "b")
    assert notes(path) == ""


def test_a_new_journal_may_have_the_name_of_a_deleted_one(path):
    with FileJournal(path):
        delete(path, ("", "-wal", "-shm"))
        new = FileJournal(path)
        new.run(lambda execute: execute("CREATE TABLE notes (note)", {}))
    with new, FileJournal(path) as second:
        write(second, "a")
    assert notes(path) == "a"


@every_deletion
def test_a_process_that_waited_for_its_transaction_does_not_overwrite_newer_records(path, endings):
    with forked(path) as other, FileJournal(path) as journal:
        answers = [other("a")]

        def while_it_waits(statement):
            if statement.startswith("BEGIN") and len(answers) == 1:
                delete(path, endings)
                answers.append(other("b"))

        journal.run(lambda execute: execute("SELECT 1", {}).connection.set_trace_callback(while_it_waits))
        with pytest.raises(JournalError):
            write(journal, "x")
        assert [*answers, other("c")] == [None] * 3
    copy = path.with_name("copy")  # this process must not open the file again
    for ending in ("", "-wal"):
        shutil.copy(f"{path}{ending}", f"{copy}{ending}")
    assert notes(copy) == "abc"
