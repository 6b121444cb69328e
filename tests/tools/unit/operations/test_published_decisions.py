"""The records of `publish --decisions`, and the place at which it continues."""

import io
import json
from base64 import b64decode
from dataclasses import replace

import fastavro
import pytest
from typer.testing import CliRunner

from epochfence.cli.main import app
from epochfence.errors import UsageError
from epochfence.operations.publishing.decision_positions import PositionFile, PublishPosition, TopicIds, choose_position
from epochfence.operations.publishing.decision_records import DecisionRecordEncoder
from epochfence.protocol.decisions import Dispatch, build_stateless_rejection
from epochfence.protocol.events import Input
from epochfence.protocol.vocabulary import Action, Outcome, Reason
from epochfence.wire.event_ids import build_event_id
from epochfence.wire.jsonl import to_json
from tests.support.logs import builders
from tests.support.processes.verbs import ROOT

SCHEMA = json.loads((ROOT / "schemas/published/decision.avsc").read_text())
CHANCE = "0" * 32
DECISION = replace(
    build_stateless_rejection(
        builders.result(3, Outcome.UNKNOWN),
        "seat-ü",
        Input("results", 2, 40, 1_000, build_event_id("error: Timeout", CHANCE, "secret message")),
        17,
        Reason.STALE_EPOCH,
        orphaned_effect=True,
    ),
    payload=b"secret payload",
    dispatch=Dispatch(Action.COMPENSATE, "book", b"secret seat", 4, 9, None, "undo-key", "key", b"secret id", 500, 2),
)


def published(decision, max_bytes=1_000_000, *, with_bodies):
    """The key and the fields, which must be the same in both formats."""
    key, as_json = DecisionRecordEncoder(max_bytes, with_bodies=with_bodies).encode(decision, 2, 99)
    avro_key, as_avro = DecisionRecordEncoder(max_bytes, 7, with_bodies=with_bodies).encode(decision, 2, 99)
    assert (avro_key, as_avro[:5]) == (key, b"\0\0\0\0\7")
    assert json.loads(as_json) == fastavro.schemaless_reader(io.BytesIO(as_avro[5:]), SCHEMA)
    assert len(key) + max(len(as_json), len(as_avro)) <= max_bytes
    return key, json.loads(as_json)


def test_a_record_has_the_values_of_its_decision():
    stored = to_json(DECISION)
    expected = stored | stored["dispatch"] | {"partition": 2, "offset": 99, "event_id": stored["input"]["event_id"]}
    expected |= {name: stored[name] for name in ("tool", "epoch", "incarnation")}
    expected |= {f"{part}_{name}": value for part in ("input", "dispatch") for name, value in stored[part].items()}
    expected |= {"body_encoding": "UTF8", "truncated": False}
    key, fields = published(DECISION, with_bodies=True)
    assert (key.decode(), fields) == ("seat-ü", {name: expected[name] for name in fields})


def test_bodies_and_messages_are_left_out_by_default():
    _, fields = published(DECISION, with_bodies=False)
    assert "secret" not in json.dumps(fields)
    assert (fields["event_id"], fields["body_encoding"]) == (f"error: Timeout/{CHANCE}", None)


@pytest.mark.parametrize("body", [b"\xff", b"a\0"])
def test_a_body_that_is_no_text_keeps_its_bytes(body):
    _, fields = published(replace(DECISION, payload=body), with_bodies=True)
    assert fields["body_encoding"] == "BASE64"
    assert (b64decode(fields["payload"]), b64decode(fields["arguments"])) == (body, b"secret seat")


@pytest.mark.parametrize("field", ["payload", "call_id", "tool", "execution_id"])
def test_a_record_that_is_too_large_is_truncated(field):
    huge = b"\1" * 300_000 if field == "payload" else "\1" * 300_000
    key, fields = published(replace(DECISION, **{field: huge}), 128_000, with_bodies=True)
    assert (fields["truncated"], fields["seq"], fields["payload"], fields["arguments"]) == (True, 17, None, None)
    assert key.decode() == fields["call_id"]


