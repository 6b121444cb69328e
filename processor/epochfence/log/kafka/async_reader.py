"""An asyncio wrapper around the blocking Kafka reader."""

import asyncio
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from typing import Any

from confluent_kafka import TopicPartition

from epochfence.errors import ClusterError, translate_thread_start_error
from epochfence.log.kafka.admin_requests import call_kafka
from epochfence.log.kafka.reader import CommittedReader, FetchedBatch
from epochfence.system.thread_pool import ThreadPool


class AsyncCommittedReader:
    """A `read_committed` consumer of one topic, polled on a dedicated thread. Only one task may call `fetch`."""

    def __init__(
        self, config: Mapping[str, Any], topic: str, start_offsets: Mapping[int, int], group: str = ""
    ) -> None:
        self._topic = topic
        self._reader = CommittedReader(config, topic, group)
        self._consumer = self._reader.consumer
        self._reader.assign(start_offsets)
        self._executor = ThreadPool(1, "epochfence-reader")
        self._closing = threading.Event()
        self._paused: set[int] = set()
        self._prefetch: Future[FetchedBatch] | None = None
        """The next fetch, which runs while the caller processes the previous batch."""

    async def fetch(self) -> FetchedBatch:
        """Return the next batch, which is empty if no record arrives within 100 ms.

        Raises the errors of `reader.raise_unless_transient`, or ClusterError if the thread cannot be started.
        """
        with translate_thread_start_error():
            future = self._prefetch or self._executor.submit(self._fetch_translating_errors)
            self._prefetch = None
        batch = await asyncio.wrap_future(future)
        self._prefetch = self._executor.submit(self._fetch_translating_errors)
        return batch

    def _fetch_translating_errors(self) -> FetchedBatch:
        # Outside `_fetch`, so that it also covers the errors of a subclass.
        return call_kafka(f"read {self._topic}", self._fetch, f"READ on the topic {self._topic}")

    def _fetch(self) -> FetchedBatch:
        if self._closing.is_set():
            return FetchedBatch([], {}, set())
        return self._reader.fetch()

    def pause(self, partitions: set[int]) -> None:
        """Pause exactly these partitions, and resume all others."""
        if partitions != self._paused:
            self._consumer.resume([TopicPartition(self._topic, partition) for partition in self._paused - partitions])
            self._consumer.pause([TopicPartition(self._topic, partition) for partition in partitions - self._paused])
            self._paused = partitions

    async def close(self) -> None:
        """Close the consumer after any running fetch, which takes at most 100 ms."""
        self._closing.set()
        try:
            with translate_thread_start_error():
                closing = asyncio.get_running_loop().run_in_executor(self._executor, self._consumer.close)
        except ClusterError:
            self._consumer.close()  # the thread never started, so no fetch can be running
        else:
            await asyncio.shield(closing)
        self._executor.shutdown(wait=False)
