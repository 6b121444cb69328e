"""A task decides any bytes in any framing. Compiled, it also must not overflow, crash or leak on them."""

import gc
import json
import random
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import confluent_kafka
import pytest

from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.process.metrics import Metrics
from epochfence.log.doubt_resolutions import DoubtResolution, classify_doubt_resolution
from epochfence.log.interface import TopicLayout
from epochfence.protocol import ledgers
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import RULES_VERSION, Orphans, Outcome
from epochfence.settings import Settings
from epochfence.wire.codec import (
    CONFLUENT_FRAME_BYTES,
    MAX_RECORD_BYTES,
    EventDecoder,
    NoLookup,
    OutputDecoder,
    parse_registry_id,
)
from epochfence.wire.errors import DecodeError
from epochfence.wire.resolve import SchemaResolver
from epochfence.wire.schemas import CLASSES, ENUMS, EVENT_SCHEMAS, TOPIC_BY_EVENT_CLASS, load_schema
from epochfence.wire.varint import write_long
from tests.support.logs import doubts
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.driven_task import Arrived, DrivenTask, arrived, damaged_at, live_at_random
from tests.support.logs.memory_archive import NAMES
from tests.support.logs.memory_log import FACTS
from tests.support.logs.registered_schemas import COPIES, OTHERS, RegisteredSchemas

TESTS = Path(__file__).parents[2]
VECTORS = sorted((TESTS / "vectors" / "logs").glob("*.json"))
OUTPUTS = OutputDecoder(NoLookup())


def request(action: str, body: bytes | None = None, expect: int | None = None, event_id: str = "r") -> Event:
    return ledgers.build_ledger_request(event_id, "conversation/1", action, body, expect, 40_000, "agent", 0)


FENCED = call(labels={"conversation": "1"}, orphans=Orphans.COMPENSATE, idempotency_key="")
STORIES = {
    "in time": [call(), result(1)],
    "failed": [FENCED, result(1, Outcome.FAILURE)],
    "reported": [call(), timeout(1), result(1), compensation(2), compensation(2)],
    "reported after the undo": [call(), timeout(1, incarnation=0), compensation(2), result(1)],
    "cleaned up": [FENCED, timeout(1), compensation(2), result(1), compensation(3)],
    "a ledger": [
        request(ledgers.HEAD),
        request(ledgers.APPEND, b"first"),
        request(ledgers.APPEND, b"first"),
        request(ledgers.APPEND, b"second", 7),
        request(ledgers.APPEND, b"second", 1),
        request(ledgers.HEAD),
        request(ledgers.CLOSE),
        request(ledgers.APPEND, b"third"),
    ],
}


def told(events: list[Event], parameters: Parameters | None = None, **options: object) -> DrivenTask:
    driven = DrivenTask(parameters or Parameters(), **options)
    for event in events:
        driven.decide(arrived(event), 5)
        driven.commit()
    return driven


def reasons_of(driven: DrivenTask) -> list[str]:
    return [OUTPUTS.decode_decision(value).reason for value in driven.decisions]


def test_a_record_that_is_too_large_to_be_read_is_not_opened() -> None:
    size = sum(len(part) for part in arrived(call(source="s" * 1_000_000))[1:])
    fitting = call(source="s" * (1_000_000 + MAX_RECORD_BYTES - size))
    assert reasons_of(told([fitting])) == ["NONE"]
    assert reasons_of(told([replace(fitting, source=fitting.source + "s")])) == ["UNDECODABLE"]


def test_ids_that_admission_refuses_are_not_opened() -> None:
    """Here each id is in the right partition, because there is only one."""
    nameless = replace(request(ledgers.CLOSE), call_id=ledgers.LEDGER_PREFIX)
    driven = told([call(call_id=""), call(call_id="\0"), call(call_id="x" * 257), nameless])
    assert reasons_of(driven) == ["MALFORMED"] * 4


