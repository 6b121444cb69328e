"""An asyncio wrapper around the blocking Kafka reader."""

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
    """A `read_committed` consumer of one topic, polled on a dedicated thread. Only one task may call `fetch`."""

    def __init__(self, config: Mapping[str, Any], topic: str, start: Mapping[int, int], group: str = "") -> None:
        self._topic = topic
        self._reader = CommittedReader(config, topic, group)
        self._consumer = self._reader.consumer
        self._reader.begin(start)
        self._thread = ThreadPool(1, "epochfence-reader")
        self._closing = threading.Event()
        self._paused: set[int] = set()
        self._ahead: Future[Fetched] | None = None
        """The next fetch, which runs while the caller processes the previous batch."""

    async def fetch(self) -> Fetched:
        """Return the next batch, which is empty if no record arrives within 100 ms.

        Raises the errors of `reader.raise_unless_transient`, or ClusterError if the thread cannot be started.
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
        """Pause exactly these partitions, and resume all others."""
        if numbers != self._paused:
            self._consumer.resume([TopicPartition(self._topic, number) for number in self._paused - numbers])
            self._consumer.pause([TopicPartition(self._topic, number) for number in numbers - self._paused])
            self._paused = numbers

    async def close(self) -> None:
        """Close the consumer after any running fetch, which takes at most 100 ms."""
        self._closing.set()
        try:
            with starting_a_thread():
                closing = asyncio.get_running_loop().run_in_executor(self._thread, self._consumer.close)
        except ClusterError:
            # The thread never started, so no fetch can be running.
            self._consumer.close()
        else:
            await asyncio.shield(closing)
        self._thread.shutdown(wait=False)
