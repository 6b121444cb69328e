"""Waits until a broker is ready. An open port is not enough: groups and transactions need their coordinators."""

import socket
import time
from collections.abc import Callable
from typing import Any

from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient

from epochfence.errors import ClusterError
from epochfence.log.kafka.exit_guard import guard_client
from epochfence.log.kafka.group_requests import describe_group
from epochfence.log.local_broker import LIBRDKAFKA_LOGGER

POLL_INTERVAL_S = 0.05
_REQUEST_TIMEOUT_S = 2.0
_PROBE_ID = "epochfence-broker-ready"
"""The group id and transactional id of the checks. Constant, so that ids do not pile up in the coordinator's log."""


def wait_until_ready(
    bootstrap_servers: str, timeout_s: float, check_alive: Callable[[], None], options: dict[str, Any] | None = None
) -> None:
    """Wait until the broker serves metadata, groups and transactions. Raise ClusterError after `timeout_s`.

    `check_alive` runs before each poll, and should raise if the broker has exited. `options` go to librdkafka.
    """
    deadline = time.monotonic() + timeout_s
    host, port = bootstrap_servers.rsplit(":", 1)

    def poll_until(is_ready: Callable[[], bool]) -> None:
        while True:
            check_alive()
            try:
                if is_ready():
                    return
                reason = "not ready"
            except (KafkaException, OSError) as error:
                reason = str(error)
            if time.monotonic() >= deadline:
                raise ClusterError(f"the broker at {bootstrap_servers} did not become ready in time: {reason}")
            time.sleep(POLL_INTERVAL_S)

    # Poll with a raw TCP connection first, to avoid the Kafka client's reconnect backoff.
    poll_until(lambda: _can_connect(host, int(port)))
    config: dict[str, Any] = {"bootstrap.servers": bootstrap_servers, "reconnect.backoff.max.ms": 200}
    config.update(options or {})
    admin = guard_client(lambda: AdminClient(config, logger=LIBRDKAFKA_LOGGER))
    producer = Producer({**config, "transactional.id": _PROBE_ID}, logger=LIBRDKAFKA_LOGGER)
    poll_until(lambda: bool(admin.list_topics(timeout=_REQUEST_TIMEOUT_S).brokers))
    # Each of these makes the broker create an internal topic and load the coordinator.
    poll_until(lambda: _can_init_transactions(producer))
    poll_until(lambda: _can_describe_group(admin))


def _can_connect(host: str, port: int) -> bool:
    with socket.create_connection((host, port), timeout=_REQUEST_TIMEOUT_S):
        return True


def _can_init_transactions(producer: Producer) -> bool:
    producer.init_transactions(_REQUEST_TIMEOUT_S)
    return True


def _can_describe_group(admin: AdminClient) -> bool:
    try:
        describe_group(admin, _PROBE_ID, _REQUEST_TIMEOUT_S).result()
    except KafkaException as error:
        # Only a coordinator can answer that the group does not exist.
        return bool(error.args[0].name() == "GROUP_ID_NOT_FOUND")
    return True
