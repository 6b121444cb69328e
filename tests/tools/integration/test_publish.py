"""`epochfence publish`, read with Kafka's client and none of our code."""

import json
import os
import re
import signal
import subprocess
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic
from sqlalchemy import create_engine, text

from epochfence.errors import ClusterError
from epochfence.operations.publishing import published_topic
from epochfence.operations.publishing.gapless_writer import GaplessWriter
from epochfence.operations.publishing.publisher import PublisherOptions, publish_topics
from epochfence.protocol.vocabulary import Orphans, Outcome
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import NoLookup, OutputDecoder, encode_body, get_frame
from tests.support.logs import builders
from tests.support.logs.written_log import where
from tests.support.processes.verbs import command_line, environment, run_verb
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
def sandbox(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=2) as sandbox:
        sandbox.apply().processor().start()
        yield sandbox


def publisher(sandbox, *options, **variables):
    words = command_line("publish", "--bootstrap-servers", sandbox.bootstrap, "--prefix", sandbox.prefix, *options)
    variables = environment() | {"XDG_STATE_HOME": str(sandbox.directory), **variables}
    return subprocess.Popen(words, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def once(sandbox, *options, exit_code=0, **variables):
    with publisher(sandbox, "--once", *options, **variables) as process:
        said = process.communicate(timeout=120)[0]
    assert process.returncode == exit_code, said
    return said


def opened(sandbox, call_id, **more):
    call = builders.call(call_id=call_id, occurred_at_ms=wall_clock_ms(), orphans=Orphans.COMPENSATE, **more)
    return {"call_id": call_id, "incarnation": sandbox.send(call)}


def records(sandbox):
    found = {}
    for record in (record for part in sandbox.read("outcomes") for record in part):
        found.setdefault(record.key.decode(), []).append(json.loads(record.value))
    return found


def outcomes(sandbox):
    return {call_id: [one["outcome"] for one in said] for call_id, said in records(sandbox).items()}


def test_each_change_of_a_call_is_published_also_across_a_kill_and_a_lost_file(sandbox):
    labels = {"conversation": "trip-7", "order": "4711"}
    done, late = opened(sandbox, "done", labels=labels), opened(sandbox, "late", labels=labels)
    failed, _ = opened(sandbox, "failed"), opened(sandbox, "running")
    sandbox.wait_decided(4)
    sandbox.send(builders.result(1, payload=b'{"returned": {"seat": 12}}', **done))
    sandbox.send(builders.result(1, Outcome.FAILURE, **failed))
    sandbox.wait_decided(6)
    assert "published 2 records" in once(sandbox, "--answers")
    (record,) = records(sandbox)["done"]
    assert record.items() >= {"tool": "reserve", "conversation": "trip-7", "labels": labels}.items()
    assert (record["answer"], record["changed_at_ms"] >= record["opened_at_ms"]) == ({"seat": 12}, True)

    with publisher(sandbox, "--answers") as running:
        try:
            sandbox.send(builders.timeout(1, call_id="late"))
            until(lambda: "late" in records(sandbox), "the call that was given up is published", 90)
            assert "another `epochfence publish` uses" in once(sandbox, "--answers", exit_code=2)
        finally:
            running.kill()
    sandbox.send(builders.compensation(2, **late))
    undo = opened(sandbox, "undo/done", labels={"undoes": "done"})
    sandbox.wait_decided(9)
    sandbox.send(builders.timeout(1, call_id="undo/done"))
    sandbox.wait_decided(10)
    sandbox.send(builders.compensation(2, **undo))
    sandbox.wait_decided(11)
    once(sandbox, "--answers")
    expected = {"done": ["done", "undone"], "failed": ["failed"], "late": ["being undone", "undone"]}
    assert outcomes(sandbox) == expected
    assert records(sandbox)["late"][-1]["labels"] == labels

    once(sandbox, "--state", str(sandbox.directory / "new.db"))
    assert outcomes(sandbox) == {call_id: [*said, said[-1]] for call_id, said in expected.items()}
    assert records(sandbox)["done"][-1]["answer"] is None


def test_shards_replace_a_running_publisher_and_doctor_misses_one(sandbox):
    def start(*options):
        process = stack.enter_context(publisher(sandbox, "--metrics-address", "", *options))
        stack.callback(process.kill)
        return process

    def wait_for(outcome):
        expected = dict.fromkeys(ids, outcome)
        until(lambda: {name: said[-1] for name, said in outcomes(sandbox).items()} == expected, outcome, 90)

    def doctor():
        return run_verb("doctor", "--bootstrap-servers", sandbox.bootstrap, "--prefix", sandbox.prefix).stdout.decode()

    ids = [f"order-{number}" for number in range(8)]
    calls = [opened(sandbox, call_id) for call_id in ids]
    sandbox.wait_decided(8)
    sandbox.send_all(builders.result(1, **one) for one in calls)
    with ExitStack() as stack:
        whole = start()
        wait_for("done")
        _, second = start("--shard", "0/2"), start("--shard", "1/2")
        assert any("another number of shards" in line for line in second.stdout)
        whole.terminate()
        undos = [opened(sandbox, f"undo/{call_id}") for call_id in ids]
        sandbox.wait_decided(24)
        sandbox.send_all(builders.timeout(1, call_id=one["call_id"]) for one in undos)
        wait_for("being undone")
        sandbox.send_all(builders.compensation(2, **one) for one in undos)
        wait_for("undone")
        second.terminate()
        assert "not forwarded" not in second.communicate(timeout=60)[0]
        diagnosis = doctor()
        assert re.findall(r"nobody runs shard (\S+),", diagnosis) == ["1/2"]
        assert "slot publisher" not in diagnosis
    for said in outcomes(sandbox).values():
        assert said == sorted(said, key=["done", "being undone", "undone"].index)


def test_a_decision_that_no_checkpoint_seals_is_not_published(sandbox):
    sandbox.send_all(builders.timeout(1, call_id=sandbox.call_id_in(0, f"cancelled-{number}")) for number in range(200))
    sandbox.wait_decided(200)
    sandbox.stop_all()
    decoder = OutputDecoder(NoLookup())
    first = next(one for one in sandbox.read("decisions")[0] if decoder.peek(one.value).checkpoint is None)
    torn = replace(decoder.decode_decision(first.value), seq=201, call_id="torn")
    writer = Producer({"bootstrap.servers": sandbox.bootstrap})
    writer.produce(f"{sandbox.prefix}decisions", get_frame("decision") + encode_body("decision", torn), b"torn", 0)
    assert writer.flush(30) == 0
    assert "published 200 records" in once(sandbox)
    assert "torn" not in records(sandbox)


def test_decisions_continue_after_the_position_of_any_line(sandbox):
    sandbox.send_all(builders.timeout(1, call_id=f"cancelled-{number}") for number in range(50))
    sandbox.wait_decided(50)

    def lines(*options):
        done = run_verb("decisions", "--json", *options, *where(sandbox.cluster, sandbox.prefix))
        return [json.loads(line) for line in done.stdout.splitlines()], done.returncode

    first, _ = lines("--follow", "--limit", "17")
    rest, _ = lines("--after", first[-1]["position"])
    assert sorted(line["call_id"] for line in first + rest) == sorted(f"cancelled-{number}" for number in range(50))
    assert lines("--after", rest[-1]["position"]) == ([], 0)
    assert lines("--after", "0:5000") == ([], 2)


def test_a_refused_call_with_an_expired_id_leaves_the_record_of_the_first(cluster, prefix, tmp_path):
    def is_forgotten():
        decided = sandbox.decided()
        sandbox.send(builders.result(1, call_id="order", incarnation=10**9))
        sandbox.wait_decided(decided + 1)
        return OutputDecoder(NoLookup()).decode_decision(sandbox.read("decisions")[0][-1].value).status is None

    with Sandbox(cluster, prefix, tmp_path, partitions=1, retention_ms=5_000) as sandbox:
        sandbox.apply().processor().start()
        for outcome in (Outcome.SUCCESS, Outcome.FAILURE):
            until(is_forgotten, "the id is free", 90)
            decided = sandbox.decided()
            call = opened(sandbox, "order")
            sandbox.wait_decided(decided + 1)
            sandbox.send(builders.result(1, outcome, **call))
            sandbox.wait_decided(decided + 2)
            once(sandbox)
        once(sandbox, "--state", str(tmp_path / "new.db"))
        assert [(one["incarnation"], one["outcome"]) for one in records(sandbox)["order"]] == [(0, "done")] * 3


@pytest.mark.parametrize("is_in_transaction", [False, True])
def test_kafka_refuses_every_record_of_a_replaced_writer(cluster, prefix, tmp_path, is_in_transaction):
    def open_writer():
        arguments = load_settings(), sandbox.bootstrap, topic, 10_000, lambda: False
        return closing(GaplessWriter(*arguments, transactional_id=topic))

    def write(writer, value):
        writer.write(0, b"key", value, [])
        writer.flush()

    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        topic = f"{prefix}outcomes"
        sandbox.admin.create_topics([NewTopic(topic, 1)])[topic].result(60)
        assert sandbox.end("outcomes", 0) == 0
        with open_writer() as old:
            write(old, b"old")
            if is_in_transaction:
                old.write(0, b"key", b"aborted", [])
                assert old._producer.flush(60) == 0
            with open_writer() as new:
                write(new, b"new")
            sandbox.wait_for_markers("outcomes")
            end = sandbox.end("outcomes", 0)
            with pytest.raises(ClusterError):
                write(old, b"stale")
        assert sandbox.end("outcomes", 0) == end
        assert [record.value for record in sandbox.read("outcomes")[0]] == [b"old", b"new"]


def test_a_standby_replaces_a_frozen_publisher_which_later_replaces_it(sandbox):
    def start(name):
        options = "--state", str(sandbox.directory / name), "--metrics-address", ""
        process = stack.enter_context(publisher(sandbox, *options, EPOCHFENCE_SESSION_TIMEOUT_MS="6000"))
        stack.callback(process.kill)
        return process

    def wait_for_line(process, words):
        assert any(words in line for line in process.stdout)

    with ExitStack() as stack:
        first = start("first")
        wait_for_line(first, "this publisher is active")
        second = start("second")
        wait_for_line(second, "standing by")
        first.send_signal(signal.SIGSTOP)
        call = opened(sandbox, "a")
        sandbox.wait_decided(1)
        sandbox.send(builders.timeout(1, call_id="a"))
        until(lambda: outcomes(sandbox), "the standby has taken over", 90)
        sandbox.send(builders.compensation(2, **call))
        until(lambda: "undone" in outcomes(sandbox)["a"], "the undo is published", 90)
        first.send_signal(signal.SIGCONT)
        wait_for_line(first, "standing by")
        second.terminate()
        assert second.wait(60) == 0
        sandbox.send(builders.timeout(1, call_id="b"))
        until(lambda: "b" in outcomes(sandbox), "the first is active again", 90)
    assert outcomes(sandbox)["a"] == sorted(outcomes(sandbox)["a"])  # "being undone" comes before "undone"


def test_postgresql_takes_every_key_and_record_whatever_the_senders_wrote(sandbox, database):
    sandbox.send_raw("tool-calls", [(b"\0\0\0\0\1\x0eorder-1", b"{}")])
    call = opened(sandbox, "a\0", tool="b\0", labels={"c\0": "d\0"})
    sandbox.wait_decided(2)
    sandbox.send(builders.result(1, payload=json.dumps({"e\0": ["f\0"]}).encode(), **call))
    sandbox.wait_decided(3)
    once(sandbox, "--answers", "--decisions", "--bodies")
    found = [one for name in ("published-decisions", "outcomes") for part in sandbox.read(name) for one in part]
    engine = create_engine(database)
    with engine.connect() as connection:
        statement = text("SELECT CAST(:key AS text), CAST(:value AS jsonb)")
        rows = [connection.execute(statement, {"key": r.key.decode(), "value": r.value.decode()}).one() for r in found]
    engine.dispose()
    assert [key == value["call_id"] for key, value in rows] == [True] * 4
    assert (rows[-1][1]["labels"], json.loads(rows[-1][1]["answer"])) == ({"c␀": "d␀"}, {"e\0": ["f\0"]})


def test_both_topics_are_filled_under_a_small_limit_that_is_hidden(sandbox, monkeypatch):
    monkeypatch.setattr(published_topic.PublishedTopic, "_fetch_config", lambda _: {})
    names = [sandbox.prefix + name for name in ("outcomes", "published-decisions")]
    for created in sandbox.admin.create_topics(
        [NewTopic(n, 2, config={"max.message.bytes": 4000}) for n in names]
    ).values():
        created.result(60)
    sandbox.send_all(builders.timeout(1, call_id=os.urandom(100).hex()) for _ in range(60))
    sandbox.wait_decided(60)
    options = PublisherOptions(state_directory=sandbox.directory, follow=False, decisions=True)
    publish_topics(load_settings(topic_prefix=sandbox.prefix), sandbox.bootstrap, options, lambda: False)
    assert len(records(sandbox)) == sum(map(len, sandbox.read("published-decisions"))) == 60


def test_the_checks_cover_both_topics_and_a_retention(sandbox):
    def run(command):
        done = run_verb(*command.split(), "--config", str(config), *where(sandbox.cluster, sandbox.prefix))
        return done.returncode, done.stdout.decode()

    config = sandbox.directory / "retention.toml"
    config.write_text("")
    once(sandbox, "--decisions")
    sandbox.alter("published-decisions", "retention.ms", "3600000")
    assert run("topics check")[0] == 0
    sandbox.alter("published-decisions", "cleanup.policy", "compact")
    config.write_text("outcomes_retention_ms = 2592000000")
    for command in ("topics check", "doctor"):
        output = " ".join(run(command)[1].split())
        assert ("should be compact,delete" in output, "should be delete" in output) == (True, True), output
    assert "outcomes: 2592000000" in run("topics apply --fix-config")[1]
    assert run("topics check")[0] == 0
