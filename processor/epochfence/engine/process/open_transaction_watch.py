"""Identifies the producers whose open transactions block a worker's inputs, for the log and the metrics.

An open Kafka transaction hides all later records in its partition from a read_committed consumer. The worker lists such
partitions in `hidden_inputs`. If one stays hidden for a few seconds, this thread looks up the producer.
"""

import threading
import time

from epochfence.engine.kafka.fetching import HiddenInput
from epochfence.engine.process.metrics import BlockingProducer, Metrics
from epochfence.errors import EpochfenceError
from epochfence.log.kafka.open_transactions import CannotAskError, TransactionWitness
from epochfence.logger import Log
from epochfence.settings import Settings
from epochfence.text.printable import printable

log = Log()

_LOOK_EVERY_S = 0.5
_REPORT_AFTER_S = 3.0
_LOG_EVERY_S = 60.0


class OpenTransactionWatch(threading.Thread):
    """Polls in its own thread, so that a slow broker does not delay decisions."""

    def __init__(self, settings: Settings, bootstrap: str, metrics: Metrics) -> None:
        super().__init__(name="open transactions", daemon=True)
        self.hidden: list[HiddenInput] = []
        self._settings = settings
        self._servers = bootstrap
        self._metrics = metrics
        self._producers: dict[HiddenInput, BlockingProducer | None] = {}
        self._logged: set[tuple[str, int, str]] = set()
        self._forget_at_s = 0.0
        self._over = threading.Event()

    def run(self) -> None:
        while not self._over.wait(_LOOK_EVERY_S):
            self._look(time.monotonic())
        self._metrics.blocking_producers = []

    def stop(self) -> None:
        self._over.set()

    def _look(self, now_s: float) -> None:
        lasting = [hidden for hidden in self.hidden if now_s - hidden.since_s >= _REPORT_AFTER_S]
        if lasting and now_s >= self._forget_at_s:
            self._producers, self._logged = {}, set()
            self._forget_at_s = now_s + _LOG_EVERY_S
        if new := [hidden for hidden in lasting if hidden not in self._producers]:
            self._ask_about(new)
        self._metrics.blocking_producers = [found for hidden in lasting if (found := self._producers[hidden])]

    def _ask_about(self, inputs: list[HiddenInput]) -> None:
        try:
            with TransactionWitness(self._settings, self._servers) as witness:
                oldest = witness.oldest_producers([(hidden.topic, hidden.partition) for hidden in inputs])
        except (CannotAskError, EpochfenceError) as error:
            for hidden in inputs:
                self._report(hidden, "", "", unnamed_because=str(error))
            return
        for hidden in inputs:
            self._producers[hidden] = None  # its transaction may have just ended
            if found := oldest.get((hidden.topic, hidden.partition)):
                producer_id, transactional_id = found
                self._report(hidden, str(producer_id), printable(transactional_id))

    def _report(self, hidden: HiddenInput, producer_id: str, transactional_id: str, **more: str) -> None:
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
            **more,
        )