@pytest.mark.parametrize(
    "labels",
    [
        b"\x01\x08\x02a\x02b\x00",  # a block with a negative count and its size, as Go's hamba/avro writes it
        b"\x02\x02a\x02b\x02\x02c\x02d\x00",  # two blocks
        b"\x04\x02a\x02b\x02a\x02c\x00",  # one name twice
    ],
)
def test_labels_in_the_other_forms_of_an_avro_map_open_the_call(labels: bytes) -> None:
    record, driven = arrived(call(labels={"a": "b"})), DrivenTask(Parameters())
    driven.decide(record._replace(value=record.value.removesuffix(b"\x02\x02a\x02b\x00") + labels), 5)
    driven.commit()
    assert OUTPUTS.decode_decision(driven.decisions[0]).verdict == "OPEN"


@pytest.mark.parametrize("number", [-113, 2**62 - 1, -(2**62), 2**62, 2**63 - 1, -(2**63)])
def test_numbers_at_the_limits_of_machine_code(number: int) -> None:
    """mypyc marks an error with -113, and changes its form of an int at 62 bits."""
    driven = DrivenTask(Parameters())
    for event in (call(occurred_at_ms=number), timeout(1), result(1, occurred_at_ms=number), compensation(2)):
        driven.decide(arrived(event), number)
    driven.commit(0)
    assert [OUTPUTS.decode_decision(value).input.timestamp_ms for value in driven.decisions] == [number] * 4


@pytest.mark.parametrize(
    ("zero", "verdict"),
    [
        (b"\x80\x00", "OPEN"),  # longer than it needs to be
        (b"\x80" * 8 + b"\x00", "OPEN"),
        (b"\x80" * 9 + b"\x00", "OPEN"),
        (b"\x80" * 9 + b"\x02", "REJECT"),  # a 65th bit, which a machine integer would drop
        (b"\x80" * 10 + b"\x00", "REJECT"),
    ],
)
def test_a_number_in_more_bytes_than_it_needs(zero: bytes, verdict: str) -> None:
    record, driven = arrived(call(occurred_at_ms=0)), DrivenTask(Parameters())
    assert record.value.endswith(b"\x00")
    driven.decide(record._replace(value=record.value[:-1] + zero), 5)
    driven.commit()
    assert OUTPUTS.decode_decision(driven.decisions[0]).verdict == verdict


@pytest.mark.parametrize("count", [2**62 - 1, 2**63 - 1, -(2**63)])
def test_a_map_that_claims_more_labels_than_bytes_is_rejected(count: int) -> None:
    record, driven = arrived(call(labels={"a": "b"})), DrivenTask(Parameters())
    pair = b"\x02a\x02b\x00"
    driven.decide(record._replace(value=record.value.removesuffix(b"\x02" + pair) + write_long(count) + pair), 5)
    driven.commit()
    assert OUTPUTS.decode_decision(driven.decisions[0]).reason == "UNDECODABLE"


@pytest.mark.once
def test_decided_events_leave_no_memory_behind() -> None:
    """Code of mypyc has lost references before, and only a long run would show that."""
    driven = DrivenTask(Parameters())
    records = [arrived(event) for event in (*STORIES["cleaned up"], *STORIES["a ledger"], call(source="other"))]

    def blocks_after(transactions: int) -> int:
        for _ in range(transactions):
            for record in records:
                driven.decide(record, 5)
            driven.seal()
            driven.abort()
        gc.collect()
        return sys.getallocatedblocks()

    warm = blocks_after(50)
    assert blocks_after(300) - warm < 150


def test_each_end_of_a_doubt_is_counted() -> None:
    archive, driven = doubts.staged(), DrivenTask(Parameters())
    for at in (decision.input for decision in archive.decisions()):
        said = archive.topics[at.topic][at.offset]
        driven.decide(Arrived(NAMES.index(at.topic), said.key, said.value), said.timestamp_ms)
        driven.commit()
    metrics = Metrics(WorkerHealth("main-0", Settings.model_construct()))
    for committed in driven.committed:
        metrics.on_commit(0, committed)
    ends = Counter(map(classify_doubt_resolution, archive.decisions()))
    lines = metrics.render("")[0].decode().splitlines()
    for how in DoubtResolution:
        assert ends[how] > 0
        assert f'epochfence_doubts_ended_total{{how="{how}"}} {ends[how]}.0' in lines


