"""The local broker, as a person at a terminal meets it."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, IsolationLevel, Producer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    OffsetSpec,
    ResourceType,
)
from kafka import KafkaProducer
from kafka import TopicPartition as AskedPartition

from epochfence.broker import LocalBroker, find_cluster, find_log, provide_cluster
from epochfence.broker.lost_markers import write_lost_markers
from epochfence.broker.security import BrokerSecurity
from epochfence.errors import ClusterError, UsageError
from epochfence.log.file.database import LogFile
from epochfence.log.file.paths import resolve_log_path
from epochfence.log.kafka.admin_requests import list_offsets
from epochfence.settings import load_settings
from tests.support.servers.cluster import skip_or_fail
from tests.support.servers.topic_changes import create_topic
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="own servers")


@dataclass(frozen=True)
class Stopped:
    """A broker that ran for a while, took the record `kept`, and was stopped: where it lives and where it answered."""

    directory: Path
    said: dict[str, Any]


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Stopped:
    """Once for all brokers of this module: to resolve jars and to format storage takes most of a start."""
    directory = tmp_path_factory.mktemp("josé, maría")
    missing = LocalBroker(directory).missing()
    if missing:
        skip_or_fail(missing)
    try:
        started = epochfence("broker", "start", "--json", f"--directory={directory}")
        assert started.returncode == 0, started.stderr
        said = json.loads(started.stdout)
        commit_one_record(said["bootstrap_servers"], "kept")
        assert epochfence("broker", "stop", f"--directory={directory}").stdout == "stopped\n"
    finally:
        LocalBroker(directory).stop()  # also after a start that timed out
    return Stopped(directory, said)


@pytest.fixture
def directory(tmp_path: Path, stopped: Stopped) -> Iterator[Path]:
    """A new broker's directory with its jars; whatever runs there at the end of the test is stopped."""
    directory = tmp_path / r"José's broker, 100%: ${home}\語"  # people's paths, and what Java makes something else of
    directory.mkdir()
    (directory / "jars").symlink_to(stopped.directory / "jars")
    yield directory
    LocalBroker(directory).stop()


@pytest.fixture
def ran_before(directory: Path, stopped: Stopped) -> Path:
    """The same, of a broker that ran before."""
    shutil.copytree(stopped.directory / "data", directory / "data")
    shutil.copy(stopped.directory / "broker.json", directory)
    return directory


