"""A broker stands still with its connections open, and the cluster goes on without it.

The broker holds only copies of `results`. If it held anything else, the processor would wait for it, and could not
decide a timeout too early.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager

from confluent_kafka import Consumer, KafkaException, Producer
from confluent_kafka.admin import AdminClient

from epochfence.clients.confluent import consumer_config
from epochfence.log.kafka.options import LIBRDKAFKA_LOGGER, sender_config
from epochfence.protocol.events import Event
from epochfence.settings import Settings, load_settings
from epochfence.wire.codec import encode_event
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS
from tests.chaos.stage import AT_WORK_WITHIN_S, PARTITIONS, Stage
from tests.support.logs import builders
from tests.support.processes.faust_worker import FaustWorker

PROPERTIES = {
    "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector",
    # The cluster removes a broker before the processor checks its connection, which would hide the fault by chance.
    "broker.session.timeout.ms": "2000",
    "broker.heartbeat.interval.ms": "250",
}

_FAUST_APP = """
import sys
import faust
from epochfence.clients.faust import decisions_topic
from epochfence.settings import load_settings

output, settings = sys.stdout, load_settings()
brokers = [f"kafka://{address}" for address in settings.bootstrap_servers.split(",")]
app = faust.App(settings.topic_prefix + "view.faust", broker=brokers, topic_disable_leader=True)
decisions = decisions_topic(app)

@app.agent(app.topic(settings.topic_prefix + "results", value_serializer="raw"))
async def show(results):
    async for _ in results:
        print("{}", file=output, flush=True)
"""


def a_frozen_follower(stage: Stage) -> str:
    """The leader has the results. The follower in the processor's rack never gets them."""
    node = _give_results_to_a_broker(stage, leads=False)
    with (stage.sandbox.directory / "epochfence.toml").open("a") as settings:
        settings.write(f'[kafka]\n"client.rack" = "rack-{node}"\n')
    return _answer_in_time(stage, node)


def a_frozen_leader(stage: Stage) -> str:
    """The new leader has the results, while the processor's fetch still waits for the old one."""
    return _answer_in_time(stage, _give_results_to_a_broker(stage, leads=True))


def a_frozen_leader_of_readers(stage: Stage) -> str:
    """A consumer with `consumer_config` and a Faust app with Faust's defaults must find the new leader."""
    node = _give_results_to_a_broker(stage, leads=True)
    keeper = stage.keep(stage.processor())
    (stage.sandbox.directory / "reading.py").write_text(_FAUST_APP)
    config = consumer_config(stage.topic("view.plain"), _settings(stage, stage.brokers.bootstrap_servers))
    with (
        closing(Consumer(config)) as consumer,
        FaustWorker(stage.sandbox, "reading", stage.sandbox.directory) as worker,
    ):
        consumer.subscribe([stage.topic("results")])
        read = []

        def both_have(count: int) -> bool:
            while (message := consumer.poll(0)) is not None:
                assert message.error() is None, message.error()
                read.append(message)
            return len(read) >= count and len(worker.lines()) >= count

        stage.send(builders.result(1, call_id=call_id) for call_id in _call_ids(stage, "before"))
        stage.until(lambda: both_have(PARTITIONS), "both readers have the first records")
        with _frozen_and_removed(stage, node) as healthy:
            _send(stage, healthy, (builders.result(1, call_id=call_id) for call_id in _call_ids(stage, "after")))
            stage.until(lambda: both_have(2 * PARTITIONS), "both readers have the records of the new leader")
            took_s = time.monotonic() - stage.strikes[-1].at_s
            stage.recovered()
    assert took_s <= AT_WORK_WITHIN_S, f"the readers went on only after {took_s:.1f} s"
    return f"measured from its removal by the cluster; both read again after {took_s:.1f} s; {keeper.told()}"


def _answer_in_time(stage: Stage, node: int) -> str:
    """While the broker is frozen, each open call gets its result, and then its timeout. None may be fenced."""
    keeper = stage.keep(stage.processor())
    # Once these are decided, the processor fetches from the broker that it prefers.
    stage.send(builders.result(1, call_id=call_id) for call_id in _call_ids(stage, "before"))
    opened = {}
    for call_id in _call_ids(stage, "timely"):
        (opened[call_id],) = stage.send([builders.call(call_id=call_id, occurred_at_ms=2**50)])
    stage.all_decided()
    with _frozen_and_removed(stage, node) as healthy:
        _send(stage, healthy, (builders.result(1, call_id=name, incarnation=at) for name, at in opened.items()))
        _send(stage, healthy, (builders.timeout(1, call_id=name, incarnation=at) for name, at in opened.items()))
        stage.all_decided()
    verdicts = stage.verdicts()
    assert verdicts["timely", "COMMIT"] == len(opened), f"timely calls were fenced: {verdicts}"
    return f"measured from its removal by the cluster; no timely call was fenced; {keeper.told()}"


def _give_results_to_a_broker(stage: Stage, *, leads: bool) -> int:
    """Choose a broker that is not the active controller, and leave it only a copy of `results`. Returns its id."""
    brokers, results = stage.brokers, stage.topic("results")
    node = max(set(brokers.nodes) - {brokers.controller()})
    others = [other for other in brokers.nodes if other != node]
    holders = [node, *others] if leads else [*others, node]
    brokers.reassign({place: holders if place[0] == results else others for place in brokers.partitions()})

    def is_led_as_assigned() -> bool:
        brokers.elect_preferred()
        return all(brokers.leader_of(results, number) == holders[0] for number in range(PARTITIONS))

    stage.until(is_led_as_assigned, "the leaders of `results` are elected")
    return node


@contextmanager
def _frozen_and_removed(stage: Stage, node: int) -> Iterator[str]:
    """Freeze the broker, and wait until the cluster has removed it. Gives the address of a healthy one."""
    healthy = stage.brokers.bootstrap_of(min(set(stage.brokers.nodes) - {node}))

    def is_removed() -> bool:
        admin = AdminClient({"bootstrap.servers": healthy, "logger": LIBRDKAFKA_LOGGER})
        try:
            return node not in admin.list_topics(stage.topic("results"), timeout=0.5).brokers
        except KafkaException:
            return False

    with stage.brokers.frozen(node):
        stage.until(is_removed, "the cluster has removed the broker")
        stage.strike(limit_s=AT_WORK_WITHIN_S)
        yield healthy
    stage.brokers.wait_whole()


def _send(stage: Stage, bootstrap: str, events: Iterable[Event]) -> None:
    """Send with a new producer, which does not know the frozen broker."""
    producer = Producer(sender_config(_settings(stage, bootstrap), bootstrap))
    for event in events:
        producer.produce(stage.topic(TOPIC_BY_EVENT_CLASS[type(event)]), encode_event(event), event.call_id.encode())
        stage.sent += 1
    assert producer.flush(60) == 0


def _call_ids(stage: Stage, name: str) -> list[str]:
    return [stage.sandbox.call_id_in(number, name) for number in range(PARTITIONS)]


def _settings(stage: Stage, bootstrap: str) -> Settings:
    return load_settings(bootstrap_servers=bootstrap, topic_prefix=stage.sandbox.prefix)
