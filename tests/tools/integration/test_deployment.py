"""The manifests' pods on a broker with TLS and ACLs, with the manual's consumers and a real Prometheus."""

import asyncio
import json
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from urllib.parse import quote

import pytest
import yaml
from confluent_kafka import Consumer
from prometheus_client import CollectorRegistry, start_http_server

from epochfence.agents import Fence, fenced
from epochfence.agents.metrics import FenceCollector
from epochfence.clients import connect
from epochfence.clients.confluent import SealedConsumer, consumer_config
from epochfence.log.kafka.acls_by_role import Acl
from tests.support.markdown import blocks
from tests.support.processes import tutorial
from tests.support.processes.alert_rules import ALERTS, RULES, program
from tests.support.processes.status import asked, get, samples
from tests.support.processes.verbs import ROOT, environment
from tests.support.servers import seaweed, secure
from tests.support.servers.pods import WORKLOADS, Pod, config_maps_and_secrets
from tests.support.servers.ports import free_port_pair
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="own servers")

MONITORING = ROOT / "docker/monitoring"
ONLY_IN_AN_INCIDENT = {
    "epochfence_calls_needing_a_person",
    "epochfence_open_transaction_seconds",
    "epochfence_overdue_calls",
}


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with secure.provide(tmp_path_factory.mktemp("secure")) as broker:
        yield broker


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with seaweed.provide(tmp_path_factory.mktemp("seaweed")) as store:
        yield store


@pytest.fixture(scope="module")
def pods(broker, store, tmp_path_factory):
    """The processors, the backup, and then the publisher. All have passed their probes."""
    stored = config_maps_and_secrets(broker, store)
    directory = tmp_path_factory.mktemp("pods")
    with Pod("epochfence-topics", 0, stored, directory) as job:
        job.process.wait(120)
    with ExitStack() as stack:
        pods = [
            stack.enter_context(Pod(name, number, stored, directory))
            for name, workload in WORKLOADS.items()
            for number in range(workload.get("replicas", 0))
        ]
        probes = ("startup", "liveness", "readiness")
        until(lambda: all(pod.passes(probe) for pod in pods for probe in probes), "all probes pass", 120)
        yield pods


def produce_as_the_readme(broker, call_id):
    program = blocks(tutorial.README_ON_KAFKA, "python")[0].replace("order-7", call_id)
    subprocess.run([sys.executable, "-c", program], cwd=broker.folder("planner"), env=environment(), check=True)


def test_the_processors_share_the_partitions(pods):
    *processors, _backup, _publisher = pods
    until(lambda: [len(asked(pod.port, "/ready")[1]["partitions"]) for pod in processors] == [2, 2], "two each", 60)


def test_each_group_of_the_manual_reads_and_commits_with_the_printed_acls(broker, pods):
    produce_as_the_readme(broker, "order-7")
    manual = "".join(page.read_text("utf-8") for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md")))
    groups = set(re.findall(r'(?:consumer_config\("|console-consumer .*--group )([\w.-]+)', manual))
    assert len(groups) >= 6
    for group in groups:
        topic = group.rpartition(".")[0]
        role = {"epochfence.outcomes": "consumer", "epochfence.published-decisions": "decision-consumer"}.get(topic)
        settings = broker.settings(role or "reader")
        if role:
            with closing(Consumer(consumer_config(group, settings))) as consumer:
                consumer.subscribe([topic])
                message = consumer.poll(60)
                assert message.error() is None
                assert consumer.commit(message, asynchronous=False)[0].error is None
                assert list(consumer.list_topics(timeout=30).topics) == [topic]
        else:
            with SealedConsumer(consumer_config(group, settings), settings) as decisions:
                assert decisions.poll(60)
                assert decisions.commit()


def test_a_publisher_that_cannot_read_events_lags_and_is_live_but_not_ready(broker, pods):
    publisher = pods[-1]

    def lag():
        return sum(samples(publisher.port).get("epochfence_publisher_lag_records", {}).values())

    with broker.without("publisher", Acl("topic", "epochfence.tool-calls", "READ")):
        produce_as_the_readme(broker, "order-8")
        until(lambda: lag() > 0 and not publisher.passes("readiness"), "the failure shows", 90)
        assert publisher.passes("liveness")
    until(lambda: lag() == 0 and publisher.passes("readiness"), "it has caught up", 90)


@contextmanager
def prometheus(ports_by_job, folder):
    """Prometheus with Compose's config, but local targets. Gives a function that tells whether a query has data."""
    config = yaml.safe_load((MONITORING / "prometheus.yaml").read_text())
    config["global"]["scrape_interval"] = "1s"
    for job in config["scrape_configs"]:
        job["static_configs"] = [{"targets": [f"127.0.0.1:{port}" for port in ports_by_job[job["job_name"]]]}]
    (folder / "prometheus.yaml").write_text(yaml.safe_dump(config))
    shutil.copy(ALERTS, folder)
    port = free_port_pair()

    def has_data(query):
        status, answer = asked(port, "/api/v1/query?query=" + quote(query.replace("$__rate_interval", "1m")))
        assert status == 200, answer
        return any(series["value"][1] != "NaN" for series in answer["data"]["result"])

    options = ["--config.file=prometheus.yaml", "--storage.tsdb.path=data", f"--web.listen-address=127.0.0.1:{port}"]
    with subprocess.Popen([program("prometheus"), *options], cwd=folder) as process:
        try:
            until(lambda: get(port, "/-/ready")[0] == 200, "Prometheus is ready", 60)
            groups = asked(port, "/api/v1/rules")[1]["data"]["groups"]
            assert {rule["name"] for group in groups for rule in group["rules"]} == RULES.keys()
            yield has_data
        finally:
            process.kill()


@pytest.fixture
def agent_port():
    registry = CollectorRegistry()
    registry.register(FenceCollector())
    server, _ = start_http_server(0, "127.0.0.1", registry)
    with server:
        yield server.server_port
        server.shutdown()


def test_each_query_of_the_dashboard_and_each_metric_of_the_alerts_has_data(broker, pods, agent_port, tmp_path):
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    empty = {target["expr"] for panel in panels for target in panel.get("targets", [])}
    empty |= {name for rule in RULES.values() for name in re.findall(r"epochfence_\w+", rule["expr"])}
    empty -= ONLY_IN_AN_INCIDENT

    @fenced(undo=lambda undo: None, timeout=60)
    async def book(seat: int) -> str:
        return "booked"

    async def book_until_all_have_data(has_data):
        async with (
            connect(broker.settings("agent")) as log,
            Fence.open([book], connection=log, name=None, tenant=None) as fence,
        ):
            for seat in range(180):
                with fence.step(f"trip-{seat}", step=1, tool_call_id="a"):
                    await book(seat)
                empty.difference_update(await asyncio.to_thread(list, filter(has_data, empty)))
                if not empty:
                    return
                await asyncio.sleep(0.5)

    *processors, backup, publisher = (pod.port for pod in pods)
    ports = {"epochfence": processors, "epochfence-publisher": [publisher], "epochfence-agents": [agent_port]}
    ports["epochfence-backup"] = [backup]
    with prometheus(ports, tmp_path) as has_data:
        asyncio.run(book_until_all_have_data(has_data))
    assert empty == set()
