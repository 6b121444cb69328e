"""Old calls leave a cluster beside a working processor. An import gives the cluster its old records."""

import asyncio
import json
import shutil
import subprocess
import sys
from dataclasses import replace
from itertools import count

import pytest

from epochfence.agents import Fence, fenced, this_call
from epochfence.audit import open_cluster
from epochfence.audit.export import export
from epochfence.audit.live_sources import ClusterSource, FileSource
from epochfence.audit.verification.verifier import prove
from epochfence.clients import Compensator, MemoryJournal, Planner, connect
from epochfence.clients.ledgers import Ledgers
from epochfence.errors import LogError, UsageError
from epochfence.operations.archiving.cluster import ClusterArchiver
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_cluster import ClusterImport
from epochfence.protocol.admission import Parameters
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import NoLookup, OutputDecoder
from tests.releases.earlier_version import VERSION_0_7_1, environment_of, unpack_commit
from tests.support.logs.archive_checks import assert_verified_without_bodies
from tests.support.logs.file_clock import DAY_MS, FastLog, records_of
from tests.support.logs.file_log import PATIENCE_S
from tests.support.logs.personal_data import SECRET, give_up, personal_calls
from tests.support.processes.verbs import run_verb
from tests.support.servers.sandbox import Sandbox

pytestmark = pytest.mark.rotating(files="operations")

RETENTION_MS = 10 * DAY_MS


@pytest.fixture
def sandbox(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=4, retention_ms=RETENTION_MS).apply() as sandbox:
        sandbox.settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)
        sandbox.where = "--bootstrap-servers", sandbox.bootstrap, "--prefix", prefix
        sandbox.folder = tmp_path / "archive"
        yield sandbox


def parameters_of(sandbox):
    return Parameters(RETENTION_MS, rules_version=sandbox.settings.rules_version)


def past_of(sandbox):
    return FastLog(sandbox.directory / "past", 100, parameters_of(sandbox), sandbox.prefix)


def move_and_start(sandbox):
    export(FileSource(sandbox.directory / "past"), sandbox.directory / "export")
    source = ImportSource(sandbox.directory / "export", sandbox.prefix, lambda words: None, parameters_of(sandbox))
    ClusterImport(sandbox.settings, sandbox.bootstrap).run(source)
    start(sandbox)


def start(sandbox):
    processor = sandbox.processor()
    processor.start()
    processor.wait_ready()


def archiver(sandbox, days, name="archive"):
    return ClusterArchiver(sandbox.settings, sandbox.bootstrap, sandbox.folder.with_name(name), days * DAY_MS)


def with_planner(sandbox, scene):
    async def run():
        async with connect(sandbox.settings) as log, Planner(log, answer_timeout_ms=60_000) as planner:
            return await scene(log, planner)

    return asyncio.run(run())


async def newest(log, name):
    ledgers = Ledgers(log, "test", answer_timeout_ms=60_000)
    head = await ledgers.head(name)
    return [entry.body for entry in await ledgers.entries(head, head.count - 1)]


def test_a_cut_log_goes_on_and_can_build_its_table_again(sandbox):
    with past_of(sandbox) as log:
        for number in range(8):
            personal_calls(log, f"old-{number}")
        log.send(log.entry("key/order-1", b"run 2", keep_ms=400 * DAY_MS))
        log.send(log.entry("resource/stock", b"old claim", keep_ms=400 * DAY_MS))
        [slow] = log.send(log.tool_call("slow"))
        log.now_ms += 60 * DAY_MS
        log.send(log.result(slow))  # this decision stays, and its call is forgotten
        log.now_ms += 35 * DAY_MS
        log.send(log.entry("resource/stock", b"new claim"))
        give_up(log, *log.send(log.tool_call("owed", b"seat 12")))
        personal_calls(log, "young", b"a young body")
    move_and_start(sandbox)
    words = "archive", str(sandbox.folder), "--older-than", "50d", "--without-bodies", *sandbox.where
    assert b"would archive 59 decisions" in run_verb(*words).stdout
    assert not sandbox.folder.exists()
    said = run_verb(*words, "--apply")
    assert (said.returncode, b"archived 59 decisions" in said.stdout) == (0, True), said
    found = records_of(open_cluster(sandbox.settings))
    table = {one.key: one.value for number in range(4) for one in found.pop(("epoch-table", number))}  # as compacted
    values = (*table.values(), *(one.value for some in found.values() for one in some))
    assert not any(SECRET in (value or b"") for value in values)
    story = json.loads(run_verb("audit", "timeline", "old-3/undone", "--json", *sandbox.where).stdout)["story"]
    assert (story["outcome"], story["arguments"]) == ("undone", None)
    assert b"old-3/done" in run_verb("audit", "find", "old-3", "--since", "200d", *sandbox.where).stdout
    assert prove(ClusterSource(sandbox.settings, sandbox.bootstrap), at_rest=False).findings == []

    sandbox.stop_all()
    assert b"nothing to repair" in run_verb("repair", *sandbox.where).stdout
    rebuild_tables(sandbox)

    async def go_on(log, planner):
        journal, undone = MemoryJournal(), asyncio.Queue()

        async def undo(run):
            undone.put_nowait(run.arguments)

        journal.done_keys(log.decisions_topic_id, "stopped for long").move(dict.fromkeys(range(4), 1))
        async with Compensator(log, {"charge": undo}, journal=journal, settle_ms=None, name="stopped for long"):
            assert await asyncio.wait_for(undone.get(), PATIENCE_S) == b"seat 12"
        assert (await planner.open("charge", b"a young body", call_id="young/done")).payload == b"a young body"
        assert [await newest(log, name) for name in ("key/order-1", "resource/stock")] == [[b"run 2"], [b"new claim"]]

    with_planner(sandbox, go_on)
    said = run_verb("doctor", *sandbox.where)
    assert said.returncode == 0, said.stdout
    assert assert_verified_without_bodies(open_cluster(sandbox.settings)).counts["calls"] == 20


