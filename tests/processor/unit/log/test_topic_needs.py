"""Which topics and brokers are good enough, and the topics in the languages of other tools. No cluster."""

import shlex
import time
from concurrent.futures import Future
from types import SimpleNamespace

import pytest
import yaml
from confluent_kafka import KafkaError, KafkaException
from typer.testing import CliRunner

from epochfence.cli.main import app
from epochfence.errors import AccessError, ClusterError, UsageError
from epochfence.log.kafka.broker_requirements import find_broker_faults
from epochfence.log.kafka.oauth_tokens import TokenProvider
from epochfence.log.kafka.options import admin_config, open_client
from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.log.kafka.topic_setup import compare_topics
from epochfence.log.topics import CALL_TOPICS, load_topic_specs
from epochfence.operations.diagnostics.cluster_health import check_cluster
from epochfence.operations.diagnostics.cluster_requirements import check_api_versions
from epochfence.operations.diagnostics.findings import DoctorReport
from epochfence.settings import load_settings


def answer(value):
    future = Future()
    future.set_exception(value) if isinstance(value, Exception) else future.set_result(value)
    return future


def admin_showing(shown):
    """A cluster of three brokers that has all topics but `schemas`. `shown` gives the settings of a topic."""
    there = SimpleNamespace(partitions=[SimpleNamespace(replicas=[1, 2, 3], leader=None)] * 4)
    missing = KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))

    def entries(name):
        values = shown(name, load_topic_specs()[name].topic_config(3))
        return values if isinstance(values, Exception) else {k: SimpleNamespace(value=v) for k, v in values.items()}

    nodes = [SimpleNamespace(id=n) for n in (1, 2, 3)]
    return SimpleNamespace(
        describe_cluster=lambda **_: answer(SimpleNamespace(nodes=nodes, controller=nodes[0])),
        describe_topics=lambda asked, **_: {
            n: answer(there if n in CALL_TOPICS else missing) for n in asked.topic_names
        },
        describe_configs=lambda resources, **_: {one: answer(entries(one.name)) for one in resources},
    )


def compared(shown, **settings):
    requirements = TopicRequirements.from_settings(load_settings(**settings))
    found = compare_topics(admin_showing(shown), {"bootstrap.servers": ""}, "", requirements=requirements)
    assert found.differences.pop(0).topic == "schemas"
    return found


@pytest.mark.parametrize(
    ("topic", "setting", "value", "settings", "verdict"),
    [
        ("decisions", "retention.ms", "604800000", {}, "refused"),
        ("decisions", "retention.ms", "604800000", {"skip_topic_settings": "retention.ms"}, "refused"),
        ("decisions", "retention.ms", "9223372036854775807", {}, "good"),
        ("results", "retention.ms", "604800000", {}, "good"),
        ("results", "retention.ms", "60000", {}, "differs"),
        ("results", "retention.bytes", "1000000", {}, "differs"),
        ("results", "unclean.leader.election.enable", "true", {}, "refused"),
        ("results", "min.insync.replicas", "1", {}, "differs"),
        ("results", "min.insync.replicas", "3", {}, "differs"),
        ("decisions", "max.message.bytes", "1000012", {}, "good"),
        ("decisions", "max.message.bytes", "1048588", {"max_body_bytes": 500_000}, "refused"),
        ("epoch-table", "cleanup.policy", "compact,delete", {}, "refused"),
        ("epoch-table", "delete.retention.ms", "86400000", {}, "good"),
        ("epoch-table", "min.cleanable.dirty.ratio", "0.10", {}, "good"),
        ("epoch-table", "segment.ms", "604800000", {}, "differs"),
        ("epoch-table", "segment.ms", "604800000", {"skip_topic_settings": "segment.bytes, segment.ms"}, "good"),
    ],
)
def test_a_value_is_good_or_differs_or_is_refused(topic, setting, value, settings, verdict):
    found = compared(lambda name, usual: usual | {setting: value} if name == topic else usual, **settings)
    verdicts = ["refused" if difference.blocks_startup("") else "differs" for difference in found.differences]
    assert (verdicts or ["good"]) == [verdict]


@pytest.mark.parametrize(
    ("minimum", "in_sync", "is_blocked"),
    [("1", [1], False), ("2", [1], True), ("2", [1, 2], False), ("3", [1, 2], True), (None, [1], True)],
)
def test_the_doctor_judges_replicas_by_the_minimum_that_the_topic_has(minimum, in_sync, is_blocked):
    admin = admin_showing(lambda name, usual: usual | {"min.insync.replicas": minimum})
    partition = SimpleNamespace(leader=1, replicas=[1, 2, 3], isrs=in_sync)
    topics = {"decisions": SimpleNamespace(topic="decisions", partitions={0: partition})}
    admin.list_topics = lambda **_: SimpleNamespace(brokers=[1, 2, 3], topics=topics)
    report = DoctorReport("", {})
    check_cluster(admin, load_settings(topic_prefix=""), "", report)
    (finding,) = (finding for finding in report.findings if finding.subject == "decisions[0]")
    assert ("no record can be written" in finding.message) == is_blocked


@pytest.mark.parametrize(
    "shown",
    [
        lambda name, usual: {},
        lambda name, usual: dict.fromkeys(usual),
        lambda name, usual: KafkaException(KafkaError(KafkaError._UNSUPPORTED_FEATURE)),
    ],
)
def test_a_hidden_setting_is_not_known_and_no_difference(shown):
    found = compared(shown)
    assert found.differences == []
    assert "segment.ms is not known: the cluster does not show it for epoch-table" in found.format_warnings()


