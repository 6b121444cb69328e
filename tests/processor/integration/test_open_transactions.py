"""A sender's open transaction hides the answers of others. Their timeouts wait, and the operator learns why."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from epochfence.operations.diagnostics.doctor import run_checks
from epochfence.operations.diagnostics.findings import DiagnosisKind
from epochfence.settings import load_settings
from tests.support.independent.codec import Codec
from tests.support.logs import builders
from tests.support.processes.status import ANY_PORT, ports, samples
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path, partitions=1) as sandbox:
        yield sandbox.apply()


def open_transaction(sandbox: Sandbox):
    sender = sandbox.transactional("mailer")
    sender.begin_transaction()
    sender.produce(sandbox.prefix + "results", b"aborted", b"mail", 0)
    assert sender.flush(30) == 0
    return sender


def verdicts(sandbox: Sandbox, call_id: bytes) -> list[str]:
    codec, (records,) = Codec(), sandbox.read("decisions")
    return [codec.decode("decision", record.value)["verdict"] for record in records if record.key == call_id]


def test_a_timely_result_commits_after_the_watchdog_and_a_crash_and_the_producer_is_named(sandbox: Sandbox) -> None:
    sandbox.set(watchdog=True, watchdog_grace_ms=500)
    sender = open_transaction(sandbox)
    sandbox.send(builders.call(call_id="timely", timeout_ms=100, occurred_at_ms=2**50))
    sandbox.send(builders.result(1, call_id="timely"))
    processor = sandbox.processor(*ANY_PORT)
    processor.start()
    processor.wait_ready()
    port = ports(processor)["main-0"]
    until(lambda: any(samples(port).get("epochfence_timeout_wait_seconds", {}).values()), "a timeout waits")
    sandbox.send(builders.call(call_id="other", timeout_ms=600_000, occurred_at_ms=2**50))
    sandbox.wait_decided(2, processor)

    findings = run_checks(load_settings(topic_prefix=sandbox.prefix), sandbox.bootstrap).findings
    until(lambda: bool(samples(port).get("epochfence_open_transaction_seconds")), "the metric names the producer")
    ((partition, producer_id, topic, transactional_id),) = samples(port)["epochfence_open_transaction_seconds"]
    assert (topic, partition, transactional_id) == (sandbox.prefix + "results", "0", sandbox.prefix + "mailer")
    line = next(line for line in processor.stderr.read_text().splitlines() if "blocks an input" in line)
    assert json.loads(line).items() >= {"topic": topic, "partition": 0, "producer_id": producer_id}.items()
    (finding,) = [one for one in findings if one.kind in (DiagnosisKind.OPEN_TRANSACTION, DiagnosisKind.STANDSTILL)]
    assert finding.subject == f"{topic}[0]"
    assert f"producer {producer_id} (transactional id {transactional_id})" in finding.message
    assert f"{sandbox.prefix}timeouts[0]" in finding.message

    processor.kill()
    sandbox.send(builders.call(call_id="after the crash", timeout_ms=600_000, occurred_at_ms=2**50))
    processor.start()
    sandbox.wait_decided(3, processor)
    sender.abort_transaction(30)
    sandbox.wait_decided(5, processor)
    assert verdicts(sandbox, b"timely")[:3] == ["OPEN", "COMMIT", "REJECT"]


def test_the_wait_ends_at_its_bound_and_says_so(sandbox: Sandbox) -> None:
    sandbox.set(max_timeout_wait_ms=1_000)
    sender = open_transaction(sandbox)
    sandbox.send(builders.call(call_id="silent", occurred_at_ms=2**50))
    sandbox.send(builders.timeout(1, call_id="silent"))
    processor = sandbox.processor(*ANY_PORT)
    processor.start()
    sandbox.wait_decided(2, processor)
    assert verdicts(sandbox, b"silent") == ["OPEN", "FENCE"]
    assert samples(ports(processor)["main-0"])["epochfence_expired_timeout_waits_total"] == {(): 1}
    assert "timeouts stop waiting for an open transaction" in processor.stderr.read_text()
    sender.abort_transaction(30)
    assert processor.stop() == 0
    sandbox.check()
