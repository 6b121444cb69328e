"""The console in Chromium, on a log of 100,000 calls. `python -m bench.calls.on_call --pages` times such pages."""

from contextlib import ExitStack, contextmanager

import pytest
from confluent_kafka import Producer

from epochfence.audit.live_sources import FileSource
from epochfence.log.file.database import TOPICS
from epochfence.testing.brokers import run_local_broker
from tests.support.contract.console import ConsoleScenes, Site, run_console, search
from tests.support.logs.outage_log import OutageLog
from tests.support.processes.browser import tab
from tests.support.servers.cluster import forget, unique_prefix
from tests.support.servers.sandbox import Sandbox

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.rotating(files="own servers")]


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    return OutageLog(tmp_path_factory.mktemp("shop") / "shop.epochfence", 100_000, unique_prefix())


@contextmanager
def copy_to(cluster, log, folder):
    """The file's records with their times. `import` would escalate the overdue call, and a processor would end it."""
    positions = {}
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "enable.idempotence": True})

    def publish():
        source = FileSource(log.path)
        for topic, partition in ((log.prefix + name, number) for name in TOPICS for number in source.partitions):
            history = source.partition(partition)
            end = history.bounds(topic).high_watermark
            for record in history.read(topic, positions.get((topic, partition), 0), end):
                producer.produce(topic, record.value, record.key, partition, timestamp=record.timestamp_ms)
            assert producer.flush(60) == 0
            positions[topic, partition] = end

    with Sandbox(cluster, log.prefix, folder).apply() as sandbox:
        for name in TOPICS:
            sandbox.alter(name, "message.timestamp.type", "CreateTime")
        publish()
        yield Site(log, ["--bootstrap-servers", sandbox.bootstrap, "--prefix", log.prefix], publish)


@pytest.fixture(scope="module")
def copy(cluster, log, tmp_path_factory):
    with copy_to(cluster, log, tmp_path_factory.mktemp("kafka")) as site:
        yield site
    forget(cluster, log.prefix)


def test_with_the_broker_down_the_pages_keep_their_calls_and_say_that_they_may_be_old(tmp_path):
    log = OutageLog(tmp_path / "shop.epochfence", 36, unique_prefix())
    with ExitStack() as broker:
        cluster = broker.enter_context(run_local_broker(tmp_path / "broker"))
        with copy_to(cluster, log, tmp_path) as site:
            options = site.options
        with run_console(options) as address, tab() as page:
            page.set_default_timeout(180_000)
            page.goto(address)
            page.locator("#tenants h2").wait_for()
            broker.close()
            page.get_by_text("The log cannot be read").wait_for()
            assert page.locator("#live").inner_text() == "not live"
            assert page.locator("#need").inner_text() == "60 calls need a person"
            search(page, "gateway")
            assert "120 calls:" in page.locator("main").inner_text()
            assert "This page may be out of date" in page.locator("#warnings").inner_text()


class TestOnKafka(ConsoleScenes):
    @pytest.fixture(scope="class")
    def site(self, copy):
        return copy


class TestOnAFile(ConsoleScenes):
    @pytest.fixture(scope="class")
    def site(self, log):
        return Site(log, ["--log", f"file:{log.path}", "--prefix", log.prefix])
