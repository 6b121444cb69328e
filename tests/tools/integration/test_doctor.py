"""`epochfence doctor` on a real cluster: each thing that is wrong is found, named and said with what to do."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient

from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.log.kafka.topic_setup import create_topic
from epochfence.log.topics import load_topic_specs
from epochfence.operations.diagnostics.findings import Diagnosis, DiagnosisKind
from epochfence.operations.diagnostics.waiting_calls import check_waiting_calls
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import encode_event
from tests.support.logs import builders
from tests.support.logs.written_log import where
from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.status import ANY_PORT, ports
from tests.support.processes.verbs import command_line, environment, run_verb
from tests.support.servers.cluster import Cluster
from tests.support.servers.hanging_transaction import PRODUCER_ID, leave_hanging
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="operations")]

NO_CLUSTER = 3


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        yield sandbox.apply()


def ask(sandbox: Sandbox, *options: str, **settings: str) -> "subprocess.CompletedProcess[bytes]":
    named = {f"EPOCHFENCE_{name.upper()}": value for name, value in settings.items()}
    return subprocess.run(
        command_line("doctor", "--bootstrap-servers", sandbox.bootstrap, "--prefix", sandbox.prefix, *options),
        capture_output=True,
        timeout=60,
        env=environment() | named,
        check=False,
    )


def examined(sandbox: Sandbox, **settings: str) -> dict[str, Any]:
    done = ask(sandbox, "--json", **settings)
    assert done.stderr == b""
    said: dict[str, Any] = json.loads(done.stdout)
    assert done.returncode == (0 if said["well"] else 1)
    return said


def found(said: dict[str, Any]) -> list[tuple[str, str, str]]:
    return [(finding["severity"], finding["kind"], finding["about"]) for finding in said["findings"]]


def running(sandbox: Sandbox, *options: str) -> RunningProcessor:
    processor = sandbox.processor(*options)
    processor.start()
    processor.wait_ready()
    return processor


def test_only_the_senders_of_a_load_with_poison_are_wrong(sandbox: Sandbox) -> None:
    processor = running(sandbox, *ANY_PORT)
    assert b"found no problem" in ask(sandbox).stdout
    load = sandbox.load(seed=51)  # with aborted and transactional records, whose markers nobody decides
    for _ in range(3):
        load.wave(10)
    sandbox.wait_decided(load.total, processor)
    port = ports(processor)["main-0"]
    said = examined(sandbox, metrics_address=f"127.0.0.1:{port}")
    assert {kind for _, kind, _ in found(said)} - {"REJECTED_SUCCESSES"} == {"REJECTED_INPUTS"}
    assert said["group"]["members"] == {"main-0": [0, 1, 2, 3]}
    assert len(said["brokers"]) == 1
    assert len(said["lag"]) == 16
    assert processor.stop() == 0


def test_no_processor_and_topics_that_are_not_as_they_should_be(sandbox: Sandbox) -> None:
    sandbox.alter("decisions", "retention.ms", "1000")
    sandbox.send(builders.call(call_id="waits"))
    said = examined(sandbox)
    assert found(said) == [
        ("CRITICAL", "NO_PROCESSOR", f"{sandbox.prefix}processor"),
        ("CRITICAL", "TOPIC", f"{sandbox.prefix}decisions"),
    ]
    assert sum(one["lag"] for one in said["lag"]) == 1
    lines = ask(sandbox).stdout.decode().splitlines()
    assert len(lines) == 2
    assert "start one with `epochfence run`" in lines[0]
    sandbox.delete("results")
    assert ("CRITICAL", "TOPIC", f"{sandbox.prefix}results") in found(examined(sandbox))


def test_the_way_from_no_topics_over_topics_of_another_team(sandbox: Sandbox) -> None:
    for name in load_topic_specs():
        sandbox.delete(name)
    *missing, note = ask(sandbox).stdout.decode().splitlines()
    assert [line.endswith("run `epochfence topics print`") for line in missing] == [True] * 7
    assert "no broker problem was found" in note
    refused = run_verb("run", *where(sandbox.cluster, sandbox.prefix)).stderr.decode()
    assert (refused.count("topic is missing"), f"{sandbox.prefix}results, " in refused) == (1, True)
    admin = AdminClient({"bootstrap.servers": sandbox.bootstrap})
    for name, spec in load_topic_specs().items():
        create_topic(admin, sandbox.prefix + name, spec, 1, 1, TopicRequirements())
    (schemas,) = [one for one in examined(sandbox)["findings"] if one["kind"] == "TOPIC"]
    assert "more: `epochfence run` or " in schemas["sentence"]


def test_inputs_that_were_deleted_before_they_were_decided(sandbox: Sandbox) -> None:
    name = sandbox.call_id_in(1, "gone")
    processor = running(sandbox)
    sandbox.send(builders.call(call_id=name, occurred_at_ms=wall_clock_ms()))
    sandbox.wait_decided(1, processor)
    assert processor.stop() == 0
    for _ in range(3):
        sandbox.send(builders.result(1, call_id=name))
    sandbox.delete_records("results", 1, 2)
    # Told whether or not the processor that refuses to start is still in the group.
    assert found(examined(sandbox)) == [
        ("CRITICAL", "INPUT_DELETED", f"{sandbox.prefix}results[1]"),
        ("CRITICAL", "NO_PROCESSOR", f"{sandbox.prefix}processor"),
    ]
    processor.start()
    assert processor.wait_exit() == 4


def test_calls_that_wait_for_a_compensator_that_nobody_runs(sandbox: Sandbox) -> None:
    processor = running(sandbox)
    names = ("waits", "waits-too", "is-answered", "is-open")
    opened = {name: sandbox.send(builders.call(call_id=name, occurred_at_ms=wall_clock_ms())) for name in names}
    sandbox.wait_decided(4, processor)
    for name in names[:3]:
        sandbox.send(builders.timeout(1, call_id=name))
    sandbox.wait_decided(7, processor)
    sandbox.send(builders.compensation(2, call_id="is-answered", incarnation=opened["is-answered"]))
    sandbox.wait_decided(8, processor)

    def looked(after_ms: int) -> list[Diagnosis]:
        settings = load_settings(topic_prefix=sandbox.prefix)
        now_ms = wall_clock_ms() + after_ms
        return list(check_waiting_calls(settings, sandbox.bootstrap, now_ms))

    # The table has it a moment after the decisions.
    until(lambda: [finding.message[:8] for finding in looked(63_000)] == ["2 calls "], "two wait")
    assert looked(0) == []
    (finding,) = looked(63_000)
    assert (finding.kind, finding.subject) == (DiagnosisKind.WAITING_CALLS, f"{sandbox.prefix}epoch-table")
    assert finding.message.startswith("2 calls have been waiting for an undo for too long. The oldest is ")
    assert processor.stop() == 0


def test_an_effect_flagged_under_rules_1_is_reported_if_its_success_came_after_the_ok(sandbox: Sandbox) -> None:
    sandbox.set(rules_version=1)
    processor = running(sandbox)
    names = ("late", "in-time")
    opened = {name: sandbox.send(builders.call(call_id=name, occurred_at_ms=wall_clock_ms())) for name in names}

    def answers(kind: Any, epoch: int, name: str) -> None:
        sandbox.send(kind(epoch, call_id=name, incarnation=opened[name], source=f"said of {name}"))

    sandbox.wait_decided(2, processor)
    for name in names:
        sandbox.send(builders.timeout(1, call_id=name))
    sandbox.wait_decided(4, processor)
    answers(builders.result, 1, "in-time")
    sandbox.wait_decided(5, processor)
    for name in names:
        answers(builders.compensation, 2, name)
    sandbox.wait_decided(7, processor)
    answers(builders.result, 1, "late")
    sandbox.send(builders.timeout(2, call_id="in-time"))
    sandbox.wait_decided(9, processor)
    assert processor.stop() == 0  # now the table is whole
    settings, now_ms = load_settings(topic_prefix=sandbox.prefix), wall_clock_ms()
    found = list(check_waiting_calls(settings, sandbox.bootstrap, now_ms))
    assert [finding.kind for finding in found] == [DiagnosisKind.MAY_STAND, DiagnosisKind.NOT_FINAL]
    assert found[0].message.startswith("1 call of reserve has an effect that may still stand. One of them was decided")
    assert "resolve" not in found[0].message
    assert "after the OK of the compensator said of late" in found[1].message


def test_a_partition_that_stands_still_and_one_that_is_halted(sandbox: Sandbox) -> None:
    name = sandbox.call_id_in(1, "bad")
    processor = sandbox.broken_processor(name)
    processor.start(*ANY_PORT)
    processor.wait_ready()
    port = ports(processor)["main-0"]
    sandbox.send(builders.call(call_id=name, occurred_at_ms=2**50))
    until(lambda: "partition halted" in processor.stderr.read_text("utf-8"), "it is halted")
    said = examined(sandbox, metrics_address=f"127.0.0.1:{port}")
    assert found(said) == [
        ("CRITICAL", "NOT_READY", f"slot main-0 at 127.0.0.1:{port}"),
        ("CRITICAL", "STANDSTILL", "partition 1"),
    ]
    assert "partition 1 is halted" in said["findings"][0]["sentence"]
    assert f"{sandbox.prefix}tool-calls from offset 0" in said["findings"][1]["sentence"]
    assert processor.stop() == 0


def test_a_stranger_in_the_group(sandbox: Sandbox) -> None:
    stranger = Consumer({"bootstrap.servers": sandbox.bootstrap, "group.id": f"{sandbox.prefix}processor"})
    stranger.subscribe([f"{sandbox.prefix}results"])
    until(lambda: stranger.poll(0.1) is None and len(stranger.assignment()) == 4, "it is in the group")
    kinds = {(severity, kind) for severity, kind, _ in found(examined(sandbox))}
    assert ("CRITICAL", "STRANGER") in kinds
    assert ("CRITICAL", "ASSIGNMENT") in kinds
    stranger.close()


def test_a_transaction_that_has_been_open_for_long_is_named(sandbox: Sandbox) -> None:
    name = sandbox.call_id_in(2, "call")
    somebody = sandbox.transactional("somebody")
    somebody.begin_transaction()
    somebody.produce(sandbox.prefix + "results", encode_event(builders.result(1, call_id=name)), name.encode())
    somebody.flush(30)
    sandbox.send(builders.result(1, call_id=name))
    processor = running(sandbox)
    about = ("WARNING", "OPEN_TRANSACTION", f"{sandbox.prefix}results[2]")
    said: dict[str, Any] = {}

    def is_found() -> bool:
        said.update(examined(sandbox))
        return about in found(said)

    until(is_found, "it is found")
    assert found(said) == [about]
    (sentence,) = (finding["sentence"] for finding in said["findings"])
    assert f"transactional id {sandbox.prefix}somebody" in sentence
    assert "from offset 0, last stable offset 0, high watermark 2" in sentence
    (transaction,) = said["transactions"]
    assert transaction["timeout_ms"] == 120_000
    assert not transaction["hanging"]
    somebody.abort_transaction(30)
    sandbox.wait_decided(1, processor)
    assert [kind for _, kind, _ in found(examined(sandbox))] == ["REJECTED_INPUTS", "REJECTED_SUCCESSES"], (
        "no such call"
    )
    assert processor.stop() == 0


def test_a_transaction_that_no_timeout_will_end_is_named_within_half_a_minute(sandbox: Sandbox) -> None:
    name = sandbox.call_id_in(2, "call")
    value = encode_event(builders.result(1, call_id=name))
    leave_hanging(sandbox.bootstrap, sandbox.prefix + "results", 2, name.encode(), value)
    processor = running(sandbox)
    said: dict[str, Any] = {}

    def is_found() -> bool:
        said.update(examined(sandbox))
        return ("CRITICAL", "HANGING_TRANSACTION", f"{sandbox.prefix}results[2]") in found(said)

    until(is_found, "it is found", timeout_s=30)
    (sentence,) = (finding["sentence"] for finding in said["findings"])
    assert str(PRODUCER_ID) in sentence
    (transaction,) = said["transactions"]
    assert transaction["hanging"]
    assert processor.stop() == 0


def test_a_registry_and_a_processor_that_do_not_answer(sandbox: Sandbox) -> None:
    processor = running(sandbox)
    settings = {"metrics_address": "127.0.0.1:9", "schema_registry_url": "http://user:secret@127.0.0.1:9"}
    done = ask(sandbox, **settings)
    assert done.returncode == 1
    lines = done.stdout.decode().splitlines()
    assert [line.split(":")[0] for line in lines] == [
        "CRITICAL slot main-0 at 127.0.0.1",
        "CRITICAL 127.0.0.1",
    ]
    assert b"secret" not in done.stdout
    assert processor.stop() == 0


def test_transactions_that_cannot_be_asked_for_are_a_note_and_what_is_held_back_is_told(sandbox: Sandbox) -> None:
    somebody = sandbox.transactional("somebody")
    somebody.begin_transaction()
    somebody.produce(sandbox.prefix + "results", b"open", b"7", 0)
    somebody.flush(30)
    processor = running(sandbox)
    # A property that librdkafka takes with any protocol, and kafka-python does not know.
    said = examined(sandbox, kafka='{"security.protocol": "PLAINTEXT", "ssl.cipher.suites": "DEFAULT"}')
    assert found(said) == [
        ("WARNING", "OPEN_TRANSACTION", f"{sandbox.prefix}results[0]"),
        ("NOTE", "NOT_EXAMINED", "cluster"),
        ("NOTE", "NOT_EXAMINED", "transactions"),
    ]
    somebody.abort_transaction(30)
    assert processor.stop() == 0


def test_a_cluster_that_is_away() -> None:
    done = subprocess.run(
        command_line("doctor", "--bootstrap-servers", "127.0.0.1:9"),
        capture_output=True,
        timeout=60,
        env=environment(),
        check=False,
    )
    assert done.returncode == NO_CLUSTER
    assert len(done.stderr.splitlines()) == 1


def test_a_worker_outside_the_group(sandbox: Sandbox) -> None:
    gone = sandbox.processor(slot="gone")
    gone.start()
    gone.wait_ready()
    assert gone.stop() == 0
    store = sandbox.directory / "store"
    with (sandbox.directory / "epochfence.toml").open("a") as file:
        file.write(f'store_directory = "{store}"\n')
    blocked = store / f"{sandbox.prefix}@main-1" / "LOCK"
    blocked.mkdir(parents=True)  # so RocksDB cannot open it
    processor = sandbox.processor("--workers", "2", *ANY_PORT, parent=True)
    processor.start()
    until(lambda: [0, 1, 2, 3] in processor.readies(), "one worker has all partitions", timeout_s=90)
    assert found(examined(sandbox)) == [
        ("WARNING", "ABSENT_WORKER", "slot main-1"),
        ("NOTE", "ABSENT_WORKER", "slot gone-0"),
    ]
