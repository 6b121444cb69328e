"""The processor under the quotas and the topic settings that a company's cluster has."""

import json
import random

import pytest

from tests.chaos.company_faults import aborts, calls
from tests.support.logs import builders
from tests.support.processes.status import ANY_PORT, ports, samples
from tests.support.processes.verbs import run_verb
from tests.support.servers.quotas import quota
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="workers")]


@pytest.fixture
def sandbox(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        yield sandbox.apply()


def started(sandbox, *options):
    processor = sandbox.processor(*options, parent=True)
    processor.start()
    processor.wait_ready()
    return processor


def verb(sandbox, *words):
    return run_verb(*words, "--bootstrap-servers", sandbox.bootstrap, "--prefix", sandbox.prefix)


def test_a_backlog_drains_under_a_quota_and_the_log_the_metrics_and_the_doctor_name_it(sandbox):
    sandbox.set(transaction_timeout_ms=10_000)
    sandbox.send_all(calls("backlog", 1_500, 1_500))
    with quota(sandbox, producer_byte_rate=192 << 10):
        processor = started(sandbox, *ANY_PORT)
        until(lambda: "throttles the producer" in processor.stderr.read_text("utf-8"), "the log names the quota")
        port = ports(processor)["main-0"]
        until(lambda: samples(port)["epochfence_throttled_seconds_total"]["producer",] > 0, "the metrics name it")
        with (sandbox.directory / "epochfence.toml").open("a") as settings:
            settings.write(f'metrics_address = "127.0.0.1:{port}"\n')
        said = json.loads(verb(sandbox, "doctor", "--json", f"--config={settings.name}").stdout)
        of_quota = {one["severity"]: one["sentence"] for one in said["findings"] if one["kind"] == "QUOTA"}
        assert "throttles its producer" in of_quota["WARNING"]
        assert "producer_byte_rate is 196,608" in of_quota["NOTE"]
        sandbox.wait_decided(1_500, processor)
    assert aborts(processor) <= 1
    assert processor.stop() == 0
    assert sandbox.check().counts["decisions"] == 1_500


@pytest.mark.parametrize(
    ("setting", "value"),
    [("retention.ms", "604800000"), ("retention.bytes", str(100 << 30)), ("unclean.leader.election.enable", "true")],
)
def test_a_setting_that_would_lose_decisions_is_refused_before_the_first_one(sandbox, setting, value):
    sandbox.alter("decisions", setting, value)
    refused = verb(sandbox, "run")
    assert refused.returncode == 2
    assert f"{sandbox.prefix}decisions: {setting} is {value}".encode() in refused.stderr


def test_batches_and_the_largest_bodies_fit_into_topics_with_a_small_limit(sandbox):
    for name in ("decisions", "epoch-table"):
        sandbox.alter(name, "max.message.bytes", "400000")
    assert b"or lower max_body_bytes" in verb(sandbox, "run").stderr
    sandbox.set(max_body_bytes=65_536)
    sandbox.send_all(calls("large", 150, 65_536))
    processor = started(sandbox)
    sandbox.wait_decided(150, processor)
    assert (processor.stop(), aborts(processor)) == (0, 0)


def test_a_decision_that_is_too_large_halts_only_its_partition_until_the_limit_is_raised(sandbox):
    sandbox.alter("decisions", "max.message.bytes", str(1 << 20))
    long_name = "".join(random.Random(1).choices([chr(code) for code in range(33, 127)], k=700_000))
    (call,) = calls("any", 1, 1)
    sandbox.send(
        builders.call(call_id=sandbox.call_id_in(0, "long"), tool=long_name, occurred_at_ms=call.occurred_at_ms)
    )
    sandbox.send(builders.call(call_id=sandbox.call_id_in(1, "usual")))
    processor = started(sandbox)
    sandbox.wait_decided(1, processor)
    advice = f"{sandbox.prefix}decisions[0] is too large. Raise max.message.bytes"
    until(lambda: advice in processor.stderr.read_text("utf-8"), "the log says what to do")
    assert processor.stop() == 0
    sandbox.alter("decisions", "max.message.bytes", str(8 << 20))
    processor.start()
    sandbox.wait_decided(2, processor)
    assert processor.stop() == 0
    sandbox.check()
