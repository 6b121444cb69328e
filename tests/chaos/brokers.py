"""One to three Kafka brokers, each a process on this machine: to be killed one by one.

Each of three is also a controller, and has a copy of everything. Of two, only the first is a controller, so that the
second may fail. A broker has two listeners: one for whoever is not to be disturbed (the other brokers, the load, the
checker), and one whose clients are told the address of a proxy (tests/chaos/proxy.py).
"""

import base64
import os
import re
import shutil
import signal
import socket
import subprocess
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib.resources import files
from pathlib import Path
from types import TracebackType
from typing import Any

from confluent_kafka import ElectionType, KafkaException
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)
from kafka import TopicPartition as AskedPartition
from kafka.admin import KafkaAdminClient

from epochfence.broker import java
from epochfence.broker.configuration import SINGLE_NODE_PROPERTIES, format_properties
from epochfence.broker.lost_markers import write_lost_markers
from epochfence.broker.process import is_broker_process, spawn
from epochfence.broker.readiness import wait_until_ready
from epochfence.log.kafka.acls_by_role import Acl
from epochfence.log.kafka.options import LIBRDKAFKA_LOGGER
from epochfence.log.kafka.reconnect import create_reconnecting_admin
from tests.support.servers.ports import free_port

NODES = (1, 2, 3)
START_TIMEOUT_S = 180.0
# Three on a machine with two cores: small heaps, and no time spent on code that runs for a minute.
_JAVA_OPTIONS = ("-Xms64m", "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Djava.awt.headless=true")
_FORMAT_TIMEOUT_S = 120
_LISTENERS: Mapping[str, str] = {
    "inter.broker.listener.name": "PLAINTEXT",
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,PROXIED:PLAINTEXT,CONTROLLER:SASL_PLAINTEXT",
}
_RIGHTS: Mapping[str, str] = {
    # Everybody is anonymous here and may do all, until a right is taken away.
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": "true",
    # But for the controllers: they must vote before any rule is known.
    "super.users": "User:controller",
    "sasl.mechanism.controller.protocol": "PLAIN",
    "listener.name.controller.sasl.enabled.mechanisms": "PLAIN",
    "listener.name.controller.plain.sasl.jaas.config": (
        "org.apache.kafka.common.security.plain.PlainLoginModule required "
        'username="controller" password="known" user_controller="known";'
    ),
}
_THREE: Mapping[str, str] = {
    "default.replication.factor": "3",
    "min.insync.replicas": "2",
    "offsets.topic.replication.factor": "3",
    "transaction.state.log.replication.factor": "3",
    "transaction.state.log.min.isr": "2",
    "share.coordinator.state.topic.replication.factor": "3",
    "share.coordinator.state.topic.min.isr": "2",
}
"""What a cluster of three has beyond the broker of a laptop. All else is Kafka's default, its timeouts too."""


