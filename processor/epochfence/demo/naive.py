"""The demo's naive scenario: no epochs and no processor, so the last message wins.

Four threads talk directly over Kafka. The planner requests a seat, the tool reserves it but responds late, and the
compensator frees it after the timeout. The application then receives the late success and records the free seat as
held, which is the ghost write.
"""

import threading
import time
import uuid
from dataclasses import dataclass
from functools import partial
from typing import Any

from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

from epochfence.demo.journal import RecordPlace, SceneJournal
from epochfence.demo.story import CALLS, SLOW_ANSWER_MS, TOOL, DemoCall, write
from epochfence.demo.world import ReservationState, World
from epochfence.engine.kafka.consumer_errors import fetch_fault, is_end_of_partition
from epochfence.errors import EpochfenceError
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S, as_person_reads, no_answer
from epochfence.log.kafka.options import open_client, reader_config, sender_config
from epochfence.log.topics import topic_name
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy
from epochfence.settings import Settings
from epochfence.wire.codec import EventDecoder, NoLookup, encode_event
from epochfence.wire.schemas import TOPIC_OF_EVENT

_TICK_S = 0.02


@dataclass(frozen=True)
class Scene:
    """The state shared by a scenario's participants."""

    settings: Settings
    """Has a `topic_prefix` unique to this scenario."""
    bootstrap: str
    partition_count: int
    world: World
    journal: SceneJournal


class Participant:
    """A thread that consumes `topics` from the beginning. Subclasses override `handle` and `tick`."""

    topics: tuple[str, ...] = ()

    def __init__(self, scene: Scene) -> None:
        self._thread = threading.Thread(target=self._run, name=type(self).__name__, daemon=True)
        self.scene = scene
        self._stop_asked = threading.Event()
        self._prefix = scene.settings.topic_prefix
        self._producer: Producer = open_client(Producer, sender_config(scene.settings, scene.bootstrap))
        self._events = {topic: EventDecoder(topic, NoLookup()) for topic in self.topics}

    def handle(self, value: Any, place: RecordPlace) -> None:
        """Handle an event."""

    def tick(self) -> None:
        """Run time-based work. Called after every poll."""

    def send(self, event: Event) -> RecordPlace:
        """Produce an event, wait for the acknowledgement, and return its position."""
        outcome: list[KafkaError | RecordPlace] = []

        def delivered(error: KafkaError | None, message: Message) -> None:
            outcome.append(error or RecordPlace(topic, message.partition() or 0, message.offset() or 0))

        topic = TOPIC_OF_EVENT[type(event)]
        self._producer.produce(
            topic_name(self._prefix, topic), key=event.call_id, value=encode_event(event), on_delivery=delivered
        )
        self._producer.flush(ANSWER_TIMEOUT_S)
        answer = outcome[0] if outcome else None
        if isinstance(answer, RecordPlace):
            return answer
        what = f"write to {topic_name(self._prefix, topic)}"
        raise as_person_reads(what, answer) if answer is not None else no_answer(what, "it was not acknowledged")

    def start(self) -> None:
        self._thread.start()

    def ask_to_leave(self) -> None:
        self._stop_asked.set()

    def wait_until_left(self) -> None:
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        try:
            self._read()
        except EpochfenceError as error:
            self.scene.journal.fail(error)

    def _read(self) -> None:
        consumer = open_client(Consumer, reader_config(self.scene.settings, self.scene.bootstrap))
        try:
            names = {topic_name(self._prefix, topic): topic for topic in self.topics}
            consumer.assign([TopicPartition(name, n, 0) for name in names for n in range(self.scene.partition_count)])
            while not self._stop_asked.is_set():
                message = consumer.poll(_TICK_S)
                if message is not None:
                    self._take(message, names[message.topic() or ""] if message.topic() else "")
                self.tick()
        finally:
            consumer.close()

    def _take(self, message: Message, topic: str) -> None:
        if message.error() is not None:
            fault = None
            if not is_end_of_partition(message):
                fault = fetch_fault(message)
            if fault is not None:
                raise fault
            return
        place = RecordPlace(topic, message.partition() or 0, message.offset() or 0)
        self.handle(self._events[topic](message.key(), message.value()), place)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class NaivePlanner(Participant):
    """Sends tool calls, and requests a compensation if no result arrives by the deadline."""

    topics = ("tool-calls", "results")

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._deadlines: dict[str, tuple[float, int]] = {}
        """call_id -> (deadline in monotonic seconds, offset of the ToolCall), for each open call."""

    def ask(self, call: DemoCall) -> None:
        event = ToolCall(
            event_id=_new_id(),
            call_id=call.call_id,
            tool=TOOL,
            arguments=call.seat.encode(),
            idempotency_key="",
            timeout_ms=call.deadline_ms,
            policy=Policy.COMPENSATE,
            orphans=Orphans.REPORT,
            max_epochs=8,
            runner="gateway",
            source="planner",
            occurred_at_ms=now_ms(),
        )
        what = f"asks for {call.seat}, deadline {call.deadline_ms} ms"
        self.scene.journal.tell(call.call_id, "planner", what, send=lambda: self.send(event))

    def handle(self, value: Event, place: RecordPlace) -> None:
        if isinstance(value, ToolCall):
            self._deadlines[value.call_id] = (time.monotonic() + value.timeout_ms / 1000, place.offset)
        else:
            self._deadlines.pop(value.call_id, None)

    def tick(self) -> None:
        for call_id, (deadline, offset) in list(self._deadlines.items()):
            if time.monotonic() >= deadline:
                del self._deadlines[call_id]
                event = Timeout(_new_id(), call_id, None, offset, Cause.DEADLINE, "planner", now_ms())
                what = "deadline is over: asks to compensate"
                self.scene.journal.tell(call_id, "planner", what, send=partial(self.send, event))


