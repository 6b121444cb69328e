"""The options, the refusals and the output of `epochfence publish`."""

import json
import signal
import sqlite3
from contextlib import closing, nullcontext

import pytest
from confluent_kafka import KafkaError
from typer import Typer
from typer.testing import CliRunner

from epochfence.cli import publish as command
from epochfence.engine.process.supervisor import StopFlag
from epochfence.errors import AccessError, ClusterError, UsageError
from epochfence.log.kafka.topic_metadata import NO_TOPIC_ID
from epochfence.log.topics import OUTCOMES, PUBLISHED_DECISIONS
from epochfence.operations.publishing.options import PublisherOptions
from epochfence.protocol.vocabulary import Outcome
from epochfence.wire.event_ids import build_event_id
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.publisher_cluster import BOOTSTRAP, BOTH, ONLY_DECISIONS, PublisherCluster

each_topic = pytest.mark.parametrize(
    ("topic", "options"), [(OUTCOMES, {"decisions": False}), (PUBLISHED_DECISIONS, ONLY_DECISIONS)]
)


@pytest.fixture
def kafka(monkeypatch, tmp_path, caplog):
    caplog.set_level("INFO", "epochfence")
    return PublisherCluster(monkeypatch, tmp_path, **BOTH)


@pytest.fixture
def run(kafka, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(command, "StopFlag", lambda: lambda: False)
    monkeypatch.setattr(command, "configure_logs", lambda: None)
    app = Typer()
    command.register(app)

    def run(options):
        words = ["--bootstrap-servers", BOOTSTRAP, "--prefix", kafka.prefix, *options.split()]
        return CliRunner().invoke(app, words, catch_exceptions=False).stdout

    return run


@pytest.mark.parametrize(
    ("options", "output"),
    [
        ("", "published 1 record\n"),
        ("--decisions --no-outcomes", "published 2 records\n"),
        ("--decisions", "published 1 record to m.outcomes and 2 records to m.published-decisions\n"),
    ],
)
def test_each_topic_has_its_own_count(kafka, run, options, output):
    kafka.decide(call(), result(1))
    assert run(f"--once {options}") == output


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", {}),
        ("--once", {"follow": False, "metrics_address": ""}),
        ("--once --metrics-address 127.0.0.1:9", {"follow": False, "metrics_address": "127.0.0.1:9"}),
        ("--metrics-address=", {"metrics_address": ""}),
        ("--answers --format avro", {"with_answers": True, "is_avro": True}),
        ("--decisions --bodies", {"decisions": True, "with_bodies": True}),
    ],
)
def test_the_options_reach_the_publisher(run, monkeypatch, tmp_path, options, expected):
    chosen = []
    monkeypatch.setenv("EPOCHFENCE_METRICS_ADDRESS", "127.0.0.1:9464")
    monkeypatch.setattr(
        command.publisher, "publish_topics", lambda *arguments: chosen.append(arguments[2]) or {"topic": 0}
    )
    run(options)
    usual = PublisherOptions(state_directory=tmp_path / "epochfence/publish", metrics_address=None)
    assert chosen == [usual._replace(**expected)]


def test_a_mistyped_prefix_is_named_as_a_cause(kafka, run):
    with pytest.raises(UsageError, match=r"topics are missing: typo\.tool-calls.*topics apply.*topic_prefix"):
        run("--once --decisions --prefix typo.")
    assert not {OUTCOMES, PUBLISHED_DECISIONS} & kafka.topics.keys()


def test_avro_needs_a_registry(run):
    with pytest.raises(UsageError, match="schema_registry_url"):
        run("--once --format avro")


def test_the_default_state_files_are_private_and_named_after_the_log(kafka, run, tmp_path):
    kafka.topics["decisions"].topic_id = "abc"
    run("--once --decisions")
    for name in ("m.ba7816bf8f01.db", "m.ba7816bf8f01.db.decisions"):
        assert (tmp_path / "epochfence/publish" / name).stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("options", [BOTH, ONLY_DECISIONS, {"decisions": False}])
def test_the_file_of_positions_is_recognised_as_a_wrong_state_file(kafka, tmp_path, options):
    kafka.publish()
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(UsageError, match=f"use --state {kafka.state}$"):
        kafka.publish(state=kafka.positions, **options)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_a_state_file_may_have_any_name(kafka):
    for call_id in "ab":
        kafka.cancel(call_id)
        kafka.publish(state=kafka.positions)
    assert sorted(kafka.keys(OUTCOMES)) == ["a", "b"]