class Brokers:
    """A cluster in a directory, which is emptied of an earlier one's data; the jars in it are kept.

    As a context manager it starts, and leaves no process behind. `proxy_ports`: of each broker, what it tells the
    clients of its second listener. `properties` are Kafka's, beyond the usual. `version` is another one of Kafka.
    """

    def __init__(
        self, directory: Path, proxy_ports: Mapping[int, int], properties: Mapping[str, str], version: str | None = None
    ) -> None:
        self._pom = re.sub(rb"(?<=<kafka.version>)[^<]+", version.encode(), java.read_pom()) if version else None
        self.directory, self.nodes = directory.resolve(), tuple(proxy_ports)
        count = len(self.nodes)
        self._voters = self.nodes if count == len(NODES) else self.nodes[:1]
        ports = _free_ports(3 * count)
        self._ports, self._proxied, self._controllers = (
            dict(zip(self.nodes, ports[at : at + count], strict=True)) for at in range(0, 3 * count, count)
        )
        self._proxy_ports = dict(proxy_ports)
        self._more = {**_LISTENERS, **_RIGHTS, **(_THREE if count == len(NODES) else {}), **properties}
        self._token = f"-Depochfence.chaos.token={uuid.uuid4().hex}"
        self._pids: dict[int, int] = {}
        self._admin: AdminClient | None = None

    def __enter__(self) -> "Brokers":
        try:
            self._prepare()
            for node in self.nodes:
                self.launch(node)
            self.wait_whole()
            wait_until_ready(self.bootstrap_of(1), START_TIMEOUT_S, lambda: None)
        except BaseException:
            self.end()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end()

    # ---- where ----------------------------------------------------------------------------------------------------

    @property
    def bootstrap_servers(self) -> str:
        """All of them, without a proxy."""
        return ",".join(map(self.bootstrap_of, self.nodes))

    def bootstrap_of(self, node: int) -> str:
        """One broker alone."""
        return f"127.0.0.1:{self._ports[node]}"

    def proxied_port(self, node: int) -> int:
        """Where the proxy finds the second listener."""
        return self._proxied[node]

    # ---- one broker -----------------------------------------------------------------------------------------------

    def kill(self, node: int) -> None:
        """`kill -9`, and wait until it has gone."""
        self._signal(node, signal.SIGKILL)
        self._wait_gone(node)

    def stop(self, node: int) -> None:
        """SIGTERM: it hands its partitions over and leaves."""
        self._signal(node, signal.SIGTERM)
        self._wait_gone(node, timeout_s=60.0)

    def launch(self, node: int, variables: Sequence[str] = ()) -> None:
        """Start its process, and do not wait. `variables` of its environment: name=value."""
        assert not self.runs(node), f"broker {node} runs already"
        java_binary, *options = self._java(node)
        command = [java_binary, self._token, *options, "kafka.Kafka", str(self._home(node) / "server.properties")]
        if variables:
            command = ["/usr/bin/env", *variables, *command]
        self._pids[node] = spawn(command, self._home(node) / "logs" / "console.log")

    def start(self, node: int, variables: Sequence[str] = ()) -> None:
        """Start it and wait until every partition has all its copies in sync again.

        The only one is started as `epochfence broker start` does it: what its stop has left open is ended.
        """
        self.launch(node, variables)
        self.wait_whole()
        if len(self.nodes) == 1:
            own = self.bootstrap_servers
            wait_until_ready(own, START_TIMEOUT_S, lambda: None)
            if count := write_lost_markers(self._ask(), {"bootstrap.servers": own}, {"bootstrap_servers": own}):
                print(f"{count} lost markers were written", flush=True)

    @contextmanager
    def frozen(self, node: int) -> Iterator[None]:
        """The broker stands still, and its connections stay open."""
        self._signal(node, signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal(node, signal.SIGCONT)

    def move(self, node: int) -> None:
        """Give a stopped broker another address for its clients."""
        self._ports[node] = free_port()
        self._write_properties(node)

    def runs(self, node: int) -> bool:
        """Whether its process is there."""
        return node in self._pids and is_broker_process(self._pids[node], self._token)

    def data(self, node: int) -> Path:
        """Its directory of logs."""
        return self._home(node) / "data"

    def said(self, node: int) -> Path:
        """What it wrote to its log."""
        return self._home(node) / "logs" / "server.log"

    # ---- the whole ------------------------------------------------------------------------------------------------

    def leader_of(self, topic: str, partition: int) -> int:
        """The broker that leads a partition."""
        leader = self._metadata(topic).topics[topic].partitions[partition].leader
        assert leader in self.nodes, f"{topic}[{partition}] has no leader"
        return leader

    def coordinator_of(self, name: str, log: str = "__transaction_state") -> int:
        """The broker that coordinates a transactional id, or a group if `log` is `__consumer_offsets`.

        It leads the partition of `log` that Java's hash gives the name.
        """
        hashed = 0
        for character in name:
            hashed = (31 * hashed + ord(character)) & 0xFFFFFFFF
        return self.leader_of(log, (hashed & 0x7FFFFFFF) % len(self._metadata(log).topics[log].partitions))

    def controller(self) -> int:
        """The leader of the controllers' quorum. librdkafka is told any broker."""
        admin: Any = KafkaAdminClient(bootstrap_servers=self.bootstrap_servers.split(","), request_timeout_ms=10_000)
        try:
            (topic,) = admin.describe_metadata_quorum()["topics"]
            return int(topic["partitions"][0]["leader_id"])
        finally:
            admin.close()

    def transactional_ids(self) -> set[str]:
        """Those that the cluster knows. librdkafka cannot ask for them."""
        admin: Any = KafkaAdminClient(bootstrap_servers=self.bootstrap_servers.split(","), request_timeout_ms=10_000)
        try:
            return {one.transactional_id for of_broker in admin.list_transactions().values() for one in of_broker}
        finally:
            admin.close()

    @contextmanager
    def without(self, right: Acl) -> Iterator[None]:
        """For a while nobody has this right. All else is allowed by a rule: where there is one, the rest is denied."""
        pattern = ResourcePatternType.PREFIXED if right.prefixed else ResourcePatternType.LITERAL
        place = ResourceType[right.resource_type.upper().replace(" ", "_")], right.name, pattern
        all_of_it = AclBinding(*place, "User:*", "*", AclOperation.ALL, AclPermissionType.ALLOW)
        denied = AclBinding(*place, "User:*", "*", AclOperation[right.operation], AclPermissionType.DENY)
        for rule in (all_of_it, denied):
            self._ask().create_acls([rule])[rule].result(timeout=20)
        try:
            yield
        finally:
            rule = AclBindingFilter(*place, "User:*", "*", denied.operation, AclPermissionType.DENY)
            self._ask().delete_acls([rule])[rule].result(timeout=20)

    def elect_preferred(self) -> None:
        """Let every partition be led by the broker that is named first for it."""
        with suppress(KafkaException):  # the client drops its requests to a broker that has just come back
            self._ask().elect_leaders(ElectionType.PREFERRED, None).result(timeout=20)
            return
        self._ask().elect_leaders(ElectionType.PREFERRED, None).result(timeout=20)

    def keep_copies(self, topic: str, partition: int, nodes: list[int]) -> None:
        """Move the copies of a partition to these brokers, and wait until the others have none."""
        self.reassign({(topic, partition): nodes})

    def reassign(self, replicas: Mapping[tuple[str, int], list[int]]) -> None:
        """`keep_copies` for several partitions at once."""
        admin: Any = KafkaAdminClient(bootstrap_servers=self.bootstrap_servers.split(","), request_timeout_ms=10_000)
        try:
            admin.alter_partition_reassignments({AskedPartition(*place): nodes for place, nodes in replicas.items()})
        finally:
            admin.close()
        deadline = time.monotonic() + START_TIMEOUT_S
        for (topic, partition), nodes in replicas.items():
            while self._metadata(topic).topics[topic].partitions[partition].replicas != nodes:
                assert time.monotonic() < deadline, f"{topic}[{partition}] has not moved"
                time.sleep(0.1)

    def partitions(self) -> list[tuple[str, int]]:
        """(topic, partition) for all topics, also Kafka's own."""
        return [(name, number) for name, topic in self._metadata().topics.items() for number in topic.partitions]

    def wait_whole(self, timeout_s: float = START_TIMEOUT_S) -> None:
        """Wait until all brokers are there and every partition has all its copies in sync."""
        deadline = time.monotonic() + timeout_s
        while not self._is_whole():
            gone = [node for node in self._pids if not self.runs(node)]
            assert not gone, f"brokers {gone} have gone; see {', '.join(str(self.said(node)) for node in gone)}"
            assert time.monotonic() < deadline, f"the cluster is not whole within {timeout_s:.0f} s"
            time.sleep(0.1)

    def misses_one(self) -> bool:
        """Whether a broker says that another one has left the cluster."""
        for node in self.nodes:
            with suppress(KafkaException):
                admin = AdminClient({"bootstrap.servers": self.bootstrap_of(node), "logger": LIBRDKAFKA_LOGGER})
                return len(admin.list_topics("__consumer_offsets", timeout=0.5).brokers) < len(self.nodes)
        return False

    def _is_whole(self) -> bool:
        with suppress(KafkaException, OSError):
            for node in self.nodes:
                # It listens once it has its place in the cluster; until it is missed, the others tell what was.
                socket.create_connection(("127.0.0.1", self._ports[node]), timeout=5).close()
            metadata = self._metadata()
            partitions = [p for topic in metadata.topics.values() for p in topic.partitions.values()]
            return len(metadata.brokers) == len(self.nodes) and all(len(p.isrs) == len(p.replicas) for p in partitions)
        return False

    def _metadata(self, topic: str | None = None) -> Any:
        admin = self._ask()
        return admin.list_topics(topic, timeout=5) if topic else admin.list_topics(timeout=5)

    def _ask(self) -> AdminClient:
        if self._admin is None:
            config = {"bootstrap.servers": self.bootstrap_servers, "logger": LIBRDKAFKA_LOGGER}
            self._admin = create_reconnecting_admin(
                {**config, "reconnect.backoff.max.ms": 500, "socket.timeout.ms": 5_000}
            )
        return self._admin

    def end(self) -> None:
        """Kill what runs."""
        for node in self.nodes:
            if self.runs(node):
                self._signal(node, signal.SIGCONT)
                self.kill(node)

    # ---- making it ------------------------------------------------------------------------------------------------

    @property
    def _jars(self) -> Path:
        return self.directory / "jars"

    def _home(self, node: int) -> Path:
        return self.directory / f"broker-{node}"

    def resolve_jars(self) -> None:
        """Let Maven fetch the jars, unless they are there."""
        self.directory.mkdir(parents=True, exist_ok=True)
        if not java.jars_are_resolved(self._jars, self._pom):
            java.resolve_jars(self._jars, self._pom)

    def _prepare(self) -> None:
        self.resolve_jars()
        for node in self.nodes:
            home = self._home(node)
            shutil.rmtree(home, ignore_errors=True)
            (home / "logs").mkdir(parents=True)
            (home / "log4j2.properties").write_bytes((files("epochfence.broker") / "log4j2.properties").read_bytes())
            self._write_properties(node)
        self._format(self.nodes[0])
        for node in self.nodes[1:]:
            self._copy_format(self.nodes[0], node)

    def _write_properties(self, node: int) -> None:
        (self._home(node) / "server.properties").write_text(format_properties(self._properties(node)))

    def _format(self, node: int) -> None:
        cluster_id = base64.urlsafe_b64encode(uuid.uuid4().bytes).decode()[:22]
        tool = ["kafka.tools.StorageTool", "format", f"--cluster-id={cluster_id}"]
        subprocess.run(
            [*self._java(node), *tool, f"--config={self._home(node) / 'server.properties'}"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_FORMAT_TIMEOUT_S,
            check=True,
        )

    def _copy_format(self, formatted: int, node: int) -> None:
        """What the tool would make for another node, without another Java: only the ids differ."""
        shutil.copytree(self.data(formatted), self.data(node))
        meta = self.data(node) / "meta.properties"
        own = {"node.id": str(node), "directory.id": base64.urlsafe_b64encode(uuid.uuid4().bytes).decode()[:22]}
        kept = [line for line in meta.read_text().splitlines() if line.partition("=")[0] not in own]
        meta.write_text("".join(f"{line}\n" for line in [*kept, *(f"{name}={value}" for name, value in own.items())]))

    def _java(self, node: int) -> list[str]:
        home = self._home(node)
        return [
            java.find_java(),
            *_JAVA_OPTIONS,
            f"-Dlog4j2.configurationFile={home / 'log4j2.properties'}",
            f"-Depochfence.broker.logs={home / 'logs'}",
            "-cp",
            f"{self._jars}/*:{self.directory / 'classes'}",
        ]

    def _properties(self, node: int) -> dict[str, str]:
        listeners = {"PLAINTEXT": self._ports, "PROXIED": self._proxied, "CONTROLLER": self._controllers}
        told = {"PLAINTEXT": self._ports, "PROXIED": self._proxy_ports}
        if node not in self._voters:
            del listeners["CONTROLLER"]
        return {
            **SINGLE_NODE_PROPERTIES,
            **self._more,
            "node.id": str(node),
            "process.roles": "broker,controller" if node in self._voters else "broker",
            "broker.rack": f"rack-{node}",
            "listeners": ",".join(f"{name}://127.0.0.1:{ports[node]}" for name, ports in listeners.items()),
            "advertised.listeners": ",".join(f"{name}://127.0.0.1:{ports[node]}" for name, ports in told.items()),
            "controller.quorum.voters": ",".join(f"{n}@127.0.0.1:{self._controllers[n]}" for n in self._voters),
            "log.dirs": str(self.data(node)),
        }

    def _signal(self, node: int, number: signal.Signals) -> None:
        assert self.runs(node), f"broker {node} does not run"
        os.kill(self._pids[node], number)

    def _wait_gone(self, node: int, timeout_s: float = 20.0) -> None:
        deadline = time.monotonic() + timeout_s
        while self.runs(node):
            assert time.monotonic() < deadline, f"broker {node} does not end"
            time.sleep(0.01)


FAKETIME = next(iter(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")), None)
"""Debian's package `faketime`; None where it is not installed."""


def faked_clock(clock: str) -> list[str]:
    """Variables that shift the wall clock of a process, and leave the clock that waits are measured by."""
    assert FAKETIME is not None, "faketime is not installed (Debian: apt-get install faketime)"
    return [
        f"LD_PRELOAD={FAKETIME}",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "FAKETIME_DONT_RESET=1",
        "FAKETIME_FORCE_MONOTONIC_FIX=0",
        f"FAKETIME={clock}",
    ]


def _free_ports(count: int) -> list[int]:
    ports: set[int] = set()
    while len(ports) < count:
        ports.add(free_port())
    return list(ports)
