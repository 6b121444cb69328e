"""`epochfence backup` of a file log, to a folder and to a real S3 server, and what reads it."""

import gc
import json
import shutil
import signal
import sys
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from threading import Barrier

import fastavro
import pytest

from bench.harness.registry import RegistryLookup, encode_with_id
from epochfence.audit import open_export
from epochfence.audit.backups import buckets
from epochfence.audit.backups.points import format_point_name, iter_point_numbers
from epochfence.audit.backups.stores import FolderStore, open_store
from epochfence.errors import AccessError, ClusterError, LogError, UsageError
from epochfence.operations.backing_up import damage
from epochfence.operations.backing_up.live_logs import LiveFile
from epochfence.operations.backing_up.run import OvertakenError, back_up
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_file import import_to_file
from tests.support.logs.archived_cluster import ArchivedCluster, read_rows
from tests.support.logs.file_clock import DAY_MS, PREFIX, FastLog
from tests.support.logs.file_log import end_processors, proof_of
from tests.support.logs.imported_log import go_on, used_log
from tests.support.logs.interrupted_store import InterruptedStore
from tests.support.processes.verbs import run_verb, start_verb
from tests.support.servers import seaweed
from tests.support.servers.ports import free_port
from tests.support.waiting import until


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with seaweed.provide(tmp_path_factory.mktemp("seaweed")) as server:
        yield server


@pytest.fixture(params=["folder", "s3"])
def location(request, tmp_path):
    return str(tmp_path / "backup") if request.param == "folder" else request.getfixturevalue("server").create_url()


@pytest.fixture
def log(tmp_path):
    with FastLog(tmp_path / "log", 100) as log:
        log.calls(["first"])
        yield log


def run(path, store):
    with closing(LiveFile(path)) as source:
        return back_up(source, open_store(store) if isinstance(store, str) else store)


def test_a_file_is_backed_up_verified_and_restored(location, tmp_path):
    incarnation, where = used_log(tmp_path / "log"), ("--log", f"file:{tmp_path / 'log'}")
    assert b"added point 1 of" in run_verb("backup", location, *where).stdout
    with FastLog(tmp_path / "log") as log:
        log.calls(["later"])
    assert b"with 2 new decisions" in run_verb("backup", location, *where).stdout
    assert not run(log.path, location).is_new

    verified = run_verb("audit", "verify", "--from", location, "--workers", "2")
    assert (verified.returncode, verified.stdout.split()[-1]) == (0, b"VERIFIED"), verified.stderr
    assert json.loads(run_verb("audit", "find", "later", "--json", "--from", location).stdout)["outcome"] == "done"
    path = tmp_path / "new"
    assert b"It ends at point 2 of 20" in run_verb("import", location, "--log", f"file:{path}").stdout
    assert len(set(proof_of(path).heads) - set(proof_of(log.path).heads)) == 1  # the running call is escalated
    try:
        go_on(f"file:{path}", incarnation)
    finally:
        end_processors(path)
    assert (proof_of(path).findings, proof_of(path).unverified) == ([], [])
    with pytest.raises(UsageError, match=r"backup of another log.*a new location"):
        run(path, location)


def test_a_store_tells_the_size_of_an_object(location):
    store = open_store(location)
    store.create("whole", b"data")
    store.create("emptied", b"")
    assert [store.fetch_size(name) for name in ("whole", "emptied", "missing")] == [4, 0, None]


def test_of_eight_runs_at_once_one_wins(location, log):
    run(log.path, location)
    log.calls(["second"])
    barrier = Barrier(8)

    def race(_):
        store = open_store(location)
        create = store.create

        def create_together(name, data):
            if name.startswith("points/"):
                barrier.wait(60)
            return create(name, data)

        store.create = create_together
        with suppress(OvertakenError):
            return run(log.path, store).is_new
        return False

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(race, range(8))) == 1
    assert open_export(location).point.number == 2


def test_a_lost_answer_to_the_last_write_is_no_lost_race(log, tmp_path):
    class Retrying(FolderStore):
        def create(self, name, data):
            super().create(name, data)
            return super().create(name, data)

    assert run(log.path, Retrying(tmp_path / "backup")).is_new


def test_a_refused_write_that_has_not_landed_adds_no_point(log, tmp_path):
    class Conflicting(FolderStore):
        def create(self, name, data):
            return not name.startswith("data/") and super().create(name, data)

    with pytest.raises(ClusterError, match="refused to create data/"):
        run(log.path, Conflicting(tmp_path / "backup"))
    assert not (tmp_path / "backup/points").exists()


def test_a_log_without_calls_is_restored(tmp_path):
    with FastLog(tmp_path / "log") as log:
        run(log.path, str(tmp_path / "backup"))
    import_to_file(ImportSource(open_export(tmp_path / "backup"), PREFIX, lambda words: None), tmp_path / "new")
    assert proof_of(tmp_path / "new").complete


