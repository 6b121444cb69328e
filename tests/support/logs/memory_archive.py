"""The topics of one partition in memory, decided by the processor's own task, to be read by an audit, and damaged."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from epochfence.audit.archive import Extent, LogSource, default_extents
from epochfence.clients.round_trip import build_state_query
from epochfence.engine.startup_recovery import Recovery
from epochfence.engine.table_writing import encode_table_rows
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.log.interface import Bounds, LogRecord, TopicLayout
from epochfence.log.running_hash import INITIAL_CHAIN, RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.protocol.partition import Partition
from epochfence.wire.codec import (
    CHECKPOINT_KEY,
    DecisionEncoder,
    NoLookup,
    OutputDecoder,
    SchemaLookup,
    build_event_decoders,
    encode_checkpoint,
    encode_event,
)
from epochfence.wire.data_files import read_schema_text, schema_names
from epochfence.wire.fingerprint import schema_key
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS
from tests.support.independent.log import Log, Record
from tests.support.logs.builders import CALL_ID, call, result

PREFIX = "m."
NAMES = tuple(PREFIX + topic for topic in INPUT_TOPICS)
DECISIONS = PREFIX + "decisions"
TABLE = PREFIX + "epoch-table"
SCHEMAS = PREFIX + "schemas"


class MemoryArchive:
    """A LogSource of one partition, the first where there are more. Each `say` appends an event and decides it, in one
    transaction.
    """

    step_ms = 10
    """Broker time between two records."""

    def __init__(
        self, parameters: Parameters | None = None, lookup: SchemaLookup | None = None, partition_count: int = 1
    ) -> None:
        self.prefix = PREFIX
        self.facts = TopicLayout(
            NAMES, tuple(f"id-{name}" for name in NAMES), DECISIONS, "id-d", TABLE, partition_count
        )
        self.partitions: Mapping[int, Extent] = default_extents(self.facts)
        self.lookup: SchemaLookup = lookup or NoLookup()
        self.topics: dict[str, list[LogRecord]] = {name: [] for name in (*NAMES, DECISIONS, TABLE)}
        self.topics[SCHEMAS] = own_schema_records()
        self.decisions_begin_at = 0
        """Their log start offset."""
        self.now_ms = 1_000_000
        parameters = parameters or Parameters()
        self._go_on(parameters, TaskState(Partition(parameters), RunningChain(INITIAL_CHAIN), [0] * len(INPUT_TOPICS)))

    def _go_on(self, parameters: Parameters, state: TaskState) -> None:
        self._task = PartitionTask(0, self.facts, parameters, build_event_decoders(self.lookup), state)

    @classmethod
    def continuing(cls, archive: LogSource, parameters: Parameters | None = None) -> MemoryArchive:
        """A log that another version may have written, as a slot of this one takes it up."""
        taken = cls(parameters, archive.lookup)
        taken.prefix, taken.facts = archive.prefix, archive.facts
        history = archive.partition(0)
        for topic in (*NAMES, DECISIONS, TABLE):
            taken.topics[topic] = list(history.read(topic, *history.bounds(topic)))
        schemas = [*taken.topics[SCHEMAS], *history.read(SCHEMAS, *history.bounds(SCHEMAS))]
        taken.topics[SCHEMAS] = [record._replace(offset=offset) for offset, record in enumerate(schemas)]
        taken.now_ms = max(record.timestamp_ms for topic in NAMES for record in taken.topics[topic])
        taken.restart(parameters)
        return taken

    def restart(self, parameters: Parameters | None = None) -> None:
        """Another slot takes the partition over, and reads it from the log."""
        parameters, outputs = parameters or Parameters(), OutputDecoder(self.lookup)
        nothing = (0,) * len(INPUT_TOPICS)
        recovery = Recovery(0, self, self.facts, parameters, build_event_decoders(self.lookup), outputs, nothing)
        recovered = recovery.run()
        if (rewrite := recovered.rewrite) is not None:
            for key, value in encode_table_rows(rewrite.records, rewrite.checkpoint, rewrite.checksum):
                self.write_table_row(0, key, value)
        self._go_on(parameters, recovered.state)

    def as_checked(self) -> Log:
        """The topics as the independent checker takes them."""
        topics = {
            name.removeprefix(self.prefix): [[Record(*record) for record in records]]
            for name, records in self.topics.items()
        }
        ids = dict(zip(INPUT_TOPICS, self.facts.input_topic_ids, strict=True))
        return Log(self.prefix, topics, ids | {"decisions": self.facts.decisions_topic_id})

    def partition(self, number: int) -> MemoryArchive:
        assert number == 0
        return self

    def bounds(self, topic: str) -> Bounds:
        records = self.topics[topic]
        earliest = self.decisions_begin_at if topic == DECISIONS else records[0].offset if records else 0
        return Bounds(earliest, records[-1].offset + 1 if records else earliest)

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return iter([record for record in self.topics[topic] if start <= record.offset < end])

    # ---- writing ------------------------------------------------------------------------------------------------

    def say(self, *events: Event | bytes, topic: str = "results") -> None:
        """Append events, or bytes to `topic`, and decide all of them in one transaction."""
        for event in events:
            name, key, value = (topic, b"7", event) if isinstance(event, bytes) else _as_record(event)
            number = INPUT_TOPICS.index(name)
            record = self._append(PREFIX + name, key, value)
            self._task.merge.offer(number, record.timestamp_ms, record.offset, key, value)
        self.decide_offered()

    def decide_offered(self) -> None:
        """Decide all records that the task's merge has, in one transaction."""
        for number in range(len(INPUT_TOPICS)):
            self._task.merge.mark_end(number)
        while self._task.decide(100, self.now_ms, self):
            pass
        self._task.seal(self.now_ms, self)
        self._task.on_commit()

    def say_undecided(self, event: Event) -> None:
        """Append an event that the processor never hears of."""
        name, key, value = _as_record(event)
        self._append(PREFIX + name, key, value)

    def give_up(self, topic: str) -> None:
        """Delete what there is of an input, and let a repair pass over what is not decided of it."""
        records, number = self.topics[topic], NAMES.index(topic)
        self._task.skip_deleted_inputs(number, records[-1].offset + 1, self.now_ms, self)
        self._task.seal(self.now_ms, self)
        self._task.on_commit()
        records.clear()

    def write_decision(self, partition: int, key: bytes, value: bytes) -> None:
        self._append(DECISIONS, key, value)

    def write_table_row(self, partition: int, key: bytes, value: bytes | None) -> None:
        records = self.topics[TABLE]
        records.append(LogRecord(records[-1].offset + 1 if records else 0, self.now_ms, key, value))

    def _append(self, topic: str, key: bytes, value: bytes) -> LogRecord:
        self.now_ms += self.step_ms
        records = self.topics[topic]
        record = LogRecord(records[-1].offset + 1 if records else 0, self.now_ms, key, value)
        records.append(record)
        return record

    def delete_decisions(self, before: int) -> None:
        """As an operator does, or a wrong retention: the log start offset tells it."""
        self.topics[DECISIONS] = [record for record in self.topics[DECISIONS] if record.offset >= before]
        self.decisions_begin_at = before

    # ---- damage -------------------------------------------------------------------------------------------------

    def decisions(self) -> Sequence[Decision]:
        return [OutputDecoder(self.lookup).decode_decision(record.value) for record in self.topics[DECISIONS]]

    def edit(self, index: int, **fields: Any) -> None:
        """Rewrite a decision with other fields, its checkpoint as it was."""
        self.rewrite(index, lambda decision: replace(decision, **fields))

    def rewrite(self, index: int, change: Callable[[Decision], Decision]) -> None:
        record = self.topics[DECISIONS][index]
        decision = change(self.decisions()[index])
        encoder = DecisionEncoder()
        body = encoder.encode_for_chain(replace(decision, decided_at_ms=0, checkpoint=None))
        value = encoder.build_value(body, encoder.encode_trailer(decision.decided_at_ms, decision.checkpoint))
        self.topics[DECISIONS][index] = record._replace(value=value, key=decision.call_id.encode())

    def seal(self) -> None:
        """Compute the chain anew, as a forger would who knows how it is made."""
        chain, encoder, point = RunningChain(INITIAL_CHAIN), DecisionEncoder(), None
        inputs = {(topic, record.offset): record for topic in NAMES for record in self.topics[topic]}
        for index, decision in enumerate(self.decisions()):
            chain.add_decision(encoder.encode_for_chain(replace(decision, decided_at_ms=0, checkpoint=None)))
            record = inputs.get((decision.input.topic, decision.input.offset))
            if record is not None:
                chain.add_input(decision.input.topic.encode(), record.offset, record.key, record.value)
            if decision.checkpoint is not None:
                chain.commit(chain.compute_next_head())
                point = replace(decision.checkpoint, chain=chain.head)
                self.edit(index, checkpoint=point)
        assert point is not None
        self.write_table_row(0, CHECKPOINT_KEY, encode_checkpoint(point))


def asked_about() -> MemoryArchive:
    """An honest call, about which somebody asked before and after its answer, and a call that nobody opened."""
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms), build_state_query(CALL_ID, "planner", 0))
    archive.say(result(1), build_state_query(CALL_ID, "operator", 0), build_state_query("nobody", "planner", 0))
    return archive


def own_schema_records() -> list[LogRecord]:
    """The topic `schemas`, as `topics apply` leaves it."""
    texts = [read_schema_text(name) for name in schema_names()]
    return [LogRecord(offset, 0, schema_key(text).encode(), text.encode()) for offset, text in enumerate(texts)]


def _as_record(event: Event) -> tuple[str, bytes, bytes]:
    return TOPIC_BY_EVENT_CLASS[type(event)], event.call_id.encode(), encode_event(event)
