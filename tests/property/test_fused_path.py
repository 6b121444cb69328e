"""The fused path writes the bytes of the fold: decisions, checkpoints with both chains, table rows, and the store."""

import gc
import json
import random
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from epochfence.audit.export_source import ExportSource
from epochfence.engine.closed_calls_on_disk import has_lingering_effect
from epochfence.engine.fused.calls import TEMPLATES
from epochfence.engine.fused.path import SUPPORTED_RULES_VERSIONS
from epochfence.engine.fused.reading import AvroReader, NeedsSlowPathError
from epochfence.engine.fused.rows import peek_closed_at_ms
from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.process.metrics import Metrics
from epochfence.log.doubt_resolutions import DoubtResolution, classify_doubt_resolution
from epochfence.log.interface import TopicLayout
from epochfence.protocol import ledgers
from epochfence.protocol.admission import Parameters
from epochfence.protocol.conventions.resolutions import KEPT_EXECUTION_ID
from epochfence.protocol.events import Event
from epochfence.protocol.records import CallRecord, RememberedOrphan
from epochfence.protocol.vocabulary import RULES_VERSION, Orphans, Outcome, Status
from epochfence.settings import Settings
from epochfence.wire.codec import (
    CONFLUENT_FRAME_BYTES,
    MAX_RECORD_BYTES,
    EventDecoder,
    NoLookup,
    OutputDecoder,
    encode_record,
    parse_registry_id,
)
from epochfence.wire.errors import DecodeError
from epochfence.wire.resolve import SchemaResolver
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import CLASSES, ENUMS, EVENT_SCHEMAS, TOPIC_BY_EVENT_CLASS, load_schema
from epochfence.wire.varint import write_long
from tests.support.logs import doubts
from tests.support.logs.both_paths import Arrived, BothPaths, arrived, damaged_at, live_at_random
from tests.support.logs.builders import Log, call, compensation, result, timeout
from tests.support.logs.memory_archive import NAMES
from tests.support.logs.memory_log import FACTS
from tests.support.logs.registered_schemas import COPIES, OTHERS, RegisteredSchemas

TESTS = Path(__file__).parents[1]
VECTORS = sorted((TESTS / "vectors" / "logs").glob("*.json"))
HISTORIES = sorted(path.parent for path in (TESTS / "replay" / "golden").glob("*/manifest.json"))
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


def told(events: list[Event], parameters: Parameters | None = None, **options: object) -> BothPaths:
    both = BothPaths(parameters or Parameters(), **options)
    for event in events:
        both.decide(arrived(event), 5)
        both.commit()
    return both


def test_the_fused_path_knows_the_newest_rules() -> None:
    assert RULES_VERSION in SUPPORTED_RULES_VERSIONS, "compare engine/fused with the new rules, then add their version"


@pytest.mark.parametrize("name", STORIES)
def test_no_event_of_a_usual_call_falls_back(name: str) -> None:
    for on_disk in (False, True):
        assert told(STORIES[name], on_disk=on_disk).fell_back == 0


def test_each_event_that_falls_back_is_counted_once() -> None:
    both = told([call(), call(), result(2)])
    both.decide(arrived(call()), 5)
    both.abort()
    both.commit()
    metrics = Metrics(WorkerHealth("main-0", Settings.model_construct()))
    for committed in both.committed:
        metrics.on_commit(0, committed)
    assert "epochfence_fallback_events_total 2.0" in metrics.render("")[0].decode().splitlines()


def test_older_rules_are_left_to_the_fold() -> None:
    for version in set(range(1, RULES_VERSION)) - set(SUPPORTED_RULES_VERSIONS):
        assert told([*STORIES["in time"], *STORIES["a ledger"]], Parameters(rules_version=version)).fell_back == 10


def test_a_record_that_is_too_large_to_be_read_is_not_opened() -> None:
    size = sum(len(part) for part in arrived(call(source="s" * 1_000_000))[1:])
    fitting = call(source="s" * (1_000_000 + MAX_RECORD_BYTES - size))
    assert told([fitting]).fell_back == 0
    assert told([replace(fitting, source=fitting.source + "s")]).fell_back == 1


