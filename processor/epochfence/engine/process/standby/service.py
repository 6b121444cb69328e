"""Start and stop a worker's standby, and delay the worker's join until its copies are *warm*: nearly up to date.

A worker that joins its group gets partitions at once, and they stall while it loads their tables. So a new worker first
copies those tables, while the other members still serve them. It goes through three phases:

    WARMING_UP   it has not joined yet, and waits for its copies
    JOINED       it serves its partitions, and /ready waits for the copies that a failover would need
    READY        /ready no longer depends on the copies

The last phase is final. A departure makes all workers load new copies, and Kubernetes may evict pods that are not
ready.
"""

import time
from collections.abc import Callable
from enum import Enum, auto

from confluent_kafka.admin import AdminClient

from epochfence.engine.process.metrics import Metrics, StandbyLag
from epochfence.engine.process.slot_store import SlotStore
from epochfence.engine.process.standby import placement
from epochfence.engine.process.standby.follower import Follower
from epochfence.engine.process.standby.peers import Peers
from epochfence.engine.process.standby.readers import ReaderPool
from epochfence.log.interface import TopicLayout
from epochfence.log.kafka import options
from epochfence.log.kafka.reader import Stopped
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.logger import Logger
from epochfence.settings import Settings
from epochfence.wire.codec import OutputDecoder

log = Logger()

_WARM_UP_POLL_S = 0.25
_STOP_TIMEOUT_S = 2.0


class _Phase(Enum):
    WARMING_UP = auto()
    JOINED = auto()
    READY = auto()


class Standby:
    """With `own_share_only`, it copies only the partitions that the worker gets when it joins."""

    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        slot: str,
        admin: AdminClient,
        topics: TopicLayout,
        store: SlotStore,
        metrics: Metrics,
        *,
        own_share_only: bool = False,
    ) -> None:
        self._own_share_only = own_share_only
        self._slot = slot
        self._store = store
        self._metrics = metrics
        self._phase = _Phase.JOINED
        self._is_warm = False
        self._peers = Peers(settings, bootstrap, slot)
        self.readers = ReaderPool(admin, options.tail_reader_config(settings, bootstrap), topics)
        self.follower = Follower(
            topics=topics,
            admin=admin,
            reader_config=options.standby_config(settings, bootstrap),
            readers=self.readers,
            make_decoder=lambda: OutputDecoder(TopicSchemaLookup(settings, bootstrap, admin)),
            open_store=store.open_table,
            select=self._choose_copies,
            report=self._record_lags,
        )

    def start(self, should_stop: Callable[[], bool]) -> None:
        """Return when the copies are warm, nobody else serves the partitions, or loading fails. Raises Stopped."""
        self._peers.members = self._peers.fetch_members()
        # A store that is locked belongs to a process with this slot, which gives it up only when it is fenced.
        if self.has_peers and self._store.try_open():
            self._phase = _Phase.WARMING_UP
            log.info("warming up", slot=self._slot, members=sorted(self._peers.members))
            self.follower.set_owned([])
        self._peers.start()
        self.follower.start()
        if self._phase is _Phase.WARMING_UP:
            self._wait_until_warm(should_stop)
            self._phase = _Phase.JOINED
        self.follower.postpone_maintenance()

    def _wait_until_warm(self, should_stop: Callable[[], bool]) -> None:
        while self.has_peers and not self._is_warm and not self.follower.failure_count:
            if should_stop():
                raise Stopped
            self._peers.refresh_soon()
            time.sleep(_WARM_UP_POLL_S)

    @property
    def has_peers(self) -> bool:
        return bool(self._peers.members - {self._slot})

    def on_rebalance(self) -> None:
        self.follower.postpone_maintenance()
        self._peers.refresh_soon()

    def stop(self) -> None:
        self.follower.stop()
        self._peers.stop()
        for thread in (self.follower, self._peers):
            if thread.is_alive():
                thread.join(_STOP_TIMEOUT_S)
        self._metrics.set_standby_lags({})
        self._metrics.health.loading_standbys = []

    # The follower's thread calls these two.

    def _choose_copies(self, partition_count: int) -> set[int]:
        members = self._peers.members
        # After a crash the group still lists the slot, and its partitions stall until it rejoins. They come first.
        has_crashed = self._phase is _Phase.WARMING_UP and self._slot in members
        if self._own_share_only or has_crashed:
            return placement.predict_share(self._slot, members, partition_count)
        # A rolling restart stops the next worker as soon as the last one is back, which leaves no time to load.
        for_next_restart = placement.predict_after_departure(self._slot, self._peers.expected_members, partition_count)
        return placement.select_partitions(self._slot, members, partition_count) | for_next_restart

    def _record_lags(self, lags: dict[int, StandbyLag]) -> None:
        self._metrics.set_standby_lags(lags)
        loading = sorted(partition for partition, lag in lags.items() if not lag.is_warm)
        if self._phase is not _Phase.READY:
            self._metrics.health.loading_standbys = loading
        if self._phase is _Phase.JOINED and not loading:
            self._phase = _Phase.READY
        self._is_warm = not loading
