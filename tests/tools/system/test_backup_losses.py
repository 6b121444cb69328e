"""A backup that has lost objects, or whose log has lost events: each is restored or reported."""

import gzip
import json
from contextlib import closing

import pytest

from epochfence.audit import open_export
from epochfence.audit.backups.points import format_point_name
from epochfence.audit.backups.reading import open_backup
from epochfence.audit.backups.stores import FolderStore
from epochfence.audit.verification.findings import CLAIMS
from epochfence.audit.verification.verifier import prove
from epochfence.errors import LogError
from epochfence.operations.backing_up import damage, run
from epochfence.operations.backing_up.live_logs import LiveFile
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_file import import_to_file
from tests.support.logs.archived_cluster import ArchivedCluster
from tests.support.logs.file_clock import DAY_MS, PREFIX, FastLog
from tests.support.logs.file_log import proof_of
from tests.support.processes.verbs import run_verb

pytestmark = pytest.mark.rotating(files="programs on a file")


def back_up(path, folder, **options):
    with closing(LiveFile(path)) as source:
        return run.back_up(source, FolderStore(folder), **options)


def restore(folder, path):
    import_to_file(ImportSource(open_export(folder), PREFIX, lambda words: None), path)


@pytest.fixture
def log(tmp_path):
    with FastLog(tmp_path / "log", 100) as log:
        yield log


@pytest.fixture
def folder(log, tmp_path):
    """Three points, with one new call in each."""
    for number in range(3):
        log.calls([f"call-{number}"])
        back_up(log.path, tmp_path / "backup")
    return tmp_path / "backup"


@pytest.mark.parametrize("later_calls", [0, 1])
def test_a_repair_that_skips_a_backed_up_event_is_restored_and_backed_up_again(later_calls, tmp_path):
    cluster, store = ArchivedCluster(1), FolderStore(tmp_path / "backup")
    partition, topic, now_ms = cluster.partition(0), f"{PREFIX}tool-calls", cluster.events.now_ms
    cluster.call("before")
    partition.append(topic, 1, now_ms + 5, *partition.topics[topic][0][2:])  # which no processor reads
    run.back_up(cluster, store)
    partition.starts[topic] = 2
    partition.task.skip_deleted_inputs(0, 2, now_ms, partition)
    cluster.decide(0)
    for _ in range(later_calls):
        cluster.call("after")
    run.back_up(cluster, store)

    restore(tmp_path / "backup", tmp_path / "restored")
    with FastLog(tmp_path / "restored") as restored:
        restored.calls(["new"])
    back_up(restored.path, tmp_path / "next")
    restore(tmp_path / "next", tmp_path / "again")
    proof = proof_of(tmp_path / "again")
    assert (proof.findings, proof.counts["calls"]) == ([], 2 + later_calls)
    assert ["a repair at seq 3 skipped" in part for part in proof.unverified] == [True]


def test_an_earlier_point_is_imported_on_request(folder, tmp_path):
    words = "import", str(folder), "--log", f"file:{tmp_path / 'new'}", "--point"
    assert b"needs --accept-loss" in run_verb(*words, "2").stderr
    assert b"the newest is point 3" in run_verb(*words, "4", "--accept-loss").stderr
    assert b"imported 2 calls" in run_verb(*words, "2", "--accept-loss").stdout


def test_objects_of_later_points_prove_that_points_are_lost(folder, tmp_path):
    for number in (2, 3):
        (folder / format_point_name(number)).unlink()
    verified = run_verb("audit", "verify", "--from", str(folder))
    assert (verified.returncode, b"back it up to a new location now" in verified.stderr) == (4, True)
    words = "import", str(folder), "--log", f"file:{tmp_path / 'new'}"
    refused = run_verb(*words)
    assert (refused.returncode, b"02.json.gz is missing" in refused.stderr) == (4, True)
    assert b"imported 1 calls" in run_verb(*words, "--accept-loss").stdout


def test_objects_of_the_next_point_are_a_warning(folder, tmp_path):
    (folder / format_point_name(3)).unlink()
    for words in ("audit", "verify", "--from"), ("import", "--log", f"file:{tmp_path / 'new'}"):
        said = run_verb(*words, str(folder))
        assert (said.returncode, b"objects of point 3, but not that point" in said.stderr) == (0, True)


def test_points_that_are_added_during_a_read_are_not_lost(log, folder):
    class Growing(FolderStore):
        def list_names(self, directory):
            if directory == "data":
                for name in ("fourth", "fifth"):
                    log.calls([name])
                    back_up(log.path, folder)
            return super().list_names(directory)

    backup = open_backup(Growing(folder))
    assert (backup.point.number, backup.damage, backup.warning) == (3, [], None)
    assert (folder / format_point_name(5)).exists()


@pytest.mark.parametrize("is_missing", [True, False])
def test_a_damaged_copy_of_the_schemas_is_written_again(log, folder, is_missing):
    [path] = folder.glob("snapshots/*")
    path.unlink() if is_missing else path.write_bytes(path.read_bytes()[:-9] + b"different")
    assert back_up(log.path, folder).is_new
    backup = open_export(folder)
    assert (backup.point.number, backup.damage) == (4, [])


def test_a_table_that_is_not_in_the_backup_is_not_claimed_to_be_right(folder):
    proof = prove(open_export(folder), at_rest=False)
    [claim] = [claim for claim in CLAIMS if claim.text.startswith("the epoch table")]
    assert (proof.verdict_on(claim), proof.complete) == ("part", True)


