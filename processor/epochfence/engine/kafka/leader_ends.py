"""Asks the leaders of `results` and `compensations` for their ends, so that a Timeout does not pass a hidden answer.

To a consumer, a broker that has frozen looks like a partition without new records:

1. A fetch reports the end of `results`. The broker freezes, and the next fetch waits for its timeout.
2. The cluster elects another leader, which acknowledges a result.
3. The call's Timeout arrives from a healthy broker. By the end from step 1, nothing precedes it.

So a Timeout relies on an end only if the leader has just confirmed it. The questions are asked all the time, so that a
Timeout on a healthy cluster does not wait for one. After a failed question the consumer may still wait for the old
leader, and miss what the new one gets between two questions. For a while each Timeout then waits for the next one.
"""

import threading
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import Future, as_completed
from typing import Any, Final, NamedTuple

from confluent_kafka import IsolationLevel, KafkaException, TopicPartition
from confluent_kafka.admin import OffsetSpec

from epochfence.engine.timeout_gate import ANSWERS, InputEnd
from epochfence.errors import ClusterError, EpochfenceError
from epochfence.log.kafka.reconnect import close_admin, lasting_admin
from epochfence.logger import Log

log = Log()

VALID_S: Final = 1.5
"""How long a leader's answer is believed. By default a cluster replaces a silent leader after 9 seconds."""
_DISTRUST_S: Final = 30.0
"""How long the consumer may need to find a new leader: a request's timeout, and some attempts to connect."""
_ASK_EVERY_S: Final = 0.5
_ASK_TIMEOUT_S: Final = 5.0
_RECONNECT_S: Final = 3.0
"""The shortest time between two new clients. Each one authenticates again."""
_LATEST: Final[OffsetSpec] = OffsetSpec.latest()  # type: ignore[no-untyped-call]

Place = tuple[str, int]
"""(topic, partition)."""


class _Answer(NamedTuple):
    high_watermark: int
    valid_until_s: float


class LeaderEnds(threading.Thread):
    """A thread with its own connections. `input_topics` has the order of INPUT_TOPICS. Times are monotonic."""

    def __init__(self, admin_config: Mapping[str, Any], input_topics: tuple[str, ...]) -> None:
        super().__init__(name="leader ends", daemon=True)
        self._admin = lasting_admin(admin_config)
        self._topics = input_topics
        self._places: list[Place] = []
        self._answers: dict[Place, _Answer] = {}
        self._distrust_until_s = 0.0
        self._over = threading.Event()

    def follow(self, partitions: Iterable[int], now_s: float) -> None:
        """Ask about these partitions from now on. The consumer's first end of a new one needs no confirmation."""
        places = [(self._topics[number], partition) for partition in partitions for number in ANSWERS]
        for place in set(places).difference(self._places):
            self._answers[place] = _Answer(0, now_s + VALID_S)
        self._places = places

    def confirm(self, partition: int, ends: Mapping[int, InputEnd]) -> dict[int, InputEnd]:
        """The ends that the consumer has seen, each with the last answer of its leader."""
        confirmed = {}
        for number, end in ends.items():
            answer = self._answers[self._topics[number], partition]
            high_watermark = max(end.high_watermark, answer.high_watermark)
            confirmed[number] = InputEnd(end.fetched_to, high_watermark, answer.valid_until_s)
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
                self._distrust_until_s = time.monotonic() + _DISTRUST_S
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
        """Store the answers. Raises ClusterError if a partition has none.

        A request ends only with its slowest leader. With `separately`, that one delays no other partition.
        """
        places = self._places
        if not places:
            return
        asked_s = time.monotonic()
        futures: dict[Future[Any], Place] = {}
        for group in [[place] for place in places] if separately else [places]:
            asked = {TopicPartition(*place): _LATEST for place in group}
            answers = self._admin.list_offsets(
                asked, isolation_level=IsolationLevel.READ_UNCOMMITTED, request_timeout=_ASK_TIMEOUT_S
            )
            futures |= {future: (place.topic, place.partition) for place, future in answers.items()}
        valid_until_s = asked_s if asked_s < self._distrust_until_s else asked_s + VALID_S
        unanswered = []
        for future in as_completed(futures):
            # If the request to a leader times out, librdkafka reports no error, only a negative offset.
            if future.exception() is not None or future.result().offset < 0:
                unanswered.append(futures[future])
            else:
                self._answers[futures[future]] = _Answer(future.result().offset, valid_until_s)
        if unanswered:
            topic, partition = min(unanswered)
            raise ClusterError(f"no leader has reported the end of {topic}[{partition}]")
