"""Plain confluent-kafka: the pages' programs, the seal, and a producer that is set up wrongly."""

import asyncio
import json
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from dataclasses import replace

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from epochfence.agents import Fence, NotDone, fenced, this_call
from epochfence.calls import PersonNeeded
from epochfence.clients import Compensator, MemoryJournal, Planner, connect
from epochfence.clients.confluent import SealedConsumer, consumer_config
from epochfence.errors import LogError, UsageError
from epochfence.settings import load_settings
from epochfence.wire.codec import NoLookup, OutputDecoder, encode_body, encode_event, get_frame
from tests.support.logs import builders
from tests.support.logs.memory_archive import DECISIONS, MemoryArchive
from tests.support.markdown import blocks
from tests.support.processes import tutorial
from tests.support.processes.verbs import ROOT, environment, run_verb
from tests.support.servers.fenced import fence
from tests.support.servers.sandbox import Sandbox
from tests.support.servers.topic_changes import create_topic
from tests.support.waiting import until

pytestmark = pytest.mark.integration

PLAIN_PRODUCER = """
from confluent_kafka import Producer
from confluent_kafka.serialization import MessageField, SerializationContext

from epochfence.clients.confluent import EventSerializer, Partitioner, producer_config

producer = Producer(producer_config())
serialize = EventSerializer(source="shop")
partition_of = Partitioner()

topic = "epochfence.tool-calls"
call = {"call_id": "order-7", "tool": "ship", "arguments": {"order": 7}, "timeout_ms": 30_000}
value = serialize(call, SerializationContext(topic, MessageField.VALUE))
producer.produce(topic, value, key="order-7", partition=partition_of("order-7"))
producer.flush()
"""


@pytest.fixture(scope="module")
def log(cluster, tmp_path_factory):
    with fence(cluster, tmp_path_factory.mktemp("plain")) as running:
        yield running


def programs_of(page, log):
    text = (ROOT / "docs/clients" / page).read_text("utf-8")
    return [tutorial.with_prefix(program, log.sandbox.prefix) for program in blocks(text, "python")]


def test_the_page_consumes_the_decision_about_a_plain_producers_event(log, monkeypatch):
    for name, value in log.variables.items():
        monkeypatch.setenv(name, value)
    page = {}
    for program in (tutorial.with_prefix(PLAIN_PRODUCER, log.sandbox.prefix), *programs_of("confluent-kafka.md", log)):
        exec(program, page)

    def handle(decision):
        if decision.call_id == "order-7":
            raise InterruptedError(decision.dispatch.arguments.decode())

    with pytest.raises(InterruptedError, match='"order":7'):
        page["consume"](handle)


def test_the_pages_view_equals_the_backend(log, tmp_path):
    backend = {}

    class DeclinedError(Exception):
        pass

    def cancel(undo):
        if undo.args["name"] == "kept":
            raise PersonNeeded("it has been delivered")
        backend.pop(undo.args["name"], None)

    @fenced(undo=cancel, no_effect=DeclinedError, timeout=30, settle=0)
    async def order(name: str) -> str:
        if name == "declined":
            raise DeclinedError
        backend[name] = this_call().call_id
        if name in ("undone", "kept"):
            raise ConnectionResetError
        return "ordered"

    def publish():
        assert run_verb("publish", "--once", "--state", str(tmp_path / "state"), *log.options).returncode == 0

    async def scene():
        async with (
            connect(log.settings) as connection,
            Fence.open([order], connection=connection, name=None, tenant=None) as agent,
        ):
            for name in ("good", "declined", "undone", "kept", "rolled back"):
                with agent.step(name, step=1, tool_call_id="a"), suppress(NotDone, DeclinedError):
                    await order(name)
            await asyncio.to_thread(publish)
            log.sandbox.add_partitions("outcomes", 7)
            await agent.rollback("rolled back")

    asyncio.run(scene())
    kept = run_verb("resolve", backend["kept"], "--keep", *log.options)
    assert kept.returncode == 0, kept.stderr
    publish()
    assert backend.keys() == {"good", "kept"}
    assert not any(log.sandbox.end("outcomes", number) for number in range(4, 7)), "a key stays in its partition"

    def column(query):
        with closing(sqlite3.connect(tmp_path / "view.db")) as database, suppress(sqlite3.OperationalError):
            return sorted(row[0] for row in database.execute(query))

    command = [sys.executable, "-c", programs_of("decisions.md", log)[0]]
    with subprocess.Popen(command, cwd=tmp_path, env=environment() | log.variables) as view:
        try:
            outcomes = ["done", "failed", "kept", "undone", "undone"]
            until(lambda: column("SELECT outcome FROM calls WHERE tool = 'order'") == outcomes, "all is read", 60)
        finally:
            view.kill()
    assert column("SELECT call_id FROM orders") == sorted(backend.values())


