"""What the Faust topics refuse, and where they send.

A worker and a broker are in tests/clients/integration/test_faust.py.
"""

import asyncio
import random
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

import faust
import pytest
from aiokafka.partitioner import DefaultPartitioner
from faust.exceptions import AlreadyConfiguredWarning
from faust.types import TP, Message

from epochfence.clients import faust_consumer
from epochfence.clients.faust import DecisionsTopic, EventTopic, acting_on_dispatches, decisions_topic, event_topic
from epochfence.clients.faust_internals import OVERRIDDEN_METHODS
from epochfence.errors import LogError, UsageError
from epochfence.protocol.events import Compensation, Result, Timeout, ToolCall
from epochfence.settings import Settings
from epochfence.testing import run
from epochfence.wire.codec import encode_event
from epochfence.wire.routing import partition_for_key
from tests.support.logs.builders import call, timeout
from tests.support.logs.memory_archive import DECISIONS, MemoryArchive

SETTINGS = Settings(topic_prefix="shop.")


@pytest.fixture
def loop() -> Iterator[None]:
    """Faust's message is a future, which belongs to a loop."""
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    yield
    asyncio.set_event_loop(None)
    loop.close()


def app(**options: Any) -> faust.App:
    return faust.App("agents", broker=options.pop("broker", "kafka://127.0.0.1:1"), **options)


EXACTLY_ONCE = {"processing_guarantee": "exactly_once"}
ACTING: list[Callable[[faust.App], Any]] = [
    lambda app: acting_on_dispatches(app, SETTINGS),
    lambda app: event_topic(app, Result, SETTINGS),
    lambda app: event_topic(app, Compensation, SETTINGS),
]
NOT_ACTING: list[Callable[[faust.App], Any]] = [
    lambda app: decisions_topic(app, SETTINGS),
    lambda app: event_topic(app, ToolCall, SETTINGS),
    lambda app: event_topic(app, Timeout, SETTINGS),
]


@pytest.mark.parametrize("acting", ACTING)
def test_acting_on_a_dispatch_needs_an_app_that_is_exactly_once(acting: Callable[[faust.App], Any]) -> None:
    with pytest.raises(UsageError, match="needs processing_guarantee='exactly_once', not 'at_least_once'"):
        acting(app())
    assert acting(app(**EXACTLY_ONCE)).get_topic_name().startswith("shop.")


@pytest.mark.parametrize("looking", NOT_ACTING)
def test_an_app_that_only_plans_and_reads_may_be_at_least_once(looking: Callable[[faust.App], Any]) -> None:
    assert looking(app()).get_topic_name().startswith("shop.")


def test_an_app_that_is_made_at_least_once_later_is_refused_when_it_starts() -> None:
    changed = app(**EXACTLY_ONCE)
    topic = acting_on_dispatches(changed, SETTINGS)
    with pytest.warns(AlreadyConfiguredWarning):
        changed.conf.processing_guarantee = "at_least_once"
    with pytest.raises(UsageError, match="exactly_once"):
        asyncio.run(topic.declare())


@pytest.mark.parametrize("topic", [*ACTING, *NOT_ACTING])
def test_another_partitioner_and_another_driver_are_refused(topic: Callable[[faust.App], Any]) -> None:
    with pytest.raises(UsageError, match="murmur2"):
        topic(app(producer_partitioner=lambda key, every, available: 0, **EXACTLY_ONCE))
    with pytest.raises(UsageError, match="kafka://"):
        topic(app(broker="confluent://127.0.0.1:1", **EXACTLY_ONCE))


def test_the_partitioner_that_faust_has_by_default_is_ours() -> None:
    """So an event needs no partition. In a transaction Faust would not keep one that it is given."""
    chance = random.Random(7)
    keys = [chance.randbytes(length % 60) for length in range(900)] + [f"call-{n}-é".encode() for n in range(100)]
    for count in (1, 2, 4, 7, 64):
        theirs = [DefaultPartitioner()(key, list(range(count)), []) for key in keys]
        assert theirs == [partition_for_key(key, count) for key in keys]


def test_an_event_is_sent_under_its_own_key_in_our_framing(loop: None) -> None:
    event = call(call_id="seat-é")
    sent = event_topic(app(), ToolCall, SETTINGS).as_future_message(value=event).message
    assert (sent.key, sent.value, sent.partition) == ("seat-é".encode(), encode_event(event), None)
    again = event_topic(app(), ToolCall, SETTINGS).as_future_message(key=b"7", value=call(call_id="7")).message
    assert again.key == b"7"


