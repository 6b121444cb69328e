"""Faust agents on a real broker: the example with a real processor, and what a reader of decisions must never do."""

import json
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from epochfence.clients.call_ids import for_business_key
from epochfence.log.running_hash import INITIAL_CHAIN
from epochfence.protocol.decisions import Checkpoint, Decision, InputPosition
from epochfence.protocol.vocabulary import Outcome, Reason, Verdict
from epochfence.wire.codec import FRAME_BYTES, SINGLE_OBJECT_MAGIC, DecisionEncoder, NoLookup, OutputDecoder
from epochfence.wire.fingerprint import fingerprint, fingerprint_key
from epochfence.wire.schemas import INPUT_TOPICS, load_schema
from tests.support.logs.builders import Log, call, result
from tests.support.markdown import blocks, section
from tests.support.processes.faust_worker import FaustWorker
from tests.support.processes.verbs import run_verb
from tests.support.servers.cluster import Cluster
from tests.support.servers.fenced import Fenced
from tests.support.servers.sandbox import Sandbox
from tests.support.servers.topic_changes import create_topic
from tests.support.waiting import stays, until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="programs")]

PAGE = Path(__file__).parents[3] / "docs/clients/decisions.md"
EXAMPLE = "examples.faust_planner"
ORDERS = [f"order-{number}" for number in range(12)]

ACTING = """
import faust
from epochfence.broker import find_cluster
from epochfence.clients.faust import acting_on_dispatches, event_topic
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Action, Outcome
from epochfence.settings import load_settings

settings = load_settings()
app = faust.App(
    settings.topic_prefix + "acting",
    broker="kafka://" + find_cluster(settings),
    topic_disable_leader=True,
    processing_guarantee="exactly_once",
)
decisions = acting_on_dispatches(app, settings)
results = event_topic(app, Result, settings)


@app.agent(decisions)
async def act(stream):
    async for committed in stream:
        to_do = committed.decision.dispatch
        if to_do is not None and to_do.action is Action.CALL:
            call_id, once = committed.decision.call_id, f"{to_do.incarnation}-{to_do.epoch}"
            answer = Result(once, call_id, to_do.epoch, to_do.incarnation, once, Outcome.SUCCESS, b"sent", "acting", 0)
            await results.send(value=answer)
"""


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    """Topics without a processor, so that a test may write decisions of its own making."""
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        make_orders(sandbox.apply())
        yield sandbox


def make_orders(sandbox: Sandbox) -> None:
    topic = f"{sandbox.prefix}orders"
    create_topic(sandbox.admin, topic, sandbox.partitions)


def order(sandbox: Sandbox, *numbers: str) -> None:
    sandbox.send_raw("orders", ((number.encode(), number.encode()) for number in numbers))


def committed_of(call_id: str) -> Decision:
    """The decision that commits a call."""
    return Log(call(call_id=call_id), result(1, call_id=call_id)).decisions[-1]


def value_of(decision: Decision, *, sealed: bool = True) -> bytes:
    encoder = DecisionEncoder()
    inputs = tuple(InputPosition(topic, "id", 0) for topic in INPUT_TOPICS)
    checkpoint = Checkpoint(decision.seq, inputs, "id", 1, 0, 0, 0, INITIAL_CHAIN)
    return encoder.build_value(
        encoder.encode_for_chain(decision), encoder.encode_trailer(0, checkpoint if sealed else None)
    )


def decisions_of(sandbox: Sandbox) -> list[Decision]:
    decoder = OutputDecoder(NoLookup())
    return [decoder.decode_decision(record.value) for partition in sandbox.read("decisions") for record in partition]


def commits_of(sandbox: Sandbox, begins: str) -> list[Decision]:
    return [
        each for each in decisions_of(sandbox) if each.verdict is Verdict.COMMIT and each.call_id.startswith(begins)
    ]


def seen_by(worker: FaustWorker, count: int) -> list[str]:
    return [json.loads(line)["call_id"] for line in worker.wait_lines(count)]


