"""Lists the group's members at each rebalance, and aborts the open transaction of one that has left.

That transaction would block its partitions until it times out. Only Kafka decides that a member is gone, and safety
does not depend on the abort: a new owner still waits until the transaction has ended, one way or the other.
"""

import threading
import time
from contextlib import suppress
from functools import partial

from confluent_kafka import KafkaError

from epochfence.errors import EpochfenceError
from epochfence.log.kafka.admin_requests import failed_with, wait_for_response
from epochfence.log.kafka.group_requests import describe_group
from epochfence.log.kafka.open_transactions import CannotAskError, TransactionInspector
from epochfence.log.kafka.options import admin_config
from epochfence.log.kafka.reconnect import close_admin, create_reconnecting_admin
from epochfence.logger import Logger
from epochfence.settings import Settings

log = Logger()

_RETRY_S = 1.0
_ABORT_ATTEMPTS = 3
_RETURN_WITHIN_S = 1_800.0
"""How long a restarted worker may take to warm up and rejoin."""


class Peers(threading.Thread):
    def __init__(self, settings: Settings, bootstrap: str, slot: str) -> None:
        super().__init__(name="peers", daemon=True)
        self._slot = slot
        self._prefix = settings.topic_prefix
        self._admin = create_reconnecting_admin(admin_config(settings, bootstrap))
        self._open_inspector = partial(TransactionInspector, settings, bootstrap)
        self._wake_event = threading.Event()
        self._is_stopped = False
        self._attempts_by_departed: dict[str, int] = {}
        self._before_departure: frozenset[str] = frozenset()
        self._departed_at_s = 0.0
        self.members: frozenset[str] = frozenset()
        """The slots in the group."""

    @property
    def expected_members(self) -> frozenset[str]:
        """The group once a member that has just left is back, as in a rolling restart."""
        is_recent = time.monotonic() - self._departed_at_s < _RETURN_WITHIN_S
        return self._before_departure if is_recent and self.members < self._before_departure else self.members

    def fetch_members(self) -> frozenset[str]:
        """Raises ClusterError or AccessError."""
        group = f"{self._prefix}processor"
        future = describe_group(self._admin, group)
        if failed_with(future, KafkaError.GROUP_ID_NOT_FOUND):
            return frozenset()
        description = wait_for_response(f"describe the group {group}", future, f"READ on the group {group}")
        return frozenset(member.group_instance_id for member in description.members if member.group_instance_id)

    def refresh_soon(self) -> None:
        self._wake_event.set()

    def stop(self) -> None:
        self._is_stopped = True
        self._wake_event.set()

    def run(self) -> None:
        with suppress(CannotAskError), self._open_inspector() as inspector:
            inspector.has_coordinator()  # the library's first request is slow, so do not leave it to a failover
        while not self._is_stopped:
            is_done = self._refresh()
            self._wake_event.wait(None if is_done else _RETRY_S)
            self._wake_event.clear()
        close_admin(self._admin)

    def _refresh(self) -> bool:
        """Return whether nothing is left to do."""
        try:
            members = self.fetch_members()
            if departed := self.members - members - {self._slot}:
                self._before_departure, self._departed_at_s = self.members, time.monotonic()
                self._attempts_by_departed |= dict.fromkeys(departed, 0)
            self.members = members
            for slot in list(self._attempts_by_departed):
                self._abort_transaction(slot)
        except EpochfenceError as error:
            log.warning("the standby cannot list the group's members", why=str(error))
            return False
        return not self._attempts_by_departed

    def _abort_transaction(self, slot: str) -> None:
        try:
            with self._open_inspector() as inspector:
                if inspector.abort_transaction(self._prefix + slot, lambda: slot not in self.fetch_members()):
                    log.info("aborting the transaction of a worker that has left", peer=slot)
        except CannotAskError as error:
            self._attempts_by_departed[slot] += 1
            if self._attempts_by_departed[slot] < _ABORT_ATTEMPTS:
                return
            log.warning("any open transaction of a worker that has left must time out", peer=slot, why=str(error))
        del self._attempts_by_departed[slot]