def test_ids_that_admission_refuses_are_not_opened() -> None:
    """Here each id is in the right partition, because there is only one."""
    nameless = replace(request(ledgers.CLOSE), call_id=ledgers.LEDGER_PREFIX)
    assert told([call(call_id=""), call(call_id="\0"), call(call_id="x" * 257), nameless]).fell_back == 4


def test_a_compensation_that_keeps_the_effect_is_left_to_the_fold() -> None:
    assert told([call(), timeout(1), compensation(2, execution_id=KEPT_EXECUTION_ID)]).fell_back == 1


def test_late_successes_that_look_usual_and_are_not() -> None:
    assert told([call(), timeout(1), result(0)]).fell_back == 1
    both = told([call(), timeout(1), compensation(2)])
    for side in (both.fused, both.folded):
        side.closed.put(replace(side.partition.get_record("7"), arguments=None))  # as rules 1 have left it
    both.decide(arrived(result(1)), 5)
    both.commit()
    assert both.fell_back == 1


@pytest.mark.parametrize(
    ("labels", "fell_back"),
    [
        (b"\x01\x08\x02a\x02b\x00", 1),  # a block with a negative count and its size, as Go's hamba/avro writes it
        (b"\x02\x02a\x02b\x02\x02c\x02d\x00", 1),  # two blocks
        (b"\x04\x02a\x02b\x02a\x02c\x00", 0),  # one name twice
    ],
)
def test_labels_in_the_other_forms_of_an_avro_map_open_the_call(labels: bytes, fell_back: int) -> None:
    record, both = arrived(call(labels={"a": "b"})), BothPaths(Parameters())
    both.decide(record._replace(value=record.value.removesuffix(b"\x02\x02a\x02b\x00") + labels), 5)
    both.commit()
    assert (OUTPUTS.decode_decision(both.decisions[0]).verdict, both.fell_back) == ("OPEN", fell_back)


@pytest.mark.parametrize("number", [-113, 2**62 - 1, -(2**62), 2**62, 2**63 - 1, -(2**63)])
def test_numbers_at_the_limits_of_machine_code(number: int) -> None:
    """mypyc marks an error with -113, and changes its form of an int at 62 bits."""
    both = BothPaths(Parameters())
    for event in (call(occurred_at_ms=number), timeout(1), result(1, occurred_at_ms=number), compensation(2)):
        both.decide(arrived(event), number)
    both.commit(0)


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
    record, both = arrived(call(occurred_at_ms=0)), BothPaths(Parameters())
    assert record.value.endswith(b"\x00")
    both.decide(record._replace(value=record.value[:-1] + zero), 5)
    both.commit()
    assert OUTPUTS.decode_decision(both.decisions[0]).verdict == verdict


@pytest.mark.parametrize("count", [2**62 - 1, 2**63 - 1, -(2**63)])
def test_a_map_that_claims_more_labels_than_bytes_is_rejected(count: int) -> None:
    record, both = arrived(call(labels={"a": "b"})), BothPaths(Parameters())
    pair = b"\x02a\x02b\x00"
    both.decide(record._replace(value=record.value.removesuffix(b"\x02" + pair) + write_long(count) + pair), 5)
    both.commit()
    assert OUTPUTS.decode_decision(both.decisions[0]).reason == "UNDECODABLE"


@pytest.mark.once
def test_decided_events_leave_no_memory_behind() -> None:
    """Code of mypyc has lost references before, and only a long run would show that."""
    both = BothPaths(Parameters())
    records = [arrived(event) for event in (*STORIES["cleaned up"], *STORIES["a ledger"], call(source="other"))]

    def blocks_after(transactions: int) -> int:
        for _ in range(transactions):
            for record in records:
                both.decide(record, 5)
            both.seal()
            both.abort()
        gc.collect()
        return sys.getallocatedblocks()

    warm = blocks_after(50)
    assert blocks_after(300) - warm < 150