def test_the_example_plans_and_sees_its_calls_through(fenced: Fenced, tmp_path: Path) -> None:
    sandbox = fenced.sandbox
    make_orders(sandbox)
    sandbox.add_partitions("tool-calls", 7)  # Faust's own partitioner would use all of them
    with FaustWorker(sandbox, EXAMPLE, tmp_path) as worker:
        order(sandbox, *ORDERS, ORDERS[0])
        sandbox.wait_decided(len(ORDERS) + 1, fenced.processor)
        opened = [each for each in decisions_of(sandbox) if each.verdict is Verdict.OPEN]
        assert {each.call_id for each in opened} == {for_business_key("ship", number) for number in ORDERS}
        # The order that came twice is one call.
        (other,) = [each for each in decisions_of(sandbox) if each.verdict is not Verdict.OPEN]
        assert (other.reason, other.call_id) == (Reason.DUPLICATE, for_business_key("ship", ORDERS[0]))
        for each in opened:
            assert each.dispatch is not None
            sandbox.send(result(1, call_id=each.call_id, incarnation=each.dispatch.incarnation))
        assert sorted(seen_by(worker, len(ORDERS))) == sorted(each.call_id for each in opened)

        # An order from before `retention_ms`, as after an offset reset, may be a call that the log has forgotten.
        decided = sandbox.decided()
        producer = Producer({"bootstrap.servers": sandbox.bootstrap})
        producer.produce(f"{sandbox.prefix}orders", b"old", timestamp=int(time.time() - 2 * 86_400) * 1000)
        assert producer.flush(30) == 0
        sandbox.wait_decided(decided + 1, fenced.processor)
        old = [each.reason for each in decisions_of(sandbox) if each.call_id == for_business_key("ship", "old")]
        assert old == [Reason.EXPIRED]


def test_an_agent_that_is_exactly_once_answers_dispatches(fenced: Fenced, tmp_path: Path) -> None:
    (tmp_path / "acting.py").write_text(ACTING)
    sandbox = fenced.sandbox
    sandbox.add_partitions("results", 7)
    with FaustWorker(sandbox, "acting", tmp_path):
        now_ms = time.time_ns() // 1_000_000
        sandbox.send_all(
            call(call_id=f"acted-{number}", timeout_ms=60_000, occurred_at_ms=now_ms) for number in range(5)
        )
        # Not so many decisions in all: the agent answers what others have left open too.
        until(lambda: len(commits_of(sandbox, "acted-")) == 5, "the agent's answers are committed", 90)
    committed = commits_of(sandbox, "acted-")
    assert len({each.call_id for each in committed}) == len(committed) == 5
    assert {each.committed_outcome for each in committed} == {Outcome.SUCCESS}


def save_reader_of_the_manual(index, sandbox, directory):
    program = blocks(section(PAGE.read_text(), "Faust"), "python")[index]
    program = program.replace("localhost:9092", sandbox.bootstrap).replace('"epochfence.', f'"{sandbox.prefix}')
    (directory / "reader.py").write_text(program)


def test_the_plain_view_of_the_manual_prints_and_commits_published_decisions(sandbox, tmp_path):
    save_reader_of_the_manual(0, sandbox, tmp_path)
    sandbox.processor().start()
    where = "--bootstrap-servers", sandbox.bootstrap, "--prefix", sandbox.prefix, "--state", str(tmp_path / "state")
    call_ids = [sandbox.call_id_in(0, name) for name in ("first", "second")]
    for count, call_id in enumerate(call_ids, 1):
        sandbox.send(result(1, call_id=call_id))
        until(lambda count=count: len(sandbox.read("decisions")[0]) == count, "it is decided", 90)
        assert run_verb("publish", "--decisions", "--once", *where).returncode == 0
    last = sandbox.read("published-decisions")[0][-1]
    place = TopicPartition(f"{sandbox.prefix}published-decisions", 0)
    config = {"bootstrap.servers": sandbox.bootstrap, "group.id": f"{place.topic}.audit"}
    with FaustWorker(sandbox, "reader", tmp_path) as worker, closing(Consumer(config)) as group:
        until(lambda: all(f"{call_id} REJECT" in worker.said() for call_id in call_ids), "both are printed", 90)
        until(lambda: group.committed([place], 30)[0].offset > last.offset, "both are committed", 90)


