"""`archive --without-bodies` leaves no argument, answer, label or error text of the old calls in any file."""

import asyncio
import json
import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace
from unittest import mock

import pytest

from epochfence.audit import open_export
from epochfence.audit.erasure import ERASED
from epochfence.audit.export import export
from epochfence.audit.segmented_archive import list_segments
from epochfence.clients import Compensator, FileJournal, MemoryJournal, Planner, ToolGateway, connect
from epochfence.clients.journal.interfaces import Done
from epochfence.errors import ClusterError
from epochfence.log.file import records
from epochfence.operations.archiving import file, segments
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_file import import_to_file
from tests.support.logs.archive_checks import assert_verified, assert_verified_without_bodies, whole
from tests.support.logs.file_clock import DAY_MS, PREFIX, FastLog, records_of
from tests.support.logs.file_log import PATIENCE_S, end_processors
from tests.support.logs.personal_data import SECRET, give_up, personal_calls
from tests.support.processes.verbs import run_verb


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(records, "PACK_BYTES", 8 << 10)
    connect_to = sqlite3.connect

    def without_secure_delete(*arguments, **options):  # SQLite's own default, which Debian changes
        db = connect_to(*arguments, **options)
        db.execute("PRAGMA secure_delete = OFF")
        return db

    monkeypatch.setattr(sqlite3, "connect", without_secure_delete)
    yield tmp_path / "log"
    end_processors(tmp_path / "log")


def files_with(marker, folder):
    return sorted(one.name for one in folder.rglob("*") if one.is_file() and marker in one.read_bytes())


def has(archive, marker):
    """Packs and segments are compressed, so a search in their bytes is not enough."""
    found = (record for some in records_of(archive).values() for record in some)
    return any(marker in (record.key or b"") + (record.value or b"") for record in found)


def test_no_file_has_a_body_of_an_old_call(path, tmp_path):
    with FastLog(path, 100) as log:
        for number in range(12):
            personal_calls(log, f"old-{number}")
        log.now_ms += 95 * DAY_MS
        personal_calls(log, "young", b"a young body")
    assert files_with(SECRET, tmp_path)
    with FileJournal(tmp_path / "journal") as journal:
        journal.done_keys("topic", "of 0.2.0").finish([Done("key", "execution", SECRET)], log.now_ms - 95 * DAY_MS)
    where = "--log", f"file:{path}"
    words = "archive", str(tmp_path / "archive"), "--older-than", "90d", "--without-bodies", *where

    async def scene():
        async with connect(f"file:{path}") as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            said = await asyncio.to_thread(run_verb, *words, "--journal", str(tmp_path / "journal"), "--apply")
            assert (said.returncode, b"erased the arguments" in said.stdout) == (0, True), said
            assert await asyncio.to_thread(files_with, SECRET, tmp_path) == []  # while the processor runs
            again = await planner.open("charge", b"a young body", call_id="young/done")
            assert again.payload == b"a young body"

    asyncio.run(scene())
    assert (has(whole(path), SECRET), has(whole(path), b"a young body")) == (False, True)
    proof = assert_verified_without_bodies(whole(path))
    assert (proof.counts["calls"], proof.refolded > 0) == (26, True)
    timeline = json.loads(run_verb("audit", "timeline", "old-3/undone", "--json", *where).stdout)
    story = timeline["story"]
    assert "archived without its arguments" in timeline["lacks"]
    assert (story["tool"], story["outcome"], story["arguments"]) == ("charge", "undone", None)
    assert story["tool_error"] == f"ValueError: {ERASED}"
    for verb in ("find", "old-3"), ("report",), ("what-if", "--max-epochs", "3"):
        said = run_verb("audit", *verb, *where)
        assert (b"Traceback" in said.stderr, said.returncode) == (False, 0), said