def epochfence(*arguments: str, **variables: str) -> "subprocess.CompletedProcess[str]":
    """The command line in a process of its own, as a person runs it."""
    return subprocess.run(
        [sys.executable, "-m", "epochfence", *arguments],
        env={**os.environ, "LC_ALL": "C", **variables},  # as in a container, a unit of systemd, a cron job
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def commit_one_record(bootstrap_servers: str, topic: str) -> None:
    admin = AdminClient({"bootstrap.servers": bootstrap_servers})
    create_topic(admin, topic)
    producer = Producer({"bootstrap.servers": bootstrap_servers, "transactional.id": topic})
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce(topic, b"kept")
    producer.commit_transaction(60)


def read_one_record(bootstrap_servers: str, topic: str, group: str = "after", **access: str) -> bytes:
    config = {
        **access,
        "bootstrap.servers": bootstrap_servers,
        "group.id": group,
        "auto.offset.reset": "earliest",
        "isolation.level": "read_committed",
    }
    consumer = Consumer(config)
    try:
        consumer.subscribe([topic])
        message = consumer.poll(30)
        assert message is not None
        assert message.error() is None
        return message.value() or b""
    finally:
        consumer.close()


def test_committed_records_outlive_the_starting_command_a_restart_and_kill_9(
    ran_before: Path, stopped: Stopped
) -> None:
    second = json.loads(epochfence("broker", "start", "--json", f"--directory={ran_before}").stdout)
    bootstrap_servers = second["bootstrap_servers"]
    assert bootstrap_servers == stopped.said["bootstrap_servers"]
    assert second["pid"] != stopped.said["pid"]
    assert read_one_record(bootstrap_servers, "kept") == b"kept"

    commit_one_record(bootstrap_servers, "kept-too")
    broker = LocalBroker(ran_before)
    os.kill(second["pid"], signal.SIGKILL)
    until(lambda: broker.status() is None)
    assert read_one_record(broker.start().bootstrap_servers, "kept-too", group="at last") == b"kept"


def leave_open(access: dict[str, Any], topic: str, *, commits: bool) -> None:
    """End a transaction whose coordinator does not know of one of its two partitions: that one gets no marker.

    It is what Kafka 4.4.0 leaves when a lone broker is stopped between the answer to a commit and the markers: when
    they are due, the partition has no leader for a moment and is taken for a deleted one.
    """
    producer = KafkaProducer(**access, transactional_id=f"{topic}-producer")
    producer.init_transactions()
    producer.begin_transaction()
    producer.send(topic, b"before", partition=1).get(30)  # from its marker on the partition knows a coordinator's epoch
    producer.commit_transaction()
    producer.begin_transaction()
    producer.send(topic, b"kept", partition=0).get(30)
    producer._transaction_manager._partitions_in_transaction.add(AskedPartition(topic, 1))
    producer.send(topic, b"kept", partition=1).get(30)
    if commits:
        producer.commit_transaction()
    else:
        producer.abort_transaction()
    producer.close()


@pytest.mark.parametrize("secure", [False, True])
def test_a_start_ends_the_transactions_that_a_stop_has_left_open(ran_before: Path, secure: bool) -> None:
    """As their coordinator has ended them: the commit is committed, the abort aborted."""
    broker = LocalBroker(ran_before)
    running = broker.start(secure=secure)
    admin = broker.admin()
    unverified = ConfigEntry(
        "transaction.partition.verification.enable", "false", incremental_operation=AlterConfigOpType.SET
    )
    of_broker = ConfigResource(ResourceType.BROKER, "1", incremental_configs=[unverified])
    admin.incremental_alter_configs([of_broker])[of_broker].result(60)
    access: dict[str, Any] = {"bootstrap_servers": running.bootstrap_servers}
    if running.clients is not None:
        access |= BrokerSecurity(ran_before).read_superuser_config()
    for topic, commits in (("committed", True), ("aborted", False)):
        create_topic(admin, topic, 2)
        leave_open(access, topic, commits=commits)

    def ends(admin: AdminClient, level: IsolationLevel) -> list[int]:
        places = [TopicPartition(topic, number) for topic in ("committed", "aborted") for number in (0, 1)]
        asked = list_offsets("find the ends", admin, dict.fromkeys(places, OffsetSpec.latest()), level)
        return [asked[place] for place in places]

    until(lambda: ends(admin, IsolationLevel.READ_COMMITTED) == [2, 2, 2, 2])
    broker.stop()
    told: list[str] = []
    broker.start(progress=told.append)
    assert told[-1] == "ended 2 transactions that the last stop has left open"
    assert ends(broker.admin(), IsolationLevel.READ_COMMITTED) == [2, 4, 2, 4]
    settings = (
        {} if running.clients is None else tomllib.loads((running.clients / "superuser.toml").read_text())["kafka"]
    )
    config = {
        **settings,
        "bootstrap.servers": running.bootstrap_servers,
        "group.id": "after",
        "enable.partition.eof": True,
    }
    reader = Consumer({**config, "isolation.level": "read_committed"})
    for topic, kept in (("committed", [b"before", b"kept"]), ("aborted", [b"before"])):
        reader.assign([TopicPartition(topic, 1, 0)])
        messages = iter(lambda: reader.poll(30), None)
        assert [message.value() for message in takewhile(lambda message: not message.error(), messages)] == kept
    reader.close()


def test_the_search_for_lost_markers_ends_while_a_producer_works_and_leaves_it_alone(ran_before: Path) -> None:
    broker = LocalBroker(ran_before)
    address, admin = broker.start().bootstrap_servers, broker.admin()
    busy, waiting = (Producer({"bootstrap.servers": address, "transactional.id": name}) for name in ("busy", "waiting"))

    def begin(producer: Producer) -> Producer:
        producer.begin_transaction()
        producer.produce("kept", b"later")
        producer.flush(30)
        return producer

    for producer in (busy, waiting):
        producer.init_transactions(30)
        begin(producer).commit_transaction(30)
    begin(waiting)
    with ThreadPoolExecutor(1) as pool:
        search = pool.submit(write_lost_markers, admin, {"bootstrap.servers": address}, {"bootstrap_servers": address})
        until(lambda: begin(busy).commit_transaction(30) or search.done())
    assert search.result() == 0
    waiting.commit_transaction(30)


def test_a_broker_becomes_secure_and_plain_again_and_keeps_its_data(
    ran_before: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secure = json.loads(epochfence("broker", "start", "--secure", "--json", f"--directory={ran_before}").stdout)
    settings = tomllib.loads((Path(secure["clients"]) / "superuser.toml").read_text("utf-8"))
    assert settings["bootstrap_servers"] == secure["bootstrap_servers"]
    assert read_one_record(secure["bootstrap_servers"], "kept", **settings["kafka"]) == b"kept"

    refused = epochfence("broker", "start", "--no-secure", f"--directory={ran_before}")
    assert (refused.returncode, "`epochfence broker stop` first" in refused.stderr) == (2, True), refused.stderr
    monkeypatch.delenv("EPOCHFENCE_BOOTSTRAP_SERVERS", raising=False)
    monkeypatch.setenv("EPOCHFENCE_BROKER_DIR", str(ran_before))
    with pytest.raises(UsageError, match=r"needs a user.*--config"):
        find_cluster(load_settings())

    broker = LocalBroker(ran_before)
    assert broker.start().clients == Path(secure["clients"]), "a start without a word leaves it as it is"
    assert broker.stop()
    plain = broker.start(secure=False)
    assert plain.clients is None
    assert read_one_record(plain.bootstrap_servers, "kept", group="plain") == b"kept"


def test_of_starts_at_one_time_all_get_the_same_broker(directory: Path) -> None:
    with ThreadPoolExecutor() as threads:
        starts = [threads.submit(epochfence, "broker", "start", "--json", f"--directory={directory}") for _ in range(3)]
    said = [json.loads(start.result().stdout) for start in starts]
    assert said[0] == said[1] == said[2]
    assert LocalBroker(directory).start() == LocalBroker(directory).status()
    assert LocalBroker(directory).start().pid == said[0]["pid"]


def test_stop_leaves_alone_whoever_got_the_pid(ran_before: Path) -> None:
    directory = ran_before
    broker = LocalBroker(directory)
    running = broker.start()
    state = json.loads((directory / "broker.json").read_text())
    # 1. The broker was killed and its state file still names its pid. 2. The pid went to a stranger. 3. `stop`.
    with subprocess.Popen(["sleep", "60"]) as stranger:
        try:
            (directory / "broker.json").write_text(json.dumps(state | {"pid": stranger.pid}))
            assert broker.status() is None
            assert not broker.stop()
            assert stranger.poll() is None
        finally:
            stranger.kill()
    # Another broker's process is a stranger too.
    (directory / "broker.json").write_text(json.dumps(state | {"token": "-Depochfence.broker.token=another"}))
    assert not broker.stop()
    (directory / "broker.json").write_text(json.dumps(state))
    assert broker.status() == running
    assert broker.stop()


def test_a_port_that_was_taken_meanwhile_is_replaced(ran_before: Path, stopped: Stopped) -> None:
    broker = LocalBroker(ran_before)
    host, port = stopped.said["bootstrap_servers"].split(":")
    with subprocess.Popen([sys.executable, "-m", "http.server", "--bind", host, port], stderr=subprocess.PIPE) as taker:
        try:
            until(lambda: _listens(host, int(port)))
            running = broker.start()
        finally:
            taker.kill()
    assert running.bootstrap_servers != f"{host}:{port}"


def _listens(host: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


def test_status_and_stop_of_a_broker_that_does_not_run(tmp_path: Path) -> None:
    status = epochfence("broker", "status", f"--directory={tmp_path}")
    assert status.returncode == 3
    assert status.stderr == f"epochfence: no broker runs in {tmp_path}: `epochfence broker start` starts it\n"
    assert json.loads(epochfence("broker", "status", "--json", f"--directory={tmp_path}").stdout)["running"] is False
    stop = epochfence("broker", "stop", f"--directory={tmp_path}")
    assert (stop.returncode, stop.stdout) == (0, "it did not run\n")


def test_a_broker_that_cannot_come_up_says_why(ran_before: Path) -> None:
    broker = LocalBroker(ran_before)
    (ran_before / "data" / "meta.properties").write_text("version=1\nnode.id=7\ncluster.id=another\n")
    failed = epochfence("broker", "start", f"--directory={ran_before}")
    assert failed.returncode == 3
    assert "Traceback" not in failed.stderr
    assert "Stored node id 7" in failed.stderr
    assert str(broker.log_file) in failed.stderr
    assert broker.status() is None


def test_the_local_broker_is_found_where_no_cluster_is_named(ran_before: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("EPOCHFENCE_BOOTSTRAP_SERVERS", raising=False)
    monkeypatch.setenv("EPOCHFENCE_BROKER_DIR", str(ran_before))
    with pytest.raises(ClusterError, match="epochfence broker start"):
        find_cluster(load_settings())
    said: list[str] = []
    with provide_cluster(load_settings(), said.append) as started:
        assert "started for this run" in started.how
        assert said == ["starting Apache Kafka"]
        assert find_cluster(load_settings()) == started.bootstrap_servers
        assert find_cluster(load_settings(bootstrap_servers="kafka:9092")) == "kafka:9092"
        with provide_cluster(load_settings(), said.append) as found:
            assert found.bootstrap_servers == started.bootstrap_servers
            assert "ran already" in found.how
        assert LocalBroker().status() is not None, "who did not start it stopped it"
    assert LocalBroker().status() is None, "who started it did not stop it"


def test_a_local_broker_without_topics_does_not_take_the_place_of_a_file_in_use(
    ran_before: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As that of a demo, which somebody starts beside an agent that works."""
    monkeypatch.delenv("EPOCHFENCE_BOOTSTRAP_SERVERS", raising=False)
    monkeypatch.setenv("EPOCHFENCE_BROKER_DIR", str(ran_before))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    in_use = f"file:{tmp_path}/data/epochfence/agent.epochfence"
    assert find_log(load_settings()) == in_use
    broker = LocalBroker(ran_before).start().bootstrap_servers
    assert find_log(load_settings()) == broker, "the file is not there yet"
    with LogFile(resolve_log_path(in_use), writable=True, prefix="epochfence."):
        pass
    assert find_log(load_settings()) == in_use
    assert epochfence("topics", "apply", "--bootstrap-servers", broker).returncode == 0
    assert find_log(load_settings()) == broker