def test_the_reader_of_the_manual_prints_a_decision(sandbox, tmp_path):
    save_reader_of_the_manual(1, sandbox, tmp_path)
    sandbox.send_raw("decisions", [(b"k", value_of(committed_of("order-7")))])
    with FaustWorker(sandbox, "reader", tmp_path) as worker:
        until(lambda: "order-7 COMMIT" in worker.said(), "the decision is printed", 90)


def test_a_view_never_sees_what_was_aborted(sandbox: Sandbox, tmp_path: Path) -> None:
    """Faust alone reads what is not committed, unless its processing_guarantee is exactly_once. The view's is not."""
    writer = sandbox.transactional("writer")
    topic, key = f"{sandbox.prefix}decisions", b"ghost"
    for call_id, commits in (("ghost", False), ("real", True)):
        writer.begin_transaction()
        writer.produce(topic, value_of(committed_of(call_id)), key, partition=0)
        if commits:
            writer.commit_transaction(60)
        else:
            writer.flush(60)
            writer.abort_transaction(60)
    with FaustWorker(sandbox, EXAMPLE, tmp_path) as worker:
        assert seen_by(worker, 1) == ["real"]


def test_a_view_never_sees_what_no_checkpoint_seals(sandbox: Sandbox, tmp_path: Path) -> None:
    torn, real = (value_of(committed_of(name), sealed=name == "real") for name in ("torn", "real"))
    sandbox.send_raw("decisions", [(b"k", torn), (b"k", real)])
    with FaustWorker(sandbox, EXAMPLE, tmp_path) as worker:
        assert seen_by(worker, 1) == ["real"]


def test_a_record_that_is_no_decision_stops_the_worker_each_time(sandbox: Sandbox, tmp_path: Path) -> None:
    """Faust alone acknowledges it and goes on."""
    good = value_of(committed_of("good"))
    sandbox.send_raw("decisions", [(b"k", good), (b"k", b"no decision"), (b"k", good)])
    for _ in range(2):
        with FaustWorker(sandbox, EXAMPLE, tmp_path) as worker:
            assert worker.wait_exit() != 0
            assert "]@1 is not a decision" in worker.said()
    assert len(worker.lines()) <= 2, "the one after the damage was never shown; the one before it may come again"


SHIPPING = """
import asyncio, json, pathlib, sys
import faust
from epochfence.clients.faust import {topic}
from epochfence.settings import load_settings

output, settings = sys.stdout, load_settings()
app = faust.App(
    settings.topic_prefix + "view.shipping",
    broker="kafka://" + settings.bootstrap_servers,
    topic_disable_leader=True,
    processing_guarantee="{guarantee}",
    broker_commit_interval={commit_interval},
    broker_session_timeout=6,
    broker_heartbeat_interval=0.5,
)

@app.agent({topic}(app), concurrency=2)
async def ship(stream):
    async for committed in stream:
        call_id = committed.decision.call_id
        print(json.dumps(dict(call_id=call_id)), file=output, flush=True)
        while call_id == "slow" and not (pathlib.Path("hurry").exists() and not app.consumer.flow_active):
            await asyncio.sleep(0.05)
"""


