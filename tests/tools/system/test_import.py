"""An export comes into a new file: calls get their old answers, owed undos are paid, and the history verifies."""

import json
import os
from contextlib import closing

import pytest

from epochfence.agents import Fence
from epochfence.audit.export import export
from epochfence.audit.export_manifest import RequestedRange
from epochfence.audit.live_sources import FileSource
from epochfence.errors import EpochfenceError, LogError, UsageError
from epochfence.log.file.database import LogFile
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_file import import_to_file, reserve_path
from epochfence.operations.importing.workers import Workers
from tests.support.logs.file_clock import PREFIX, FastLog
from tests.support.logs.file_log import end_processors, proof_of
from tests.support.logs.imported_log import go_on, used_log
from tests.support.processes.verbs import run_verb


@pytest.fixture(scope="module")
def backup(tmp_path_factory):
    folder = tmp_path_factory.mktemp("old")
    incarnation = used_log(folder / "log")
    export(FileSource(folder / "log"), folder / "export")
    return folder, incarnation


def restore(directory, path):
    import_to_file(ImportSource(directory, PREFIX, lambda words: None), path)


def test_a_restored_file_goes_on(backup, tmp_path):
    folder, incarnation = backup
    path = tmp_path / "new"
    said = run_verb("import", str(folder / "export"), "--log", f"file:{path}")
    assert b"imported 33 calls" in said.stdout, said.stderr
    assert said.stdout.startswith(b"escalated\tcharge\trunning\nimported")
    assert (
        len(set(proof_of(path).heads) - set(proof_of(folder / "log").heads)) == 1
    )  # only that call has a new decision
    try:
        go_on(f"file:{path}", incarnation)
    finally:
        end_processors(path)
    proof = proof_of(path)
    assert (proof.findings, proof.unverified) == ([], [])
    with pytest.raises(UsageError, match="is not empty"):
        restore(folder / "export", path)


@pytest.mark.parametrize(("action", "outcome"), [("--keep", "kept"), ("--no-effect", "undone")])
def test_the_table_says_how_an_operator_has_closed_a_restored_call(backup, tmp_path, action, outcome):
    path = tmp_path / "new"
    restore(backup[0] / "export", path)
    log = "--log", f"file:{path}"
    try:
        assert run_verb("resolve", "running", action, *log).returncode == 0
    finally:
        end_processors(path)
    for selection in (["running"], ["--outcome", outcome]):
        rows = map(json.loads, run_verb("table", *selection, "--json", *log).stdout.splitlines())
        assert [row["outcome"] for row in rows if row["call_id"] == "running"] == [outcome]


def test_workers_write_the_same_file(backup, tmp_path):
    said = run_verb("import", str(backup[0] / "export"), "--log", f"file:{tmp_path / 'new'}", "--workers", "2")
    assert said.stdout.startswith(b"escalated\tcharge\trunning\nimported 33 calls"), said.stderr
    restore(backup[0] / "export", tmp_path / "serial")
    parallel, serial = proof_of(tmp_path / "new"), proof_of(tmp_path / "serial")
    assert (parallel.findings, parallel.heads, parallel.table_calls) == ([], serial.heads, serial.table_calls)


def die(code, _):
    os._exit(code)


def test_a_worker_that_dies_ends_the_import():
    with closing(Workers(2, print)) as workers, pytest.raises(EpochfenceError, match="fewer --workers"):
        workers.map(die, [9])


def test_a_log_that_has_come_to_rest_moves_unchanged(tmp_path):
    with FastLog(tmp_path / "log") as log:
        log.calls(["first", "second"])
    export(FileSource(tmp_path / "log"), tmp_path / "export")
    said = run_verb("import", str(tmp_path / "export"), "--log", f"file:{tmp_path / 'new'}")
    assert said.stdout.startswith(b"imported 2 calls"), said.stderr
    assert proof_of(tmp_path / "new").heads == proof_of(tmp_path / "log").heads


def test_a_stopped_import_leaves_no_log_and_can_be_repeated(backup, tmp_path):
    def stop(words):
        if words == "partition 2: 0 of decisions":
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        import_to_file(ImportSource(backup[0] / "export", PREFIX, stop), tmp_path / "new")
    assert not (tmp_path / "new").exists()
    with (
        pytest.raises(UsageError, match="run `epochfence import` again"),
        Fence.start([], connection=f"file:{tmp_path}/new"),
    ):
        pass
    restore(backup[0] / "export", tmp_path / "new")
    assert [path.name for path in tmp_path.iterdir()] == ["new"]
    assert proof_of(tmp_path / "new").counts["calls"] == 33


def test_an_empty_log_is_replaced(backup, tmp_path):
    LogFile(tmp_path / "new", writable=True, prefix=PREFIX).close()
    restore(backup[0] / "export", tmp_path / "new")
    assert proof_of(tmp_path / "new").counts["calls"] == 33


def test_no_log_is_created_while_the_source_is_verified(tmp_path):
    with reserve_path(tmp_path / "new"), pytest.raises(UsageError, match="has not completed"):
        LogFile(tmp_path / "new", writable=True)


def test_a_refused_import_leaves_nothing_behind(tmp_path):
    assert run_verb("import", str(tmp_path / "missing"), "--log", f"file:{tmp_path / 'new'}").returncode == 2
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "asked", [RequestedRange(partition=1), RequestedRange(until_ms=1 << 50), RequestedRange(since_ms=1 << 50)]
)
def test_a_part_of_a_log_is_refused(backup, tmp_path, asked):
    export(FileSource(backup[0] / "log"), tmp_path / "part", asked)
    with pytest.raises(UsageError, match="is not a complete export"):
        restore(tmp_path / "part", tmp_path / "new")
    assert not (tmp_path / "new").exists()


def test_a_damaged_export_is_refused(backup, tmp_path):
    export(FileSource(backup[0] / "log"), tmp_path / "export")
    file = tmp_path / "export" / "results" / "3.avro"
    file.write_bytes(file.read_bytes()[:-40] + bytes(40))
    with pytest.raises(LogError, match="was changed"):
        restore(tmp_path / "export", tmp_path / "new")
    assert not (tmp_path / "new").exists()