def test_a_table_that_was_damaged_when_it_was_copied_is_built_again(tmp_path):
    cluster = ArchivedCluster(1)
    cluster.call("old")
    cluster.events.now_ms += 3 * DAY_MS
    cluster.call("young")
    cluster.archive()
    rows = cluster.partition(0).topics[cluster.facts.table_topic]
    rows[:] = [row for row in rows if row.key != b"young"]
    back_up(cluster, FolderStore(tmp_path / "backup"), prune=True)
    source = ImportSource(open_export(tmp_path / "backup"), PREFIX, lambda words: None)
    assert read_rows(source.read_records("epoch-table", 0, cluster.facts)).keys() == {b"young"}


def test_the_schemas_of_a_registry_survive_pruning(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.support.logs.archived_cluster.encode_event", encode_with_id)
    monkeypatch.setattr(ArchivedCluster, "lookup", RegistryLookup())
    cluster = ArchivedCluster(1)
    cluster.call("old")
    cluster.events.now_ms += 3 * DAY_MS
    cluster.call("young")
    back_up(cluster, FolderStore(tmp_path / "backup"))
    cluster.archive()
    assert back_up(cluster, FolderStore(tmp_path / "backup"), prune=True).deleted_count
    assert ImportSource(open_export(tmp_path / "backup"), PREFIX, lambda words: None).call_count == 1


def test_a_download_lasts_as_long_as_one_of_its_readers(log, tmp_path, monkeypatch):
    run(log.path, str(tmp_path / "backup"))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    histories = [open_export(tmp_path / "backup").partition(number) for number in range(4)]
    assert sum(len(list(history.read(f"{PREFIX}decisions", 0, 9))) for history in histories) == 2
    del histories
    gc.collect()
    assert not list(tmp_path.glob("epochfence-backup-*"))


def test_a_store_without_conditional_writes_is_refused(log, tmp_path):
    class Overwriting(FolderStore):
        def create(self, name, data):
            return super().create(name, data) or True

    with pytest.raises(UsageError, match="conditional writes"):
        run(log.path, Overwriting(tmp_path / "backup"))


def test_the_requests_of_a_run_do_not_grow_and_an_idle_run_writes_nothing(log, tmp_path, monkeypatch):
    monkeypatch.setattr(damage, "_POINTS_PER_RUN", 4)
    folder, counts = tmp_path / "backup", set()
    run(log.path, str(folder))
    (folder / "points/00/00/07").mkdir()  # as a run leaves it that is killed before its write
    for number in range(105):
        log.calls([f"call-{number}"])
        store = InterruptedStore(folder)
        run(log.path, store)
        counts.add(len(store.requests))
    assert max(counts) == 11 + 2 * 4  # it also checks four points, each with one object
    assert list(iter_point_numbers(store)) == list(range(106, 0, -1))
    store = InterruptedStore(folder)
    run(log.path, store)
    assert {kind for kind, _ in store.requests} == {"list", "read"}
    with next((folder / "data").iterdir()).open("rb") as file:
        assert {record["key"][:4] for record in fastavro.reader(file)} <= {b"call", b"firs"}


@pytest.mark.parametrize("later_calls", [0, 1, 20])
def test_an_older_copy_of_the_log_is_refused(later_calls, tmp_path):
    with FastLog(tmp_path / "log") as log:
        log.calls(["first"])
    shutil.copy(log.path, tmp_path / "copy")
    for path, count in (log.path, 1), (tmp_path / "copy", later_calls):
        with FastLog(path) as other:
            for number in range(count):
                other.calls(["second" if number == 0 else f"more-{number}"], len(path.name))
    run(log.path, str(tmp_path / "backup"))
    with pytest.raises(UsageError, match=r"older copy.*a new location"):
        run(tmp_path / "copy", str(tmp_path / "backup"))


def test_calls_that_were_archived_before_their_backup_come_from_the_archive(log, tmp_path):
    folder = str(tmp_path / "backup")
    run(log.path, folder)
    for name in ("second", "third"):
        log.calls([f"{name}-{number}" for number in range(8)])
        log.now_ms += 10 * DAY_MS
    log.archive(tmp_path / "archive", 2)
    (tmp_path / "archive").rename(tmp_path / "unmounted")
    with pytest.raises(UsageError, match=r"have left the log.*run the backup where .*archive can be read$"):
        run(log.path, folder)
    (tmp_path / "unmounted").rename(tmp_path / "archive")
    run(log.path, folder)
    assert b"17 calls" in run_verb("audit", "verify", "--from", folder).stdout


@pytest.mark.parametrize("is_missing", [True, False])
@pytest.mark.parametrize("pattern", ["data/00000002-*", format_point_name(2)])
def test_a_lost_object_is_named_and_the_point_before_it_is_read(log, tmp_path, pattern, is_missing):
    folder = tmp_path / "backup"
    for number in range(3):
        run(log.path, str(folder))
        log.calls([f"call-{number}"])
    [path] = folder.glob(pattern)
    path.unlink() if is_missing else path.write_bytes(path.read_bytes()[:-9] + b"different")
    backup = open_export(folder)
    assert (backup.point.number, backup.damage) == (1, [f"{path} is {'missing' if is_missing else 'damaged'}"])
    if is_missing or "points" in pattern:
        return
    where = "--log", f"file:{tmp_path / 'new'}"
    for words in ("audit", "verify", "--from", str(folder)), ("import", str(folder), *where):
        said = run_verb(*words)
        assert (said.returncode, path.name.encode() in said.stderr, b"point 1 of" in said.stderr) == (4, True, True)
    assert b"imported 1 calls" in run_verb("import", str(folder), "--accept-loss", *where).stdout
    next(folder.glob("data/00000001-*")).unlink()
    with pytest.raises(LogError, match=r"00000001-.* is missing, and no earlier point is whole"):
        open_export(folder)


def test_wrong_locations_and_options_are_refused(log, tmp_path, monkeypatch):
    with pytest.raises(UsageError, match="is not empty and is not a backup"):
        run(log.path, str(tmp_path))
    with pytest.raises(UsageError, match="No such file"):
        run(log.path, str(tmp_path / "not mounted" / "backup"))
    with closing(LiveFile(log.path)) as source, pytest.raises(UsageError, match="--prune is only for Kafka"):
        back_up(source, FolderStore(tmp_path / "backup"), prune=True)
    for url in (
        "s3://key:hunter2@b/x",
        "az://b/x?sig=hunter2",
        "https://hunter2/x",
        "s3:/hunter2",
        "s3://b/../hunter2",
    ):
        with pytest.raises(UsageError, match="not a location") as raised:
            open_store(url)
        assert "hunter2" not in str(raised.value)
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(UsageError, match="needs the extra `backup`"):
        open_store("s3://backups/log")
    for name in ("second", "third"):
        assert run(log.path, str(tmp_path / "backup")).is_new
        log.calls([name])
    shutil.rmtree(tmp_path / "backup/points")
    with pytest.raises(UsageError, match="has lost its directory points"):
        run(log.path, str(tmp_path / "backup"))


@pytest.mark.parametrize(
    ("variables", "bucket", "error", "words"),
    [
        ({}, "typo", UsageError, "404 NoSuchBucket"),
        ({"AWS_SECRET_ACCESS_KEY": "dummy-wrong"}, "backups", AccessError, "403 SignatureDoesNotMatch"),
        ({"AWS_ACCESS_KEY_ID": "dummy-wrong"}, "backups", AccessError, "403 InvalidAccessKeyId"),
        ({"AWS_ACCESS_KEY_ID": "dummy-access-key\n"}, "backups", UsageError, "AWS_ACCESS_KEY_ID"),
        ({"AWS_ALLOW_HTTP": "false"}, "backups", UsageError, "AWS_ALLOW_HTTP"),
        ({"AWS_ENDPOINT_URL": "http://127.0.0.1:{port}"}, "backups", ClusterError, "gave no answer"),
        ({"AWS_ENDPOINT_URL": "127.0.0.1:{port}"}, "backups", UsageError, "AWS_ENDPOINT_URL"),
    ],
)
def test_a_store_that_fails_is_never_an_empty_location(server, log, monkeypatch, variables, bucket, error, words):
    monkeypatch.setitem(buckets._RETRIES, "max_retries", 0)
    for name, value in variables.items():
        monkeypatch.setenv(name, value.format(port=free_port()))
    for action in (lambda url: run(log.path, url), open_export):
        with pytest.raises(error, match=words) as raised:
            action(f"s3://{bucket}/log")
        assert "dummy" not in str(raised.value)


def fetch(port, path):
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=60) as answer:
            return answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.read().decode()
    except OSError:
        return ""