@pytest.mark.rotating(one_in=2)
@pytest.mark.parametrize(
    ("topic", "guarantee"), [("decisions_topic", "at_least_once"), ("acting_on_dispatches", "exactly_once")]
)
def test_a_worker_commits_what_it_has_finished_and_nothing_else(sandbox, tmp_path, topic, guarantee):
    for module, commit_interval in (("often", 0.2), ("never", 3600), ("joining", 3600)):
        app = SHIPPING.format(topic=topic, guarantee=guarantee, commit_interval=commit_interval)
        (tmp_path / f"{module}.py").write_text(app)
    writer, place = sandbox.transactional("writer"), TopicPartition(f"{sandbox.prefix}decisions", 0)

    def decide(call_id, seq, *, sealed=True, commits=True):
        """Write a decision in a transaction of its own. Returns its offset. The next one is the marker's."""
        offset = sandbox.end("decisions", 0)
        writer.begin_transaction()
        writer.produce(place.topic, value_of(replace(committed_of(call_id), seq=seq), sealed=sealed), partition=0)
        writer.flush(60)
        (writer.commit_transaction if commits else writer.abort_transaction)(60)
        until(lambda: sandbox.end("decisions", 0, committed=True) == offset + 2, "the marker is written")
        return offset

    def committed():
        return group.committed([place], 60)[0].offset

    with closing(Consumer(sandbox.reader_config | {"group.id": f"{sandbox.prefix}view.shipping"})) as group:
        # An idle worker has no lag. After `kill -9`, only what follows a running handler is repeated.
        decide("a", 1)
        decide("b", 2)
        aborted = decide("aborted", 3, commits=False)
        with FaustWorker(sandbox, "often", tmp_path) as worker:
            until(lambda: committed() == aborted + 2, "the markers and the aborted record are committed")
            before_slow = decide("c", 3)
            until(lambda: committed() == before_slow + 2, "c is committed")
            decide("void", 3)
            decide("slow", 4)
            decide("d", 5)
            assert seen_by(worker, 5) == ["a", "b", "c", "slow", "d"]
            stays(lambda: committed() == before_slow + 2, "a running handler holds the offset", for_s=1)
            worker.kill()

        # A rebalance and SIGTERM each wait for the running handler and commit it, but no unsealed decision.
        (tmp_path / "hurry").touch()
        with FaustWorker(sandbox, "never", tmp_path) as worker:
            assert seen_by(worker, 2) == ["slow", "d"]
            with FaustWorker(sandbox, "joining", tmp_path) as other:
                until(lambda: "Worker ready" in other.said(), "the second worker has its partitions")
                decide("e", 6)
                last = decide("slow", 7)
                decide("unsealed", 8, sealed=False)
                until(lambda: len(worker.lines() + other.lines()) >= 4, "the new decisions are handled")
                assert sorted(seen_by(worker, 0) + seen_by(other, 0)) == ["d", "e", "slow", "slow"]
                for each in (worker, other):
                    each.terminate()
                assert [worker.wait_exit(), other.wait_exit()] == [0, 0]
        assert last < committed() <= last + 2


SLOW_TO_COMMIT = """
import asyncio, threading
from faust.transport.drivers.aiokafka import AIOKafkaConsumerThread, Consumer
from examples.faust_planner import app

commit, on_thread_stop = Consumer._commit, AIOKafkaConsumerThread.on_thread_stop
takes_no_calls, has_called = threading.Event(), threading.Event()

async def stop_slowly(self):
    await on_thread_stop(self)
    takes_no_calls.set()
    await asyncio.to_thread(has_called.wait)

async def commit_late(self, offsets):
    await asyncio.to_thread(takes_no_calls.wait)
    asyncio.get_running_loop().call_later(0.1, has_called.set)
    return await commit(self, offsets)

Consumer._commit, AIOKafkaConsumerThread.on_thread_stop = commit_late, stop_slowly
app.conf.broker_commit_interval = 3600
"""


def test_a_worker_leaves_if_its_consumer_thread_ends_during_the_last_commit(sandbox, tmp_path):
    (tmp_path / "slow.py").write_text(SLOW_TO_COMMIT)
    sandbox.send_raw("decisions", [(b"k", value_of(committed_of("good")))])
    with FaustWorker(sandbox, "slow", tmp_path) as worker:
        worker.wait_lines(1)
        sandbox.send_raw("decisions", [(b"k", b"no decision")])
        assert worker.wait_exit() != 0
        assert "]@1 is not a decision" in worker.said()