def test_an_incomplete_table_stops_the_archive_and_is_rebuilt_from_the_last_cut(sandbox):
    young_id = sandbox.call_id_in(0, "young")
    with past_of(sandbox) as log:
        log.calls([sandbox.call_id_in(0, "old")])
        log.now_ms += 95 * DAY_MS
        personal_calls(log, "young", b"a young body")
        log.calls([young_id])
    move_and_start(sandbox)
    assert archiver(sandbox, 50).run(wall_clock_ms()).segments
    sandbox.send_raw("epoch-table", [(young_id.encode(), None)])  # unlike a cut, no worker notices this

    with pytest.raises(LogError, match=r"epoch-table\[\d\] is incomplete.*`epochfence repair`"):
        archiver(sandbox, 1).run(wall_clock_ms())
    doctor = run_verb("doctor", *sandbox.where)
    assert (doctor.returncode, b"it is incomplete" in doctor.stdout) == (1, True), doctor.stdout

    sandbox.stop_all()
    assert b"done: build epoch-table again" in run_verb("repair", "--apply", *sandbox.where).stdout
    assert young_id.encode() in {row.key for row in sandbox.read("epoch-table")[0]}
    assert run_verb("repair", *sandbox.where).returncode == 0
    assert prove(ClusterSource(sandbox.settings, sandbox.bootstrap), at_rest=False).findings == []


def test_a_stopped_run_is_repeated_and_an_open_call_holds_its_partition(sandbox):
    with past_of(sandbox) as log:
        log.calls([f"first-{number}" for number in range(12)])
        log.now_ms += 20 * DAY_MS
        log.calls([f"second-{number}" for number in range(12)])
        give_up(log, *log.send(log.tool_call(sandbox.call_id_in(0, "owed"), b"seat 12")))
        log.calls([sandbox.call_id_in(number, "third") for number in range(4)])
    move_and_start(sandbox)
    steps = count()

    def stop(words):
        if "deleting" in words and next(steps) == 6:  # partition 1 has lost its decisions, and has its events
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        archiver(sandbox, 90).run(wall_clock_ms(), stop)
    done = archiver(sandbox, 50).run(wall_clock_ms())
    assert (done.blocked_by, len(done.segments)) == ([sandbox.call_id_in(0, "owed")], 1)
    found = records_of(ClusterSource(sandbox.settings, sandbox.bootstrap))
    assert [any(b"third" in one.key for one in found["results", number]) for number in (0, 1)] == [True, False]

    # The records of a real processor have markers between them. They are too young, so the age is set to zero.
    later = ClusterArchiver(sandbox.settings, sandbox.bootstrap, sandbox.folder, DAY_MS)
    for _ in range(2):
        with_planner(sandbox, lambda log, planner: newest(log, "key/none"))
        later._older_than_ms = 0
        assert later.run(wall_clock_ms()).decision_count
    proof = prove(open_cluster(sandbox.settings), at_rest=False)
    assert (proof.findings, proof.unverified, proof.counts["calls"]) == ([], [], 29)


