"""`epochfence publish`, read with Kafka's client and none of our code."""

import json
import subprocess
from dataclasses import replace

import pytest
from confluent_kafka import Producer

from epochfence.protocol.vocabulary import Orphans, Outcome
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