LATE_REBALANCE = """
import asyncio, contextlib, os, signal
from faust.transport.drivers.aiokafka import ConsumerRebalanceListener as Listener
from examples.faust_planner import app

async def call_back_late(listener, partitions, call_back=Listener.{callback}):
    app.consumer.close()  # as Faust does when a rebalance starts during a shutdown
    os.kill(os.getpid(), signal.SIGTERM)
    with contextlib.suppress(asyncio.CancelledError):  # as wait_for does if the response arrives at that moment
        await asyncio.Future()
    await asyncio.sleep(0.5)  # the fault's delay, in which the app starts to join this thread
    await call_back(listener, partitions)

Listener.{callback} = call_back_late
"""


@pytest.mark.parametrize("callback", ["on_partitions_revoked", "on_partitions_assigned"])
def test_a_worker_exits_if_a_rebalance_reaches_it_while_its_consumer_stops(sandbox, tmp_path, callback):
    (tmp_path / "late.py").write_text(LATE_REBALANCE.format(callback=callback))
    with FaustWorker(sandbox, "late", tmp_path) as worker:
        assert worker.wait_exit() == 0


def test_a_decision_of_another_version_is_read_with_the_schema_from_the_topic(sandbox: Sandbox, tmp_path: Path) -> None:
    newer = load_schema("decision")
    newer = {**newer, "fields": [*newer["fields"], {"name": "mood", "type": "string", "default": "", "doc": "New."}]}
    theirs = fingerprint(newer)
    sandbox.send_raw("schemas", [(fingerprint_key(theirs).encode(), json.dumps(newer).encode())])
    value = SINGLE_OBJECT_MAGIC + theirs + value_of(committed_of("newer"))[FRAME_BYTES:] + b"\x08good"
    sandbox.send_raw("decisions", [(b"newer", value)])
    with FaustWorker(sandbox, EXAMPLE, tmp_path) as worker:
        assert seen_by(worker, 1) == ["newer"]


def test_where_the_topics_are_missing_the_worker_says_so_and_makes_none(
    cluster: Cluster, prefix: str, tmp_path: Path
) -> None:
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        make_orders(sandbox)
        with FaustWorker(sandbox, EXAMPLE, tmp_path) as worker:
            assert worker.wait_exit() != 0
            assert f"topics are missing: {prefix}decisions. `epochfence topics apply` creates them" in worker.said()
        there = {topic for topic in sandbox.admin.list_topics(timeout=60).topics if topic.startswith(prefix)}
        assert there == {f"{prefix}orders"}


COUNTING = """
counts = app.Table("counts", default=int, partitions={partitions})

@app.agent(decisions_topic(app))
async def count(stream):
    async for committed in stream:
        counts[committed.decision.call_id] += 1
        print(json.dumps(dict(count=counts[committed.decision.call_id])), file=output, flush=True)
"""

SLOW_CHANGELOG = """
import asyncio
from faust.transport.producer import ProducerBuffer

async def send_slowly(buffer, message, send=ProducerBuffer._send_pending):
    await asyncio.sleep(0.5)  # longer than Faust's flush waits, and than the commit interval
    await send(buffer, message)

ProducerBuffer._send_pending = send_slowly
"""

# A broker learns of a new topic some time after the controller has confirmed its creation.
LATE_CHANGELOG_TOPIC = """
from faust.transport.drivers.aiokafka import Transport

async def create_later(transport, *args, create=Transport._create_topic, **kwargs):
    app.loop.call_later(5, asyncio.ensure_future, create(transport, *args, **kwargs))

Transport._create_topic = create_later
"""


