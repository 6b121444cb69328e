"""Time spent waiting for the log does not count against a tool, and every timer counts from its real start."""

import asyncio

import pytest

from epochfence.agents import NotDone, fenced, this_call
from epochfence.agents.history.model_messages import FenceAwayError
from epochfence.protocol.events import Result
from tests.support.logs.shop import scene
from tests.support.tool_defaults import fenced_with_defaults

KINDS = {
    "plain": {},
    "no undo": {"undo": None},
    "key": {"key": "seat"},
    "resource": {"resource": lambda args: str(args["seat"])},
    "idempotent": {"idempotent": True},
    "finish": {"in_doubt": "finish", "undo": None},
    "finish idempotent": {"in_doubt": "finish", "idempotent": True, "settle": 0},
}


def now_s():
    return asyncio.get_running_loop().time()


class Seats:
    def __init__(self, **options):
        self.taken, self.started_s, self.undone, self.alerts = [], [], [], []

        async def release(undo):
            self.undone.append(undo.args["seat"])
            self.taken = [seat for seat in self.taken if seat != undo.args["seat"]]

        @fenced_with_defaults(**{"undo": release, "timeout": 1, "settle": 4} | options)
        async def book(seat: int, takes_s: float = 0.85, lands_s: float = 0) -> int:
            assert this_call().deadline_s - now_s() > 0.89
            self.started_s.append(now_s())
            asyncio.get_running_loop().call_later(lands_s, lambda: self.taken.append(seat))
            await asyncio.sleep(takes_s)
            return seat

        self.book = book

    async def open_two_replicas(self, shop, *more_tools):
        return [await shop.open(self.book, *more_tools, on_attention=self.alerts.append) for _ in range(2)]


def stall(shop, partitions, seconds):
    """The processor decides nothing in these partitions, as during a failover. Appends still succeed."""
    decide = shop.cluster._decide
    stalled = [shop.cluster._partitions[number] for number in partitions]

    def resume():
        del shop.cluster._decide
        for partition in stalled:
            decide(partition)

    shop.cluster._decide = lambda partition: None if partition in stalled else decide(partition)
    asyncio.get_running_loop().call_later(seconds, resume)


def delay_appends(fence, is_delayed, seconds):
    connection = fence._bridge.runtime.log.connection
    append = connection.append

    async def append_late(event):
        await asyncio.sleep(seconds if is_delayed(event) else 0)
        return await append(event)

    connection.append = append_late


def is_in_conversation(event):
    return "conversation/" in event.call_id


@pytest.mark.parametrize("stall_s", [0.6, 5, 25])
@pytest.mark.parametrize("from_s", [0, 0.4])
@pytest.mark.parametrize("kind", KINDS)
@scene
async def test_a_failover_fails_no_healthy_call(shop, kind, from_s, stall_s):
    seats = Seats(**KINDS[kind])
    fence, other = await seats.open_two_replicas(shop)
    await shop.ask(fence, seats.book, -1)

    def ask_all(fence):
        return asyncio.gather(*(shop.ask(fence, seats.book, n, conversation=f"c{n}", step=1) for n in range(12)))

    asyncio.get_running_loop().call_later(from_s, stall, shop, (0, 1), stall_s)
    assert await ask_all(fence) == list(range(12))
    assert await ask_all(other) == list(range(12))
    await asyncio.sleep(60)
    assert (sorted(seats.taken), seats.undone, seats.alerts) == (list(range(-1, 12)), [], [])


@pytest.mark.parametrize("delay_s", [3, 45])
@pytest.mark.parametrize("kind", KINDS)
@scene
async def test_a_ledger_that_is_always_slow_fails_no_call(shop, kind, delay_s):
    seats = Seats(**KINDS[kind])
    fence, _ = await seats.open_two_replicas(shop)
    delay_appends(fence, is_in_conversation, delay_s)
    assert await shop.ask(fence, seats.book, 1) == 1
    assert await shop.ask(fence, seats.book, 2, conversation="next") == 2
    assert (seats.taken, seats.undone, seats.alerts) == ([1, 2], [], [])
    assert len(await fence.calls_of("next")) == 1