def test_each_end_of_a_doubt_is_counted_on_both_paths() -> None:
    archive, both = doubts.staged(), BothPaths(Parameters())
    for at in (decision.input for decision in archive.decisions()):
        said = archive.topics[at.topic][at.offset]
        both.decide(Arrived(NAMES.index(at.topic), said.key, said.value), said.timestamp_ms)
        both.commit()
    metrics = Metrics(WorkerHealth("main-0", Settings.model_construct()))
    for committed in both.committed:
        metrics.on_commit(0, committed)
    ends = Counter(map(classify_doubt_resolution, archive.decisions()))
    lines = metrics.render("")[0].decode().splitlines()
    for how in DoubtResolution:
        assert ends[how] > 0
        assert f'epochfence_doubts_ended_total{{how="{how}"}} {ends[how]}.0' in lines


def test_a_length_outside_of_the_value_is_not_followed() -> None:
    for value in (b"\x01a", b"\x04a"):
        reader = AvroReader()
        reader.reset(value, 0)
        with pytest.raises(NeedsSlowPathError):
            reader.skip_bytes()


def test_random_and_damaged_events() -> None:
    """Each case of the fused path and each answer of a ledger must occur, or the comparison would prove little."""
    met: Counter[object] = Counter()
    for seed in range(4):
        both = live_at_random(seed, 1_500, on_disk=seed == 3)
        assert 0 < both.fell_back < len(both.decisions) * 0.7
        for decision in map(OUTPUTS.decode_decision, both.decisions):
            answer = ledgers.parse_ledger_response(decision)
            met[answer.verdict if answer else None] += 1
            met[decision.verdict, decision.reason, decision.dispatch is not None, decision.orphaned_effect] += 1
    assert all(met[said] for said in ledgers.LedgerVerdict)
    assert all(met[case.verdict, case.reason, case.has_dispatch, case.is_orphan] for case in TEMPLATES)


@pytest.mark.rotating(one_in=4)
@pytest.mark.once
@pytest.mark.parametrize("seed", range(100, 104))
def test_many_random_and_damaged_events(seed: int) -> None:
    live_at_random(seed, 5_000, on_disk=seed % 2 == 0, registered=seed >= 102)


@pytest.mark.rotating(one_in=4)
@pytest.mark.once
@pytest.mark.parametrize("name", STORIES)
def test_each_damage_of_each_byte_of_an_event(name: str) -> None:
    both = BothPaths(Parameters())
    for record in map(arrived, STORIES[name]):
        for at in range(len(record.value)):
            for value in damaged_at(record.value, at):
                both.decide(record._replace(value=value), 5)
                both.seal()
                both.abort()
        both.decide(record, 5)
        both.commit()


def test_the_vectors() -> None:
    """Their inputs, under the newest rules. Vectors of these rules also have the bytes that must come out."""
    compared = 0
    for vector in (json.loads(path.read_text("utf-8")) for path in VECTORS):
        *topics, decisions = vector["topic_ids"]
        *ids, decisions_id = vector["topic_ids"].values()
        facts = TopicLayout(tuple(topics), tuple(ids), decisions, decisions_id, "table", vector["partition_count"])
        parameters = Parameters(**vector["parameters"])
        both = BothPaths(parameters._replace(rules_version=RULES_VERSION), number=vector["partition"], facts=facts)
        records = [record for transaction in vector["transactions"] for record in transaction["records"]]
        for transaction in vector["transactions"]:
            for said in (record["input"] for record in transaction["records"] if record["input"]):
                key, value = (None if said[part] is None else bytes.fromhex(said[part]) for part in ("key", "value"))
                record = Arrived(topics.index(said["topic"]), key, value)
                both.decide(record, said["timestamp_ms"], said["offset"], transaction["now_ms"])
            both.commit(transaction["now_ms"])
        if parameters.rules_version == RULES_VERSION and all(record["input"] for record in records):
            assert [value.hex() for value in both.decisions] == [record["decision_value"] for record in records]
            compared += len(records) - both.fell_back
    assert compared > 100


