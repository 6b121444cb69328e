"""A table of any size without the hours in which it would have come about: written as the processor writes it."""

from collections.abc import Iterable, Iterator

from confluent_kafka import Producer

from bench.harness.stage import Stage
from bench.harness.workload import random_bodies
from epochfence.log.interface import TopicLayout
from epochfence.log.kafka.options import OUTPUT_MESSAGE_MAX_BYTES, sender_config
from epochfence.log.kafka.topic_metadata import connect_and_fetch_metadata
from epochfence.log.running_hash import INITIAL_CHAIN
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Checkpoint, InputPosition, build_stateless_rejection
from epochfence.protocol.events import Input, Result, ToolCall
from epochfence.protocol.fold import fold
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Orphans, Outcome, Policy, Reason
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import CHECKPOINT_KEY, DecisionEncoder, encode_checkpoint, encode_record
from epochfence.wire.routing import partition_for_key

_FLUSH_EVERY = 100_000
_RULES_VERSION = 3
"""The last release must start on the table too."""
_MAX_BODY_BYTES = Parameters().max_body_bytes

Row = tuple[bytes, bytes]


def write(stage: Stage, calls: int, *, closed: bool, body_bytes: int) -> None:
    """Write a table of `calls` calls that a processor can start on."""
    write_rows(stage, "epoch-table", rows(calls, closed=closed, body_bytes=body_bytes))
    seal(stage)


def rows(calls: int, *, closed: bool, body_bytes: int) -> Iterator[Row]:
    """The keys and values of so many calls."""
    for record in _records(calls, wall_clock_ms(), closed, body_bytes):
        yield record.call_id.encode(), encode_record(record)


def write_rows(stage: Stage, topic: str, table: Iterable[Row]) -> None:
    """Send the rows to the stage's topic with this name."""
    producer = Producer(
        {
            **sender_config(stage.settings, stage.bootstrap),
            "linger.ms": 20,
            "batch.size": 1_000_000,
            "queue.buffering.max.messages": 2 * _FLUSH_EVERY,
            "queue.buffering.max.kbytes": 524_288,
            "message.max.bytes": OUTPUT_MESSAGE_MAX_BYTES,
        }
    )
    for number, (key, value) in enumerate(table):
        producer.produce(stage.prefix + topic, value, key, partition_for_key(key, stage.partitions))
        if number % _FLUSH_EVERY == 0:
            producer.flush()
    producer.flush()


def seal(stage: Stage) -> None:
    """Write to each partition the one decision whose checkpoint says that its table is whole."""
    now_ms = wall_clock_ms()
    producer = Producer(sender_config(stage.settings, stage.bootstrap))
    facts = connect_and_fetch_metadata(load_settings(topic_prefix=stage.prefix), stage.bootstrap)
    encoder = DecisionEncoder(_RULES_VERSION)
    for partition in range(stage.partitions):
        checkpoint = _checkpoint(facts, now_ms)
        at = Input(facts.input_topics[0], partition, 0, now_ms, "")
        body = encoder.encode_for_chain(
            build_stateless_rejection(None, "", at, 1, Reason.UNDECODABLE, False, _RULES_VERSION)
        )
        producer.produce(facts.table_topic, encode_checkpoint(checkpoint), CHECKPOINT_KEY, partition)
        producer.produce(
            facts.decisions_topic, encoder.build_value(body, encoder.encode_trailer(now_ms, checkpoint)), b"", partition
        )
    producer.flush()


def _records(calls: int, now_ms: int, closed: bool, body_bytes: int) -> Iterator[CallRecord]:
    bodies = random_bodies(body_bytes)
    for number in range(calls):
        call_id = f"{number:032x}"
        body = bodies[number % len(bodies)]
        call = ToolCall(
            f"{call_id}/open", call_id, "reserve_seat", body, f"key-{call_id}", 2_592_000_000, Policy.COMPENSATE,
            Orphans.REPORT, 8, "gateway", "planner-1", now_ms,
        )  # fmt: skip
        at = Input("tool-calls", 0, number, now_ms, call.event_id)
        record, _ = fold(None, call, at, 1, _MAX_BODY_BYTES)
        if closed:
            result = Result(
                f"{call_id}/result", call_id, 1, number, f"{call_id}/1", Outcome.SUCCESS, body, "gateway-1", now_ms
            )
            record, _ = fold(record, result, at, 1, _MAX_BODY_BYTES)
        assert record is not None
        if closed:
            record.closed_at_ms = now_ms
        yield record


def _checkpoint(facts: TopicLayout, now_ms: int) -> Checkpoint:
    parameters = Parameters()
    return Checkpoint(
        seq=1,
        inputs=tuple(InputPosition(*known, 0) for known in zip(facts.input_topics, facts.input_topic_ids, strict=True)),
        decisions_topic_id=facts.decisions_topic_id,
        partition_count=facts.partition_count,
        stream_time_ms=now_ms,
        retention_ms=parameters.retention_ms,
        max_body_bytes=parameters.max_body_bytes,
        chain=INITIAL_CHAIN,
    )