def test_no_partition_is_cut_after_the_calls_that_an_open_rollback_needs(sandbox):
    with past_of(sandbox) as log:
        log.calls([f"earlier-{number}" for number in range(8)])
        log.now_ms += 20 * DAY_MS
        log.send(log.entry("conversation/trip", b"{}", keep_ms=400 * DAY_MS))
        log.calls([f"needed-{number}" for number in range(8)])
        rollback = replace(log.tool_call("rollback/1", b'{"conversation": "trip"}'), tool="shop/rollback")
        give_up(log, *log.send(rollback))
        log.now_ms += 70 * DAY_MS
        log.calls([f"young-{number}" for number in range(8)])
    move_and_start(sandbox)
    assert archiver(sandbox, 50).run(wall_clock_ms()).blocked_by[0] == "rollback/1"
    found = records_of(ClusterSource(sandbox.settings, sandbox.bootstrap))
    calls = [record.key for number in range(4) for record in found["tool-calls", number]]
    state = "--state", str(sandbox.directory / "published.db")
    assert b"--archive DIR" in run_verb("publish", "--once", *state, *sandbox.where).stderr
    assert b"calls are left out" in run_verb("publish", "--once", "--skip-archived", *state, *sandbox.where).stderr
    assert [sum(key.startswith(kind) for key in calls) for kind in (b"earlier", b"needed")] == [0, 8]


def rebuild_tables(sandbox):
    sandbox.stop_all()
    for number in range(4):
        sandbox._sender.produce(f"{sandbox.prefix}epoch-table", None, b"\0checkpoint", number)
    assert sandbox._sender.flush(30) == 0
    start(sandbox)


def kept_until(sandbox):
    """The `closed_at_ms` of each ledger in the table."""
    rows = {row.key: row.value for partition in sandbox.read("epoch-table") for row in partition}
    decode = OutputDecoder(NoLookup()).decode_record
    return {key: decode(value).closed_at_ms for key, value in rows.items() if value and b"~ledger/" in key}


def test_idle_conversations_and_busy_queues_do_not_hold_an_archive_back(sandbox):
    request = json.dumps({"call": "old-0", "tool": "book", "agent": ""}).encode()
    busy = "queue/stock", "conversation/~clients/files/"
    with past_of(sandbox) as log:
        log.now_ms += 80 * DAY_MS
        for name in ("conversation/trip", "conversation/trip", "key/order-1", *busy):
            log.send(log.entry(name, request, keep_ms=30 * DAY_MS))
        log.calls([f"old-{number}" for number in range(12)])
        log.now_ms += 19 * DAY_MS
        log.send(*(log.entry(name, b"{}", keep_ms=30 * DAY_MS) for name in busy))
    move_and_start(sandbox)

    planned = archiver(sandbox, 14).plan(wall_clock_ms())
    done = archiver(sandbox, 14).run(wall_clock_ms())
    assert (planned.blocked_by, planned.decision_count) == (done.blocked_by, done.decision_count) == ([], 29)
    sandbox.stop_all()
    before = kept_until(sandbox)
    rebuild_tables(sandbox)
    assert kept_until(sandbox) == before

    seats = set()

    @fenced(undo=lambda undo: seats.discard(undo.uuid))
    async def book(seat: int) -> None:
        seats.add(this_call().uuid)

    async def resume_and_roll_back():
        async with Fence.open([book], connection=sandbox.settings, name=None, tenant=None) as fence:
            with fence.step("trip", step=7, tool_call_id="a"):
                await book(12)
            return await fence.rollback("trip")

    report = asyncio.run(resume_and_roll_back())
    assert not seats
    assert report.complete_since.timestamp() * 1000 > wall_clock_ms() - DAY_MS
    assert archiver(sandbox, 14).run(wall_clock_ms()).blocked_by == []
    assert prove(open_cluster(sandbox.settings), at_rest=False).findings == []


def test_a_conversation_that_was_used_within_the_age_keeps_all_its_entries(sandbox):
    with past_of(sandbox) as log:
        for days, body in ((70, b"first"), (18, b"second")):
            log.now_ms += days * DAY_MS
            log.send(log.entry("conversation/trip", body, keep_ms=30 * DAY_MS))
    move_and_start(sandbox)
    assert archiver(sandbox, 14).run(wall_clock_ms()).blocked_by == ["~ledger/conversation/trip"]
    assert with_planner(sandbox, lambda log, planner: newest(log, "conversation/trip")) == [b"second"]


def test_an_idle_conversation_with_an_open_call_keeps_its_entries(sandbox):
    request = json.dumps({"call": "owed", "tool": "charge", "agent": ""}).encode()
    with past_of(sandbox) as log:
        log.now_ms += 80 * DAY_MS
        log.send(log.entry("conversation/trip", request, keep_ms=30 * DAY_MS))
        give_up(log, *log.send(log.tool_call("owed", b"seat 12")))
    move_and_start(sandbox)
    assert sorted(archiver(sandbox, 14).run(wall_clock_ms()).blocked_by) == ["owed", "~ledger/conversation/trip"]
    assert with_planner(sandbox, lambda log, planner: newest(log, "conversation/trip")) == [request]


