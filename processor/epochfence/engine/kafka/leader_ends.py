"""Polls the leaders of `results` and `compensations` for their end offsets, so a Timeout cannot overtake a result.

To a consumer, a frozen broker looks like a partition without new records:
1. A fetch reports the end of `results`. The broker freezes, and the next fetch hangs until it times out.
2. The cluster elects another leader, which acknowledges a result.
3. The call's Timeout arrives from a healthy broker. Judging by the end from step 1, no result precedes it.

So the TimeoutGate trusts an end offset only if the leader confirmed it recently. Polling is continuous, so on a healthy
cluster a Timeout does not wait. After a failed poll, the consumer may still be stuck on the old leader and miss records
written between two polls. For a while, each Timeout then waits for the next poll.
"""

import threading
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import Future, as_completed
from typing import Any, Final, NamedTuple

from confluent_kafka import IsolationLevel, KafkaException, TopicPartition
from confluent_kafka.admin import OffsetSpec

from epochfence.engine.timeout_gate import REPLY_INPUTS, InputEnd
from epochfence.errors import ClusterError, EpochfenceError
from epochfence.log.kafka.reconnect import close_admin, create_reconnecting_admin
from epochfence.logger import Logger

log = Logger()

WATERMARK_TTL_S: Final = 1.5
"""How long a leader's response is trusted. By default, Kafka replaces a silent leader after 9 seconds."""
_DISTRUST_S: Final = 30.0
"""How long the consumer may need to find a new leader: one request timeout plus a few connection attempts."""
_POLL_INTERVAL_S: Final = 0.5
_REQUEST_TIMEOUT_S: Final = 5.0
_RECONNECT_INTERVAL_S: Final = 3.0
"""Rate-limits new admin clients, because each one authenticates again."""
_LATEST: Final[OffsetSpec] = OffsetSpec.latest()  # type: ignore[no-untyped-call]

TopicPartitionKey = tuple[str, int]


class _LeaderWatermark(NamedTuple):
    high_watermark: int
    valid_until_s: float


class LeaderEndPoller(threading.Thread):
    """A thread with its own connections. `input_topics` is in INPUT_TOPICS order. Times are monotonic."""

    def __init__(self, admin_config: Mapping[str, Any], input_topics: tuple[str, ...]) -> None:
        super().__init__(name="leader ends", daemon=True)
        self._admin = create_reconnecting_admin(admin_config)
        self._topics = input_topics
        self._topic_partitions: list[TopicPartitionKey] = []
        self._watermarks: dict[TopicPartitionKey, _LeaderWatermark] = {}
        self._distrust_until_s = 0.0
        self._stop_event = threading.Event()

    def set_partitions(self, partitions: Iterable[int], now_s: float) -> None:
        """Poll these partitions from now on. For a new one, the consumer's own end offset is trusted at first."""
        topic_partitions = [(self._topics[index], partition) for partition in partitions for index in REPLY_INPUTS]
        for key in set(topic_partitions).difference(self._topic_partitions):
            self._watermarks[key] = _LeaderWatermark(0, now_s + WATERMARK_TTL_S)
        self._topic_partitions = topic_partitions

    def confirm(self, partition: int, ends: Mapping[int, InputEnd]) -> dict[int, InputEnd]:
        """Combine the consumer's end offsets with each leader's latest high watermark and its expiry."""
        confirmed = {}
        for input_index, end in ends.items():
            watermark = self._watermarks[self._topics[input_index], partition]
            high_watermark = max(end.high_watermark, watermark.high_watermark)
            confirmed[input_index] = InputEnd(end.fetched_to, high_watermark, watermark.valid_until_s)
        return confirmed

    def run(self) -> None:
        is_failing = False
        reconnect_at_s = 0.0
        while not self._stop_event.wait(_POLL_INTERVAL_S):
            try:
                self._fetch_watermarks(separately=is_failing)
            except (EpochfenceError, KafkaException) as error:
                if not is_failing and not self._stop_event.is_set():
                    log.warning("timeouts may wait for a leader of results or compensations", why=str(error))
                is_failing = True
                self._distrust_until_s = time.monotonic() + _DISTRUST_S
                if time.monotonic() >= reconnect_at_s:
                    close_admin(self._admin)  # the next client looks the leaders up again
                    reconnect_at_s = time.monotonic() + _RECONNECT_INTERVAL_S
            else:
                is_failing = False
        close_admin(self._admin)

    def stop(self) -> None:
        self._stop_event.set()

    def _fetch_watermarks(self, *, separately: bool) -> None:
        """Update `_watermarks`. Raises ClusterError if any partition fails.

        A request waits for its slowest leader. `separately` sends one per partition, to isolate that delay.
        """
        topic_partitions = self._topic_partitions
        if not topic_partitions:
            return
        requested_at_s = time.monotonic()
        futures: dict[Future[Any], TopicPartitionKey] = {}
        for batch in [[key] for key in topic_partitions] if separately else [topic_partitions]:
            request = {TopicPartition(*key): _LATEST for key in batch}
            responses = self._admin.list_offsets(
                request, isolation_level=IsolationLevel.READ_UNCOMMITTED, request_timeout=_REQUEST_TIMEOUT_S
            )
            futures |= {future: (key.topic, key.partition) for key, future in responses.items()}
        valid_until_s = requested_at_s if requested_at_s < self._distrust_until_s else requested_at_s + WATERMARK_TTL_S
        failed = []
        for future in as_completed(futures):
            # If the request to a leader times out, librdkafka reports no error, only a negative offset.
            if future.exception() is not None or future.result().offset < 0:
                failed.append(futures[future])
            else:
                self._watermarks[futures[future]] = _LeaderWatermark(future.result().offset, valid_until_s)
        if failed:
            topic, partition = min(failed)
            raise ClusterError(f"no leader has reported the end of {topic}[{partition}]")
