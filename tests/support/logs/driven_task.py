"""A task that a test feeds one record at a time, and random or damaged records for it."""

import random
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from epochfence.engine.closed_calls_in_memory import MemoryCallStore
from epochfence.engine.closed_calls_on_disk import StoredTable
from epochfence.engine.task import CommitResult, PartitionTask, TaskState
from epochfence.log.interface import TopicLayout
from epochfence.log.running_hash import RunningChain
from epochfence.protocol import ledgers
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import MAX_TIMEOUT_MS, Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy
from epochfence.wire.codec import NoLookup, OutputDecoder, SchemaLookup, build_event_decoders, encode_event
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS
from tests.support.logs.memory_log import FACTS
from tests.support.logs.memory_store import MemoryStore
from tests.support.logs.registered_schemas import RegisteredSchemas

NO_CLOCK_MS = 2**60


class Arrived(NamedTuple):
    """A record of an input, by the input's index in INPUT_TOPICS."""

    input: int
    key: bytes | None
    value: bytes | None


def arrived(event: Event) -> Arrived:
    return Arrived(INPUT_TOPICS.index(TOPIC_BY_EVENT_CLASS[type(event)]), event.call_id.encode(), encode_event(event))


class DrivenTask:
    """A task, and the Sink that keeps its committed decisions."""

    def __init__(
        self,
        parameters: Parameters,
        *,
        number: int = 0,
        facts: TopicLayout = FACTS,
        lookup: SchemaLookup | None = None,
        on_disk: bool = False,
    ) -> None:
        lookup = lookup or NoLookup()
        self.partition = Partition(parameters)
        closed = StoredTable(number, MemoryStore(), OutputDecoder(lookup)) if on_disk else MemoryCallStore()
        state = TaskState(self.partition, RunningChain(), [0] * len(INPUT_TOPICS), closed)
        self.task = PartitionTask(number, facts, parameters, build_event_decoders(lookup), state)
        self.decisions: list[bytes] = []
        """The values of the committed decisions."""
        self.committed: list[CommitResult] = []
        self._uncommitted: list[bytes] = []

    def write_decision(self, partition: int, key: bytes, value: bytes) -> None:
        self._uncommitted.append(value)

    def write_table_row(self, partition: int, key: bytes, value: bytes | None) -> None:
        pass

    def decide(self, record: Arrived, timestamp_ms: int, offset: int | None = None, now_ms: int = 0) -> None:
        merge = self.task.merge
        at = merge.get_position(record.input) if offset is None else offset
        merge.offer(record.input, timestamp_ms, at, record.key, record.value)
        for number in range(len(INPUT_TOPICS)):
            merge.mark_end(number)
        assert self.task.decide(1, now_ms, self) == 1

    def seal(self, now_ms: int = NO_CLOCK_MS, *, with_table: bool = True) -> None:
        self.task.seal(now_ms, self, with_table=with_table)

    def commit(self, now_ms: int = NO_CLOCK_MS, *, with_table: bool = True) -> None:
        self.seal(now_ms, with_table=with_table)
        self.committed.append(self.task.on_commit())
        self.decisions += self._uncommitted
        self._uncommitted = []

    def abort(self) -> None:
        self.task.abort()
        self._uncommitted = []


# ---- random events ----------------------------------------------------------------------------------------------

PARAMETERS = Parameters(retention_ms=400, max_body_bytes=300)
TWO_PARTITIONS = FACTS._replace(partition_count=2)
_TEXTS = ("", "x", "zwölf Plätze für 中文", "a" * 200)
_BODIES = (None, b"", b"\xff\0", b"b" * 100, b"b" * 101, b"b" * 300, b"b" * 301)
_LABELS = (
    {f"n{number}": "" for number in range(16)},
    {f"n{number}": "" for number in range(17)},
    {"ä" * 32: "ö" * 128},
    {"n" * 65: ""},
    {"n": "v" * 257},
)


