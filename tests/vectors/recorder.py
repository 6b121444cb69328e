"""Writes down a partition's whole history: records in, and the bytes that the processor's own task makes of them."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from epochfence.engine.closed_calls_in_memory import MemoryCallStore
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.log.interface import TopicLayout
from epochfence.log.running_hash import INITIAL_CHAIN, RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Compensation, Event, Result
from epochfence.protocol.partition import Partition
from epochfence.wire.codec import (
    CHECKPOINT_KEY,
    DecisionEncoder,
    NoLookup,
    OutputDecoder,
    build_event_decoders,
    encode_event,
)
from epochfence.wire.jsonl import to_json
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import EVENT_SCHEMAS, INPUT_TOPICS, TOPIC_BY_EVENT_CLASS

PREFIX = "epochfence."
START_MS = 1_700_000_000_000
STEP_MS = 10
"""Broker time between two records that do not say otherwise."""
PARTITION_COUNTS = (1, 4, 12)
RECORDS_OWN = -1
"""An incarnation that stands for the call's own, as a sender knows it from the dispatch."""


class Said(NamedTuple):
    """A record as it arrives. Its bytes may be no event at all."""

    topic: str
    key: bytes | None
    value: bytes | None
    event: Event | None = None
    timestamp_ms: int | None = None


def said(event: Event, *, key: bytes | None = b"call_id", timestamp_ms: int | None = None) -> Said:
    """An event as a sender of this project sends it; with another key, as none should."""
    key = event.call_id.encode() if key == b"call_id" else key
    return Said(TOPIC_BY_EVENT_CLASS[type(event)], key, encode_event(event), event, timestamp_ms)


def event_json(event: Event) -> dict[str, Any]:
    """An event in the JSON form, with every field of its schema."""
    return {"type": EVENT_SCHEMAS[TOPIC_BY_EVENT_CLASS[type(event)]], **to_json(event)}


def hexed(value: bytes | None) -> str | None:
    """Bytes in hex; null stays null."""
    return None if value is None else value.hex()


