"""Write a few records outside any transaction, and wait until the cluster has them all."""

from collections.abc import Iterable
from functools import partial

from confluent_kafka import KafkaError, Message, Producer

from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, call_kafka, no_response_error, translate_kafka_error
from epochfence.text.formatting import pluralize

ANY_PARTITION = -1
"""Lets the producer's partitioner choose."""


def produce_and_wait(producer: Producer, records: Iterable[tuple[str, int, bytes, bytes | None]]) -> list[Message]:
    """Produce (topic, partition, key, value) and return the delivery reports. Raises ClusterError or UsageError."""
    reports: list[tuple[KafkaError | None, Message]] = []
    for topic, partition, key, value in records:
        produce = partial(producer.produce, topic, value, key, partition)
        call_kafka(f"write to {topic}", partial(produce, on_delivery=lambda *report: reports.append(report)))
        producer.poll(0)
    unacknowledged = call_kafka("write to the log", lambda: producer.flush(RESPONSE_TIMEOUT_S))
    for error, message in reports:
        if error is not None:
            raise translate_kafka_error(f"write to {message.topic()}", error, f"WRITE on the topic {message.topic()}")
    if unacknowledged:
        raise no_response_error("write to the log", f"{pluralize(unacknowledged, 'record')} not acknowledged")
    return [message for _, message in reports]
