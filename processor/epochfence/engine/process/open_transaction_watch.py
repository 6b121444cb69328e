"""Identifies the producers whose open transactions block a worker's inputs, for the log and the metrics.

An open Kafka transaction hides all later records in its partition from a read_committed consumer. The worker lists such
partitions in `hidden_inputs`. If one stays hidden for a few seconds, this thread looks up the producer.
"""

import threading
import time

from epochfence.engine.kafka.end_tracker import HiddenInput
from epochfence.engine.process.metrics import BlockingProducer, Metrics
from epochfence.errors import EpochfenceError
from epochfence.log.kafka.open_transactions import CannotAskError, TransactionInspector
from epochfence.logger import Logger
from epochfence.settings import Settings
from epochfence.text.formatting import printable

log = Logger()

_POLL_INTERVAL_S = 0.5
_REPORT_AFTER_S = 3.0
_LOG_INTERVAL_S = 60.0


class OpenTransactionWatch(threading.Thread):
    """Polls in its own thread, so that a slow broker does not delay decisions."""

    def __init__(self, settings: Settings, bootstrap: str, metrics: Metrics) -> None:
        super().__init__(name="open transactions", daemon=True)
        self.hidden_inputs: list[HiddenInput] = []
        self._settings = settings
        self._bootstrap_servers = bootstrap
        self._metrics = metrics
        self._producers: dict[HiddenInput, BlockingProducer | None] = {}
        self._logged: set[tuple[str, int, str]] = set()
        self._cache_expires_at_s = 0.0
        self._stop_event = threading.Event()

    def run(self) -> None:
        while not self._stop_event.wait(_POLL_INTERVAL_S):
            self._check(time.monotonic())
        self._metrics.blocking_producers = []

    def stop(self) -> None:
        self._stop_event.set()

    def _check(self, now_s: float) -> None:
        blocked = [hidden for hidden in self.hidden_inputs if now_s - hidden.since_s >= _REPORT_AFTER_S]
        if blocked and now_s >= self._cache_expires_at_s:
            self._producers, self._logged = {}, set()
            self._cache_expires_at_s = now_s + _LOG_INTERVAL_S
        if unidentified := [hidden for hidden in blocked if hidden not in self._producers]:
            self._identify_producers(unidentified)
        self._metrics.blocking_producers = [producer for hidden in blocked if (producer := self._producers[hidden])]

    def _identify_producers(self, inputs: list[HiddenInput]) -> None:
        try:
            with TransactionInspector(self._settings, self._bootstrap_servers) as inspector:
                oldest = inspector.find_oldest_producers([(hidden.topic, hidden.partition) for hidden in inputs])
        except (CannotAskError, EpochfenceError) as error:
            for hidden in inputs:
                self._report(hidden, producer_id="", transactional_id="", unnamed_because=str(error))
            return
        for hidden in inputs:
            self._producers[hidden] = None  # its transaction may have just ended
            if producer := oldest.get((hidden.topic, hidden.partition)):
                producer_id, transactional_id = producer
                self._report(hidden, str(producer_id), printable(transactional_id))

    def _report(self, hidden: HiddenInput, producer_id: str, transactional_id: str, **log_fields: str) -> None:
        topic, partition, offset, since_s = hidden
        self._producers[hidden] = BlockingProducer(topic, partition, producer_id, transactional_id, since_s)
        if (topic, partition, producer_id) in self._logged:
            return
        self._logged.add((topic, partition, producer_id))
        log.warning(
            "an open transaction blocks an input",
            topic=topic,
            partition=partition,
            from_offset=offset,
            producer_id=producer_id,
            transactional_id=transactional_id,
            seconds=round(time.monotonic() - since_s),
            **log_fields,
        )
