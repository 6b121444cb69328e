"""Changes of topics and rights on a cluster of two brokers. One of them hears of every change late."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, ResourceType

from epochfence.broker.security import BrokerSecurity
from epochfence.engine.process import temporary_processor
from epochfence.log.kafka import propagation, topic_setup
from epochfence.log.kafka.acls_by_role import TOPIC, Acl
from epochfence.log.topics import load_topic_specs
from epochfence.operations.acls import apply_grants, build_grants, parse_principals
from tests.chaos.brokers import Brokers
from tests.chaos.proxy import FETCH, Fault, Proxy, Trap
from tests.support.processes.verbs import run_verb
from tests.support.servers.cluster import Cluster
from tests.support.servers.topic_changes import set_topic, settings_at
from tests.support.waiting import until
from tests.tools.integration.test_topics import Topics

pytestmark = pytest.mark.rotating(files="own servers")

LATE = 2
LATE_S = 0.4


class TwoBrokers(Brokers):
    """The first one is also the controller. The second one reaches the controller through the proxy."""

    def __init__(self, directory, proxy):
        super().__init__(directory, proxy.ports, {})
        proxy.targets[1] = self._controllers[1]

    def _properties(self, node):
        properties = super()._properties(node)
        if node != LATE:
            return properties | {"controller.quorum.voters": f"1@127.0.0.1:{self._controllers[1]}"}
        return properties | {
            "controller.quorum.voters": f"1@127.0.0.1:{self._proxy_ports[1]}",
            "process.roles": "broker",
            "listeners": properties["listeners"].partition(",CONTROLLER")[0],
        }


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    with Proxy((1, LATE)) as proxy, TwoBrokers(tmp_path_factory.mktemp("two"), proxy) as brokers:
        proxy.set_trap(Trap(FETCH, Fault.ANSWER_HELD, LATE_S, times=sys.maxsize))
        yield brokers


@pytest.fixture
def topics(brokers, prefix):
    return Topics(Cluster(brokers.bootstrap_servers, "local"), prefix)


def late_retention(topics, name):
    return (settings_at(topics.admin, LATE, topics.prefix + name) or {}).get("retention.ms")


def ask_the_late_broker(admin):
    """The client asks the broker that the metadata name as the controller, and Kafka names a random one."""
    until(lambda: admin.list_topics(timeout=60).controller_id == LATE, "the client asks the late broker")


def holds_at_the_late_broker(admin, scene):
    """Any refresh of the metadata can turn the client to the other broker, which spoils a try."""
    for number in range(3):
        ask_the_late_broker(admin)
        if scene(number):
            return True
    return False


def make_results_with_short_retention(topics):
    topics.make("results", **load_topic_specs()["results"].topic_config(1) | {"retention.ms": "1000"})


def test_after_apply_every_broker_knows_the_new_topics(topics):
    topics.apply()
    topics.delete("results")
    assert len(topics.apply()) == 1
    assert late_retention(topics, "results") == "-1"
    assert topics.check() == []


def test_after_fix_config_every_broker_has_the_new_setting(topics):
    make_results_with_short_retention(topics)
    topics.apply()
    done = run_verb(
        "topics", "apply", "--fix-config", "--bootstrap-servers", topics.bootstrap, "--prefix", topics.prefix
    )
    assert (done.returncode, done.stderr) == (0, b"")
    assert late_retention(topics, "results") == "-1"


def test_rights_that_were_just_given_are_not_given_again(topics):
    def scene(number):
        grants = build_grants(parse_principals(("planner",), ()), f"{topics.prefix}{number}.")
        assert apply_grants(topics.admin, grants) == list(grants)
        return apply_grants(topics.admin, grants) == []

    assert holds_at_the_late_broker(topics.admin, scene)


def test_a_new_user_is_known_when_the_settings_file_is_there(topics, tmp_path):
    def scene(number):
        security.set_users(topics.admin, [f"user{number}"], topics.bootstrap)
        return f"user{number}" in topics.admin.describe_user_scram_credentials().result(60)

    security = BrokerSecurity(tmp_path)
    security.clients_directory.mkdir()
    assert holds_at_the_late_broker(topics.admin, scene)


def test_temporary_topics_are_gone_from_every_broker_afterwards(topics):
    with temporary_processor.temporary_topics(topics.settings, topics.bootstrap, keep=False, progress=pytest.fail):
        assert late_retention(topics, "results") == "-1"
    assert late_retention(topics, "results") is None


def test_an_interrupt_leaves_no_temporary_topic_that_a_broker_has_not_heard_of(topics, monkeypatch):
    def interrupted(admin, *_, **__):
        ask_the_late_broker(admin)
        (made,) = admin.create_topics([NewTopic(topics.prefix + "results", 1, 1)]).values()
        made.result(60)
        raise KeyboardInterrupt

    monkeypatch.setattr(temporary_processor, "apply_topics", interrupted)
    late = topics.bootstrap.split(",")[LATE - 1]
    with (
        pytest.raises(KeyboardInterrupt),
        temporary_processor.temporary_topics(topics.settings, late, keep=False, progress=pytest.fail),
    ):
        pass
    topics.make("later")  # the brokers hear of changes in their order
    assert topics.counts().keys() == {"later"}


def test_two_applies_at_once_both_leave_no_difference(topics):
    def apply(_):
        return run_verb(
            "topics", "apply", "--fix-config", "--bootstrap-servers", topics.bootstrap, "--prefix", topics.prefix
        )

    make_results_with_short_retention(topics)
    with ThreadPoolExecutor(2) as pool:
        assert [(done.returncode, done.stderr) for done in pool.map(apply, range(2))] == [(0, b"")] * 2


def test_fix_config_also_waits_for_a_correction_that_another_has_just_made(topics, monkeypatch):
    compare, afterwards = topic_setup._compare_settings, []

    def after_the_other(admin, *arguments):
        until(lambda: admin.list_topics(timeout=60).controller_id != LATE, "the client asks the other broker")
        entry = ConfigEntry("retention.ms", "-1", incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource(ResourceType.TOPIC, topics.prefix + "results", incremental_configs=[entry])
        admin.incremental_alter_configs([resource])[resource].result(60)
        while (compared := compare(admin, *arguments)).differences:
            pass
        return compared

    make_results_with_short_retention(topics)
    topics.apply()
    monkeypatch.setattr(topic_setup, "_compare_settings", after_the_other)
    # The next step takes so long that the late broker would catch up by chance.
    monkeypatch.setattr(
        topic_setup, "find_missing_schemas", lambda *_: afterwards.append(late_retention(topics, "results")) or {}
    )
    for _ in range(3):
        assert topics.apply(fix_config=True) == []
        set_topic(topics.admin, topics.prefix + "results", "retention.ms", "1000")
    assert afterwards == ["-1"] * 3


def test_the_wait_needs_no_right_to_read_settings(topics, brokers):
    with brokers.without(Acl(TOPIC, topics.prefix + "results", "DESCRIBE_CONFIGS")):
        assert sum(line.startswith("created") for line in topics.apply()) == 7


def test_the_wait_ends_without_an_error_if_a_broker_does_not_answer(topics, brokers, monkeypatch):
    topics.make("results")
    monkeypatch.setattr(propagation, "RESPONSE_TIMEOUT_S", 1.0)
    with ThreadPoolExecutor(1) as pool, brokers.frozen(LATE):
        waiting = pool.submit(
            propagation.wait_for_every_broker, topics.admin, brokers.nodes, {topics.prefix + "results": {}}
        )
        assert waiting.exception(timeout=30) is None
