"""Checks a worker's membership in the consumer group by querying the coordinator.

A *slot* is a worker's fixed name, used as its `group.instance.id`. A fenced worker must not be restarted if a second
process has taken its slot. That is established in two steps:
1. The coordinator lists another member for the slot. The worker's own pending join does not count.
2. That member outlives a session timeout, so it sends heartbeats. A delayed JoinGroup request from this worker also
   creates a member, but that one expires.

Each request uses a new connection, because the consumer may have lost every broker without an error
(confluentinc/librdkafka#5301).
"""

import time
from collections.abc import Callable

from confluent_kafka import ConsumerGroupState, KafkaError
from confluent_kafka.admin import ConsumerGroupDescription

from epochfence.errors import ClusterError
from epochfence.log.kafka.admin_requests import failed_with, wait
from epochfence.log.kafka.group_requests import request_description
from epochfence.log.kafka.options import admin_config, processor_consumer_config
from epochfence.log.kafka.reconnect import close_admin, lasting_admin
from epochfence.logger import Log
from epochfence.settings import Settings

log = Log()

_ASK_TIMEOUT_S = 5.0
_JOINS_WITHIN_S = 3.0
"""Another process with this slot first takes over the transactional id, and joins the group within this time."""
_ASK_EVERY_S = 5.0
_WATCH_EVERY_S = 0.2
_EXPIRES_WITHIN_S = 2.0
"""How long after a session timeout the coordinator may take to remove the member."""
_STABLE_WITHIN_S = 30.0
_SETTLED = frozenset({ConsumerGroupState.STABLE, ConsumerGroupState.EMPTY, ConsumerGroupState.DEAD})


def is_other_member(listed_id: str | None, own_id_before: str, own_id_after: str, *, is_fenced: bool = False) -> bool:
    """Whether the member that the coordinator lists for a slot is certainly not this consumer.

    `own_id_before` and `own_id_after` are the consumer's member id before and after the request. Without an id it may
    be joining as the listed member, since it learns its id only when the rebalance completes. A fenced consumer
    (`is_fenced`) cannot be joining.
    """
    knows_own_id = bool(own_id_before) and own_id_before == own_id_after
    return (knows_own_id or is_fenced) and listed_id not in (None, own_id_after)


class Membership:
    def __init__(self, settings: Settings, bootstrap: str, slot: str, member_id: Callable[[], str]) -> None:
        self._config, self._slot, self._member_id = admin_config(settings, bootstrap), slot, member_id
        self._group = processor_consumer_config(settings, bootstrap, slot)["group.id"]
        self._outside_since: float | None = time.monotonic()
        self._missed = 0
        self._session_s = settings.session_timeout_ms / 1000

    @property
    def is_settled(self) -> bool:
        """Whether the slot has received its assignment, which may be empty."""
        return self._outside_since is None

    def joined(self) -> None:
        self._outside_since = None

    def left(self) -> None:
        self._outside_since, self._missed = time.monotonic(), 0

    def raise_if_forgotten(self) -> None:
        """Raise ClusterError if the worker awaits an assignment from a group that no longer lists it."""
        if self._outside_since is None or time.monotonic() - self._outside_since < _ASK_EVERY_S:
            return
        self._outside_since = time.monotonic()
        try:
            described = self._described()
        except ClusterError as error:
            log.warning("waiting for the cluster", why=str(error))
            return
        is_known = described is not None and any(m.member_id == self._member_id() for m in described.members)
        is_settled = described is None or described.state in _SETTLED
        self._missed = self._missed + 1 if is_settled and not is_known else 0
        # Tolerate one miss, as the consumer may be about to join.
        if self._missed > 1:
            raise ClusterError(f"the group {self._group} has forgotten this slot. A new start joins it again")

    def is_replaced(self, *, is_fenced: bool = False) -> bool:
        """Whether the group lists another member for the slot. Raises ClusterError if no broker answers."""
        deadline = time.monotonic() + _JOINS_WITHIN_S
        while True:
            own_id = self._member_id()
            listed_id = self._listed_id(self._described())
            if is_other_member(listed_id, own_id, self._member_id(), is_fenced=is_fenced):
                return True
            if time.monotonic() > deadline:
                return False
            time.sleep(_WATCH_EVERY_S)

    def is_replacement_alive(self, stopping: Callable[[], bool]) -> bool:
        """Wait to see whether the slot's member outlives a session. Close the consumer first. Raises ClusterError.

        The wait starts once the group is stable, because a member that is waiting to join does not expire.
        """
        give_up_at = time.monotonic() + _STABLE_WITHIN_S
        expires_at: float | None = None
        while not stopping():
            asked_at = time.monotonic()
            described = self._described()
            if described is None or self._listed_id(described) is None:
                return False
            if expires_at is not None:
                if asked_at > expires_at:
                    return True
            elif described.state == ConsumerGroupState.STABLE:
                expires_at = time.monotonic() + self._session_s + _EXPIRES_WITHIN_S
            elif asked_at > give_up_at:
                return False
            time.sleep(_WATCH_EVERY_S)
        return False

    def _listed_id(self, described: ConsumerGroupDescription | None) -> str | None:
        members = [] if described is None else described.members
        return next((member.member_id for member in members if member.group_instance_id == self._slot), None)

    def _described(self) -> ConsumerGroupDescription | None:
        """Describe the group, or return None if it does not exist."""
        admin = lasting_admin(self._config)
        try:
            future = request_description(admin, self._group, _ASK_TIMEOUT_S)
            if failed_with(future, KafkaError.GROUP_ID_NOT_FOUND):
                return None
            described: ConsumerGroupDescription = wait(f"describe the group {self._group}", future)
            return described
        finally:
            # A traceback would otherwise keep the client alive until the next garbage collection.
            close_admin(admin)
