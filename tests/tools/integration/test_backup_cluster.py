"""Backups of real Kafka to a real S3 server: the loss of a cluster, and a restore from the archive's cut."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from collections import Counter
from contextlib import closing
from dataclasses import replace

import pytest
from confluent_kafka import Producer, TopicPartition

from epochfence.agents import Fence, NotDone
from epochfence.audit import open_export
from epochfence.audit.backups.points import iter_point_numbers
from epochfence.audit.backups.stores import open_store
from epochfence.audit.live_sources import ClusterSource
from epochfence.audit.verification.verifier import prove
from epochfence.broker import LocalBroker
from epochfence.clients import Compensator, MemoryJournal, Planner, connect
from epochfence.clients.ledgers import Ledgers
from epochfence.clients.operator import Operator
from epochfence.errors import UsageError
from epochfence.operations.archiving.cluster import ClusterArchiver
from epochfence.operations.backing_up.live_logs import open_live_log
from epochfence.operations.backing_up.run import back_up
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.to_cluster import ClusterImport
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import encode_event
from tests.support.logs.archived_cluster import ArchivedCluster, read_rows
from tests.support.logs.file_clock import DAY_MS, records_of
from tests.support.logs.personal_data import SECRET
from tests.support.processes.verbs import ROOT, environment, run_verb, start_verb
from tests.support.programs.paying_agent import SLOW_ORDERS, Bank
from tests.support.servers import seaweed
from tests.support.servers.cluster import START_TIMEOUT_S, Cluster, skip_or_fail
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.rotating(files="operations")

MAILS = [f"mail-{number}" for number in range(20)]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with seaweed.provide(tmp_path_factory.mktemp("seaweed")) as server:
        yield server


def open_sandbox(cluster, prefix, directory, **options):
    directory.mkdir()
    sandbox = Sandbox(cluster, prefix, directory, **options).apply()
    sandbox.settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix)
    sandbox.where = "--bootstrap-servers", sandbox.bootstrap, "--prefix", prefix
    return sandbox


def start(sandbox):
    processor = sandbox.processor()
    processor.start()
    processor.wait_ready()
    return processor


def run(sandbox, location, **options):
    with closing(open_live_log(sandbox.settings, sandbox.bootstrap)) as source:
        return back_up(source, open_store(str(location)), **options)


def work_until_the_loss(broker, old, bank_path, url):
    """The last point has a lagging processor and running calls. These are confirmed, and then the broker is killed."""
    bank, processor, store = Bank(bank_path, can_refund=False), start(old), open_store(url)
    command = sys.executable, "-m", "tests.support.programs.paying_agent", bank_path, old.bootstrap, old.prefix
    events = ArchivedCluster().events
    with (
        subprocess.Popen(command, env=environment(), cwd=ROOT) as agent,
        start_verb("backup", url, "--every", "1s", "--metrics-address", "", *old.where) as backup,
    ):
        try:
            until(lambda: len(bank.read("answer")) > 30 and bank.read("failed refund"), "it pays", 120)
            until(lambda: set(SLOW_ORDERS) <= dict(bank.read("payment")).keys(), "the slow payments run", 120)
            events.now_ms = wall_clock_ms()
            processor.suspend()
            old.send_all(
                replace(events.tool_call(mail, runner="gateway"), tool="mail", timeout_ms=900_000) for mail in MAILS
            )
            for _ in range(2):  # the first of these points may have begun earlier
                newest = next(iter_point_numbers(store), 0)
                old.send(events.entry("resource/activity", b""))
                until(lambda newest=newest: next(iter_point_numbers(store), 0) > newest, "a point is written", 120)
            backup.kill()
            processor.kill()  # after so long a pause it would exit, if a transaction was open
            processor = start(old)
            bank.note("release", "slow", "payments")
            until(lambda: set(SLOW_ORDERS) <= dict(bank.read("answer")).keys(), "they are confirmed", 120)
            until(lambda: len(bank.read("mail")) == len(MAILS), "the mails are sent", 120)
            os.kill(broker.status().pid, signal.SIGKILL)
        finally:
            for process in (agent, backup, processor):
                process.kill()
        assert b"has failed" not in backup.stderr.read().rpartition(b"backed up")[0]


def test_the_drill(cluster, prefix, server, tmp_path):
    """Under load, destroy the cluster, restore into another, and repeat every request. The bank is the judge."""
    broker, url = LocalBroker(tmp_path / "broker"), server.create_url()
    if missing := broker.missing():
        skip_or_fail(missing)
    try:
        doomed = Cluster(broker.start(timeout_s=START_TIMEOUT_S).bootstrap_servers, "local")
        with open_sandbox(doomed, prefix, tmp_path / "old") as old:
            work_until_the_loss(broker, old, tmp_path / "bank", url)
    finally:
        broker.stop()
    shutil.rmtree(tmp_path / "broker")

    assert run_verb("audit", "verify", "--from", url).returncode == 0
    bank, point_ms = Bank(tmp_path / "bank", can_refund=True), open_export(url).point.time_ms
    before_the_point = [order for order, at_ms in bank.read("answer") if int(at_ms) < point_ms]
    assert (len(before_the_point) > 30, bank.read("refund")) == (True, [])

    async def restore_and_repeat_every_request(new):
        payments = dict(bank.read("payment"))
        async with connect(new.settings) as connection, bank.serve_mails(connection):  # they do not wait for the import
            said = await asyncio.to_thread(run_verb, "import", url, *new.where, timeout_s=120)
            assert b"Reconcile the calls that were made since then" in said.stdout, said.stderr
            await asyncio.to_thread(start, new)
            async with Fence.open(bank.tools, connection=connection, name=None, tenant=None):
                await eventually(lambda: ("doubtful", payments["doubtful"]) in bank.read("refund"), 120)
                for order in SLOW_ORDERS:
                    with pytest.raises(NotDone, match="flagged for an operator"):
                        await bank.pay_slowly(order)
                answers = await asyncio.gather(*map(bank.pay, before_the_point))
                assert answers == [f"receipt of {order}" for order in before_the_point]
                listed = {line.split("\t")[2] for line in said.stdout.decode().splitlines() if "\t" in line}
                assert listed >= set(MAILS)
                assert len(listed) >= len(MAILS) + len(SLOW_ORDERS)
                assert [order for order, _ in bank.read("refund")] == ["doubtful"] * len(bank.read("refund"))
                assert bank.read("recall") == []

                # The operator has the mails recalled, and keeps the payments.
                for options in (("--tool", "mail"), ("--keep",)):
                    words = "resolve", "--cause", "restore", *options, "--apply", *new.where
                    resolved = await asyncio.to_thread(run_verb, *words, timeout_s=120)
                    assert resolved.returncode == 0, resolved.stderr
                assert await Operator(connection, "test").standing() == []

    with open_sandbox(cluster, prefix, tmp_path / "new") as new:
        asyncio.run(restore_and_repeat_every_request(new))
        assert set(Counter(order for order, _ in bank.read("payment") + bank.read("mail")).values()) == {1}
        assert dict(bank.read("refund")).keys() == {"doubtful"}
        assert dict(bank.read("recall")).keys() == set(MAILS)
        verified = run_verb("audit", "verify", *new.where)
        assert verified.returncode == 0, verified.stderr
        with pytest.raises(UsageError, match="backup of another log"):
            run(new, url)


def test_an_open_transaction_holds_no_point_back_and_an_undecided_call_is_escalated(cluster, prefix, tmp_path):
    events = ArchivedCluster().events
    events.now_ms = wall_clock_ms()
    with open_sandbox(cluster, prefix, tmp_path / "old", partitions=1) as old:
        producer = Producer({"bootstrap.servers": old.bootstrap, "transactional.id": f"{prefix}sender"})
        producer.init_transactions(60)
        old.send(events.tool_call("undecided"))
        producer.begin_transaction()
        producer.produce(f"{prefix}tool-calls", encode_event(events.tool_call("open")), b"open")
        producer.flush(60)
        run(old, tmp_path / "backup")
        source = ImportSource(open_export(tmp_path / "backup"), prefix, lambda words: None)
        assert [call.call_id for call in source.escalated_calls] == ["undecided"]
        producer.commit_transaction(60)
        until(lambda: run(old, tmp_path / "backup").is_new)
        assert len(ImportSource(open_export(tmp_path / "backup"), prefix, lambda words: None).escalated_calls) == 2

        old.send(events.tool_call("deleted"))
        [future] = old.admin.delete_records([TopicPartition(f"{prefix}tool-calls", 0, 4)]).values()
        future.result(60)
        for prune in (False, True):
            with pytest.raises(UsageError, match=r"offsets 3 to 3 of .*tool-calls\[0\] have left the log.*retention"):
                run(old, tmp_path / "backup", prune=prune)


def recreate_topics(sandbox):
    sandbox.stop_all()
    topics = [name for name in sandbox.admin.list_topics(timeout=60).topics if name.startswith(sandbox.prefix)]
    for future in sandbox.admin.delete_topics(topics).values():
        future.result(60)
    until(lambda: not set(topics) & set(sandbox.admin.list_topics(timeout=60).topics))
    sandbox.apply()


def read_table(sandbox):
    found = records_of(ClusterSource(sandbox.settings, sandbox.bootstrap))
    return {key: row for number in range(2) for key, row in read_rows(found["epoch-table", number]).items()}


def test_a_pruned_backup_is_restored_and_that_log_can_be_rebuilt_archived_and_backed_up(
    cluster, prefix, server, tmp_path
):
    past, url = ArchivedCluster(2, prefix, retention_ms=10 * DAY_MS), server.create_url()
    events = past.events
    events.now_ms = wall_clock_ms() - 100 * DAY_MS
    past.send(events.entry("resource/stock", b"old claim", keep_ms=400 * DAY_MS))
    for number in range(8):  # sent in transactions, so that a marker follows each cut
        opened = past.send(events.tool_call(f"old-{number}", SECRET), skipped_offsets=1)
        past.send(events.result(opened), skipped_offsets=3)
    events.now_ms += 60 * DAY_MS
    for number in range(8):
        past.call(f"middle-{number}")
    events.now_ms += 35 * DAY_MS
    past.send(events.entry("resource/stock", b"new claim"))
    past.send(events.entry("conversation/trip", b"first", keep_ms=30 * DAY_MS))
    young = past.call("young", b"a young body")
    past.send(events.tool_call("running", b"seat 12"))
    back_up(past, open_store(str(tmp_path / "past")))

    async def go_on(sandbox):
        undone = asyncio.Queue()

        async def undo(dispatch):
            undone.put_nowait(dispatch.arguments)

        async with connect(sandbox.settings) as log, Planner(log, answer_timeout_ms=60_000) as planner:
            repeated = await planner.open("charge", b"a young body", call_id="young")
            assert (repeated.payload, repeated.incarnation) == (b"done", young.incarnation)
            ledgers = Ledgers(log, "test", answer_timeout_ms=60_000)
            entries = await ledgers.entries(await ledgers.append("conversation/trip", b"second"))
            assert [entry.body for entry in entries] == [b"first", b"second"]
            assert (await ledgers.append("resource/stock", b"third claim")).count == 3
            async with Compensator(log, {"charge": undo}, journal=MemoryJournal(), settle_ms=None):
                assert [response async for response in Operator(log, "test").compensate_again("running")]
                assert await asyncio.wait_for(undone.get(), 60) == b"seat 12"

    def archive(sandbox, name, days):
        return ClusterArchiver(sandbox.settings, sandbox.bootstrap, tmp_path / name, days * DAY_MS).run(wall_clock_ms())

    with open_sandbox(cluster, prefix, tmp_path / "log", partitions=2, retention_ms=10 * DAY_MS) as sandbox:
        source = ImportSource(open_export(tmp_path / "past"), prefix, lambda words: None)
        ClusterImport(sandbox.settings, sandbox.bootstrap).run(source)
        start(sandbox)
        run(sandbox, url)
        assert archive(sandbox, "archive", 50).decision_count == 17
        assert run(sandbox, tmp_path / "with the archive").is_new
        assert prove(open_export(tmp_path / "with the archive"), at_rest=False).complete
        assert run(sandbox, url).deleted_count == 0
        assert SECRET in repr(records_of(open_export(url))).encode()
        sandbox.stop_all()
        assert b"Pruned" in run_verb("backup", url, "--prune", *sandbox.where).stdout
        assert SECRET not in repr(records_of(open_export(url))).encode()
        assert not run(sandbox, url, prune=True).is_new
        refused = run_verb("import", url, "--log", f"file:{tmp_path / 'file'}", "--prefix", prefix)
        assert (refused.returncode, b"restore it to Kafka" in refused.stderr) == (2, True)
        table, old_log = read_table(sandbox), records_of(ClusterSource(sandbox.settings, sandbox.bootstrap))

        recreate_topics(sandbox)
        for step in ("partition 1: 0 of", "partition 1: 0 of results", "partition 1: 0 of epoch-table"):

            def stop(words, step=step):
                if words.startswith(step):
                    raise KeyboardInterrupt

            with pytest.raises(KeyboardInterrupt):
                ClusterImport(sandbox.settings, sandbox.bootstrap).run(ImportSource(open_export(url), prefix, stop))
        said = run_verb("import", url, *sandbox.where)
        assert said.returncode == 0, said.stderr
        new_log = records_of(ClusterSource(sandbox.settings, sandbox.bootstrap))
        assert read_table(sandbox) == table
        assert all(new_log[key] == old_log[key] for key in old_log if key[0] in ("tool-calls", "results"))

        for number in range(2):
            sandbox._sender.produce(f"{prefix}epoch-table", None, b"\0checkpoint", number)
        assert sandbox._sender.flush(60) == 0
        start(sandbox)
        assert read_table(sandbox).keys() == table.keys()
        asyncio.run(go_on(sandbox))
        assert run(sandbox, tmp_path / "next").is_new
        assert archive(sandbox, "next archive", 20).decision_count == 16
        assert run(sandbox, tmp_path / "next", prune=True).deleted_count
        assert ImportSource(open_export(tmp_path / "next"), prefix, lambda words: None).cuts.keys() == {0, 1}
        assert json.loads(run_verb("audit", "verify", "--json", *sandbox.where).stdout)["holds"]
