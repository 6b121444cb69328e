"""Snapshots and the shared reader on a real broker, also beside a processor and a replica of 0.4.0."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

from epochfence.audit import escalated_calls
from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.audit.live_sources import ClusterSource
from epochfence.audit.verification.verifier import prove
from epochfence.clients import Compensator, MemoryJournal, Planner, ToolGateway, connect
from epochfence.clients.connections import kafka, kafka_feed
from epochfence.settings import load_settings
from epochfence.system import time_slices
from tests.releases.earlier_version import environment_of, unpack_commit
from tests.releases.replicas import Fleet, check_a_key_is_held, check_a_step_is_shared
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="programs")

VERSION_0_4_0 = "fecc13e"


@pytest.fixture
def sandbox(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=1).apply() as sandbox:
        yield sandbox


def settings_of(sandbox):
    return load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=sandbox.prefix)


def start(sandbox, package=None):
    processor = sandbox.processor()
    if package is not None:
        processor.environment = lambda: environment_of(package)
    processor.start()
    processor.wait_ready()
    return processor


def newest_snapshot(sandbox):
    with closing(ClusterSource(settings_of(sandbox), sandbox.bootstrap).open_point_lookup()) as points:
        return points.fetch_newest_snapshot(0)


def add_history(sandbox):
    """Other traffic, up to a snapshot that lies well behind all earlier decisions."""
    goal = sandbox.end("decisions", 0) + 2_500

    def has_snapshot():
        decided = sandbox.decided()
        sandbox.send_nothing(700)
        sandbox.wait_decided(decided + 700)
        found = newest_snapshot(sandbox)
        return found is not None and found.offset > goal

    until(has_snapshot, "a snapshot", 120)


@pytest.mark.usefixtures("held_rules")
def test_open_work_of_0_4_0_is_found_from_a_snapshot(sandbox, tmp_path, monkeypatch):
    package = unpack_commit(VERSION_0_4_0, tmp_path / "old")
    where = {"EPOCHFENCE_BOOTSTRAP_SERVERS": sandbox.bootstrap, "EPOCHFENCE_TOPIC_PREFIX": sandbox.prefix}

    async def leave_work():
        async with connect(settings_of(sandbox)) as connection, Planner(connection, "agent") as planner:
            await planner.open("ship", "parcel", timeout_ms=3_600_000)
            await planner.give_up(await planner.open("reserve", "seat", runner="agent", timeout_ms=3_600_000))

    async def do_work():
        done = asyncio.Queue()

        async def note(run):
            done.put_nowait(run.arguments)
            return b"done"

        async with (
            connect(settings_of(sandbox)) as connection,
            ToolGateway(connection, {"ship": note}, journal=MemoryJournal()) as gateway,
            Compensator(connection, {"reserve": note}, journal=MemoryJournal(), settle_ms=None) as compensator,
            asyncio.timeout(60),
        ):
            assert {await done.get(), await done.get()} == {b"parcel", b"seat"}
            assert (gateway.has_skipped, compensator.has_skipped) == (True, True)

    def waiting_calls():
        waiting = EscalatedCalls(ClusterSource(settings_of(sandbox), sandbox.bootstrap))
        waiting.refresh()
        return [story.to_json(bodies=True) for story in waiting.summaries]

    with Fleet(tmp_path, **where) as fleet, ThreadPoolExecutor() as pool:
        processor = start(sandbox, package)
        new, old = pool.map(fleet.start, [None, package])
        check_a_step_is_shared(fleet, new, old, "chat")
        assert old.ask("in_step('stuck', seal, 'deed')") == "sealed"
        assert "not undone" in old.ask("fence.rollback_blocking('stuck')")
        asyncio.run(leave_work())
        for _ in range(2):  # the first start reads the log of 0.4.0, and the second its own snapshot
            processor.stop()
            processor = start(sandbox)
            add_history(sandbox)
        assert {entry.tool for entry in newest_snapshot(sandbox).snapshot.entries} == {"seal", "ship", "reserve"}
        asyncio.run(do_work())
        check_a_key_is_held(fleet, old, fleet.start(), "trip")
        processor.stop()
        start(sandbox, package)
        check_a_step_is_shared(fleet, old, new, "later chat")

    with monkeypatch.context() as patched:
        patched.delattr(escalated_calls, "read_unfinished_calls")
        patched.delattr(escalated_calls, "read_summaries")
        from_snapshot = waiting_calls()
    monkeypatch.setattr(escalated_calls, "read_snapshot_escalations", lambda *_: None)
    assert [story["tool"] for story in from_snapshot] == ["seal"]
    assert from_snapshot == waiting_calls()
    assert prove(ClusterSource(settings_of(sandbox), sandbox.bootstrap), at_rest=False).findings == []


def test_a_slow_reader_gets_each_decision_once(sandbox, monkeypatch):
    """It falls out of the follower's feed again and again."""
    monkeypatch.setattr(kafka_feed, "_MAX_BYTES", 1_000)
    start(sandbox)

    async def read():
        seqs, sent = [], 0
        async with connect(settings_of(sandbox)) as connection, asyncio.timeout(120):
            planner = Planner(connection, "agent")
            async for batch in connection.read({}):
                seqs += [committed.decision.seq for committed in batch.decisions]
                if len(seqs) >= 28:
                    break
                if not batch.decisions and len(seqs) == sent:
                    for _ in range(6 if sent % 7 else 1):
                        sent += 1
                        await planner.cancel(f"call {sent}")
        return seqs

    assert asyncio.run(read()) == list(range(1, 29))


