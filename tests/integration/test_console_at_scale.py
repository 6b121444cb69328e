"""The console in Chromium, on a log of 100,000 calls. `python -m bench.calls.on_call --pages` times such pages."""

import pytest
from confluent_kafka import Producer

from epochfence.audit.live_sources import FileSource
from epochfence.log.file.database import TOPICS
from tests.support.contract.console import ConsoleScenes, Site
from tests.support.logs.outage_log import OutageLog
from tests.support.servers.cluster import forget, unique_prefix
from tests.support.servers.sandbox import Sandbox

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.rotating(one_in=4, files="own servers")]


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    return OutageLog(tmp_path_factory.mktemp("shop") / "shop.epochfence", 100_000, unique_prefix())


@pytest.fixture(scope="module")
def copy(cluster, log, tmp_path_factory):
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

    with Sandbox(cluster, log.prefix, tmp_path_factory.mktemp("kafka")).apply() as sandbox:
        for name in TOPICS:
            sandbox.alter(name, "message.timestamp.type", "CreateTime")
        publish()
        yield Site(log, ["--bootstrap-servers", sandbox.bootstrap, "--prefix", log.prefix], publish)
    forget(cluster, log.prefix)


class TestOnKafka(ConsoleScenes):
    @pytest.fixture(scope="class")
    def site(self, copy):
        return copy


class TestOnAFile(ConsoleScenes):
    @pytest.fixture(scope="class")
    def site(self, log):
        return Site(log, ["--log", f"file:{log.path}", "--prefix", log.prefix])
