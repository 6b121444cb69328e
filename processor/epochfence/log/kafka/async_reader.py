"""Reads committed records for an event loop. A thread of its own waits for the cluster."""

import asyncio
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from typing import Any

from confluent_kafka import TopicPartition

from epochfence.errors import ClusterError, starting_a_thread
from epochfence.log.kafka.admin_requests import ask
from epochfence.log.kafka.reader import CommittedReader, Fetched
from epochfence.system.thread_pool import ThreadPool


class CommittedReading:
    """A `read_committed` consumer on partitions of one topic, with the thread that waits for it.

    `start` gives the first offset of each partition. Only one task may call `fetch`.
    """

    def __init__(self, config: Mapping[str, Any], topic: str, start: Mapping[int, int], group: str = "") -> None:
        self._topic = topic
        self._reader = CommittedReader(config, topic, group)
        self._consumer = self._reader.consumer
        self._reader.begin(start)
        self._thread = ThreadPool(1, "epochfence-reader")
        self._closing = threading.Event()
        self._paused: set[int] = set()
        self._ahead: Future[Fetched] | None = None
        """The next fetch. It runs while the caller uses the records of the last one."""

    async def fetch(self) -> Fetched:
        """The records that have come. Waits a tenth of a second for the first one, and may return none.

        Raises the errors of `reader.raise_unless_passing`, and ClusterError if the system gives no thread.
        """
        with starting_a_thread():
            ahead = self._ahead or self._thread.submit(self._ask)
            self._ahead = None
        fetched = await asyncio.wrap_future(ahead)
        self._ahead = self._thread.submit(self._ask)
        return fetched

    def _ask(self) -> Fetched:
        return ask(f"read {self._topic}", self._fetch, f"READ on the topic {self._topic}")

    def _fetch(self) -> Fetched:
        if self._closing.is_set():
            return Fetched([], {}, set())
        return self._reader.fetch()

    def pause(self, numbers: set[int]) -> None:
        """Fetch nothing of these partitions from now on, and all others again."""
        if numbers != self._paused:
            self._consumer.resume([TopicPartition(self._topic, number) for number in self._paused - numbers])
            self._consumer.pause([TopicPartition(self._topic, number) for number in numbers - self._paused])
            self._paused = numbers

    async def close(self) -> None:
        """Close the consumer. A running fetch ends first, within a tenth of a second."""
        self._closing.set()
        try:
            with starting_a_thread():
                closing = asyncio.get_running_loop().run_in_executor(self._thread, self._consumer.close)
        except ClusterError:  # it has never fetched
            self._consumer.close()
        else:
            await asyncio.shield(closing)
        self._thread.shutdown(wait=False)