def test_a_misspelt_setting_to_skip_is_refused():
    with pytest.raises(UsageError, match=r"did you mean segment\.ms"):
        TopicRequirements.from_settings(load_settings(skip_topic_settings=["segments.ms"]))


@pytest.mark.parametrize(
    ("name", "value", "replicas", "said"),
    [
        ("transaction.state.log.replication.factor", "3", 0, "cannot use __transaction_state"),
        ("transaction.state.log.replication.factor", "3", 1, None),
        ("transaction.state.log.min.isr", "2", 0, None),
        ("transaction.state.log.min.isr", "2", 1, None),
        ("transaction.state.log.min.isr", "2", 3, "cannot use __transaction_state"),
        ("offsets.topic.replication.factor", "3", 0, "cannot use __consumer_offsets"),
        ("transaction.max.timeout.ms", "5000", 0, "lower transaction_timeout_ms"),
        ("group.min.session.timeout.ms", "30000", 0, "raise session_timeout_ms"),
        ("group.min.session.timeout.ms", "6000", 0, None),
    ],
)
def test_a_setting_of_a_single_broker(name, value, replicas, said):
    partition = SimpleNamespace(replicas=range(replicas))
    topics = {"__transaction_state": SimpleNamespace(partitions={0: partition})} if replicas else {}
    faults = list(find_broker_faults({1: {name: value}}, load_settings(), topics))
    assert [said in fault.message for fault in faults] == ([True] if said else [])


def test_a_service_without_transactions_is_named():
    (finding,) = check_api_versions({22: 4, 28: 3, 11: 9, 3: 12})
    assert "does not support transactions" in finding.message


def printed(*options, **variables):
    done = CliRunner().invoke(app, ["topics", "print", *options], env=variables, catch_exceptions=False)
    return done.stdout


@pytest.mark.parametrize(("body", "limit"), [("262144", 1 << 20), ("1000000", 3 << 20)])
def test_the_three_forms_have_the_same_settings_with_sizes_from_max_body_bytes(body, limit):
    given = {"EPOCHFENCE_MAX_BODY_BYTES": body, "EPOCHFENCE_SKIP_TOPIC_SETTINGS": "segment.ms"}
    specs = [one["spec"] for one in yaml.safe_load_all(printed("--for", "strimzi", **given))]
    commands = [shlex.split(line) for line in printed(**given).splitlines()[1::2]]
    blocks = printed("--for", "terraform", **given).split("resource ")[1:]
    for spec, words, block in zip(specs, commands, blocks, strict=True):
        assert "segment.ms" not in spec["config"]
        assert (spec["replicas"], spec["config"]["min.insync.replicas"]) == (3, "2")
        assert {word for word in words if "=" in word} == {f"{name}={value}" for name, value in spec["config"].items()}
        assert all(f'"{name}" = "{value}"' in " ".join(block.split()) for name, value in spec["config"].items())
    of_topic = {spec["topicName"]: spec for spec in specs}
    assert of_topic["epochfence.decisions"]["config"]["max.message.bytes"] == str(limit)
    assert of_topic["epochfence.schemas"]["partitions"] == 1


def test_a_prefix_that_kubernetes_or_terraform_would_refuse_stays_the_name_of_the_topic():
    first = next(yaml.safe_load_all(printed("--for", "strimzi", "--prefix", "7_Team.")))
    assert (first["spec"]["topicName"], first["metadata"]["name"][:-8]) == ("7_Team.tool-calls", "7-team-tool-calls-")
    assert '"kafka_topic" "_7_Team_tool_calls"' in printed("--for", "terraform", "--prefix", "7_Team.")


def provider(monkeypatch, function):
    monkeypatch.setattr(shlex, "token", function, raising=False)
    return TokenProvider("shlex:token")


@pytest.mark.parametrize("factor", [1, 1000])
def test_a_token_expires_in_seconds_or_ms(monkeypatch, factor):
    expires_s = int(time.time()) + 900
    assert provider(monkeypatch, lambda: ("secret", expires_s * factor))() == ("secret", expires_s)


@pytest.mark.parametrize("function", [lambda: "secret", lambda: ("secret", 900)])
def test_a_wrong_token_provider_is_named_without_its_secret(monkeypatch, function):
    with pytest.raises(AccessError, match="token_provider: shlex:token") as error:
        provider(monkeypatch, function)()
    assert "secret" not in str(error.value)


def test_a_token_service_that_is_away_is_no_wrong_setup(monkeypatch):
    """After a wrong setup `run` ends for good, and clients do not try again."""
    with pytest.raises(ClusterError, match="token_provider: shlex:token has raised KeyError") as error:
        provider(monkeypatch, lambda: {}["secret"])()
    assert "secret" not in str(error.value)

    def without_a_token(config):
        raise KafkaException(KafkaError(KafkaError._AUTHENTICATION, "OAuth token not set within 10 seconds timeout"))

    with pytest.raises(ClusterError, match="token_provider returned no token"):
        open_client(without_a_token, {"client.id": "never opened"})


@pytest.mark.parametrize(
    ("name", "kafka", "said"),
    [("no_module:token", {}, "PYTHONPATH"), ("time:time", {"sasl.mechanism": "PLAIN"}, "needs sasl.mechanism")],
)
def test_a_token_provider_that_cannot_work_is_refused(name, kafka, said):
    with pytest.raises(UsageError, match=said):
        admin_config(load_settings(token_provider=name, kafka=kafka), "127.0.0.1:9")