HARMS = {
    "deleted": lambda path: path.unlink(),
    "emptied": lambda path: path.write_bytes(b""),
    "altered": lambda path: path.write_bytes(path.read_bytes()[:-9] + b"different"),
}


@pytest.mark.parametrize("harm", HARMS)
@pytest.mark.parametrize("pattern", ["data/00000002-*", "data/*", "bases/*", *map(format_point_name, (1, 2, 3))])
def test_a_lost_object_is_reported_and_copied_again(log, folder, tmp_path, pattern, harm):
    paths, reports = list(folder.glob(pattern)), []
    for path in paths:
        HARMS[harm](path)
    assert back_up(log.path, folder, known_point=3, on_damage=reports.append).point.number == 4
    assert not back_up(log.path, folder, on_damage=reports.append).is_new
    assert [any(str(path) in report for path in paths) for report in reports] == [True]
    assert open_backup(FolderStore(folder)).damage == []
    restore(folder, tmp_path / "new")
    assert proof_of(tmp_path / "new").heads == proof_of(log.path).heads


@pytest.mark.parametrize("number", range(1, 10))
def test_the_runs_of_an_idle_log_check_a_large_backup_in_turns(number, tmp_path, monkeypatch):
    monkeypatch.setattr(damage, "_POINTS_PER_RUN", 3)
    monkeypatch.setattr(damage, "_BYTES_PER_RUN", 3_000)
    cluster, store = ArchivedCluster(1), FolderStore(tmp_path)
    for name in range(9):
        cluster.call(f"call-{name}")
        run.back_up(cluster, store)
    HARMS["altered"](next(tmp_path.glob(f"data/{number:08}-*")))
    assert sum(run.back_up(cluster, store, idle_runs=count).is_new for count in range(16)) == 1
    assert open_backup(store).damage == []


def test_a_gap_that_the_log_cannot_fill_fails_every_run_until_it_is_pruned(tmp_path):
    cluster, store = ArchivedCluster(1), FolderStore(tmp_path)
    for name in ("old", "young"):
        cluster.events.now_ms += 3 * DAY_MS
        cluster.call(name)
        run.back_up(cluster, store)
    cluster.archive()
    next(tmp_path.glob("data/00000001-*")).unlink()
    for name in ("later", "latest"):
        cluster.call(name)
        with pytest.raises(LogError, match=r"00000001-.* is missing, and the log no longer has offset 0.*--prune"):
            run.back_up(cluster, store)
    run.back_up(cluster, store, prune=True)
    assert ImportSource(open_export(tmp_path), PREFIX, lambda words: None).call_count == 3


def iter_alterations(value):
    """Yield copies of a JSON value, each with one absurd part."""
    if isinstance(value, dict):
        for key in value:
            yield from ({**value, key: altered} for altered in iter_alterations(value[key]))
        yield from ({}, {**value, "../other": next(iter(value.values()), "")})
    elif isinstance(value, list):
        yield from ([altered, *value[1:]] for first in value[:1] for altered in iter_alterations(first))
        yield from ([], value * 50)
    else:
        yield from (-1, 10**15, 10**30) if isinstance(value, int) else ("", "../../other", None)


def test_no_absurd_value_in_the_newest_point_prevents_a_restore(tmp_path):
    cluster, store, path = ArchivedCluster(1), FolderStore(tmp_path), tmp_path / format_point_name(2)
    for name in ("first", "second"):
        cluster.call(name)
        run.back_up(cluster, store)
    whole = json.loads(gzip.decompress(path.read_bytes()))
    for altered in iter_alterations(whole):
        path.write_bytes(gzip.compress(json.dumps(altered).encode()))
        backup = open_backup(store)
        assert len(backup.damage) == 2 - backup.point.number
        assert ImportSource(backup, PREFIX, lambda words: None).call_count == backup.point.number


@pytest.mark.parametrize("kind", ["nested", "packed", "far ahead"])
def test_an_absurd_point_is_refused_at_once_and_passed_on_request(log, folder, kind):
    number = 99_999_999 if kind == "far ahead" else 4
    point = json.loads(gzip.decompress((folder / format_point_name(3)).read_bytes())) | {"number": number}
    content = {"nested": b"[" * 200_000, "packed": bytes(1 << 20), "far ahead": json.dumps(point).encode()}[kind]
    (folder / format_point_name(number)).parent.mkdir(parents=True, exist_ok=True)
    (folder / format_point_name(number)).write_bytes(gzip.compress(content) * (20_000 if kind == "packed" else 1))
    backup = open_backup(FolderStore(folder))
    assert (backup.point.number, len(backup.damage)) == (3, 1)
    back_up(log.path, folder)
    backup = open_backup(FolderStore(folder))
    assert (backup.point.number, backup.damage) == (number + 1, [])


def test_a_point_of_a_newer_format_is_passed_by_a_reader_but_not_replaced(log, folder):
    (folder / format_point_name(3)).write_bytes(gzip.compress(b'{"format_version": 99}'))
    assert open_backup(FolderStore(folder)).damage == [f"{folder / format_point_name(3)} needs a newer epochfence"]
    with pytest.raises(LogError, match="needs a newer epochfence"):
        back_up(log.path, folder)