@pytest.mark.parametrize("history", HISTORIES, ids=lambda path: path.name)
def test_the_inputs_of_an_old_history(history: Path) -> None:
    archive = ExportSource(history)
    fused = 0
    for number in archive.partitions:
        log, topics = archive.partition(number), archive.facts.input_topics
        inputs = {(topic, one.offset): one for topic in topics for one in log.read(topic, *log.bounds(topic))}
        both = BothPaths(Parameters(retention_ms=2_000), number=number, facts=archive.facts, lookup=archive.lookup)
        for logged in log.read(archive.facts.decisions_topic, *log.bounds(archive.facts.decisions_topic)):
            decision = OUTPUTS.decode_decision(logged.value)
            if said := inputs.get((decision.input.topic, decision.input.offset)):
                record = Arrived(topics.index(decision.input.topic), said.key, said.value)
                both.decide(record, said.timestamp_ms, said.offset)
            if decision.checkpoint is not None:
                both.commit()
        fused += len(both.decisions) - both.fell_back
    assert fused > 0


def test_keys_of_each_length_are_routed_as_librdkafka_routes_them() -> None:
    chance, facts = random.Random(1), FACTS._replace(partition_count=3)
    both = BothPaths(Parameters(), number=2, facts=facts)
    ids = {"".join(chance.choices("aé中😀", k=length)) for length in range(1, 30) for _ in range(5)}
    for call_id in sorted(ids):
        both.decide(arrived(call(call_id=call_id)), 5)
    both.commit()
    assert both.fell_back == sum(partition_for_key(call_id.encode(), 3) != 2 for call_id in ids)


# ---- Confluent's framing ----------------------------------------------------------------------------------------


def told_in(variant: str, events: list[Event]) -> BothPaths:
    """Each event is decided twice. The first time is aborted, and leaves the ids known."""
    registry = RegisteredSchemas()
    both = BothPaths(Parameters(), lookup=registry)
    for record in (arrived(event)._replace(value=registry.encode(event, variant)) for event in events):
        both.decide(record, 5)
        both.abort()
        both.decide(record, 5)
        both.commit()
    return both


def without_checkpoints(both: BothPaths) -> list[object]:
    """The chain covers the bytes of the inputs, so it differs with their framing."""
    return [replace(OUTPUTS.decode_decision(value), checkpoint=None) for value in both.decisions]


@pytest.mark.parametrize("variant", COPIES)
def test_no_usual_event_with_a_registered_copy_of_its_schema_falls_back(variant: str) -> None:
    for events in STORIES.values():
        both = told_in(variant, events)
        assert both.fell_back == 0
        assert without_checkpoints(both) == without_checkpoints(told(events))


@pytest.mark.parametrize("variant", OTHERS)
def test_an_event_with_another_registered_schema_is_left_to_the_fold(variant: str) -> None:
    events = STORIES["reported"]
    both = told_in(variant, events)
    assert both.fell_back == len(events)
    if variant in ("foreign", "invalid"):
        assert {OUTPUTS.decode_decision(value).reason for value in both.decisions} == {"UNDECODABLE"}
    else:
        assert without_checkpoints(both) == without_checkpoints(told(events))


def test_an_unknown_id_is_undecodable_until_it_is_registered() -> None:
    registry = RegisteredSchemas()
    both = BothPaths(Parameters(), lookup=registry)
    record = arrived(call())._replace(value=registry.encode(call(), "older"))
    texts, registry.texts = registry.texts, {}
    both.decide(record, 5)
    registry.texts = texts
    both.decide(record, 5)
    both.commit()
    assert [OUTPUTS.decode_decision(value).reason for value in both.decisions] == ["UNDECODABLE", "NONE"]


