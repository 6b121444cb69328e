"""Retry startup while the cluster fails over from a dead broker.

A killed broker stays in the metadata until its session expires (9 s by default). If it is listed as the controller, an
admin client keeps sending requests only to it. So startup is retried with new clients while another broker responds.
"""

from collections.abc import Callable
from typing import TypeVar

from confluent_kafka import KafkaException

from epochfence.errors import ClusterError
from epochfence.log.kafka.options import admin_config
from epochfence.log.kafka.reconnect import PROBE_TOPIC, close_admin, create_reconnecting_admin
from epochfence.logger import Logger
from epochfence.settings import Settings

log = Logger()

T = TypeVar("T")

_MAX_RETRIES = 3
_PROBE_TIMEOUT_S = 2.0


def retry_during_election(start: Callable[[], T], settings: Settings, bootstrap: str) -> T:
    """Return `start()`, retrying on ClusterError. `start` must open new clients each time."""
    for _ in range(_MAX_RETRIES):
        try:
            return start()
        except ClusterError as error:
            if not _has_other_brokers(settings, bootstrap):
                raise
            log.warning("a broker does not answer, but others do: starting again", why=str(error))
    return start()


def _has_other_brokers(settings: Settings, bootstrap: str) -> bool:
    """Return whether the cluster is reachable and has more than one broker."""
    admin = create_reconnecting_admin(admin_config(settings, bootstrap))
    try:
        return len(admin.list_topics(PROBE_TOPIC, timeout=_PROBE_TIMEOUT_S).brokers) > 1
    except KafkaException:
        return False
    finally:
        close_admin(admin)