def _in_partition(stem: str, size: int = 0, number: int = 1) -> str:
    """An id that begins with `stem`, and belongs to this one of two partitions."""
    ids = (f"{stem}{count}".ljust(size, "-") for count in range(100))
    return next(call_id for call_id in ids if partition_for_key(call_id.encode(), 2) == number)


_CALL_IDS = [_in_partition(stem) for stem in ("a", "bb", "ccc", "dddd", "grüße/", "a long id of a call/", "~ledger/c")]
_LEDGER_IDS = [_in_partition(ledgers.LEDGER_PREFIX + stem) for stem in ("a", "ü", "conversation/")]
_ODD_IDS = (
    "",
    ledgers.LEDGER_PREFIX,
    _in_partition("\0"),
    _in_partition("elsewhere", number=0),
    _in_partition(ledgers.LEDGER_PREFIX, number=0),
    *(_in_partition(stem, size) for stem in ("long", ledgers.LEDGER_PREFIX) for size in (256, 257)),
)


class RandomEvents:
    """Events for partition 1 of two. Most fit the state of their call, and each field is sometimes at a limit."""

    def __init__(self, chance: random.Random, partition: Partition) -> None:
        self._chance, self._partition = chance, partition
        self._last_request: Event | None = None

    def _mostly(self, usual: Any, *others: Any) -> Any:
        return usual if self._chance.random() < 0.93 else self._chance.choice(others)

    def next(self, now_ms: int) -> Event:
        if self._chance.random() < 0.25:
            return self._request(now_ms)
        call_id = self._mostly(self._chance.choice(_CALL_IDS), *_ODD_IDS, _LEDGER_IDS[0])
        record = self._partition.get_record(call_id)
        if self._mostly(record is None, True, False):
            return self._call(call_id, now_ms)
        live, own = (1, 0) if record is None else (record.live_epoch, record.incarnation or 0)
        event_id, source = self._mostly("event", *_TEXTS), self._mostly("sender", *_TEXTS)
        epoch = self._mostly(live, None, 0, -1, 1, live - 1, live + 1, 2**62, 2**63 - 1)
        incarnation = self._mostly(own, own + 1, -1, -(2**63))
        execution_id, body = self._mostly("execution", *_TEXTS), self._mostly(b"answer", *_BODIES)
        kind = self._chance.random()
        if kind < 0.3:
            cause = self._mostly(Cause.DEADLINE, *Cause)
            return Timeout(event_id, call_id, epoch, self._chance.choice([incarnation, None]), cause, source, now_ms)
        if kind < 0.65:
            epoch = self._chance.choice([epoch, 1])
            outcome = self._chance.choice([Outcome.SUCCESS] * 4 + [Outcome.FAILURE] * 2 + [Outcome.UNKNOWN])
            return Result(event_id, call_id, epoch, incarnation, execution_id, outcome, body, source, now_ms)
        outcome = self._mostly(Outcome.OK, Outcome.FAILED, Outcome.UNKNOWN, Outcome.UNRECOGNIZED)
        return Compensation(event_id, call_id, epoch, incarnation, execution_id, outcome, body, source, now_ms)

    def _call(self, call_id: str, now_ms: int) -> ToolCall:
        retention_ms = self._partition.parameters.retention_ms
        return ToolCall(
            self._mostly("event", *_TEXTS),
            call_id,
            self._mostly("tool", *_TEXTS, ledgers.APPEND),
            self._mostly(b"arguments", *_BODIES),
            self._chance.choice(["", "key", "schlüssel"]),
            self._mostly(1_000, 0, 1, MAX_TIMEOUT_MS, MAX_TIMEOUT_MS + 1),
            self._mostly(self._chance.choice([Policy.COMPENSATE] * 3 + [Policy.REPLAY]), *Policy),
            self._mostly(self._chance.choice([Orphans.REPORT, Orphans.COMPENSATE]), *Orphans),
            self._mostly(self._chance.choice([2, 3, 8]), -1, 0, 1, 100, 101),
            self._mostly("runner", *_TEXTS),
            self._mostly("sender", *_TEXTS),
            self._mostly(now_ms, now_ms - retention_ms, now_ms - retention_ms - 1, -(2**63), 2**63 - 1),
            self._mostly(self._chance.choice([{}, {"conversation": "c"}]), *_LABELS),
        )

    def _request(self, now_ms: int) -> Event:
        if self._last_request is not None and self._chance.random() < 0.1:
            return self._last_request
        call_id = self._mostly(self._chance.choice(_LEDGER_IDS), *_ODD_IDS, _CALL_IDS[0])
        entries = ledgers.to_ledger_state(self._partition.get_record(ledgers.to_table_key(call_id))).entry_count
        action = self._mostly(self._chance.choice([ledgers.APPEND] * 3 + [ledgers.HEAD]), ledgers.CLOSE, "other")
        is_append = action == ledgers.APPEND
        expected = self._chance.choice(["", str(entries), f"0{entries}", str(entries + 1)]) if is_append else ""
        self._last_request = replace(
            self._call(call_id, now_ms),
            event_id=self._mostly(f"request {self._chance.randrange(3)}", ""),
            tool=action,
            arguments=self._mostly(b"entry" if is_append else None, *_BODIES),
            idempotency_key=self._mostly(expected, "1", "-1", " 1", "٣", "0" * 18, "0" * 19),
            timeout_ms=self._mostly(self._chance.choice([0, 50]), -1, ledgers.MAX_KEEP_MS + 1),
            max_epochs=0,
            runner=self._mostly("", "runner"),
        )
        return self._last_request