@pytest.mark.parametrize("options", [BOTH, ONLY_DECISIONS, {"decisions": False}])
def test_a_directory_is_refused_before_anything_happens(kafka, tmp_path, caplog, options):
    kafka.state.mkdir()
    with pytest.raises(UsageError, match=r"is a directory.*--state"):
        kafka.publish(**options)
    assert (caplog.text, kafka.requests, list(tmp_path.iterdir())) == ("", {}, [kafka.state])


def test_nothing_is_announced_or_written_until_both_topics_are_set_up(kafka, caplog):
    kafka.cancel("a")
    kafka.state.write_text("an order\n" * 100)
    with pytest.raises(UsageError, match="is not a state file of"):
        kafka.publish()
    assert (caplog.text, kafka.keys()) == ("", [])
    kafka.state.unlink()
    kafka.publish()
    assert caplog.text.count("event=publishing") == 2


@each_topic
def test_a_state_file_that_cannot_be_created_is_refused(kafka, topic, options):
    kafka.state.touch()
    with pytest.raises(UsageError, match=r"cannot open.*--state"):
        kafka.publish(state=kafka.state / "file", **options)


@each_topic
@pytest.mark.parametrize(("prefix", "without_ids"), [("other.", False), ("other.", True), ("m.", False)])
def test_the_state_of_another_log_is_reported_and_hides_no_record(kafka, caplog, topic, options, prefix, without_ids):
    kafka.began_without_ids = without_ids
    kafka.create(topic, partitions=50)
    kafka.append_to_ledger()
    kafka.publish(**options)
    kafka.new_log(prefix)
    kafka.cancel("a", "b", "c")
    for _ in range(2):
        kafka.publish(**options)
    assert sorted(kafka.keys(topic)) == ["a", "b", "c"]
    (warning,) = (record.message for record in caplog.records if record.levelname == "WARNING")
    assert "belongs to another log" in warning


@each_topic
def test_a_new_published_topic_is_filled_again_without_a_warning(kafka, caplog, topic, options):
    kafka.cancel("a")
    kafka.publish(**options)
    del kafka.topics[topic]
    kafka.publish(**options)
    assert (kafka.keys(topic), "WARNING" in caplog.text) == (["a"], False)


def test_the_state_file_of_release_0_6_0_continues_and_keeps_its_purpose(kafka):
    kafka.cancel("a")
    kafka.publish()
    with closing(sqlite3.connect(kafka.state)) as database:
        database.execute("DROP TABLE IF EXISTS topic_prefix")
        (purpose,) = database.execute("SELECT text FROM purpose").fetchone()
    assert purpose == f"{kafka.topics['decisions'].topic_id} {kafka.topics[OUTCOMES].topic_id} None False"
    kafka.publish()
    assert kafka.keys(OUTCOMES) == ["a"]


@each_topic
def test_a_log_that_began_without_topic_ids_continues_when_it_gains_them(kafka, topic, options):
    kafka.began_without_ids = True
    kafka.create(topic)
    kafka.topics[topic].topic_id = NO_TOPIC_ID
    kafka.cancel("a")
    kafka.publish(**options)
    for changed in kafka.topics.values():
        changed.topic_id += "-new"
    kafka.publish(**options)
    assert kafka.keys(topic) == ["a"]


@each_topic
def test_such_a_log_fills_a_topic_that_was_recreated_while_the_publisher_was_stopped(kafka, topic, options):
    kafka.began_without_ids = True
    kafka.cancel("a")
    kafka.publish(**options)
    kafka.create(topic)
    kafka.publish(**options)
    assert kafka.keys(topic) == ["a"]


@each_topic
def test_only_the_acls_that_a_topic_needs_are_required(kafka, topic, options):
    (unused,) = {OUTCOMES, PUBLISHED_DECISIONS} - {topic}
    kafka.create(topic)
    kafka.create(unused)
    kafka.cancel("a")
    for operation, name in (("WRITE", topic), ("READ", topic), ("DESCRIBE_CONFIGS", topic), ("READ", "decisions")):
        kafka.denied = {(operation, name)}
        with pytest.raises(AccessError, match=f"{operation} on the topic m.{name}"):
            kafka.publish(follow=True, **options)
    kafka.denied = {("WRITE", unused), ("CREATE", topic)}
    kafka.publish(**options)
    assert (kafka.keys(topic), kafka.keys(unused)) == (["a"], [])


@pytest.mark.parametrize("topic", [OUTCOMES, PUBLISHED_DECISIONS])
@pytest.mark.parametrize(("fault", "raised"), [(KafkaError.MSG_SIZE_TOO_LARGE, UsageError), (SystemExit(), SystemExit)])
def test_the_failure_of_one_topic_stops_the_other(kafka, topic, fault, raised):
    kafka.cancel("a")
    kafka.before(f"deliver {topic}", fault)
    with pytest.raises(raised):
        kafka.publish(follow=True)
    kafka.publish()
    assert kafka.keys(topic) == ["a"]