@pytest.mark.parametrize(
    ("in_topic", "in_file", "was_written", "expected"),
    [
        pytest.param(None, None, False, None, id="first start"),
        pytest.param((5, 8, 5), None, True, (5, 8, 5), id="lost file"),
        pytest.param((5, 8, 5), (2, 3, 2), True, (5, 8, 5), id="stale file"),
        pytest.param((5, 8, 5), (9, 14, 5), True, (9, 14, 5), id="ledger traffic since"),
        pytest.param(None, (9, 14, 5), True, (9, 14, 5), id="all records expired"),
        pytest.param(None, (9, 14, 0), False, (9, 14, 0), id="only ledger traffic"),
        pytest.param((5, 8, 5), (9, 14, 7), True, (5, 8, 5), id="topic lost its end"),
        pytest.param(None, (9, 14, 7), False, None, id="topic lost everything"),
    ],
)
def test_the_position_never_passes_a_decision_that_the_topic_may_lack(in_topic, in_file, was_written, expected):
    in_topic, in_file = (position and PublishPosition(*position) for position in (in_topic, in_file))
    assert choose_position(in_topic, in_file, was_written=was_written) == expected


def test_the_file_serves_one_process_and_one_pair_of_topics(tmp_path):
    ids, positions = TopicIds("a", "b"), {3: PublishPosition(5, 8, 5)}
    file = PositionFile(tmp_path / "state")
    file.save(ids, positions)
    assert (file.load(ids), file.load(TopicIds("a", "c"))) == (positions, {})
    with pytest.raises(UsageError, match="another `epochfence publish` uses"):
        PositionFile(file.path)
    file.path.write_bytes(b"\xff[")
    assert file.load(ids) == {}
    file.close()


@pytest.mark.parametrize(
    ("options", "fix"),
    [
        ("--bodies", "needs --decisions"),
        ("--no-outcomes", "add --decisions"),
        ("--decisions --no-outcomes --answers", "Use --bodies"),
    ],
)
def test_an_option_without_an_effect_is_refused(options, fix):
    with pytest.raises(UsageError, match=fix):
        CliRunner().invoke(app, ["publish", *options.split()], catch_exceptions=False)


def test_the_topic_is_printed_only_on_request():
    def lines(*options):
        return CliRunner().invoke(app, ["topics", "print", "--partitions", "6", *options]).stdout.splitlines()

    *others, _, command = lines("--decisions")
    assert others == lines()
    assert "published-decisions --partitions 6" in command
    assert "cleanup.policy=delete" in command


@pytest.mark.parametrize("schema_id", [None, 0])
def test_a_record_is_truncated_if_key_and_value_are_one_byte_too_large(schema_id):
    def encode(max_bytes):
        return DecisionRecordEncoder(max_bytes, schema_id, with_bodies=True).encode(DECISION, 2, 99)

    key, value = encode(1_000_000)
    assert value.startswith(b"{" if schema_id is None else bytes(5))
    assert encode(len(key + value)) == (key, value)
    assert b"secret payload" not in encode(len(key + value) - 1)[1]


def test_a_truncated_record_has_no_body_and_texts_of_1000_characters():
    decision = replace(DECISION, call_id="c" * 1_000, tool="t" * 1_001, payload=b"p" * 9_000)
    key, fields = published(decision, 9_000, with_bodies=True)
    assert (len(key), len(fields["tool"]), fields["evidence"], fields["body_encoding"]) == (1_000, 1_000, None, None)


@pytest.mark.parametrize(("payload", "expected"), [(None, (None, None)), (b"", ("", "UTF8"))])
def test_an_empty_body_differs_from_none(payload, expected):
    _, fields = published(replace(DECISION, dispatch=None, payload=payload), with_bodies=True)
    assert (fields["payload"], fields["body_encoding"]) == expected
    assert {value for name, value in fields.items() if name.startswith("dispatch_")} == {None}


def test_no_number_is_taken_from_another_field():
    names = ("incarnation", "call_seq", "epoch", "decided_at_ms", "live_epoch", "committed_epoch", "commit_seq")
    numbers = {name: number for number, name in enumerate((*names, "rules_version"), 101)}
    _, fields = published(replace(DECISION, **numbers), with_bodies=False)
    assert fields.items() >= numbers.items()


def test_each_step_of_a_call_has_its_own_symbols():
    names = ("verdict", "reason", "event", "outcome", "cause", "status", "committed_by", "committed_outcome")
    events = builders.call(), builders.timeout(1), builders.compensation(2), builders.result(1)
    for decision in builders.Log(*events).decisions:
        _, fields = published(decision, with_bodies=False)
        assert [fields[name] for name in names] == [to_json(decision)[name] for name in names]
