"""Lets the start of a program wait out the death of one broker.

A broker that was killed stays in the cluster's metadata until its session has ended, by default after 9 seconds. Until
then the cluster may name it as the controller, and an admin client that has heard so asks only this broker. So a start
that got no answer begins again with new clients, as long as another broker answers.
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
    """Return `start()`, which opens its own clients. Raises its ClusterError if further starts cannot help."""
    for _ in range(_FURTHER_STARTS):
        try:
            return start()
        except ClusterError as error:
            if not _has_other_brokers(settings, bootstrap):
                raise
            log.warning("a broker does not answer, but others do: starting again", why=str(error))
    return start()


def _has_other_brokers(settings: Settings, bootstrap: str) -> bool:
    """Whether any broker answers, and its cluster has more than one."""
    admin = lasting_admin(admin_config(settings, bootstrap))
    try:
        return len(admin.list_topics(ANY_TOPIC, timeout=_ANY_BROKER_S).brokers) > 1
    except KafkaException:
        return False
    finally:
        close_admin(admin)