def read_metric(port, name):
    return float(next(line for line in fetch(port, "/metrics").splitlines() if line.startswith(name)).split()[1])


def test_every_keeps_running_and_reports_the_age_of_its_point(log, tmp_path):
    folder, port = tmp_path / "backup", free_port()
    options = "--every", "1s", "--metrics-address", f"127.0.0.1:{port}", "--log", f"file:{log.path}"
    assert run_verb("backup", str(tmp_path), *options).returncode == 2  # a wrong setting ends the first run
    with start_verb("backup", str(folder), *options) as process:
        try:
            until(lambda: '"ready": true' in fetch(port, "/ready"))
            log.calls(["second"])
            until((folder / format_point_name(2)).exists)
            folder.rename(tmp_path / "unmounted")
            until(lambda: "no other point is left" in fetch(port, "/ready") or "No such file" in fetch(port, "/ready"))
            until(lambda: read_metric(port, "epochfence_backup_age_seconds") > 3)
            assert ('"live": true' in fetch(port, "/live"), folder.exists()) == (True, False)
            assert read_metric(port, "epochfence_backup_failures_total") > 0
            (tmp_path / "unmounted").rename(folder)
            until(lambda: read_metric(port, "epochfence_backup_age_seconds") < 3)  # although the log is idle
            failures = read_metric(port, "epochfence_backup_failures_total")
            next(folder.glob("data/00000001-*")).unlink()
            until((folder / format_point_name(3)).exists)
            assert read_metric(port, "epochfence_backup_failures_total") == failures + 1
            until(lambda: '"ready": true' in fetch(port, "/ready"))
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) == 0
        finally:
            process.kill()
    assert list(iter_point_numbers(FolderStore(folder))) == [3, 2, 1]
    assert open_export(folder).damage == []