def test_an_unanswered_question_does_not_let_a_compacted_topic_pass(kafka):
    kafka.create(PUBLISHED_DECISIONS, config={"cleanup.policy": "compact"})
    kafka.cancel("a")
    kafka.before("configs published-decisions", KafkaError._TIMED_OUT)
    with pytest.raises(ClusterError, match="does not answer"):
        kafka.publish()
    assert kafka.keys() == []


@pytest.mark.parametrize(("is_avro", "present"), [(False, "json"), (True, "avro")])
def test_a_refused_change_of_the_format_changes_nothing(kafka, is_avro, present):
    kafka.cancel("a")
    kafka.publish(is_avro=is_avro)
    kafka.subjects.clear()
    with pytest.raises(UsageError, match=f"use --format {present}"):
        kafka.publish(is_avro=not is_avro)
    assert kafka.subjects == {}
    kafka.publish(is_avro=is_avro)
    assert kafka.keys() == kafka.keys(OUTCOMES) == ["a"]


@pytest.mark.parametrize("option", ["with_answers", "with_bodies"])
def test_each_topic_has_bodies_only_with_its_own_option(kafka, option):
    kafka.decide(call(), result(1))
    kafka.publish(**{option: True})
    assert ("seat 12" in json.dumps(kafka.values(OUTCOMES))) == (option == "with_answers")
    assert ("seat 12" in json.dumps(kafka.values())) == (option == "with_bodies")


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("once", [["--once"], []])
def test_a_signal_is_a_success_only_without_once(kafka, run, monkeypatch, signum, once):
    monkeypatch.setattr("signal.signal", lambda *_: None)  # keep pytest's handlers
    stop = StopFlag()
    monkeypatch.setattr(command, "StopFlag", lambda: stop)
    kafka.cancel("a")
    kafka.before("fetch decisions", lambda: stop._on_signal(signum, None))
    app = Typer()
    command.register(app)
    words = ["--bootstrap-servers", BOOTSTRAP, "--prefix", kafka.prefix, "--metrics-address", "", *once]
    assert (CliRunner().invoke(app, words).exit_code, kafka.keys(OUTCOMES)) == (128 + signum if once else 0, [])


def reason(code):
    return {"event_id": build_event_id(code, "0" * 32, "ada: no account DE4711")}


@pytest.mark.parametrize(
    "events",
    [
        [result(1, Outcome.UNKNOWN, **reason("error: ValueError"))],
        [result(1, Outcome.FAILURE, payload=b"no account DE4711")],
        [timeout(1), compensation(2, Outcome.FAILED, **reason("error: ValueError"))],
        [timeout(1), compensation(2, Outcome.FAILED, **reason("refused"))],
        [timeout(1), compensation(2, Outcome.FAILED, payload=b"no account DE4711")],
        [timeout(1), compensation(2, **reason("undone by hand"))],
    ],
    ids=["error", "refusal", "failed undo", "refused undo", "payload of an undo", "note"],
)
def test_a_message_is_published_only_with_the_answers(kafka, events):
    kafka.decide(call(), *events)
    kafka.publish()
    assert "4711" not in json.dumps([kafka.values(OUTCOMES), kafka.values()])
    kafka.publish(with_answers=True)
    assert "no account DE4711" in kafka.values(OUTCOMES)[-1]["cause"]


@pytest.mark.parametrize(
    ("policy", "limits", "setting", "is_refused"),
    [
        ("delete", {"retention.ms": "604800000"}, None, True),
        ("compact,delete", {"retention.ms": "604800000"}, 604_800_001, True),
        ("compact,delete", {"retention.ms": "-1", "retention.bytes": "1000000"}, None, True),
        ("compact,delete", {"retention.ms": "604800000"}, 604_800_000, False),
        ("compact", {"retention.ms": "604800000"}, None, False),
        ("delete", {"retention.ms": "-1"}, None, False),
    ],
)
def test_a_topic_that_would_delete_outcomes_early_is_refused(kafka, policy, limits, setting, is_refused):
    kafka.create(OUTCOMES, config={"cleanup.policy": policy, **limits})
    kafka.settings = {"outcomes_retention_ms": setting}
    kafka.cancel("a")
    with pytest.raises(UsageError, match="topics apply --fix-config") if is_refused else nullcontext():
        kafka.publish()
    assert kafka.keys(OUTCOMES) == ([] if is_refused else ["a"])