@pytest.mark.parametrize("registered", [False, True])
def test_random_and_damaged_events_are_decided_alike_with_either_store(registered: bool) -> None:
    in_memory, on_disk = (live_at_random(0, 3_000, on_disk=on_disk, registered=registered) for on_disk in (False, True))
    assert in_memory.decisions == on_disk.decisions
    answers = [ledgers.parse_ledger_response(OUTPUTS.decode_decision(value)) for value in in_memory.decisions]
    assert {answer.verdict for answer in answers if answer} == set(ledgers.LedgerVerdict)


@pytest.mark.rotating(one_in=4)
@pytest.mark.once
@pytest.mark.parametrize("name", STORIES)
def test_each_damage_of_each_byte_of_an_event(name: str) -> None:
    driven = DrivenTask(Parameters())
    for record in map(arrived, STORIES[name]):
        for at in range(len(record.value)):
            for value in damaged_at(record.value, at):
                driven.decide(record._replace(value=value), 5)
                driven.seal()
                driven.abort()
        driven.decide(record, 5)
        driven.commit()
    assert driven.decisions == told(STORIES[name]).decisions


def test_the_vectors() -> None:
    """Their inputs, under the newest rules. Vectors of these rules also have the bytes that must come out."""
    compared = 0
    for vector in (json.loads(path.read_text("utf-8")) for path in VECTORS):
        *topics, decisions = vector["topic_ids"]
        *ids, decisions_id = vector["topic_ids"].values()
        facts = TopicLayout(tuple(topics), tuple(ids), decisions, decisions_id, "table", vector["partition_count"])
        parameters = Parameters(**vector["parameters"])
        driven = DrivenTask(parameters._replace(rules_version=RULES_VERSION), number=vector["partition"], facts=facts)
        records = [record for transaction in vector["transactions"] for record in transaction["records"]]
        for transaction in vector["transactions"]:
            for said in (record["input"] for record in transaction["records"] if record["input"]):
                key, value = (None if said[part] is None else bytes.fromhex(said[part]) for part in ("key", "value"))
                record = Arrived(topics.index(said["topic"]), key, value)
                driven.decide(record, said["timestamp_ms"], said["offset"], transaction["now_ms"])
            driven.commit(transaction["now_ms"])
        if parameters.rules_version == RULES_VERSION and all(record["input"] for record in records):
            assert [value.hex() for value in driven.decisions] == [record["decision_value"] for record in records]
            compared += len(records)
    assert compared > 100


@pytest.mark.skipif(not hasattr(confluent_kafka, "murmur2"), reason="confluent-kafka has it since 2.13")
def test_keys_of_each_length_are_routed_as_librdkafka_routes_them() -> None:
    chance, facts = random.Random(1), FACTS._replace(partition_count=3)
    driven = DrivenTask(Parameters(), number=2, facts=facts)
    ids = {"".join(chance.choices("aé中😀", k=length)) for length in range(1, 30) for _ in range(5)}
    for call_id in sorted(ids):
        driven.decide(arrived(call(call_id=call_id)), 5)
    driven.commit()
    partitions = [confluent_kafka.murmur2(call_id.encode(), 3) for call_id in sorted(ids)]
    assert reasons_of(driven) == ["NONE" if partition == 2 else "MISROUTED" for partition in partitions]


# ---- Confluent's framing ----------------------------------------------------------------------------------------


def told_in(variant: str, events: list[Event]) -> DrivenTask:
    """Each event is decided twice. The first time is aborted, and leaves the ids known."""
    registry = RegisteredSchemas()
    driven = DrivenTask(Parameters(), lookup=registry)
    for record in (arrived(event)._replace(value=registry.encode(event, variant)) for event in events):
        driven.decide(record, 5)
        driven.abort()
        driven.decide(record, 5)
        driven.commit()
    return driven


def without_checkpoints(driven: DrivenTask) -> list[object]:
    """The chain covers the bytes of the inputs, so it differs with their framing."""
    return [replace(OUTPUTS.decode_decision(value), checkpoint=None) for value in driven.decisions]


