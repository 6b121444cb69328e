"""A cluster without topic ids, which gains them later. A proxy hides the versions of requests that have ids."""

import struct
import subprocess

import pytest
from confluent_kafka import Producer

from epochfence.clients import Committed, blocking
from epochfence.errors import LogError, UsageError
from epochfence.settings import load_settings
from tests.chaos import proxy as proxy_module
from tests.chaos.brokers import Brokers
from tests.releases.earlier_version import EarlierProcessor, environment_of, unpack_commit
from tests.support.processes.java_program import BUILT
from tests.support.processes.verbs import command_line, run_verb
from tests.support.servers.cluster import Cluster, skip_or_fail
from tests.support.servers.sandbox import Sandbox

pytestmark = pytest.mark.rotating(files="own servers")

RELEASE_0_5_0 = "5ed45c3"
API_VERSIONS = 18
WITHOUT_IDS = {proxy_module.FETCH: 12, 3: 9}
"""The newest versions of Fetch and Metadata that have no topic id."""


def without_ids(answer, fault):
    """An answer to ApiVersions 3 has 11 bytes, and then 7 for each request: key, oldest, newest and tags."""
    edited = bytearray(answer)
    for at in range(11, 11 + 7 * (answer[10] - 1), 7):
        (key,) = struct.unpack_from(">h", answer, at)
        if key in WITHOUT_IDS:
            struct.pack_into(">h", edited, at + 4, WITHOUT_IDS[key])
    return bytes(edited)


@pytest.fixture
def proxy(monkeypatch):
    monkeypatch.setattr(proxy_module, "_with_error", without_ids)
    with proxy_module.Proxy([1]) as proxy:
        proxy.set_trap(proxy_module.Trap(API_VERSIONS, proxy_module.Fault.ANSWER_HELD, times=10**6))
        brokers = Brokers(BUILT.parent / "kafka-without-ids", proxy.ports, {})
        try:
            brokers.resolve_jars()
        except UsageError as error:
            skip_or_fail(str(error))
        with brokers:
            proxy.targets[1] = brokers.proxied_port(1)
            yield proxy


def test_a_new_log_is_refused_and_an_existing_one_survives_the_arrival_of_ids(proxy, tmp_path):
    cluster = Cluster(proxy.bootstrap_servers, "proxied")
    where = ("--bootstrap-servers", proxy.bootstrap_servers)
    settings = load_settings(bootstrap_servers=proxy.bootstrap_servers)
    for words in (("topics", "apply", "--partitions", "1"), ("run",)):
        refused = run_verb(*words, *where)
        assert (refused.returncode, b"no topic id" in refused.stderr) == (2, True), refused.stderr

    def ship():
        with blocking.connect(settings) as log, blocking.Planner(log, compensated_elsewhere=True) as planner:
            assert isinstance(planner.run(lambda run: "shipped", tool="ship"), Committed)

    publish = ("publish", "--once", "--state", str(tmp_path / "state"), *where)
    processor = EarlierProcessor(cluster, "epochfence.", tmp_path, parent=True)
    processor.package = unpack_commit(RELEASE_0_5_0, tmp_path / "release")
    old = Sandbox(cluster, "epochfence.", tmp_path, partitions=1)
    with processor:
        old.send_nothing(1)
        old.wait_decided(1, processor)
        ship()
    subprocess.run(command_line(*publish), env=environment_of(processor.package), check=True)

    proxy.calm()
    processor.package = None
    with processor:
        processor.wait_ready()
        ship()
    assert run_verb(*publish).stdout == b"published 1 record\n", "the publisher keeps its state"
    assert run_verb("audit", "export", str(tmp_path / "export"), *where).returncode == 0
    restored = run_verb("import", str(tmp_path / "export"), "--log", f"file:{tmp_path}/restored.epochfence")
    assert restored.returncode == 0, restored.stderr

    Sandbox(cluster, "copy.", tmp_path, partitions=1).apply()
    mirror = Producer({"bootstrap.servers": proxy.bootstrap_servers})
    for record in old.read("decisions")[0]:
        mirror.produce("copy.decisions", record.value, record.key)
    assert mirror.flush(30) == 0
    copy = settings.model_copy(update={"topic_prefix": "copy."})
    with pytest.raises(LogError, match="looks like a copy"), blocking.connect(copy):
        pass
