"""Every reader of `decisions` fails behind a lost decision, and reads on behind a zombie's."""

import asyncio
import time
from contextlib import aclosing

import pytest
from sqlalchemy import create_engine

from epochfence.clients import Decisions, connect
from epochfence.clients.confluent import SealedConsumer, consumer_config
from epochfence.clients.reading.listing import list_decisions
from epochfence.errors import LogError
from epochfence.log import gap_watch
from epochfence.log.kafka.reader import CommittedReader
from epochfence.settings import load_settings
from epochfence.testing.brokers import unique_prefix
from tests.support.logs.crafted_runs import CraftedLog
from tests.support.logs.written_log import where
from tests.support.processes.faust_worker import FaustWorker
from tests.support.processes.verbs import run_verb
from tests.support.servers.cluster import forget
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.integration

VIEW = """
import faust
from epochfence.clients.faust import decisions_topic
from epochfence.settings import load_settings

settings = load_settings()
app = faust.App(settings.topic_prefix + "view.faust", broker="kafka://" + settings.bootstrap_servers)

@app.agent(decisions_topic(app))
async def show(stream):
    async for committed in stream:
        pass
"""


def crafted(cluster, directory):
    prefix = unique_prefix()
    with Sandbox(cluster, prefix, directory, partitions=1) as sandbox:
        yield CraftedLog(sandbox)
    forget(cluster, prefix)


@pytest.fixture
def log(cluster, tmp_path):
    yield from crafted(cluster, tmp_path)


@pytest.fixture(scope="module")
def damaged(cluster, tmp_path_factory):
    for log in crafted(cluster, tmp_path_factory.mktemp("damaged")):
        log.append([4], after=log.append([3], after=log.first))
        yield log.sandbox


def settings_of(sandbox):
    return load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=sandbox.prefix)


@pytest.mark.parametrize("reader", ["read", "follow", "view", "shared view"])
def test_a_reader_on_a_connection_raises(damaged, tmp_path, reader):
    async def read(decisions):
        if "view" not in reader:
            return [one async for one in decisions.read(follow=reader == "follow")]
        engine = create_engine(f"sqlite:///{tmp_path}/view.db")
        try:
            return await decisions.apply(engine, lambda *_: None, view="v", shared=reader == "shared view")
        finally:
            engine.dispose()

    async def main():
        async with asyncio.timeout(60), connect(settings_of(damaged)) as connection:
            await read(Decisions(connection))

    with pytest.raises(LogError, match="seq 2 is missing"):
        asyncio.run(main())


def test_a_reader_raises_if_it_joins_the_follower_before_its_own_consumer_reports_the_end(damaged, monkeypatch):
    poll_batch = CommittedReader.poll_batch
    monkeypatch.setattr(CommittedReader, "poll_batch", lambda reader, _, timeout_s: poll_batch(reader, 1, timeout_s))

    async def main():
        async with asyncio.timeout(60), connect(settings_of(damaged)) as connection:
            await asyncio.to_thread(until, lambda: connection._is_following, "the follower is at the end")
            return [one async for one in Decisions(connection).read()]

    with pytest.raises(LogError, match="seq 2 is missing"):
        asyncio.run(main())


@pytest.mark.parametrize("command", ["decisions", "decisions --follow", "audit rejected", "watch --once"])
def test_a_command_names_the_missing_decision(damaged, command):
    done = run_verb(*command.split(), *where(damaged.cluster, damaged.prefix))
    assert (done.returncode, b"seq 2 is missing" in done.stderr) == (4, True), done.stderr


@pytest.mark.parametrize(("command", "exit_code"), [("audit verify", 4), ("audit timeline call-1", 1)])
def test_the_audit_still_examines_the_damage(damaged, command, exit_code):
    done = run_verb(*command.split(), *where(damaged.cluster, damaged.prefix))
    assert (done.returncode, b"seq 2" in done.stdout + done.stderr) == (exit_code, True), done.stderr


def test_a_faust_worker_exits(damaged, tmp_path):
    (tmp_path / "view.py").write_text(VIEW)
    with FaustWorker(damaged, "view", tmp_path) as worker:
        assert worker.wait_exit() != 0
        assert "seq 2 is missing" in worker.said()


def test_a_sealed_consumer_passes_a_zombie_and_raises_at_a_gap_until_it_is_filled(log, monkeypatch):
    def poll_to_the_end():
        def is_at_end():
            seqs.extend(one.decision.seq for one in sealed.poll(0.1))
            return [tp.offset for tp in consumer.position(consumer.assignment())] == [log.sandbox.end("decisions", 0)]

        until(is_at_end, "all is read")

    seqs = []
    settings = settings_of(log.sandbox)
    second = log.append([2], after=log.first)
    log.append([4], after=log.append([2, 3], after=log.first))
    with SealedConsumer(consumer_config(f"{settings.topic_prefix}view.sealed", settings), settings) as sealed:
        consumer = sealed._consumer
        monkeypatch.setattr(gap_watch, "GRACE_S", 600)
        poll_to_the_end()
        log.append([4], after=second)
        poll_to_the_end()
        monkeypatch.setattr(gap_watch, "GRACE_S", 0)
        for timeout in (0, 0, -1):
            with pytest.raises(LogError, match="seq 3 is missing"):
                sealed.poll(timeout)
        monkeypatch.setattr(gap_watch, "GRACE_S", 600)
        log.append([3, 4], after=second)
        poll_to_the_end()
    assert seqs == [1, 2, 3, 4]


def test_readers_that_had_caught_up_raise_too(log):
    asyncio.run(read_into_a_gap(log))


async def read_into_a_gap(log):
    settings = settings_of(log.sandbox)
    deadline = time.monotonic() + 60
    listed = list_decisions(settings, log.sandbox.bootstrap, follow=True, stop=lambda: time.monotonic() > deadline)
    async with asyncio.timeout(60), connect(settings) as connection, aclosing(Decisions(connection).read()) as read:
        second = log.append([2], after=log.first)
        for seq in (1, 2):
            assert next(listed).decision.seq == (await anext(read)).decision.seq == seq
        log.append([5], after=log.append([4], after=second))
        with pytest.raises(LogError, match="seq 3 is missing"):
            await anext(read)
        with pytest.raises(LogError, match="seq 3 is missing"):
            next(listed)
        await asyncio.to_thread(until, lambda: "seq 3" in str(connection.outage.reason), "a fence would not be ready")