@pytest.mark.parametrize("variant", COPIES)
def test_an_event_with_a_registered_copy_of_its_schema_is_decided_alike(variant: str) -> None:
    for events in STORIES.values():
        driven = told_in(variant, events)
        assert without_checkpoints(driven) == without_checkpoints(told(events))


@pytest.mark.parametrize("variant", OTHERS)
def test_an_event_with_another_registered_schema_is_resolved(variant: str) -> None:
    events = STORIES["reported"]
    driven = told_in(variant, events)
    if variant in ("foreign", "invalid"):
        assert set(reasons_of(driven)) == {"UNDECODABLE"}
    else:
        assert without_checkpoints(driven) == without_checkpoints(told(events))


def test_an_unknown_id_is_undecodable_until_it_is_registered() -> None:
    registry = RegisteredSchemas()
    driven = DrivenTask(Parameters(), lookup=registry)
    record = arrived(call())._replace(value=registry.encode(call(), "older"))
    texts, registry.texts = registry.texts, {}
    driven.decide(record, 5)
    registry.texts = texts
    driven.decide(record, 5)
    driven.commit()
    assert reasons_of(driven) == ["UNDECODABLE", "NONE"]


def test_an_id_that_is_known_on_one_input_is_not_believed_on_another() -> None:
    """A Result and a Compensation have the same layout."""
    registry = RegisteredSchemas()
    driven = DrivenTask(Parameters(), lookup=registry)
    late = arrived(result(2))._replace(value=registry.encode(result(2), "same"))
    for record in (arrived(call()), arrived(timeout(1)), late, late._replace(input=arrived(compensation(2)).input)):
        driven.decide(record, 5)
    driven.commit()
    assert OUTPUTS.decode_decision(driven.decisions[-1]).reason == "UNDECODABLE"


def test_while_the_registry_is_down_a_known_id_is_decided_and_a_new_one_waits() -> None:
    registry = RegisteredSchemas()
    driven = DrivenTask(Parameters(), lookup=registry)
    first, second, answer = (
        arrived(event)._replace(value=registry.encode(event, "same"))
        for event in (call(), call(call_id="8"), result(1))
    )
    driven.decide(first, 5)
    registry.is_down = True
    driven.decide(second, 5)
    driven.task.merge.offer(answer.input, 5, 0, answer.key, answer.value)
    driven.task.merge.mark_end(answer.input)
    assert (driven.task.decide(1, 0, driven), str(driven.task.blocked_by)) == (0, "the registry is down")
    registry.is_down = False
    assert driven.task.decide(1, 0, driven) == 1
    driven.commit()
    assert [OUTPUTS.decode_decision(value).verdict for value in driven.decisions] == ["OPEN", "OPEN", "COMMIT"]


@pytest.mark.parametrize("variant", ["java", "older"])
def test_a_known_id_is_read_as_schema_resolution_reads_it(variant: str) -> None:
    """Earlier releases resolve each such value, and their logs must replay to the same decisions."""

    registry = RegisteredSchemas()
    for event in STORIES["cleaned up"][:4]:
        topic, value = TOPIC_BY_EVENT_CLASS[type(event)], registry.encode(event, variant)
        decode = EventDecoder(topic, registry)
        writer, reader = registry.texts[parse_registry_id(value)], load_schema(EVENT_SCHEMAS[topic])
        resolve = SchemaResolver(writer, reader, CLASSES, ENUMS, reject_unrecognized=True)
        for at in range(CONFLUENT_FRAME_BYTES, len(value)):
            longest_number = value[:at] + bytes([value[at] | 128]) + b"\x80" * 8 + b"\0" + value[at + 1 :]
            for damaged in (value, *damaged_at(value, at), longest_number):
                try:
                    resolved, end = resolve(damaged, CONFLUENT_FRAME_BYTES)
                except DecodeError:
                    resolved, end = None, 0
                assert decode(b"7", damaged) == (resolved if end == len(damaged) else None)
