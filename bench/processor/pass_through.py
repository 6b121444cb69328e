"""The peer: what a transaction costs where nothing is decided.

The same librdkafka, the same client options, one transaction at a time, committed when the input runs dry or the
commit interval is over; each input record becomes one record of `decisions` as it is. No merge, no admission, no fold,
no table, no chain. What the processor takes longer than this, it takes for its work; what it takes as long, it takes
for Kafka's exactly-once.

    python -m bench.processor.pass_through --prefix p. --bootstrap-servers HOST:PORT
"""

import argparse
import signal
import time
from types import FrameType

from confluent_kafka import Consumer, Message, Producer, TopicPartition

from epochfence.log.kafka.group_exit import close_member
from epochfence.log.kafka.options import processor_consumer_config, processor_producer_config
from epochfence.log.topics import topic_name
from epochfence.settings import load_settings
from epochfence.wire.schemas import INPUT_TOPICS

_IDLE_POLL_S = 0.05
_BATCH = 4_000
_ANSWER_S = 30.0


def run(prefix: str, bootstrap: str) -> None:
    """Pass on until SIGTERM."""
    settings = load_settings(topic_prefix=prefix, bootstrap_servers=bootstrap)
    consumer = Consumer(processor_consumer_config(settings, bootstrap, "pass-through"))
    producer = Producer(processor_producer_config(settings, bootstrap, "pass-through"))
    output = topic_name(prefix, "decisions")
    stopped: list[int] = []

    def stop(number: int, frame: FrameType | None) -> None:
        stopped.append(number)

    signal.signal(signal.SIGTERM, stop)
    producer.init_transactions(_ANSWER_S)

    def assigned(consumer: Consumer, partitions: list[TopicPartition]) -> None:
        consumer.assign([TopicPartition(p.topic, p.partition, 0) for p in partitions])
        print("ready", flush=True)

    consumer.subscribe([topic_name(prefix, name) for name in INPUT_TOPICS], on_assign=assigned)
    moved: dict[tuple[str, int], int] = {}
    began = 0.0
    while not stopped:
        first = consumer.poll(0 if moved else _IDLE_POLL_S)
        messages = [] if first is None else [first, *consumer.consume(_BATCH, 0)]
        records = [message for message in messages if message.error() is None]
        if records and not moved:
            producer.begin_transaction()
            began = time.monotonic()
        for record in records:
            topic, partition, offset = record.topic() or "", record.partition() or 0, record.offset() or 0
            _pass_on(producer, output, partition, record)
            moved[topic, partition] = offset + 1
        if moved and (not records or time.monotonic() - began >= settings.commit_interval_ms / 1000):
            offsets = [TopicPartition(topic, partition, offset) for (topic, partition), offset in moved.items()]
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), _ANSWER_S)
            producer.commit_transaction(_ANSWER_S)
            moved = {}
    close_member(consumer)


def _pass_on(producer: Producer, topic: str, partition: int, record: Message) -> None:
    while True:
        try:
            producer.produce(topic, record.value(), record.key(), partition)
            return
        except BufferError:
            producer.poll(0.1)  # the broker is slower than we are


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--prefix", required=True)
    parser.add_argument("--bootstrap-servers", required=True)
    given = parser.parse_args()
    run(given.prefix, given.bootstrap_servers)


if __name__ == "__main__":
    main()
