"""Kafka 3.9 as a hosted service: it wants tokens, refuses some topic settings, and stands behind a firewall."""

import itertools
import json
import shlex
import subprocess
import time
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from bench.harness.java_build import find_javac
from epochfence.broker import java
from epochfence.clients import MemoryJournal, blocking
from epochfence.errors import UsageError
from epochfence.log.kafka.broker_requirements import VERIFICATION_SETTING, fetch_broker_settings
from epochfence.settings import load_settings
from tests.chaos.brokers import Brokers
from tests.chaos.proxy import Proxy
from tests.support.processes.java_program import BUILT, FOLDER
from tests.support.processes.processor_process import RunningProcessor
from tests.support.processes.verbs import ROOT, run_verb
from tests.support.servers.cluster import Cluster, skip_or_fail
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="own servers")

VERSION = "3.9.1"
OAUTH = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule"
PROPERTIES = {
    "create.topic.policy.class.name": "NoSegments",
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,PROXIED:SASL_PLAINTEXT,CONTROLLER:SASL_PLAINTEXT",
    # As on Amazon MSK, a connection ends when its token expires, unless the client shows a new one.
    "listener.name.proxied.oauthbearer.connections.max.reauth.ms": "3600000",
    "listener.name.proxied.sasl.enabled.mechanisms": "OAUTHBEARER",
    "listener.name.proxied.oauthbearer.sasl.jaas.config": f'{OAUTH} required unsecuredLoginStringClaim_sub="broker";',
}
SETTINGS = """
token_provider = "tests.support.programs.tokens:token"
skip_topic_settings = ["segment.bytes"]

[kafka]
"security.protocol" = "SASL_PLAINTEXT"
"compression.type" = "gzip"
"""


@pytest.fixture(scope="module")
def hosted():
    with Proxy([1]) as proxy:
        brokers = Brokers(BUILT.parent / f"kafka-{VERSION}", proxy.ports, PROPERTIES, VERSION)
        try:
            brokers.resolve_jars()
            compiler = [find_javac(), "-cp", f"{brokers.directory}/jars/*", "-d", brokers.directory / "classes"]
            java.find_java()
        except UsageError as error:
            skip_or_fail(str(error))
        subprocess.run([*compiler, FOLDER / "NoSegments.java"], check=True)
        with brokers:
            proxy.targets[1] = brokers.proxied_port(1)
            yield brokers, proxy


@pytest.fixture
def verb(hosted, prefix, tmp_path, monkeypatch):
    """Runs a verb in a folder with the settings for the service."""
    place = f'bootstrap_servers = "{hosted[1].bootstrap_servers}"\ntopic_prefix = "{prefix}"\nmetrics_address = ""'
    (tmp_path / "epochfence.toml").write_text(place + SETTINGS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))

    def run(*words, exit_code=0):
        done = run_verb(*words)
        assert done.returncode == exit_code, done.stdout + done.stderr
        return (done.stdout + done.stderr).decode()

    return run


def test_the_doctor_and_apply_name_a_refused_setting_and_it_can_be_left_out(verb):
    settings = Path("epochfence.toml")
    whole = settings.read_text()
    settings.write_text(whole.replace('["segment.bytes"]', "[]"))
    advice = "segment.bytes cannot be set. If the cluster refuses a setting, name it in skip_topic_settings"
    assert advice in verb("doctor", exit_code=1)
    assert advice in verb("topics", "apply", exit_code=2)
    settings.write_text(whole)
    verb("topics", "apply")


def test_printed_topics_are_enough_and_calls_stay_quick_after_a_silent_drop_and_a_new_token(
    hosted, verb, prefix, tmp_path, monkeypatch
):
    brokers, proxy = hosted
    admin = AdminClient({"bootstrap.servers": brokers.bootstrap_servers})
    for line in verb("topics", "print", "--partitions", "2", "--replication", "1").splitlines()[1::2]:
        words = shlex.split(line)
        given = list(itertools.pairwise(words))
        options, config = dict(given), dict(value.split("=") for name, value in given if name == "--config")
        new = NewTopic(options["--topic"], int(options["--partitions"]), 1, config=config)
        admin.create_topics([new])[new.topic].result(30)
    settings = tmp_path / "epochfence.toml"
    usual = settings.read_text()
    monkeypatch.setenv("TOKEN_VALID_S", "9")
    settings.write_text(f'{usual}"connections.max.idle.ms" = 4000\n')
    with (
        RunningProcessor(Cluster(proxy.bootstrap_servers, "hosted"), prefix, tmp_path, parent=True) as processor,
        blocking.connect(load_settings()) as log,
        blocking.ToolGateway(log, {"book": lambda run: "booked"}, journal=MemoryJournal()),
        blocking.Planner(log, answer_timeout_ms=60_000) as planner,
    ):
        processor.wait_ready()
        assert planner.call("book", timeout_ms=60_000).payload == b"booked"
        proxy.forgets_after_s = 6  # longer than the pause between two heartbeats
        time.sleep(8)  # the firewall and the tokens know only time
        began = time.monotonic()
        assert planner.call("book", timeout_ms=60_000).payload == b"booked"
        assert time.monotonic() - began < 9, "no request waits for its timeout of 10 s"
        proxy.calm()
        settings.write_text(usual)
        monkeypatch.delenv("TOKEN_VALID_S")
        assert json.loads(verb("doctor", "--json"))["findings"] == []
    verb("audit", "verify")


def test_a_backlog_is_decided_once_through_a_kill(hosted, prefix, tmp_path):
    cluster = Cluster(hosted[0].bootstrap_servers, "hosted")
    settings = load_settings(skip_topic_settings="segment.bytes")
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        sandbox.apply(settings)
        load, processor = sandbox.load(seed=39), sandbox.processor()
        for _ in range(2):
            load.wave(200)
        sandbox.start_through_kills(processor, [1])
        sandbox.finish(load, processor)


def test_the_doctor_names_a_verification_that_is_off_before_any_topic_exists(hosted, verb):
    admin = AdminClient({"bootstrap.servers": hosted[0].bootstrap_servers})
    entry = ConfigEntry(VERIFICATION_SETTING, "false", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("broker", "1", incremental_configs=[entry])
    admin.incremental_alter_configs([resource])[resource].result(30)
    until(lambda: fetch_broker_settings(admin)[1][VERIFICATION_SETTING] == "false", "the broker knows the change")
    assert f"CRITICAL broker 1: {VERIFICATION_SETTING} is false" in verb("doctor", exit_code=1)
