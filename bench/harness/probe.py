"""Asks every partition about a call of its table, again and again, and notes how long each gives no answer.

The answers are checked. A program that has not loaded the table would not know the call, and one that has lost a change
would repeat a `call_seq`.
"""

import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from confluent_kafka import Consumer, Message, Producer, TopicPartition

from bench.harness.backlog import WrongRunError
from bench.harness.stage import Stage
from epochfence.log.kafka.options import reader_config, sender_config
from epochfence.log.topics import topic_name
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import build_state_query_event
from epochfence.protocol.vocabulary import Reason
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import NoLookup, OutputDecoder, encode_event

_ASK_EVERY_S = 0.05
_READ_S = 0.01
_LAST_ANSWERS_S = 60.0


class Probe:
    """`call_ids` has a call for each partition. Times are monotonic seconds."""

    def __init__(self, stage: Stage, call_ids: Mapping[int, str]) -> None:
        self._stage = stage
        self._call_ids = call_ids
        self._keys = {call_id.encode() for call_id in call_ids.values()}
        self._decoder = OutputDecoder(NoLookup())
        self._answered_at_s = dict.fromkeys(call_ids, 0.0)
        self._longest_s = dict.fromkeys(call_ids, 0.0)
        self._asked = 0
        self._answers: dict[int, list[Decision]] = {number: [] for number in call_ids}
        self.over = threading.Event()

    def run(self) -> None:
        """Ask until it is over. Raises WrongRunError if an answer is wrong or missing."""
        stage = self._stage
        producer = Producer(sender_config(stage.settings, stage.bootstrap))
        with closing(Consumer(reader_config(stage.settings, stage.bootstrap))) as consumer:
            topic = topic_name(stage.prefix, "decisions")
            consumer.assign([TopicPartition(topic, number, 0) for number in self._call_ids])
            while not self.over.is_set():
                self._ask(producer)
                self._read(consumer)
            producer.flush()
            deadline_s = time.monotonic() + _LAST_ANSWERS_S
            while min(map(len, self._answers.values())) < self._asked and time.monotonic() < deadline_s:
                self._read(consumer)
        for number, answers in self._answers.items():
            if fault := first_fault(answers, self._asked):
                raise WrongRunError(f"{topic}[{number}]: {fault}")

    def _ask(self, producer: Producer) -> None:
        for call_id in self._call_ids.values():
            question = encode_event(build_state_query_event("probe", call_id, "bench", wall_clock_ms()))
            producer.produce(topic_name(self._stage.prefix, "timeouts"), question, call_id.encode())
        producer.poll(0)
        self._asked += 1

    def _read(self, consumer: Consumer) -> None:
        until_s = time.monotonic() + _ASK_EVERY_S
        while time.monotonic() < until_s:
            self._note(consumer.consume(10_000, _READ_S))

    def _note(self, messages: list[Message]) -> None:
        for message in messages:
            if message.error() is None and message.key() in self._keys:
                number, now_s = message.partition() or 0, time.monotonic()
                self._answers[number].append(self._decoder.decode_decision(message.value()))
                self._longest_s[number] = max(self._longest_s[number], now_s - self._answered_at_s[number])
                self._answered_at_s[number] = now_s

    def has_answers_after(self, at_s: float) -> bool:
        """Whether each partition has answered since then."""
        return min(self._answered_at_s.values()) > at_s

    def take_stalls_s(self) -> dict[int, float]:
        """The longest time between two answers of each partition, since the last call."""
        longest_s, self._longest_s = self._longest_s, dict.fromkeys(self._call_ids, 0.0)
        return longest_s


def first_fault(answers: Sequence[Decision], asked: int) -> str | None:
    """The first thing that is wrong with a partition's answers to so many questions, or None."""
    for offset, answer in enumerate(answers):
        if answer.input.offset != offset:
            return f"question {answer.input.offset} was decided twice or out of its turn"
        if answer.reason is not Reason.WRONG_INCARNATION:
            return f"question {offset} got {answer.reason}, so its call was not in the table"
        if answer.call_seq != answers[0].call_seq + offset:
            return f"question {offset} got call_seq {answer.call_seq}, so a change of its call was lost"
    return None if len(answers) == asked else f"{asked - len(answers):,} questions have no answer"


@contextmanager
def probing(stage: Stage, call_ids: Mapping[int, str]) -> Iterator[Probe]:
    """A probe that runs in a thread."""
    probe = Probe(stage, call_ids)
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(probe.run)
        try:
            yield probe
        finally:
            probe.over.set()
        running.result()