def test_misrouted_successes_are_named_everywhere_and_can_be_undone(log):
    seats, tokens = set(), {}
    wrong_partitions = {log.sandbox.call_id_in(0, "misrouted"): 1, "stray": 4}

    async def release(run):
        tokens[run.call_id] = run.token
        seats.discard(run.call_id)

    def book_late_and_ask_everyone():
        log.sandbox.add_partitions("results", 5)
        producer = Producer({"bootstrap.servers": log.sandbox.bootstrap})
        for call_id, partition in wrong_partitions.items():
            seats.add(call_id)
            late = builders.result(1, call_id=call_id, incarnation=tokens[call_id].incarnation, source="slow-gateway")
            producer.produce(log.sandbox.prefix + "results", encode_event(late), call_id, partition)
        assert producer.flush(30) == 0
        words = ("MISROUTED", "EXTRA_PARTITION", "slow-gateway", "partitioner=murmur2_random")
        until(lambda: all(word in log.processor.stderr.read_text() for word in words), "the processor logs both")
        doctor = run_verb("doctor", *log.options)
        assert doctor.returncode == 1
        assert f"was rejected for {', '.join(wrong_partitions)}." in doctor.stdout.decode()
        for said in (doctor.stdout, run_verb("watch", "--once", *log.options).stdout):
            assert [word for word in words if word.encode() not in said] == []
            assert builders.HELD not in said
        results = run_verb("audit", "rejected", "--results", *log.options).stdout
        assert run_verb("send", *log.options, stdin=results).returncode == 0
        until(lambda: not seats, "the ghost writes are undone")

    async def scene():
        async with (
            connect(log.settings) as connection,
            Compensator(connection, {"book": release}, journal=MemoryJournal(), settle_ms=None),
        ):
            async with Planner(connection, "agent") as planner:
                for call_id in wrong_partitions:
                    await planner.call("book", call_id=call_id, timeout_ms=500)
                    await planner.settled(call_id, within_ms=30_000)
            await asyncio.to_thread(book_late_and_ask_everyone)

    asyncio.run(scene())
    after = run_verb("audit", "rejected", "--json", *log.options)
    assert (after.returncode, [each["effect"] for each in json.loads(after.stdout)["successes"]]) == (
        0,
        ["covered"] * 2,
    )


@pytest.mark.parametrize(
    "more", [{}, {"partition.assignment.strategy": "cooperative-sticky"}, {"group.protocol": "consumer"}], ids=str
)
def test_a_group_skips_void_decisions_right_after_its_offset_and_stops_at_a_loss(cluster, prefix, tmp_path, more):
    archive = MemoryArchive()
    for number in range(5):
        archive.say(builders.call(call_id=f"{number}a"), builders.call(call_id=f"{number}b"))
    values = [record.value for record in archive.topics[DECISIONS]]
    unsealed = replace(OutputDecoder(NoLookup()).decode_decision(values[2]), call_id="void")
    void = [values[3], get_frame("decision") + encode_body("decision", unsealed)]  # the end of a run, and a beginning
    for topic in ("decisions", "schemas"):
        create_topic(Sandbox(cluster, prefix, tmp_path).admin, prefix + topic)
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers})
    for value in (*values[:2], *void, *values[2:4], *values[6:]):
        producer.produce(prefix + "decisions", value)
    assert producer.flush(30) == 0
    settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)
    for expected in (["0a", "0b"], ["1a", "1b"]):
        with SealedConsumer(consumer_config(prefix, settings) | more, settings) as decisions:
            assert [committed.decision.call_id for committed in decisions.poll(60)] == expected
            assert decisions.commit()
            for _ in range(2 * ("1a" in expected)):
                with pytest.raises(LogError, match="seq 5 is missing"):
                    decisions.poll(60)


class WatchedConsumer(Consumer):
    """Notes whether a rebalance was still queued at its close, which is when librdkafka can deadlock."""

    had_queued_rebalance = None

    def close(self):
        if self.had_queued_rebalance is None:
            assignment = self.assignment()
            self.poll(0)
            self.had_queued_rebalance = self.assignment() != assignment
        super().close()


