"""Asks the group coordinator whether a worker is still a member, or has been replaced.

Kafka fences a worker after a long pause, but also if a second process takes its *slot* (its `group.instance.id`). In
that case it must not restart, or the two would keep fencing each other. So a fenced worker calls:

1. `is_replaced`: does the coordinator list another member for the slot?
2. `is_replacement_alive`: does that member outlive a session timeout? A delayed JoinGroup request from this worker also
   creates a member, but that one sends no heartbeats and expires.

A consumer can also lose every broker without an error (confluentinc/librdkafka#5301), and await its assignment forever.
So the worker's loop calls `raise_if_evicted`, and each request here uses a new connection.
"""

import time
from collections.abc import Callable
from typing import Any

from confluent_kafka import ConsumerGroupState, KafkaError
from confluent_kafka.admin import ConsumerGroupDescription

from epochfence.errors import ClusterError
from epochfence.log.kafka.admin_requests import failed_with, wait_for_response
from epochfence.log.kafka.group_requests import describe_group
from epochfence.log.kafka.options import admin_config, processor_consumer_config
from epochfence.log.kafka.reconnect import close_admin, create_reconnecting_admin
from epochfence.logger import Logger
from epochfence.settings import Settings

log = Logger()

_REQUEST_TIMEOUT_S = 5.0
_JOIN_WAIT_S = 3.0
"""Another process with this slot first takes over the transactional id, and joins the group within this time."""
_EVICTION_CHECK_INTERVAL_S = 5.0
_POLL_INTERVAL_S = 0.2
_EXPIRY_MARGIN_S = 2.0
"""How long after a session timeout the coordinator may take to remove the member."""
_REBALANCE_WAIT_S = 30.0
_NOT_REBALANCING = frozenset({ConsumerGroupState.STABLE, ConsumerGroupState.EMPTY, ConsumerGroupState.DEAD})


def is_other_member(listed_id: str | None, own_id_before: str, own_id_after: str, *, is_fenced: bool = False) -> bool:
    """Whether the member that the coordinator lists for a slot is certainly not this consumer.

    `own_id_before` and `own_id_after` are the consumer's member id before and after the request. Without an id it may
    be joining as the listed member, since it learns its id only when the rebalance completes. A fenced consumer
    (`is_fenced`) cannot be joining.
    """
    knows_own_id = bool(own_id_before) and own_id_before == own_id_after
    return (knows_own_id or is_fenced) and listed_id not in (None, own_id_after)


def would_displace_others(settings: Settings, bootstrap: str, slot: str) -> bool:
    """Whether joining takes partitions from workers that serve them.

    It does not if the slot is still a member, or if the group is rebalancing, as when its workers start together.
    """
    group = processor_consumer_config(settings, bootstrap, slot)["group.id"]
    description = _fetch_group(admin_config(settings, bootstrap), group)
    if description is None or description.state != ConsumerGroupState.STABLE:
        return False
    return slot not in {member.group_instance_id for member in description.members}


def _fetch_group(config: dict[str, Any], group: str) -> ConsumerGroupDescription | None:
    """Describe the group, or return None if it does not exist."""
    admin = create_reconnecting_admin(config)
    try:
        future = describe_group(admin, group, _REQUEST_TIMEOUT_S)
        if failed_with(future, KafkaError.GROUP_ID_NOT_FOUND):
            return None
        description: ConsumerGroupDescription = wait_for_response(f"describe the group {group}", future)
        return description
    finally:
        # A traceback would otherwise keep the client alive until the next garbage collection.
        close_admin(admin)


class Membership:
    def __init__(self, settings: Settings, bootstrap: str, slot: str, get_member_id: Callable[[], str]) -> None:
        self._config, self._slot, self._get_member_id = admin_config(settings, bootstrap), slot, get_member_id
        self._group = processor_consumer_config(settings, bootstrap, slot)["group.id"]
        self._unassigned_since_s: float | None = time.monotonic()
        """None once assigned. `raise_if_evicted` resets this time, to space out its requests."""
        self._times_unlisted = 0
        self._session_timeout_s = settings.session_timeout_ms / 1000

    @property
    def has_assignment(self) -> bool:
        """Whether the slot has received its assignment, which may be empty."""
        return self._unassigned_since_s is None

    def on_assigned(self) -> None:
        self._unassigned_since_s = None

    def on_unassigned(self) -> None:
        self._unassigned_since_s, self._times_unlisted = time.monotonic(), 0

    def raise_if_evicted(self) -> None:
        """Raise ClusterError if the worker awaits an assignment from a group that no longer lists it."""
        if self._unassigned_since_s is None or time.monotonic() - self._unassigned_since_s < _EVICTION_CHECK_INTERVAL_S:
            return
        self._unassigned_since_s = time.monotonic()
        try:
            description = self._fetch_description()
        except ClusterError as error:
            log.warning("waiting for the cluster", why=str(error))
            return
        is_listed = description is not None and any(m.member_id == self._get_member_id() for m in description.members)
        is_group_stable = description is None or description.state in _NOT_REBALANCING
        self._times_unlisted = self._times_unlisted + 1 if is_group_stable and not is_listed else 0
        # Tolerate one miss, as the consumer may be about to join.
        if self._times_unlisted > 1:
            raise ClusterError(
                f"the group {self._group} no longer has this slot as a member. The worker restarts to rejoin"
            )

    def is_replaced(self, *, is_fenced: bool = False) -> bool:
        """Whether the group lists another member for the slot. Raises ClusterError if no broker answers."""
        deadline = time.monotonic() + _JOIN_WAIT_S
        while True:
            own_id = self._get_member_id()
            listed_id = self._find_slot_member(self._fetch_description())
            if is_other_member(listed_id, own_id, self._get_member_id(), is_fenced=is_fenced):
                return True
            if time.monotonic() > deadline:
                return False
            time.sleep(_POLL_INTERVAL_S)

    def is_replacement_alive(self, should_stop: Callable[[], bool]) -> bool:
        """Wait to see whether the slot's member outlives a session. Close the consumer first. Raises ClusterError.

        A member that is waiting to join does not expire, so `session_deadline` is set only once the group is stable.
        """
        rebalance_deadline = time.monotonic() + _REBALANCE_WAIT_S
        session_deadline: float | None = None
        while not should_stop():
            requested_at = time.monotonic()
            description = self._fetch_description()
            if description is None or self._find_slot_member(description) is None:
                return False
            if session_deadline is not None:
                if requested_at > session_deadline:
                    return True
            elif description.state == ConsumerGroupState.STABLE:
                session_deadline = time.monotonic() + self._session_timeout_s + _EXPIRY_MARGIN_S
            elif requested_at > rebalance_deadline:
                return False
            time.sleep(_POLL_INTERVAL_S)
        return False

    def _find_slot_member(self, description: ConsumerGroupDescription | None) -> str | None:
        members = [] if description is None else description.members
        return next((member.member_id for member in members if member.group_instance_id == self._slot), None)

    def _fetch_description(self) -> ConsumerGroupDescription | None:
        return _fetch_group(self._config, self._group)
