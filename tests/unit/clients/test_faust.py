"""What the Faust topics refuse, and where they send. A worker and a broker are in tests/integration/test_faust.py."""

import asyncio
import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

import faust
import pytest
from aiokafka.partitioner import DefaultPartitioner
from faust.exceptions import AlreadyConfiguredWarning
from faust.types import TP

from epochfence.clients.faust import acting_on_dispatches, decisions_topic, event_topic
from epochfence.errors import LogError, UsageError
from epochfence.protocol.events import Compensation, Result, Timeout, ToolCall
from epochfence.settings import Settings
from epochfence.wire.codec import encode_event
from epochfence.wire.routing import partition_of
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
        assert theirs == [partition_of(key, count) for key in keys]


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


def test_an_app_does_not_read_on_after_lost_decisions() -> None:
    archive = MemoryArchive()
    for name in "abcd":
        archive.say(call(call_id=name, occurred_at_ms=archive.now_ms))
    first, second, _, fourth = archive.topics[DECISIONS]

    async def read() -> None:
        reading = app()
        place = TP(decisions_topic(reading, SETTINGS).get_topic_name(), 0)
        assert await reading.consumer._sealed_of(place, [first, second]) == [first, second]
        with pytest.raises(LogError, match=r"shop.decisions\[0\]: seq 3 is missing"):
            await reading.consumer._sealed_of(place, [fourth])

    asyncio.run(read())


@pytest.mark.parametrize("waits", [False, True], ids=["seek", "seek_wait"])
@pytest.mark.parametrize(
    "batches", [[3], [1, 3], [0, 1]], ids=["forward", "forward while a fetch is on its way", "back"]
)
def test_the_decisions_that_an_app_skips_are_not_lost(waits: bool, batches: list[int]) -> None:
    archive = MemoryArchive()
    for name in "abcdef":
        archive.say(call(call_id=name, occurred_at_ms=archive.now_ms))
    records = archive.topics[DECISIONS]
    offset = records[3 if 3 in batches else 0].offset

    async def read() -> None:
        reading = app()
        place, other = (TP(decisions_topic(reading, SETTINGS).get_topic_name(), number) for number in (0, 1))
        consumer = reading.consumer
        kafka = consumer._thread = AsyncMock(seek=Mock())

        async def gets(place: TP, number: int) -> None:
            kafka.getmany.return_value = {place: [records[number]]}
            assert await consumer._getmany({place}, 0) == {place: [records[number]]}

        await gets(place, 0)
        await gets(other, 0)
        await (consumer.seek_wait({place: offset}) if waits else consumer.seek(place, offset))
        for number in batches:
            await gets(place, number)
        for with_gap in (place, other):
            with pytest.raises(LogError, match="is missing"):
                await gets(with_gap, 5)

    asyncio.run(read())
