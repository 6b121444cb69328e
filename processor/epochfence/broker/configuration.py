"""The options of a single-node broker, for the local process and for the container."""

from collections.abc import Mapping
from pathlib import Path

# The defaults are for a cluster of three nodes. On one node they do not work, or start slowly.
SINGLE_NODE: Mapping[str, str] = {
    "node.id": "1",
    "process.roles": "broker,controller",
    "controller.listener.names": "CONTROLLER",
    "inter.broker.listener.name": "PLAINTEXT",
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
    # One node cannot hold three replicas. With the defaults no group and no transaction would start.
    "default.replication.factor": "1",
    "min.insync.replicas": "1",
    "offsets.topic.replication.factor": "1",
    "transaction.state.log.replication.factor": "1",
    "transaction.state.log.min.isr": "1",
    "share.coordinator.state.topic.replication.factor": "1",
    "share.coordinator.state.topic.min.isr": "1",
    # The default of 50 partitions is for thousands of groups. With 4 the broker starts much faster.
    "offsets.topic.num.partitions": "4",
    "transaction.state.log.num.partitions": "4",
    # A group need not wait 3 s for more members.
    "group.initial.rebalance.delay.ms": "0",
    # A misspelt topic must be an error, not a new topic.
    "auto.create.topics.enable": "false",
    # The defaults are for a server (the cleaner's buffer alone has 128 MiB). These are for two cores and a small heap.
    "num.network.threads": "2",
    "num.io.threads": "4",
    "log.cleaner.dedupe.buffer.size": "16777216",
}

HEAP_OPTIONS = ("-Xms128m", "-Xmx512m")

BROKER_NAME = "epochfence-broker"
"""The common name in the secure broker's certificate. Its owner has all permissions."""
SUPERUSER = "superuser"
"""The user of the secure broker with all permissions."""
SCRAM = "SCRAM-SHA-512"

# Users connect to the listener CLIENTS with a password. The broker and its controller use the certificate.
_SECURE: Mapping[str, str] = {
    "inter.broker.listener.name": "INTERNAL",
    "listener.security.protocol.map": "CLIENTS:SASL_SSL,INTERNAL:SSL,CONTROLLER:SSL",
    "ssl.client.auth": "required",
    "ssl.keystore.type": "PKCS12",
    "ssl.truststore.type": "PEM",
    "sasl.enabled.mechanisms": SCRAM,
    "listener.name.clients.scram-sha-512.sasl.jaas.config": (
        "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    ),
    # A request without a right is refused. This is Kafka's default, but the tests depend on it.
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": "false",
    "super.users": f"User:CN={BROKER_NAME};User:{SUPERUSER}",
}

CONTAINER_CONTROLLER_PORT = 29093
"""The controller's port inside the container."""


def server_properties(port: int, controller_port: int, data_directory: Path) -> str:
    """The server.properties of the local broker, which only listens on the loopback address.

    `data_directory` must not contain a comma, because Kafka would take it for two.
    """
    properties = {
        **SINGLE_NODE,
        "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller_port}",
        "advertised.listeners": f"PLAINTEXT://127.0.0.1:{port}",
        "controller.quorum.voters": f"1@127.0.0.1:{controller_port}",
        "log.dirs": str(data_directory),
    }
    return as_properties(properties)


def secure_server_properties(
    port: int, controller_port: int, internal_port: int, data_directory: Path, key: Mapping[str, str]
) -> str:
    """The server.properties of the local broker with TLS and logins.

    `key` has the file and the password of its key, and the certificates that it trusts.
    """
    properties = {
        **SINGLE_NODE,
        **_SECURE,
        "listeners": (
            f"CLIENTS://127.0.0.1:{port},INTERNAL://127.0.0.1:{internal_port},CONTROLLER://127.0.0.1:{controller_port}"
        ),
        "advertised.listeners": f"CLIENTS://127.0.0.1:{port},INTERNAL://127.0.0.1:{internal_port}",
        "controller.quorum.voters": f"1@127.0.0.1:{controller_port}",
        "log.dirs": str(data_directory),
        **key,
    }
    return as_properties(properties)


def as_properties(values: Mapping[str, str]) -> str:
    """A properties file for Java. It is Latin-1 with backslash escapes, so all characters outside plain ASCII are
    escaped."""
    return "".join(f"{key}={''.join(map(_escaped, value))}\n" for key, value in values.items())


def _escaped(character: str) -> str:
    if " " <= character <= "~" and character != "\\":
        return character
    units = character.encode("utf-16-be", "surrogatepass").hex()
    return "".join(f"\\u{units[start : start + 4]}" for start in range(0, len(units), 4))


def container_environment(port: int) -> dict[str, str]:
    """The variables that give a container of `apache/kafka` the same options.

    The broker listens on `port` in the container and tells its clients 127.0.0.1:`port`. So publish the port under the
    same number.
    """
    properties = {
        **SINGLE_NODE,
        "listeners": f"PLAINTEXT://0.0.0.0:{port},CONTROLLER://127.0.0.1:{CONTAINER_CONTROLLER_PORT}",
        "advertised.listeners": f"PLAINTEXT://127.0.0.1:{port}",
        "controller.quorum.voters": f"1@127.0.0.1:{CONTAINER_CONTROLLER_PORT}",
    }
    environment = {f"KAFKA_{key.upper().replace('.', '_')}": value for key, value in properties.items()}
    return {**environment, "KAFKA_HEAP_OPTS": " ".join(HEAP_OPTIONS)}
