"""Asks the leaders of `results` and `compensations` for their ends, so that a Timeout does not pass a hidden answer.

To a consumer, a broker that has frozen looks like a partition without new records:

1. A fetch reports the end of `results`. The broker freezes, and the next fetch waits for its timeout.
2. The cluster elects another leader, which acknowledges a result.
3. The call's Timeout arrives from a healthy broker. By the end from step 1, nothing precedes it.

So a Timeout relies on an end only if the leader has just confirmed it. The questions are asked all the time, so that a
Timeout on a healthy cluster does not wait for one.
"""

import threading
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import Future, as_completed
from typing import Any, Final, NamedTuple

from confluent_kafka import IsolationLevel, KafkaException, TopicPartition
from confluent_kafka.admin import OffsetSpec

from epochfence.engine.timeout_gate import ANSWERS, UNKNOWN_END, InputEnd
from epochfence.errors import EpochfenceError
from epochfence.log.kafka.reconnect import close_admin, lasting_admin
from epochfence.logger import Log

log = Log()

VALID_S: Final = 2.0
"""How long a leader's answer is believed. By default a cluster replaces a silent leader after 9 seconds."""
_ASK_EVERY_S: Final = 0.5
_ASK_TIMEOUT_S: Final = 5.0
_RECONNECT_S: Final = 3.0
"""The shortest time between two new clients. Each one authenticates again."""
_LATEST: Final[OffsetSpec] = OffsetSpec.latest()  # type: ignore[no-untyped-call]

Place = tuple[str, int]
"""(topic, partition)."""


class _Answer(NamedTuple):
    high_watermark: int
    received_s: float


class LeaderEnds(threading.Thread):
    """A thread with its own connections. `input_topics` has the order of INPUT_TOPICS. Times are monotonic."""

    def __init__(self, admin_config: Mapping[str, Any], input_topics: tuple[str, ...]) -> None:
        super().__init__(name="leader ends", daemon=True)
        self._admin = lasting_admin(admin_config)
        self._topics = input_topics
        self._places: list[Place] = []
        self._answers: dict[Place, _Answer] = {}
        self._over = threading.Event()

    def follow(self, partitions: Iterable[int], now_s: float) -> None:
        """Ask about these partitions from now on. The consumer's first end of a new one needs no confirmation."""
        places = [(self._topics[number], partition) for partition in partitions for number in ANSWERS]
        for place in set(places).difference(self._places):
            self._answers[place] = _Answer(0, now_s)
        self._places = places

    def confirm(self, partition: int, ends: Mapping[int, InputEnd], now_s: float) -> dict[int, InputEnd]:
        """The ends that the consumer has seen, each with its leader's high watermark, or UNKNOWN_END."""
        confirmed = {}
        for number, end in ends.items():
            answer = self._answers.get((self._topics[number], partition))
            if answer is None or now_s - answer.received_s > VALID_S:
                confirmed[number] = InputEnd(end.fetched_to, UNKNOWN_END)
            else:
                confirmed[number] = InputEnd(end.fetched_to, max(end.high_watermark, answer.high_watermark))
        return confirmed

    def run(self) -> None:
        """Ask until `stop`."""
        is_failing = False
        reconnect_at_s = 0.0
        while not self._over.wait(_ASK_EVERY_S):
            try:
                self._ask(separately=is_failing)
            except (EpochfenceError, KafkaException) as error:
                if not is_failing and not self._over.is_set():
                    log.warning("timeouts may wait for a leader of results or compensations", why=str(error))
                is_failing = True
                if time.monotonic() >= reconnect_at_s:
                    close_admin(self._admin)  # the next client looks the leaders up again
                    reconnect_at_s = time.monotonic() + _RECONNECT_S
            else:
                is_failing = False
        close_admin(self._admin)

    def stop(self) -> None:
        """End after the present question."""
        self._over.set()

    def _ask(self, *, separately: bool) -> None:
        """Store the answers, and then raise the error of a partition that has none.

        A request ends only with its slowest leader. With `separately`, that one delays no other partition.
        """
        places = self._places
        if not places:
            return
        futures: dict[Future[Any], Place] = {}
        for group in [[place] for place in places] if separately else [places]:
            asked = {TopicPartition(*place): _LATEST for place in group}
            answers = self._admin.list_offsets(
                asked, isolation_level=IsolationLevel.READ_UNCOMMITTED, request_timeout=_ASK_TIMEOUT_S
            )
            futures |= {future: (place.topic, place.partition) for place, future in answers.items()}
        for future in as_completed(futures):
            if future.exception() is None:
                self._answers[futures[future]] = _Answer(future.result().offset, time.monotonic())
        for future in futures:
            future.result()
