"""Configuration of the single-node Kafka broker: server.properties for a process, variables for a container."""

from collections.abc import Mapping
from pathlib import Path

# Kafka's defaults assume three nodes. On a single node they fail or slow down startup.
SINGLE_NODE_PROPERTIES: Mapping[str, str] = {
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
"""The common name in the secure broker's certificate. This principal is a super user."""
SUPERUSER = "superuser"
SCRAM_MECHANISM = "SCRAM-SHA-512"

# Clients authenticate with SCRAM on the CLIENTS listener. The broker and its controller use mutual TLS.
_SECURE_PROPERTIES: Mapping[str, str] = {
    "inter.broker.listener.name": "INTERNAL",
    "listener.security.protocol.map": "CLIENTS:SASL_SSL,INTERNAL:SSL,CONTROLLER:SSL",
    "ssl.client.auth": "required",
    "ssl.keystore.type": "PKCS12",
    "ssl.truststore.type": "PEM",
    "sasl.enabled.mechanisms": SCRAM_MECHANISM,
    "listener.name.clients.scram-sha-512.sasl.jaas.config": (
        "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    ),
    # Deny requests that no ACL allows. This is Kafka's default, made explicit because tests depend on it.
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": "false",
    "super.users": f"User:CN={BROKER_NAME};User:{SUPERUSER}",
}

CONTAINER_CONTROLLER_PORT = 29093


def build_server_properties(port: int, controller_port: int, data_directory: Path) -> str:
    """Return server.properties for a plaintext broker that listens only on loopback.

    `data_directory` must not contain a comma, because `log.dirs` is a comma-separated list.
    """
    listeners = _build_plaintext_listeners("127.0.0.1", port, controller_port)
    return format_properties({**SINGLE_NODE_PROPERTIES, **listeners, "log.dirs": str(data_directory)})


def _build_plaintext_listeners(bind_host: str, port: int, controller_port: int) -> dict[str, str]:
    return {
        "listeners": f"PLAINTEXT://{bind_host}:{port},CONTROLLER://127.0.0.1:{controller_port}",
        "advertised.listeners": f"PLAINTEXT://127.0.0.1:{port}",
        "controller.quorum.voters": f"1@127.0.0.1:{controller_port}",
    }


def build_secure_server_properties(
    port: int, controller_port: int, internal_port: int, data_directory: Path, tls_properties: Mapping[str, str]
) -> str:
    """Return server.properties for TLS, SCRAM and ACLs. `tls_properties` sets the keystore and truststore."""
    properties = {
        **SINGLE_NODE_PROPERTIES,
        **_SECURE_PROPERTIES,
        "listeners": (
            f"CLIENTS://127.0.0.1:{port},INTERNAL://127.0.0.1:{internal_port},CONTROLLER://127.0.0.1:{controller_port}"
        ),
        "advertised.listeners": f"CLIENTS://127.0.0.1:{port},INTERNAL://127.0.0.1:{internal_port}",
        "controller.quorum.voters": f"1@127.0.0.1:{controller_port}",
        "log.dirs": str(data_directory),
        **tls_properties,
    }
    return format_properties(properties)


def format_properties(values: Mapping[str, str]) -> str:
    """Format a Java properties file. Java reads it as Latin-1, so anything but printable ASCII is escaped."""
    return "".join(f"{key}={''.join(map(_escape_character, value))}\n" for key, value in values.items())


def _escape_character(character: str) -> str:
    if " " <= character <= "~" and character != "\\":
        return character
    utf16_hex = character.encode("utf-16-be", "surrogatepass").hex()
    return "".join(f"\\u{utf16_hex[start : start + 4]}" for start in range(0, len(utf16_hex), 4))


def build_container_environment(port: int) -> dict[str, str]:
    """Return the environment variables that configure an `apache/kafka` container.

    The broker listens on `port` and advertises 127.0.0.1:`port`, so it must be published on the same host port.
    """
    properties = {**SINGLE_NODE_PROPERTIES, **_build_plaintext_listeners("0.0.0.0", port, CONTAINER_CONTROLLER_PORT)}
    environment = {f"KAFKA_{key.upper().replace('.', '_')}": value for key, value in properties.items()}
    return {**environment, "KAFKA_HEAP_OPTS": " ".join(HEAP_OPTIONS)}