@pytest.fixture
def aged(sandbox):
    """Each partition has a call from 100, 80, 60 and 40 days ago."""
    with past_of(sandbox) as log:
        for age in (100, 80, 60, 40):
            log.calls([sandbox.call_id_in(number, f"day-{age}") for number in range(4)])
            log.now_ms += 20 * DAY_MS
    move_and_start(sandbox)
    return sandbox


def assert_nothing_is_lost(sandbox):
    proof = prove(open_cluster(sandbox.settings), at_rest=False)
    assert (proof.findings, proof.unverified, proof.counts["calls"]) == ([], [], 16)


def read_schemas(sandbox):
    history, topic = ClusterSource(sandbox.settings, sandbox.bootstrap).partition(0), f"{sandbox.prefix}schemas"
    return {record.key: record.value for record in history.read(topic, *history.bounds(topic))}


@pytest.mark.usefixtures("held_rules")
def test_an_archive_of_0_7_1_is_protected_moved_and_still_open_to_that_release(aged, tmp_path):
    environment = environment_of(unpack_commit(VERSION_0_7_1, tmp_path / "release"))

    def archive_with_0_7_1(folder, age):
        command = sys.executable, "-m", "epochfence", "archive", folder, "--older-than", age, "--apply", *aged.where
        subprocess.run(command, env=environment, check=True, timeout=120)

    archive_with_0_7_1(aged.folder, "90d")
    moved = aged.folder.rename(tmp_path / "moved")
    with pytest.raises(UsageError, match="mount the archive's volume"):
        archiver(aged, 70)
    archiver(aged, 70, "moved").run(wall_clock_ms())
    archive_with_0_7_1(moved, "50d")
    assert archiver(aged, 30, "moved").run(wall_clock_ms()).segments == [moved / "000004"]
    assert_nothing_is_lost(aged)
    assert sum(key.startswith(b"archive claim") for key, value in read_schemas(aged).items() if value) == 1


def stop_before_deleting(message):
    if "deleting" in message:
        raise KeyboardInterrupt


@pytest.mark.parametrize("step", ["reading the table", "of tool-calls"])
def test_a_first_run_that_another_overtakes_leaves_no_segment(aged, step):
    def overtake(message):
        if step in message and not aged.folder.exists():
            archiver(aged, 90).run(wall_clock_ms())

    with pytest.raises(UsageError, match="another run has archived"):
        archiver(aged, 50, "slow").run(wall_clock_ms(), overtake)
    assert not list(aged.folder.with_name("slow").iterdir())
    assert_nothing_is_lost(aged)


def test_of_two_runs_with_verified_segments_only_the_first_claim_deletes(aged):
    def claim_first(message):
        if "verifying" in message:
            with pytest.raises(KeyboardInterrupt):
                archiver(aged, 50).run(wall_clock_ms(), stop_before_deleting)

    with pytest.raises(UsageError, match="another run has archived"):
        archiver(aged, 90, "slow").run(wall_clock_ms(), claim_first)
    assert ClusterSource(aged.settings, aged.bootstrap).archive_directory is None  # nothing is deleted yet
    with pytest.raises(UsageError, match="does not end where"):  # the winner could be frozen, and delete later
        archiver(aged, 90, "slow")
    archiver(aged, 30).run(wall_clock_ms())
    assert_nothing_is_lost(aged)


def test_a_lost_archive_is_given_up_only_on_request(aged):
    archiver(aged, 90).run(wall_clock_ms())
    shutil.rmtree(aged.folder)
    words = "archive", str(aged.folder), "--older-than", "90d", "--apply", *aged.where
    refused = run_verb(*words)
    assert (refused.returncode, b"--start-over" in refused.stderr, aged.folder.exists()) == (2, True, False)
    assert run_verb(*words, "--start-over").returncode == 0
    assert archiver(aged, 70).run(wall_clock_ms()).decision_count == 8
    shutil.rmtree(aged.folder / "000001-without-bodies")
    assert archiver(aged, 50).run(wall_clock_ms()).decision_count == 8
    assert prove(open_cluster(aged.settings), at_rest=False).findings == []
    assert b"12 calls" in run_verb("audit", "find", "--json", "--since", "200d", *aged.where).stderr

    for key in read_schemas(aged):  # as if the topic had been created again
        if key.startswith(b"archive "):
            aged._sender.produce(f"{aged.prefix}schemas", None, key, 0)
    assert aged._sender.flush(30) == 0
    with pytest.raises(UsageError, match="first decisions of this log"):
        archiver(aged, 30, "new")
