"""The conformance vectors: whole, as the script makes them, and true by the judges that share no code with us."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import fastavro
import pytest

from epochfence.protocol.ledgers import LedgerVerdict
from epochfence.protocol.vocabulary import Reason, Verdict
from epochfence.simulation.traces import ALL_TRACES
from epochfence.wire import routing
from epochfence.wire.jsonl import parse_event_line
from tests.support.independent.chain import ZERO, hash_of_decisions, hash_of_inputs
from tests.support.independent.codec import Codec, UndecodableError
from tests.support.independent.jsonform import jsonable
from tests.support.independent.log import INPUTS, Record
from tests.support.independent.murmur2 import partition_of
from tests.support.independent.reference import ReferencePartition
from tests.support.independent.seal import Head, Seal
from tests.vectors import make

FOLDER = Path(make.__file__).parent
CODEC = Codec()
HEADER_BYTES = 10
Json = dict[str, Any]


def lines(name: str) -> list[Json]:
    return [json.loads(line) for line in (FOLDER / name).read_text("utf-8").splitlines()]


LOGS: list[Json] = [json.loads(path.read_text("utf-8")) for path in sorted((FOLDER / "logs").glob("*.json"))]
VALUES = lines("values.jsonl")
each_log = pytest.mark.parametrize("log", LOGS, ids=[log["name"] for log in LOGS])


def raw(text: str | None) -> bytes | None:
    return None if text is None else bytes.fromhex(text)


def records(log: Json) -> Iterator[Json]:
    for transaction in log["transactions"]:
        yield from transaction["records"]


def test_the_committed_files_are_what_the_script_makes() -> None:
    made = dict(make.files())
    there = {str(path.relative_to(FOLDER)) for path in FOLDER.rglob("*.json*")} - {"fold_cases.jsonl"}
    assert there == made.keys()
    assert [name for name, text in made.items() if (FOLDER / name).read_text("utf-8") != text] == []


def test_check_names_a_file_that_differs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(make, "FOLDER", tmp_path)
    monkeypatch.setattr(make, "files", lambda: iter([("a.json", "1\n"), ("logs/b.json", "2\n")]))
    monkeypatch.setattr("sys.argv", ["make"])
    assert make.main() == 0
    (tmp_path / "logs" / "old.json").write_text("3\n")
    (tmp_path / "a.json").write_text("other\n")
    monkeypatch.setattr("sys.argv", ["make", "--check"])
    capsys.readouterr()
    assert make.main() == 1
    assert capsys.readouterr().out.splitlines() == ["differs: a.json", "differs: logs/old.json"]
    monkeypatch.setattr("sys.argv", ["make"])
    assert make.main() == 0
    monkeypatch.setattr("sys.argv", ["make", "--check"])
    assert make.main() == 0


# ---- what counts -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("told", lines("seal.jsonl"), ids=lambda told: told["name"])
def test_the_same_decisions_count_by_an_independent_reading(told: Json) -> None:
    seal: Seal[int] = Seal(Head(0, ZERO))
    counts, newest, is_lost = [], 0, False
    for number, value in enumerate(told["decisions"]):
        decision = CODEC.decode("decision", bytes.fromhex(value))
        checkpoint = decision["checkpoint"] or {"chain": {"decisions": None}, "continues": None}
        run = seal.take(number, decision["seq"], checkpoint["chain"]["decisions"], checkpoint["continues"])
        if run and seal.first_seq != newest + 1:
            is_lost = True
            break
        counts += run
        newest = decision["seq"] if run else newest
    assert counts == told["counts"]
    assert (is_lost or seal.is_cut) == told["lost"]


def test_each_way_of_not_counting_is_told() -> None:
    told = {line["name"]: line for line in lines("seal.jsonl")}
    assert len(told["sound"]["counts"]) == len(told["sound"]["decisions"])
    assert all(len(line["counts"]) < len(line["decisions"]) for name, line in told.items() if name != "sound")
    assert {name for name, line in told.items() if line["lost"]} == {"decisions_lost", "beginning_lost"}


# ---- bytes ------------------------------------------------------------------------------------------------------


def test_the_headers_are_those_of_the_official_fingerprints() -> None:
    told = json.loads((FOLDER / "schemas.json").read_text("utf-8"))
    assert told == {name: (b"\xc3\x01" + schema.fingerprint()).hex() for name, schema in CODEC.schemas.items()}


def assert_same_bytes(schema: str, value: bytes, told: Json) -> None:
    """The official avro and fastavro both read what is told from the bytes, and write the same bytes again."""
    assert without_type(told) == _told_form(CODEC.decode(schema, value))
    assert CODEC.changed(value, {}) == value[HEADER_BYTES:]
    definition = fastavro.parse_schema(json.loads(str(CODEC.by_fingerprint[value[2:HEADER_BYTES]])))
    body = io.BytesIO(value[HEADER_BYTES:])
    again = fastavro.schemaless_reader(body, definition, None)
    assert not body.read()
    written = io.BytesIO()
    fastavro.schemaless_writer(written, definition, again)
    assert written.getvalue() == value[HEADER_BYTES:]


def without_type(told: Json) -> Json:
    return {name: item for name, item in told.items() if name != "type"}


def _told_form(datum: Any) -> Any:
    """Avro data as the vectors tell it: digests and the chain in hex, other bytes as in the JSON form."""
    if isinstance(datum, dict):
        hexed = datum.keys() == {"decisions", "inputs"}
        return {
            name: item.hex()
            if item is not None and (hexed or "digest" in name or name in ("first_ok_execution", "continues"))
            else _told_form(item)
            for name, item in datum.items()
        }
    if isinstance(datum, list):
        return [_told_form(item) for item in datum]
    return jsonable(datum)


@pytest.mark.parametrize("schema", CODEC.schemas)
def test_values_are_the_same_to_both_implementations(schema: str) -> None:
    values = [value for value in VALUES if value["schema"] == schema]
    assert values
    for value in values:
        assert_same_bytes(schema, bytes.fromhex(value["bytes"]), value["value"])


@each_log
def test_the_bytes_of_a_log_are_the_same_to_both_implementations(log: Json) -> None:
    for transaction in log["transactions"]:
        for record in transaction["records"]:
            assert_same_bytes("decision", bytes.fromhex(record["decision_value"]), record["decision"])
            assert raw(record["decision_key"]) == record["decision"]["call_id"].encode()
            body = CODEC.changed(bytes.fromhex(record["decision_value"]), {"decided_at_ms": 0, "checkpoint": None})
            assert body.hex() == record["decision_body"]
            if record["input"] is not None and record["input"]["event"] is not None:
                event = record["input"]["event"]
                assert_same_bytes(event["type"], bytes.fromhex(record["input"]["value"]), event)
        assert_same_bytes("checkpoint", bytes.fromhex(transaction["checkpoint_value"]), transaction["checkpoint"])
        assert transaction["records"][-1]["decision"]["checkpoint"] == transaction["checkpoint"]
        for entry in transaction["table"]:
            if entry["value"] is not None:
                assert_same_bytes("call_record", bytes.fromhex(entry["value"]), entry["record"])


@pytest.mark.parametrize("schema", INPUTS.values())
def test_an_unrecognized_symbol_in_an_event_is_undecodable(schema: str) -> None:
    for value in (value for value in VALUES if value["schema"] == schema):
        try:
            CODEC.decode_event(schema, bytes.fromhex(value["bytes"]))
            undecodable = False
        except UndecodableError:
            undecodable = True
        assert undecodable == value["undecodable"], value["what"]


def test_an_event_is_told_in_the_json_form() -> None:
    told = [record["input"]["event"] for log in LOGS for record in records(log) if record["input"] is not None]
    for event in filter(None, told):
        if "UNRECOGNIZED" not in event.values():
            parse_event_line(json.dumps(event).encode(), 0)


# ---- keys -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("where", [partition_of, routing.partition_for_key, routing.murmur2_partition])
def test_a_thousand_keys_lie_where_murmur2_puts_them(where: Callable[[bytes, int], int]) -> None:
    keys = lines("keys.jsonl")
    assert len({key["key"] for key in keys}) >= 990
    for key in keys:
        for count, partition in key["partitions"].items():
            assert where(bytes.fromhex(key["key"]), int(count)) == partition
    assert [{key["partitions"][count] for key in keys} for count in ("1", "4", "12")] == [
        set(range(count)) for count in (1, 4, 12)
    ]


@each_log
def test_the_keys_of_a_log_lie_where_murmur2_puts_them(log: Json) -> None:
    for record in records(log):
        if record["input"] is not None and record["input"]["key"] is not None:
            key = bytes.fromhex(record["input"]["key"])
            assert record["input"]["partitions"] == {str(n): partition_of(key, n) for n in (1, 4, 12)}


# ---- decisions --------------------------------------------------------------------------------------------------


@each_log
def test_the_chain_runs_over_what_is_told(log: Json) -> None:
    decisions, inputs = ZERO, ZERO
    for transaction in log["transactions"]:
        bodies = [bytes.fromhex(record["decision_body"]) for record in transaction["records"]]
        decisions = hash_of_decisions(decisions, bodies)
        came = [record["input"] for record in transaction["records"] if record["input"] is not None]
        taken = [(one["topic"], Record(one["offset"], 0, raw(one["key"]), raw(one["value"]))) for one in came]
        inputs = hash_of_inputs(inputs, taken)
        assert transaction["chain"] == {"decisions": decisions.hex(), "inputs": inputs.hex()}


def refolded(log: Json) -> Iterator[tuple[int | str, Json, Json]]:
    """(row, what an independent reading of the protocol decides, what is told), from the input's bytes alone."""
    parameters = log["parameters"]
    reference = ReferencePartition(parameters["retention_ms"], parameters["max_body_bytes"])
    for transaction in log["transactions"]:
        for record in transaction["records"]:
            came = record["input"]
            if came is None:
                reference.seq += 1
                continue
            key, value = raw(came["key"]), raw(came["value"])
            at: Json = {name: came[name] for name in ("topic", "offset", "timestamp_ms")}
            at["partition"] = log["partition"]
            kind = INPUTS[came["topic"].removeprefix("epochfence.")]
            try:
                event = CODEC.decode_event(kind, value)
                lies = key is not None and partition_of(key, log["partition_count"]) == log["partition"]
                at["misrouted"] = not lies or key != event["call_id"].encode()
            except UndecodableError:
                event = None
                at["call_id"] = _utf8(key)
            told = CODEC.decode("decision", raw(record["decision_value"]))
            reference.rules_version = told["rules_version"]
            decision = reference.decide(event, at)
            yield reference.last_row, decision, told
        reference.end_transaction(transaction["now_ms"])
        assert reference.stream_time_ms == transaction["checkpoint"]["stream_time_ms"]