def test_a_consumer_that_its_group_has_dropped_can_commit_and_close(log, monkeypatch):
    log.sandbox.send(builders.timeout(1, call_id="for the slow consumer"))
    slow = {"session.timeout.ms": 6_000, "max.poll.interval.ms": 6_000}
    config = consumer_config(log.sandbox.prefix + "slow", log.settings)
    monkeypatch.setattr("epochfence.clients.confluent.Consumer", WatchedConsumer)
    with SealedConsumer(config | slow, log.settings) as dropped:
        assert dropped.poll(60)
        with SealedConsumer(config, log.settings) as successor:
            assert successor.poll(60)
            assert dropped.commit() is False
    assert dropped._consumer.had_queued_rebalance is False
    dropped.close()  # a second close does nothing, as with a plain Consumer


def test_an_idle_group_passes_markers_and_aborted_records_but_no_unsealed_decision(cluster, prefix, tmp_path):
    archive = MemoryArchive()
    for number in range(3):
        archive.say(builders.call(call_id=f"{number}a"), builders.call(call_id=f"{number}b"))
    values = [record.value for record in archive.topics[DECISIONS]]
    sandbox = Sandbox(cluster, prefix, tmp_path)
    place = TopicPartition(prefix + "decisions", 0)
    create_topic(sandbox.admin, place.topic)
    create_topic(sandbox.admin, prefix + "schemas")
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "transactional.id": prefix})
    producer.init_transactions(60)
    settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=prefix)

    def write(part, end=producer.commit_transaction):
        producer.begin_transaction()
        for value in part:
            producer.produce(place.topic, value)
        assert producer.flush(30) == 0
        end(30)

    def committed_after_reading_to(end):
        consumer = decisions._consumer
        until(lambda: decisions.poll(0.1) == [] and consumer.position([place])[0].offset == end, "all is read", 60)
        assert decisions.commit()
        return consumer.committed([place], 30)[0].offset

    write(values[:2])
    with SealedConsumer(consumer_config(prefix, settings), settings) as decisions:
        assert len(decisions.poll(60)) == 2
        assert decisions.commit()
    with SealedConsumer(consumer_config(prefix, settings), settings) as decisions:
        assert committed_after_reading_to(3) == 3, "a restart that finds only a marker"
        write(values[2:4])
        assert len(decisions.poll(60)) == 2
        write(values[4:], producer.abort_transaction)
        assert committed_after_reading_to(9) == 9
        write(values[4:5])
        assert committed_after_reading_to(11) == 9
        write(values[5:])
        assert [committed.decision.call_id for committed in decisions.poll(60)] == ["2a", "2b"]
        assert committed_after_reading_to(13) == 13


def test_a_plain_config_commits_only_on_request(cluster, prefix, tmp_path):
    archive = MemoryArchive()
    archive.say(builders.call(call_id="a"), builders.call(call_id="b"))
    place = TopicPartition(prefix + "decisions", 0)
    for topic in (place.topic, prefix + "schemas"):
        create_topic(Sandbox(cluster, prefix, tmp_path).admin, topic)
    brokers = {"bootstrap.servers": cluster.bootstrap_servers}
    producer = Producer(brokers | {"transactional.id": prefix})
    producer.init_transactions(60)
    producer.begin_transaction()
    for record in archive.topics[DECISIONS]:
        producer.produce(place.topic, record.value)
    producer.commit_transaction(60)
    config, settings = brokers | {"group.id": prefix}, load_settings(topic_prefix=prefix, log="file:unrelated")
    with SealedConsumer(config, settings) as decisions:  # auto commit would commit as it closes
        assert len(decisions.poll(60)) == 2
    with SealedConsumer(config, settings) as decisions, closing(Consumer(config)) as group:
        assert len(decisions.poll(60)) == 2
        producer.begin_transaction()
        producer.send_offsets_to_transaction(decisions.offsets(), decisions.consumer_group_metadata(), 60)
        producer.commit_transaction(60)
        assert group.committed([place], 60)[0].offset == 2
    for name, value in ("enable.auto.commit", "true"), ("isolation.level", "read_uncommitted"), ("group.id", ""):
        with pytest.raises(UsageError, match=name):
            SealedConsumer(config | {name: value}, settings)