@pytest.mark.parametrize(
    "fault", ["", SLOW_CHANGELOG, LATE_CHANGELOG_TOPIC], ids=["no fault", "slow changelog", "late changelog topic"]
)
def test_a_table_with_exactly_once_survives_a_worker_that_joins_and_leaves(sandbox, tmp_path, fault):
    """The first worker becomes the standby of some partitions, and gets them back."""
    header = SHIPPING.format(topic="decisions_topic", guarantee="exactly_once", commit_interval=0.2).split("@app")[0]
    for module in ("first", "second"):
        (tmp_path / f"{module}.py").write_text(header + fault + COUNTING.format(partitions=sandbox.partitions))
    writer = Producer({"bootstrap.servers": sandbox.bootstrap})
    places = [TopicPartition(f"{sandbox.prefix}decisions", partition) for partition in range(sandbox.partitions)]

    def decide_in_each_partition(seq):
        for place in places:
            decision = replace(committed_of(f"call-{place.partition}"), seq=seq)
            writer.produce(place.topic, value_of(decision), partition=place.partition)
        assert writer.flush(60) == 0
        until(lambda: {each.offset for each in group.committed(places, 60)} == {seq}, f"seq {seq} is committed", 90)

    with (
        closing(Consumer(sandbox.reader_config | {"group.id": f"{sandbox.prefix}view.shipping"})) as group,
        FaustWorker(sandbox, "first", tmp_path) as first,
    ):
        decide_in_each_partition(1)
        with FaustWorker(sandbox, "second", tmp_path) as second:
            until(lambda: "Worker ready" in second.said(), "the second worker has its partitions", 90)
            decide_in_each_partition(2)
        decide_in_each_partition(3)
    assert second.lines()
    counts = [json.loads(line)["count"] for line in first.lines() + second.lines()]
    assert sorted(counts) == sorted([1, 2, 3] * sandbox.partitions), first.said()[-4_000:]


FAST_POLLS = """
from epochfence.clients import faust_consumer

faust_consumer._METADATA_POLL_S = 0.01
"""

NO_CHANGELOG_TOPIC = f"""{FAST_POLLS}
from faust.transport.drivers.aiokafka import Transport

Transport._create_topic = lambda *args, **kwargs: asyncio.sleep(0)
"""

NO_DECLARE = "app.conf.topic_allow_declare = False\n"


def test_a_worker_names_a_missing_changelog_topic_and_stops_on_sigterm(sandbox, tmp_path):
    header = SHIPPING.format(topic="decisions_topic", guarantee="at_least_once", commit_interval=0.2).split("@app")[0]
    (tmp_path / "waiting.py").write_text(header + NO_CHANGELOG_TOPIC + COUNTING.format(partitions=sandbox.partitions))
    with FaustWorker(sandbox, "waiting", tmp_path) as worker:
        warning = f"Create them or check their ACLs: {sandbox.prefix}view.shipping-counts-changelog"
        until(lambda: worker.said().count(warning) >= 2, "the worker names the topic and keeps waiting", 90)
        worker.terminate()
        assert worker.wait_exit() == 0


def write_one_decision(sandbox):
    writer = Producer({"bootstrap.servers": sandbox.bootstrap})
    writer.produce(f"{sandbox.prefix}decisions", value_of(replace(committed_of("only"), seq=1)), partition=0)
    assert writer.flush(60) == 0


def test_an_app_that_creates_no_topics_warns_and_runs_without_the_changelog_of_an_unused_table(sandbox, tmp_path):
    app = SHIPPING.format(topic="decisions_topic", guarantee="at_least_once", commit_interval=0.2)
    (tmp_path / "unused.py").write_text(app + FAST_POLLS + NO_DECLARE + "app.Table('counts')")
    write_one_decision(sandbox)
    with FaustWorker(sandbox, "unused", tmp_path) as worker:
        assert worker.wait_lines(1) == ['{"call_id": "only"}']
    assert f"starting without changelog topics: {sandbox.prefix}view.shipping-counts-changelog." in worker.said()


def test_an_app_that_creates_no_topics_waits_for_a_late_changelog_topic(sandbox, tmp_path):
    header = SHIPPING.format(topic="decisions_topic", guarantee="at_least_once", commit_interval=0.2).split("@app")[0]
    (tmp_path / "early.py").write_text(header + NO_DECLARE + COUNTING.format(partitions=sandbox.partitions))
    changelog = f"{sandbox.prefix}view.shipping-counts-changelog"
    write_one_decision(sandbox)
    with FaustWorker(sandbox, "early", tmp_path) as worker:
        until(lambda: worker.said().count(f"{changelog} not found") >= 3, "aiokafka misses the topic repeatedly", 90)
        create_topic(sandbox.admin, changelog, sandbox.partitions)
        assert worker.wait_lines(1) == ['{"count": 1}']