def test_a_value_that_is_no_event_of_the_topic_is_refused() -> None:
    topic = event_topic(app(), ToolCall, SETTINGS)
    with pytest.raises(UsageError, match="takes a ToolCall, not a Timeout"):
        topic.as_future_message(value=timeout(1))
    with pytest.raises(UsageError, match="takes a ToolCall, not a bytes"):
        topic.as_future_message(value=encode_event(call()))
    for wrong in ({"key": b"other"}, {"partition": 0}):
        with pytest.raises(UsageError, match="leave out key and partition"):
            topic.as_future_message(value=call(), **wrong)
    with pytest.raises(UsageError, match=r"int is not an event\. Events are ToolCall, Timeout, Result, Compensation"):
        event_topic(app(), int, SETTINGS)  # type: ignore[type-var]


def test_events_are_not_to_be_read_and_decisions_not_to_be_written() -> None:
    with pytest.raises(UsageError, match="not decided yet"):
        aiter(event_topic(app(), ToolCall, SETTINGS))
    with pytest.raises(UsageError, match="only the processor writes"):
        decisions_topic(app(), SETTINGS).as_future_message(value=b"")


def test_no_other_topic_is_derived_from_them() -> None:
    with pytest.raises(UsageError, match="belongs to the protocol"):
        decisions_topic(app(), SETTINGS).derive(topics=["decisions"])


def test_a_clone_is_the_same_topic(loop: None) -> None:
    """Faust reads from a clone."""
    topic = decisions_topic(app(), SETTINGS)
    assert topic.clone(is_iterator=True).get_topic_name() == "shop.decisions"
    sending = event_topic(app(), Timeout, SETTINGS).clone()
    assert sending.as_future_message(value=replace(timeout(1), call_id="8")).message.key == b"8"


class Reading:
    """Faust's consumer on one partition with six decisions. The test decides what each fetch returns."""

    def __init__(self) -> None:
        archive = MemoryArchive()
        for name in "abcdef":
            archive.say(call(call_id=name, occurred_at_ms=archive.now_ms))
        self.records = archive.topics[DECISIONS]
        self.app = app()
        self.place = TP(decisions_topic(self.app, SETTINGS).get_topic_name(), 0)
        self.consumer = self.app.consumer
        self.kafka = self.consumer._thread = AsyncMock(seek=Mock(), fetch_positions={})
        self.kafka.seek_to_committed.return_value = {self.place: None}
        self.kafka.earliest_offsets.return_value = {self.place: 0}

    async def fetch(self, *numbers: int, takes: int = 6) -> list[int]:
        """The numbers of the decisions that are offered to Faust. It takes the first `takes` of them."""
        self.kafka.getmany.return_value = {self.place: [self.records[number] for number in numbers]}
        offered = (await self.consumer._getmany({self.place}, 0)).get(self.place, [])
        for record in offered[:takes]:
            self.consumer._progress[self.place].mark_delivered(record)
        return [self.records.index(record) for record in offered]

    def finish(self, *numbers: int) -> int | None:
        """Acknowledge decisions as a stream does. Returns the offset that Faust would commit."""
        self.consumer._acked[self.place] += [self.records[number].offset for number in numbers]
        return self.consumer._filter_committable_offsets(self.consumer._filter_tps_with_pending_acks()).get(self.place)


def reads(test: Callable[[Reading], Any]) -> None:
    async def run() -> None:
        reading = Reading()
        await reading.consumer.perform_seek()
        await test(reading)

    asyncio.run(run())


def test_an_app_does_not_read_on_after_lost_decisions() -> None:
    async def read(reading: Reading) -> None:
        assert await reading.fetch(0, 1) == [0, 1]
        with pytest.raises(LogError, match=r"shop.decisions\[0\]: seq 3 is missing"):
            await reading.fetch(3)

    reads(read)


@pytest.mark.parametrize("waits", [False, True], ids=["seek", "seek_wait"])
@pytest.mark.parametrize("target", [3, 0], ids=["forward", "back"])
def test_the_decisions_that_an_app_skips_are_not_lost(waits: bool, target: int) -> None:
    async def read(reading: Reading) -> None:
        consumer, place, offset = reading.consumer, reading.place, reading.records[target].offset
        assert await reading.fetch(0) == [0]

        async def fetch_slowly(*_: Any) -> Any:
            await asyncio.sleep(0)
            return {place: [reading.records[1]]}

        reading.kafka.getmany.side_effect = fetch_slowly
        seek = consumer.seek_wait({place: offset}) if waits else consumer.seek(place, offset)
        await asyncio.gather(reading.fetch(), seek)
        reading.kafka.getmany.side_effect = None
        assert await reading.fetch(target) == [target]
        assert reading.finish(target) == offset + 1
        with pytest.raises(LogError, match="is missing"):
            await reading.fetch(5)

    reads(read)