def test_an_id_that_is_known_on_one_input_is_not_believed_on_another() -> None:
    """A Result and a Compensation have the same layout."""
    registry = RegisteredSchemas()
    both = BothPaths(Parameters(), lookup=registry)
    late = arrived(result(2))._replace(value=registry.encode(result(2), "same"))
    for record in (arrived(call()), arrived(timeout(1)), late, late._replace(input=arrived(compensation(2)).input)):
        both.decide(record, 5)
    both.commit()
    assert OUTPUTS.decode_decision(both.decisions[-1]).reason == "UNDECODABLE"


def test_while_the_registry_is_down_a_known_id_is_decided_and_a_new_one_waits() -> None:
    registry = RegisteredSchemas()
    both = BothPaths(Parameters(), lookup=registry)
    first, second, answer = (
        arrived(event)._replace(value=registry.encode(event, "same"))
        for event in (call(), call(call_id="8"), result(1))
    )
    both.decide(first, 5)
    registry.is_down = True
    both.decide(second, 5)
    for side in (both.fused, both.folded):
        side.task.merge.offer(answer.input, 5, 0, answer.key, answer.value)
        side.task.merge.mark_end(answer.input)
        assert (side.task.decide(1, 0, side), str(side.task.blocked_by)) == (0, "the registry is down")
    registry.is_down = False
    for side in (both.fused, both.folded):
        assert side.task.decide(1, 0, side) == 1
    both.commit()
    assert [OUTPUTS.decode_decision(value).verdict for value in both.decisions] == ["OPEN", "OPEN", "COMMIT"]
    assert both.fell_back == 2


def test_random_and_damaged_events_with_registered_schemas() -> None:
    both = live_at_random(0, 1_500, registered=True)
    assert 0 < both.fell_back < len(both.decisions) * 0.75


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
        assert decode.schema_names_by_id[parse_registry_id(value)]


# ---- the rows at a start ----------------------------------------------------------------------------------------


def closed(*events: Event, **changes: object) -> CallRecord:
    return replace(Log(*events).record, closed_at_ms=1_700_000_000_000, **changes)


def assert_row_is_read_as_by_the_decoder(key: bytes, value: bytes) -> int | None:
    closed_at_ms = peek_closed_at_ms(AvroReader(), key, value)
    if closed_at_ms is not None:
        try:
            record = OUTPUTS.decode_record(value)
        except DecodeError as error:
            raise AssertionError(f"a row that does not decode was accepted: {error}") from None
        assert (record.call_id.encode(), record.closed_at_ms, has_lingering_effect(record)) == (
            key,
            closed_at_ms,
            False,
        )
    return closed_at_ms


def test_a_row_is_accepted_only_without_an_effect_that_may_stand() -> None:
    undone = closed(call(), timeout(1), compensation(2))
    orphans = (RememberedOrphan(bytes(32), Outcome.SUCCESS),)
    usual = [closed(call(), result(1)), undone, replace(undone, remembered_orphans=orphans)]
    others = [
        replace(undone, closed_at_ms=None),
        replace(undone, unsettled=True),
        replace(undone, status=Status.ESCALATED),
        replace(undone, orphan_epoch=2),
        replace(undone, remembered_orphans=orphans, arguments=None, seq=99),
        replace(undone, call_id="8"),
    ]
    assert all(assert_row_is_read_as_by_the_decoder(b"7", encode_record(record)) for record in usual)
    assert not any(assert_row_is_read_as_by_the_decoder(b"7", encode_record(record)) for record in others)


def test_no_damage_of_a_row_is_accepted_that_the_decoder_refuses() -> None:
    value = encode_record(closed(call(), timeout(1), result(1), compensation(2)))
    damages = [damaged for at in range(len(value)) for damaged in damaged_at(value, at)]
    accepted = [assert_row_is_read_as_by_the_decoder(b"7", damaged) is not None for damaged in damages]
    assert any(accepted)
    assert not all(accepted)
