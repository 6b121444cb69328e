"""Retry startup while the cluster fails over from a dead broker.

A killed broker stays in the metadata until its session expires (9 s by default). If it is listed as the controller, an
admin client keeps sending requests only to it. So startup is retried with new clients while another broker responds.
"""

from collections.abc import Callable
from typing import TypeVar

from confluent_kafka import KafkaException

from epochfence.errors import ClusterError
from epochfence.log.kafka.options import admin_config
from epochfence.log.kafka.reconnect import ANY_TOPIC, close_admin, lasting_admin
from epochfence.logger import Log
from epochfence.settings import Settings

log = Log()

Started = TypeVar("Started")

_FURTHER_STARTS = 3
_ANY_BROKER_S = 2.0


def despite_an_election(start: Callable[[], Started], settings: Settings, bootstrap: str) -> Started:
    """Return `start()`, retrying on ClusterError. `start` must open new clients each time."""
    for _ in range(_FURTHER_STARTS):
        try:
            return start()
        except ClusterError as error:
            if not _has_other_brokers(settings, bootstrap):
                raise
            log.warning("a broker does not answer, but others do: starting again", why=str(error))
    return start()


def _has_other_brokers(settings: Settings, bootstrap: str) -> bool:
    """Return whether the cluster is reachable and has more than one broker."""
    admin = lasting_admin(admin_config(settings, bootstrap))
    try:
        return len(admin.list_topics(ANY_TOPIC, timeout=_ANY_BROKER_S).brokers) > 1
    except KafkaException:
        return False
    finally:
        close_admin(admin)