def test_decisions_that_faust_drops_are_offered_again_and_hold_the_offset() -> None:
    async def read(reading: Reading) -> None:
        assert await reading.fetch(0, 1, 2, takes=1) == [0, 1, 2]  # the app pauses the partition
        assert await reading.fetch(3) == [1, 2, 3]
        assert reading.finish(0, 2) == reading.records[0].offset + 1
        await reading.consumer.perform_seek()  # the flow has stopped during a fetch
        assert reading.finish(1) == reading.records[2].offset + 1
        assert await reading.fetch(0, 1, 2, 3) == [3]

    reads(read)


def test_a_handler_that_the_shutdown_cancels_is_not_committed() -> None:
    async def read(reading: Reading) -> None:
        await reading.fetch(0, 1)
        assert reading.finish(0) == reading.records[0].offset + 1
        await reading.app.agents.stop()
        assert reading.finish(1) is None

    reads(read)


BATCHES = {
    "take": lambda stream: stream.take(3, within=60),
    "filter and take": lambda stream: stream.filter(bool).take(3, within=60),
    "take_events": lambda stream: stream.take_events(3, 60),
    "take with jitter": lambda stream: stream.take(3, within=60 + random.random()),
    "filter and take with jitter": lambda stream: stream.filter(bool).take(3, within=60 + random.random()),
}


@pytest.mark.parametrize("batches", BATCHES.values(), ids=BATCHES)
def test_a_restarted_agent_gets_the_decisions_behind_its_failed_batch(batches):
    async def main():
        agents = app()
        stream = decisions_topic(agents, SETTINGS).stream()
        agents.flow_control.resume()
        messages = [Message("shop.decisions", 0, offset, 0, 0, [], None, None, None) for offset in range(1, 10)]
        for message in messages:
            message.generation_id = agents.consumer_generation_id
            await stream.channel.put(agents.create_event(None, message.offset, [], message))

        async def agent():
            async for batch in batches(stream):
                raise ValueError([getattr(item, "value", item) for item in batch])

        for expected in ([1, 2, 3], [4, 5, 6], [7, 8, 9]):
            with pytest.raises(ValueError, match=re.escape(str(expected))):
                await asyncio.wait_for(agent(), 600)
            await asyncio.sleep(5)  # until Faust's supervisor restarts the agent
            assert [message.offset for message in messages if message.acked] == list(range(1, expected[0]))
        await agents.transport.open_batches.close_abandoned()
        assert all(message.acked for message in messages)
        await stream.stop()

    run(main())


@pytest.mark.parametrize("first_count", [2, 3], ids=["partial batch", "full batch"])
@pytest.mark.parametrize("method", ["take", "take_events"])
@pytest.mark.parametrize("size", [1, 3, 6])
def test_a_restarted_agent_may_change_how_it_batches(first_count, method, size):
    async def main():
        agents = app()
        stream = decisions_topic(agents, SETTINGS).stream()
        agents.flow_control.resume()
        messages = []

        async def deliver(count):
            for _ in range(count):
                message = Message("shop.decisions", 0, len(messages), 0, 0, [], None, None, None)
                message.generation_id = agents.consumer_generation_id
                messages.append(message)
                await stream.channel.put(agents.create_event(None, message, [], message))

        await deliver(first_count)
        assert await anext(stream.filter(bool).take(3, within=1)) == messages
        await deliver(12)  # while the agent is down
        await asyncio.sleep(5)
        batches = getattr(stream.filter(bool), method)(size, within=60)
        for start in range(first_count, len(messages), size):
            batch = await asyncio.wait_for(anext(batches), 600)
            await asyncio.sleep(5)
            values = batch if method == "take" else [event.value for event in batch]
            assert values == messages[start : start + size]
            assert [message for message in messages if message.acked] == messages[:start]
        await batches.aclose()
        assert all(message.acked for message in messages)
        await stream.stop()

    run(main())


@pytest.mark.parametrize(
    "ours",
    [faust_consumer._ReadCommittedThread, faust_consumer._CommittedConsumer, EventTopic, DecisionsTopic.__base__],
)
def test_a_faust_without_any_private_method_that_is_overridden_is_refused(ours, monkeypatch):
    [base] = [base for base in OVERRIDDEN_METHODS if issubclass(ours, base)]
    private = [name for name, value in vars(ours).items() if re.match("_[a-z]", name) and callable(value)]
    overridden = [name for name in private if hasattr(base, name)]
    assert overridden
    for name in overridden:
        with monkeypatch.context() as patch:
            for owner in base.__mro__:
                if name in vars(owner):
                    patch.delattr(owner, name)
            with pytest.raises(UsageError, match=f"has no {base.__name__}.{name},"):
                decisions_topic(app(), SETTINGS)