def damaged_at(value: bytes, at: int) -> Iterator[bytes]:
    """The value with each kind of damage at one place. The last one writes a number with more bytes than it needs."""
    before, byte, after = value[:at], value[at], value[at + 1 :]
    yield before
    yield before + after
    yield before + b"\0" + value[at:]
    yield value + bytes([byte])
    for other in {0, 1, 2, 4, 0x7F, 0x80, 0xFF, byte ^ 1, byte ^ 2, byte + 2 & 255} - {byte}:
        yield before + bytes([other]) + after
    yield before + b"\xfe" * 4 + b"\x7f" + after
    yield before + b"\xff" * 9 + b"\1" + after
    yield before + bytes([byte | 128, 0]) + after


def live_at_random(seed: int, events: int, *, on_disk: bool = False, registered: bool = False) -> DrivenTask:
    """Random and damaged events, with aborts, forgetting, postponed tables and changing parameters.

    With `registered`, most of them have Confluent's framing.
    """
    chance = random.Random(seed)
    registry = RegisteredSchemas()
    driven = DrivenTask(PARAMETERS, number=1, facts=TWO_PARTITIONS, lookup=registry, on_disk=on_disk)
    source, now_ms = RandomEvents(chance, driven.partition), chance.choice([-500, 1_700_000_000_000])
    for _ in range(events):
        now_ms += chance.randrange(-4, 24)
        event = source.next(now_ms)
        record = arrived(event)
        if registered and chance.random() < 0.9:
            record = record._replace(value=registry.encode_at_random(event, chance))
        value, fate = record.value or b"", chance.random()
        if fate < 0.04:
            record = record._replace(value=chance.choice(list(damaged_at(value, chance.randrange(len(value))))))
        elif fate < 0.06:
            wrong = chance.choice([{"key": None}, {"key": b"\xff"}, {"key": _CALL_IDS[0].encode()}, {"value": None}])
            record = record._replace(**wrong)
        elif fate < 0.07:
            record = record._replace(input=chance.randrange(len(INPUT_TOPICS)))
        driven.decide(record, now_ms, now_ms=now_ms)
        _end_perhaps(driven, chance)
    driven.commit()
    return driven


def _end_perhaps(driven: DrivenTask, chance: random.Random) -> None:
    fate = chance.random()
    if fate < 0.01:
        driven.abort()
    elif fate < 0.02:
        driven.seal()
        driven.abort()
    elif fate < 0.25:
        driven.commit(with_table=chance.random() < 0.5)
    elif fate < 0.26:
        driven.task.configure(Parameters(chance.choice([200, 400]), chance.choice([100, 300])))
