"""`epochfence publish`, read with Kafka's client and none of our code."""

import json
import subprocess
from dataclasses import replace

import pytest
from confluent_kafka import Producer

from epochfence.protocol.vocabulary import Orphans, Outcome
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import NoLookup, OutputDecoder, encode_body, frame
from tests.support.logs import builders
from tests.support.logs.written_log import where
from tests.support.processes.verbs import command_line, environment, run_verb
from tests.support.servers.corner import Corner
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
def corner(cluster, prefix, tmp_path):
    with Corner(cluster, prefix, tmp_path, partitions=2) as corner:
        corner.apply().processor().start()
        yield corner


def publisher(corner, *options, **variables):
    words = command_line("publish", "--bootstrap-servers", corner.bootstrap, "--prefix", corner.prefix, *options)
    variables = environment() | {"XDG_STATE_HOME": str(corner.directory), **variables}
    return subprocess.Popen(words, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def once(corner, *options, exit_code=0, **variables):
    with publisher(corner, "--once", *options, **variables) as process:
        said = process.communicate(timeout=120)[0]
    assert process.returncode == exit_code, said
    return said


def opened(corner, call_id, **more):
    call = builders.call(call_id=call_id, occurred_at_ms=wall_clock_ms(), orphans=Orphans.COMPENSATE, **more)
    return {"call_id": call_id, "incarnation": corner.send(call)}


def records(corner):
    found = {}
    for record in (record for part in corner.read("outcomes") for record in part):
        found.setdefault(record.key.decode(), []).append(json.loads(record.value))
    return found


def outcomes(corner):
    return {call_id: [one["outcome"] for one in said] for call_id, said in records(corner).items()}


def test_each_change_of_a_call_is_published_also_across_a_kill_and_a_lost_file(corner):
    labels = {"conversation": "trip-7", "order": "4711"}
    done, late = opened(corner, "done", labels=labels), opened(corner, "late", labels=labels)
    failed, _ = opened(corner, "failed"), opened(corner, "running")
    corner.wait_decided(4)
    corner.send(builders.result(1, payload=b'{"returned": {"seat": 12}}', **done))
    corner.send(builders.result(1, Outcome.FAILURE, **failed))
    corner.wait_decided(6)
    assert "published 2 records" in once(corner, "--answers")
    (record,) = records(corner)["done"]
    assert record.items() >= {"tool": "reserve", "conversation": "trip-7", "labels": labels}.items()
    assert (record["answer"], record["changed_at_ms"] >= record["opened_at_ms"]) == ({"seat": 12}, True)

    with publisher(corner, "--answers") as running:
        try:
            corner.send(builders.timeout(1, call_id="late"))
            until(lambda: "late" in records(corner), "the call that was given up is published", 90)
            assert "another `epochfence publish` uses" in once(corner, "--answers", exit_code=2)
        finally:
            running.kill()
    corner.send(builders.compensation(2, **late))
    undo = opened(corner, "undo/done", labels={"undoes": "done"})
    corner.wait_decided(9)
    corner.send(builders.timeout(1, call_id="undo/done"))
    corner.wait_decided(10)
    corner.send(builders.compensation(2, **undo))
    corner.wait_decided(11)
    once(corner, "--answers")
    expected = {"done": ["done", "undone"], "failed": ["failed"], "late": ["being undone", "undone"]}
    assert outcomes(corner) == expected
    assert records(corner)["late"][-1]["labels"] == labels

    once(corner, "--state", str(corner.directory / "new.db"))
    assert outcomes(corner) == {call_id: [*said, said[-1]] for call_id, said in expected.items()}
    assert records(corner)["done"][-1]["answer"] is None


def test_a_decision_that_no_checkpoint_seals_is_not_published(corner):
    corner.send_all(builders.timeout(1, call_id=corner.call_id_in(0, f"cancelled-{number}")) for number in range(200))
    corner.wait_decided(200)
    corner.stop_all()
    decoder = OutputDecoder(NoLookup())
    first = next(one for one in corner.read("decisions")[0] if decoder.glance(one.value).checkpoint is None)
    torn = replace(decoder.decision(first.value), seq=201, call_id="torn")
    writer = Producer({"bootstrap.servers": corner.bootstrap})
    writer.produce(f"{corner.prefix}decisions", frame("decision") + encode_body("decision", torn), b"torn", 0)
    assert writer.flush(30) == 0
    assert "published 200 records" in once(corner)
    assert "torn" not in records(corner)


def test_decisions_continue_after_the_position_of_any_line(corner):
    corner.send_all(builders.timeout(1, call_id=f"cancelled-{number}") for number in range(50))
    corner.wait_decided(50)

    def lines(*options):
        done = run_verb("decisions", "--json", *options, *where(corner.cluster, corner.prefix))
        return [json.loads(line) for line in done.stdout.splitlines()], done.returncode

    first, _ = lines("--follow", "--limit", "17")
    rest, _ = lines("--after", first[-1]["position"])
    assert sorted(line["call_id"] for line in first + rest) == sorted(f"cancelled-{number}" for number in range(50))
    assert lines("--after", rest[-1]["position"]) == ([], 0)
    assert lines("--after", "0:5000") == ([], 2)


def test_a_refused_call_with_an_expired_id_leaves_the_record_of_the_first(cluster, prefix, tmp_path):
    def is_forgotten():
        decided = corner.decided()
        corner.send(builders.result(1, call_id="order", incarnation=10**9))
        corner.wait_decided(decided + 1)
        return OutputDecoder(NoLookup()).decision(corner.read("decisions")[0][-1].value).status is None

    with Corner(cluster, prefix, tmp_path, partitions=1, retention_ms=5_000) as corner:
        corner.apply().processor().start()
        for outcome in (Outcome.SUCCESS, Outcome.FAILURE):
            until(is_forgotten, "the id is free", 90)
            decided = corner.decided()
            call = opened(corner, "order")
            corner.wait_decided(decided + 1)
            corner.send(builders.result(1, outcome, **call))
            corner.wait_decided(decided + 2)
            once(corner)
        once(corner, "--state", str(tmp_path / "new.db"))
        assert [(one["incarnation"], one["outcome"]) for one in records(corner)["order"]] == [(0, "done")] * 3