@pytest.mark.parametrize("delay_s", [0.9, 3])
@pytest.mark.parametrize("does_crash", [False, True])
@scene
async def test_the_last_undo_counts_from_the_real_start(shop, delay_s, does_crash):
    seats = Seats()
    await shop.open(seats.book)
    fence, crash = await shop.mortal(seats.book)
    delay_appends(fence, is_in_conversation, delay_s)
    call = asyncio.create_task(shop.ask(fence, seats.book, 1, takes_s=90, lands_s=4.95))
    while not seats.started_s and not call.done():
        await asyncio.sleep(0.01)
    if does_crash:
        crash()
    await asyncio.sleep(60)
    assert (len(seats.started_s), seats.taken) == (1, [])
    await asyncio.gather(call, return_exceptions=True)


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@pytest.mark.parametrize("crashes", ["never", "at the request", "later"])
@scene
async def test_a_start_that_is_just_tolerated_does_not_shorten_the_time_to_land(shop, crashes, in_doubt):
    taken, started = [], asyncio.Event()

    async def release(undo):
        taken.clear()

    async def find(call):
        return 1 if taken else None

    options = {"lookup": find, "in_doubt": "finish", "max_timeout": 400} if in_doubt == "finish" else {}

    @fenced_with_defaults(undo=release, timeout=100, settle=4, **options)
    async def book() -> int:
        asyncio.get_running_loop().call_later(103.9, taken.append, 1)
        if crashes == "at the request":
            crash()
        started.set()
        await asyncio.sleep(1)
        raise ConnectionResetError

    other = await shop.open(book)
    fence, crash = await shop.mortal(book)
    delay_appends(fence, is_in_conversation, 3.9)
    call = asyncio.create_task(shop.ask(fence, book, step=1))
    await started.wait()
    if crashes != "never":
        await asyncio.sleep(0.5)
        crash()
        await asyncio.sleep(50)
        await shop.ask(other, book, step=1)
    await asyncio.sleep(600)
    assert taken == ([1] if in_doubt == "finish" else [])
    await asyncio.gather(call, return_exceptions=True)


@scene
async def test_a_slow_tool_still_times_out_after_a_stall(shop):
    seats = Seats()
    fence = await shop.open(seats.book)
    delay_appends(fence, is_in_conversation, 3)
    assert isinstance(await shop.ask(fence, seats.book, 1, takes_s=1.2), NotDone)
    assert len(seats.started_s) == 1


@scene
async def test_a_timeout_does_not_overtake_a_timely_result(shop):
    seats = Seats()
    fence = await shop.open(seats.book)
    delay_appends(fence, lambda event: isinstance(event, Result), 5)
    assert await shop.ask(fence, seats.book, 1) == 1


@pytest.mark.parametrize("stall_s", [0.6, 5])
@scene
async def test_a_repeated_request_shares_the_delayed_call(shop, stall_s):
    seats = Seats()
    fences = await seats.open_two_replicas(shop)
    for fence in fences:
        delay_appends(fence, is_in_conversation, stall_s)
    assert await asyncio.gather(*(shop.ask(fence, seats.book, 1, step=1) for fence in fences)) == [1, 1]
    assert seats.taken == [1]


@pytest.mark.parametrize("partition", range(4))
@scene
async def test_the_wait_of_a_nested_call_does_not_count_against_its_parent(shop, partition):
    seats = Seats()

    @fenced(undo=None, key=None, timeout=2)
    async def trip() -> int:
        stall(shop, [partition], 8)
        return await seats.book(1)

    fence, _ = await seats.open_two_replicas(shop, trip)
    assert await shop.ask(fence, trip) == 1
    assert (seats.taken, seats.alerts) == ([1], [])


@scene
async def test_a_rollback_during_the_stall_keeps_the_tool_from_starting(shop):
    seats = Seats()
    fence, other = await seats.open_two_replicas(shop)
    delay_appends(fence, is_in_conversation, 3)
    call = asyncio.create_task(shop.ask(fence, seats.book, 1))
    await asyncio.sleep(4)
    await other.rollback("trip")
    assert isinstance(await call, NotDone)
    assert not seats.started_s


@scene
async def test_a_ledger_that_never_answers_ends_the_call(shop):
    seats = Seats()
    fence = await shop.open(seats.book)
    delay_appends(fence, is_in_conversation, 3600)
    began_s = now_s()
    with pytest.raises(FenceAwayError):
        await shop.ask(fence, seats.book, 1)
    assert now_s() - began_s < 65
    assert not seats.started_s