def _utf8(key: bytes | None) -> str:
    try:
        return (key or b"").decode()
    except UnicodeDecodeError:
        return ""


ADVISORY = ("type", "decided_at_ms", "checkpoint")


@each_log
def test_an_independent_reading_of_the_protocol_decides_the_same(log: Json) -> None:
    for _, decision, told in refolded(log):
        if told["rules_version"] == 1:
            decision["tool"] = None  # the form in which it is written has none
        for name in decision.keys() - set(ADVISORY):
            assert decision[name] == told[name], name


@pytest.mark.parametrize("story", lines("fold.jsonl"), ids=lambda story: f"{story['name']}-{story['rules_version']}")
def test_the_json_form_is_decided_the_same(story: Json) -> None:
    reference = ReferencePartition(rules_version=story["rules_version"])
    assert [reference.decide_line(line.encode()) for line in story["lines"]] == story["decisions"]


# ---- that they are whole ----------------------------------------------------------------------------------------


def test_every_row_of_the_table_decides_somewhere() -> None:
    rows = {row for log in LOGS for row, _, _ in refolded(log)}
    assert {row for row in rows if isinstance(row, int)} == set(range(1, 28))
    assert {row for row in rows if str(row).startswith("ledger ")} == {f"ledger {said}" for said in LedgerVerdict}