class NaiveTool(Participant):
    """Reserves the seat immediately, but withholds the result until the application has recorded the release."""

    topics = ("tool-calls",)

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._under_way: list[tuple[float, Result]] = []

    def handle(self, value: ToolCall, place: RecordPlace) -> None:
        call = CALLS[value.call_id]
        world = self.scene.world
        event_id = _new_id()
        answer = Result(
            event_id=event_id,
            call_id=call.call_id,
            epoch=None,
            incarnation=place.offset,
            execution_id=event_id,
            outcome=Outcome.SUCCESS,
            payload=f"{call.seat} is yours".encode(),
            source="tool",
            occurred_at_ms=now_ms(),
        )
        key = f"{call.call_id}@{place.offset}"
        what = f"takes {call.seat}; its answer is held up"
        self.scene.journal.tell(call.call_id, "tool", what, act=lambda: world.hold_seat(call.call_id, key))
        self._under_way.append((time.monotonic() + SLOW_ANSWER_MS / 1000, answer))

    def tick(self) -> None:
        for waiting in list(self._under_way):
            due, answer = waiting
            if time.monotonic() >= due and self.scene.world.seen_by(answer.call_id).record is ReservationState.RELEASED:
                self._under_way.remove(waiting)
                what = "the late answer arrives: SUCCESS"
                self.scene.journal.tell(answer.call_id, "tool", what, send=partial(self.send, answer))


class NaiveCompensator(Participant):
    """Frees the seat whenever a call times out."""

    topics = ("timeouts",)

    def handle(self, value: Timeout, place: RecordPlace) -> None:
        assert value.incarnation is not None, "the naive planner tells it"
        world = self.scene.world
        call_id = value.call_id
        # The incarnation is the offset of the ToolCall, so this is the key that the tool used.
        key = f"{call_id}@{value.incarnation}"
        answer = Compensation(
            event_id=_new_id(),
            call_id=call_id,
            epoch=None,
            incarnation=value.incarnation,
            execution_id=_new_id(),
            outcome=Outcome.OK,
            payload=None,
            source="compensator",
            occurred_at_ms=now_ms(),
        )
        what = f"frees {CALLS[call_id].seat}, answers OK"
        self.scene.journal.tell(
            call_id, "compensator", what, act=lambda: world.free_seat(call_id, key), send=lambda: self.send(answer)
        )


class NaiveApplication(Participant):
    """Overwrites its reservation record with whichever message arrived last."""

    topics = ("results", "compensations")

    def handle(self, value: Any, place: RecordPlace) -> None:
        record = ReservationState.HELD if isinstance(value, Result) else ReservationState.RELEASED
        write(self.scene.journal, self.scene.world, value.call_id, record)


def _new_id() -> str:
    return uuid.uuid4().hex