def test_records_that_do_not_count_at_the_end_of_the_log_block_no_call(sandbox):
    start(sandbox)
    producer = sandbox.transactional("other")

    async def scene():
        async with (
            connect(settings_of(sandbox)) as connection,
            Compensator(connection, {}, journal=MemoryJournal(), settle_ms=None) as compensator,
            asyncio.timeout(60),
        ):
            await Planner(connection, "agent").cancel("call")
            await compensator.until_current()
            ((last,),) = sandbox.read("decisions")
            for end_transaction in (producer.abort_transaction, producer.commit_transaction):
                producer.begin_transaction()
                producer.produce(f"{sandbox.prefix}decisions", last.value, last.key, 0)
                producer.flush()
                await compensator.until_current()
                end_transaction()
                until(lambda: sandbox.end("decisions", 0) == sandbox.end("decisions", 0, committed=True), "its marker")
                await compensator.until_current()
            return await connection.committed_ends()

    assert asyncio.run(scene()) == {0: 5}


def test_a_catch_up_lets_other_tasks_run(sandbox, monkeypatch):
    monkeypatch.setattr(time_slices, "_MIN_SLICE_S", 0)
    monkeypatch.setattr(time_slices, "time", SimpleNamespace(perf_counter=lambda: 0))
    sandbox.send_nothing(1_500)
    start(sandbox)
    sandbox.wait_decided(1_500)
    steps_of_turn = [0]

    def count_calls(owner, name):
        original = getattr(owner, name)

        def counted(*arguments, **options):
            steps_of_turn[-1] += 1
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, counted)

    count_calls(kafka, "decode_committed")
    count_calls(Compensator, "_on_decision")

    async def undo(run):
        pytest.fail("nothing is to be undone")

    async def catch_up():
        async with (
            connect(settings_of(sandbox)) as connection,
            Compensator(connection, {"reserve": undo}, journal=MemoryJournal(), settle_ms=None) as compensator,
            asyncio.timeout(60),
        ):
            while not compensator.is_caught_up:
                if steps_of_turn[-1]:
                    steps_of_turn.append(0)
                await asyncio.sleep(0)

    asyncio.run(catch_up())
    assert sum(steps_of_turn) == 2 * 1_500
    assert max(steps_of_turn) < 200