class Recorder:
    """One partition. It is a Sink: what the task writes in a transaction is what stands in the vector."""

    def __init__(
        self,
        name: str,
        sentence: str,
        parameters: Parameters | None = None,
        *,
        partition: int = 0,
        partition_count: int = 1,
    ) -> None:
        self.name, self.sentence, self.parameters = name, sentence, parameters or Parameters()
        self.number = partition
        self.facts = TopicLayout(
            tuple(PREFIX + topic for topic in INPUT_TOPICS),
            tuple(f"id-of-{topic}" for topic in INPUT_TOPICS),
            f"{PREFIX}decisions",
            "id-of-decisions",
            f"{PREFIX}epoch-table",
            partition_count,
        )
        self._partition = Partition(self.parameters)
        self._chain, self._closed = RunningChain(INITIAL_CHAIN), MemoryCallStore()
        self._task = self._taken_over([0] * len(INPUT_TOPICS))
        self._ends = dict.fromkeys(INPUT_TOPICS, 0)
        self._now_ms = START_MS
        self._values: list[tuple[bytes, bytes]] = []
        self._table: list[tuple[bytes, bytes | None]] = []
        self._output = OutputDecoder(NoLookup())
        self.transactions: list[dict[str, Any]] = []

    def _taken_over(self, next_offsets: Sequence[int]) -> PartitionTask:
        state = TaskState(self._partition, self._chain, list(next_offsets), self._closed)
        return PartitionTask(self.number, self.facts, self.parameters, build_event_decoders(NoLookup()), state)

    # ---- Sink

    def write_decision(self, partition: int, key: bytes, value: bytes) -> None:
        self._values.append((key, value))

    def write_table_row(self, partition: int, key: bytes, value: bytes | None) -> None:
        self._table.append((key, value))

    # ---- what arrives

    def each(self, *records: Event | Said) -> "Recorder":
        """Each record is a transaction."""
        for record in records:
            self.together(record)
        return self

    def together(self, *records: Event | Said) -> "Recorder":
        """All of them are one transaction, in the order of the merge."""
        arrived: dict[tuple[str, int], Said] = {}
        times: dict[tuple[str, int], int] = {}
        for record in records:
            one = self._with_own_incarnation(record) if isinstance(record, Said) else self._from_sender(record)
            self._now_ms = max(self._now_ms + STEP_MS, one.timestamp_ms or 0)
            at = (one.topic, self._ends[one.topic])
            arrived[at] = one
            times[at] = self._now_ms if one.timestamp_ms is None else one.timestamp_ms
            self._ends[one.topic] += 1
            self._task.merge.offer(INPUT_TOPICS.index(one.topic), times[at], at[1], one.key, one.value)
        for number in range(len(INPUT_TOPICS)):
            self._task.merge.mark_end(number)
        while self._task.decide(100, self._now_ms, self):
            pass
        self._seal(arrived, times)
        return self

    def under(self, rules_version: int) -> "Recorder":
        """Another slot takes the partition over, and brings it up to newer rules."""
        self._partition.rules_version = rules_version
        self._task = self._taken_over(self._task.next_offsets)
        return self

    def passed_over(self, topic: str, to_offset: int) -> "Recorder":
        """A person's repair: what the topic had before `to_offset` is gone and will not be decided."""
        self._now_ms += STEP_MS
        self._task.skip_deleted_inputs(INPUT_TOPICS.index(topic), to_offset, self._now_ms, self)
        self._ends[topic] = to_offset
        self._seal({}, {})
        return self

    def _from_sender(self, event: Event) -> Said:
        return self._with_own_incarnation(said(event))

    def _with_own_incarnation(self, record: Said) -> Said:
        event = record.event
        if not isinstance(event, Result | Compensation) or event.incarnation != RECORDS_OWN:
            return record
        known = self._partition.get_record(event.call_id)
        own = known.incarnation if known is not None and known.incarnation is not None else RECORDS_OWN
        return said(replace(event, incarnation=own), key=record.key, timestamp_ms=record.timestamp_ms)

    # ---- what was made of it

    def _seal(self, arrived: dict[tuple[str, int], Said], times: dict[tuple[str, int], int]) -> None:
        self._task.seal(self._now_ms, self)
        records = [self._record(value, arrived, times) for value in self._values]
        checkpoint_value = dict(self._table)[CHECKPOINT_KEY]
        assert checkpoint_value is not None
        checkpoint = self._output.decode_checkpoint(checkpoint_value)
        self.transactions.append(
            {
                "now_ms": self._now_ms,
                "records": records,
                "chain": to_json(checkpoint.chain),
                "checkpoint": to_json(checkpoint),
                "checkpoint_value": checkpoint_value.hex(),
                "table": [self._entry(key, value) for key, value in self._table if key != CHECKPOINT_KEY],
            }
        )
        self._task.on_commit()
        self._values, self._table = [], []

    def _record(
        self,
        written: tuple[bytes, bytes],
        arrived: dict[tuple[str, int], Said],
        times: dict[tuple[str, int], int],
    ) -> dict[str, Any]:
        key, value = written
        decision = self._output.decode_decision(value)
        at = (decision.input.topic.removeprefix(PREFIX), decision.input.offset)
        one = arrived.get(at)
        body = DecisionEncoder(decision.rules_version).encode_for_chain(
            replace(decision, decided_at_ms=0, checkpoint=None)
        )
        came = {"input": None} if one is None else {"input": _input(one, at[1], times[at])}
        return {
            **came,
            "decision": {"type": "decision", **to_json(decision)},
            "decision_key": key.hex(),
            "decision_body": body.hex(),
            "decision_value": value.hex(),
        }

    def _entry(self, key: bytes, value: bytes | None) -> dict[str, Any]:
        record = None if value is None else to_json(self._output.decode_record(value))
        return {"key": key.hex(), "record": record, "value": hexed(value)}

    def as_json(self) -> dict[str, Any]:
        """The whole history."""
        names: Sequence[str] = (*self.facts.input_topics, self.facts.decisions_topic)
        ids = (*self.facts.input_topic_ids, self.facts.decisions_topic_id)
        return {
            "name": self.name,
            "sentence": self.sentence,
            "partition": self.number,
            "partition_count": self.facts.partition_count,
            "topic_ids": dict(zip(names, ids, strict=True)),
            "parameters": self.parameters._asdict(),
            "transactions": self.transactions,
        }


def _input(one: Said, offset: int, timestamp_ms: int) -> dict[str, Any]:
    return {
        "topic": PREFIX + one.topic,
        "offset": offset,
        "timestamp_ms": timestamp_ms,
        "key": hexed(one.key),
        "partitions": None if one.key is None else {str(n): partition_for_key(one.key, n) for n in PARTITION_COUNTS},
        "event": None if one.event is None else event_json(one.event),
        "value": hexed(one.value),
    }