def test_every_verdict_and_reason_is_decided_somewhere() -> None:
    decisions = [record["decision"] for log in LOGS for record in records(log)]
    assert {decision["verdict"] for decision in decisions} == set(Verdict)  # UNRECOGNIZED is about a ledger
    assert {decision["reason"] for decision in decisions} == set(Reason) - {Reason.UNRECOGNIZED}


def enums(node: Any) -> Iterator[Json]:
    if isinstance(node, list):
        for item in node:
            yield from enums(item)
    elif isinstance(node, dict):
        if node.get("type") == "enum":
            yield node
        for part in ("fields", "type", "items"):
            yield from enums(node.get(part))


def strings(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from strings(item)


@pytest.mark.parametrize("schema", CODEC.schemas)
def test_every_symbol_of_every_enum_has_a_value(schema: str) -> None:
    seen = {text for value in VALUES if value["schema"] == schema for text in strings(value["value"])}
    definition = json.loads((FOLDER.parents[1] / "schemas" / f"{schema}.avsc").read_text("utf-8"))
    for enum in enums(definition):
        assert set(enum["symbols"]) <= seen, enum["name"]


@pytest.mark.parametrize("schema", CODEC.schemas)
def test_every_nullable_field_is_null_and_every_bytes_field_empty_somewhere(schema: str) -> None:
    definition = json.loads((FOLDER.parents[1] / "schemas" / f"{schema}.avsc").read_text("utf-8"))
    data = [value["value"] for value in VALUES if value["schema"] == schema]
    for field in definition["fields"]:
        seen = [value[field["name"]] for value in data]
        if isinstance(field["type"], list):
            assert None in seen, field["name"]
        if "bytes" in field["type"] or field["type"] == "string":
            assert "" in seen, field["name"]
        if "long" in field["type"]:
            assert {-(2**63), 2**63 - 1} <= set(seen), field["name"]


def test_ids_are_as_long_and_as_odd_as_they_may_be() -> None:
    ids = {record["decision"]["call_id"] for log in LOGS for record in records(log) if record["decision"]["call_seq"]}
    assert max(len(call_id.encode()) for call_id in ids) == 256
    assert any(not call_id.isascii() for call_id in ids)


def test_every_built_in_trace_is_a_vector() -> None:
    assert {trace.name for trace in ALL_TRACES} <= {story["name"] for story in lines("fold.jsonl")}