def test_earlier_segments_lose_only_the_bodies_of_that_age(path, tmp_path, monkeypatch):
    folder = tmp_path / "archive"
    with FastLog(path, 400) as log:
        for name in "first", "second", "third":
            personal_calls(log, name, f"body of {name}".encode())
            log.now_ms += 100 * DAY_MS
        log.archive(folder, 30)
        assert_verified(whole(path))
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
            patch.setattr(segments.shutil, "rmtree", mock.Mock(side_effect=KeyboardInterrupt))
            log.archive(folder, 250, without_bodies=True)
        assert len(list(folder.iterdir())) == 2
        for days, left in (250, ["second", "third"]), (150, ["third"]), (250, ["third"]), (30, []):
            log.archive(folder, days, without_bodies=True)
            assert sorted(folder.iterdir()) == list_segments(folder)
            archive = open_export(folder)
            assert [one for one in ("first", "second", "third") if has(archive, f"body of {one}".encode())] == left
            assert_verified_without_bodies(whole(path))


def test_a_backup_without_bodies_still_pays_an_undo_that_is_owed(path, tmp_path):
    with FastLog(path, 100) as log:
        personal_calls(log, "old")
        give_up(log, *log.send(log.tool_call("owed", b"seat 12")))
        log.send(log.entry("conversation/long", b"first"))
        log.now_ms += 95 * DAY_MS
        log.send(log.entry("conversation/long", b"second"))
        log.archive(tmp_path / "archive", 90, without_bodies=True)
    assert not has(open_export(tmp_path / "archive"), b"seat 12")
    export(whole(path), tmp_path / "backup")
    restored = tmp_path / "restored"
    import_to_file(ImportSource(tmp_path / "backup", PREFIX, lambda words: None), restored)
    assert not has(restored, SECRET)

    async def scene():
        undone = asyncio.Queue()

        async def undo(run):
            undone.put_nowait(run.arguments)

        async with (
            connect(f"file:{restored}") as log,
            Compensator(log, {"charge": undo}, journal=MemoryJournal(), settle_ms=None),
        ):
            assert await asyncio.wait_for(undone.get(), PATIENCE_S) == b"seat 12"

    try:
        asyncio.run(scene())
    finally:
        end_processors(restored)
    assert_verified_without_bodies(whole(restored))


def test_a_lost_segment_between_erased_ones_is_found(path, tmp_path):
    with FastLog(path, 100) as log:
        for name in "first", "second", "third":
            personal_calls(log, name)
            log.now_ms += 10 * DAY_MS
            log.archive(tmp_path / "archive", 5, without_bodies=True)
    shutil.rmtree(list_segments(tmp_path / "archive")[1])
    assert run_verb("audit", "verify", "--log", f"file:{path}").returncode == 4


def test_a_sender_cannot_hide_its_call_from_the_verification(path):
    with FastLog(path) as log:
        log.send(replace(log.tool_call("hidden"), event_id=ERASED))
    assert_verified(whole(path))


def test_a_long_reader_is_reported_and_not_passed_over(path, tmp_path, monkeypatch):
    monkeypatch.setattr(file, "_READER_TIMEOUT_S", 0.0)
    with FastLog(path, 100) as log:
        personal_calls(log, "old")
        log.now_ms += 95 * DAY_MS
        with closing(sqlite3.connect(path, isolation_level=None)) as reader:
            reader.execute("BEGIN")
            reader.execute("SELECT * FROM about").fetchall()
            with pytest.raises(ClusterError, match="old bodies are still in the file"):
                log.archive(tmp_path / "archive", 90, without_bodies=True)


def test_journals_keep_no_answer_that_the_log_has(path, tmp_path):
    folder = tmp_path / "journals"
    folder.mkdir()

    def tool(run):
        if run.arguments == b"fail":
            raise ValueError(SECRET.decode())
        return SECRET * 500

    async def scene(journal):
        async with (
            connect(f"file:{path}") as log,
            Compensator(log, {"charge": lambda run: SECRET * 500}, journal=journal, settle_ms=None),
            ToolGateway(log, {"charge": tool}, journal=journal) as gateway,
            Planner(log, answer_timeout_ms=60_000) as planner,
        ):
            assert (await planner.call("charge", b"succeed")).payload == SECRET * 500
            await planner.call("charge", b"fail")
            await gateway._wait_until(lambda: not gateway._undecided_results)

    with FileJournal(folder / "journal") as journal:
        asyncio.run(scene(journal))
        assert files_with(SECRET, folder) == ["journal-wal"]
    assert files_with(SECRET, folder) == []
