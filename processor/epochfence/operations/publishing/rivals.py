"""Keep one writer for each call while the number of shards changes.

A *rival* is a shard of another number that has some of the same partitions: 1/2 is a rival of 1/4 and of 3/4. The
*register* lists the numbers that have written. It is the offsets of a consumer group without members, where partition 3
stands for four shards. The number 1 always counts, because releases before 0.11.0 do not register.

A publisher stays out of its election while a rival runs. Once it is active and has its own transactional id, it:

1. Registers its number, and then reads the register. Of two rivals that do so at once, at least one sees the other.
2. Sets each rival's progress to `mixed`, so that the rival writes all its calls again if it returns. Kafka accepts that
   commit only if the rival's group has no member, so this is also how a running rival is found.
3. Takes over each rival's transactional id. A frozen rival has left its group, and could otherwise still write.
"""

import time
from collections.abc import Callable

from confluent_kafka.admin import AdminClient

from epochfence.errors import AccessError, ClusterError, UsageError
from epochfence.log.topics import OUTCOMES, publisher_id
from epochfence.logger import Logger
from epochfence.operations.consumer_group_lag import has_members
from epochfence.operations.publishing.election import Progress, commit_from_outside, fetch_from_outside
from epochfence.operations.publishing.outcome_progress import OutcomeProgress, parse_progress
from epochfence.operations.publishing.published_topic import PublishedTopic
from epochfence.operations.publishing.shards import Shard
from epochfence.operations.publishing.target import unfenced_error
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms

log = Logger()

_REGISTER = f"{OUTCOMES}.shards"
_RENEWAL_INTERVAL_S = 600.0  # Kafka deletes an offset after offsets.retention.minutes, by default a week
_LEAVE_MARGIN_S = 5.0


def require_access_to_register(admin: AdminClient, prefix: str) -> None:
    """Raise AccessError without the ACL. A request for the group's offsets would only time out."""
    has_members(admin, publisher_id(prefix, _REGISTER))


def fetch_shard_counts(settings: Settings, bootstrap: str, partition_count: int) -> dict[int, int]:
    """Return each registered number of shards, with the time in ms at which it was last renewed."""
    entries = fetch_from_outside(settings, bootstrap, _REGISTER, range(partition_count))
    return {number + 1: int(entry.metadata) if entry.metadata.isdecimal() else 0 for number, entry in entries.items()}


class Rivals:
    """Methods raise ClusterError, AccessError or UsageError."""

    def __init__(
        self, settings: Settings, bootstrap: str, admin: AdminClient, shard: Shard, topic: PublishedTopic
    ) -> None:
        self._admin = admin
        self._settings = settings
        self._bootstrap = bootstrap
        self._shard = shard
        self._topic = topic
        self._has_ever_read = False
        self._next_renewal_s: float | None = None
        self._waiting_since_s: float | None = None
        self.partition_counts: list[int] = []
        """Those of `outcomes` with which the rivals have routed its keys."""

    def is_any_running(self, purpose: str, *, follow: bool) -> bool:
        """Without `follow`, raise UsageError once it is clear that the rival has not just crashed."""
        running = self._retire(self._fetch_rivals(), purpose)
        if running is None:
            self._waiting_since_s = None
            return False
        problem = f"a publisher of shard {running} is running, which has calls of shard {self._shard}"
        if self._waiting_since_s is None:
            self._waiting_since_s = time.monotonic()
            log.warning("waiting for a publisher with another number of shards to stop", why=problem)
        waited_s = time.monotonic() - self._waiting_since_s
        if not follow and waited_s > self._settings.session_timeout_ms / 1000 + _LEAVE_MARGIN_S:
            raise UsageError(f"{problem}: stop it first")
        return True

    def replace(self, purpose: str, fence: Callable[[Shard], None]) -> None:
        """Do the three steps. Raises ClusterError if a rival has started meanwhile."""
        if self._shard.count > 1:
            self._register()
        rivals = self._fetch_rivals()
        if (running := self._retire(rivals, purpose)) is not None:
            raise ClusterError(f"a publisher of shard {running} has started, which has calls of shard {self._shard}")
        for rival in rivals:
            fence(rival)
        if rivals and self._shard.count == 1:  # only to tell `doctor` that the other numbers are past
            self._register()

    def renew_if_due(self) -> None:
        if self._next_renewal_s is not None and time.monotonic() >= self._next_renewal_s:
            self._register()

    def _register(self) -> None:
        entry = {self._shard.count - 1: Progress(0, str(wall_clock_ms()))}
        if not commit_from_outside(self._settings, self._bootstrap, _REGISTER, entry):
            raise ClusterError(f"the group {publisher_id(self._settings.topic_prefix, _REGISTER)} must have no member")
        self._next_renewal_s = time.monotonic() + _RENEWAL_INTERVAL_S

    def _fetch_rivals(self) -> list[Shard]:
        partition_count = self._topic.log.partition_count
        try:
            counts = {1, *self._fetch_counts(partition_count)} - {self._shard.count}
        except AccessError:
            if self._has_ever_read:
                raise
            raise unfenced_error(f"READ on the group {publisher_id(self._settings.topic_prefix, _REGISTER)}") from None
        self._has_ever_read = True
        return [rival for count in sorted(counts) for rival in self._shard.list_overlapping(count, partition_count)]

    def _fetch_counts(self, partition_count: int) -> dict[int, int]:
        try:
            return fetch_shard_counts(self._settings, self._bootstrap, partition_count)
        except ClusterError:
            if not self._has_ever_read:
                require_access_to_register(self._admin, self._settings.topic_prefix)
            raise

    def _retire(self, rivals: list[Shard], purpose: str) -> Shard | None:
        """Do step 2, up to the first rival that is running, and return that one."""
        topic = self._topic
        partitions, topic_id = range(topic.log.partition_count), topic.described_ids.target
        self.partition_counts = []
        for rival in rivals:
            committed = fetch_from_outside(self._settings, self._bootstrap, rival.name, partitions)
            progress = parse_progress(committed, partitions, " ".join(topic.ids), topic_id)
            count = topic.partition_count if progress is None else progress.partition_count
            mixed = OutcomeProgress(dict.fromkeys(partitions, 0), purpose, topic_id, None, count)
            if not commit_from_outside(self._settings, self._bootstrap, rival.name, mixed.to_group_offsets()):
                return rival
            self.partition_counts.append(count)
        return None
