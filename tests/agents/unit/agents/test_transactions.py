"""A transaction meets Python: cancelled callers, tasks, generators, threads, and ends in another context."""

import asyncio
import contextvars
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import anyio.to_thread
import pytest

from epochfence.agents import Fence, NotDone, carry, fenced, this_call
from epochfence.agents.adapter import CallIdentity, ModelCall
from epochfence.errors import MisplacedError, UsageError
from epochfence.testing import MemoryCluster, MemoryFence
from tests.support.logs.shop import scene


def booking(shop, **options):
    """A tool whose undo finds its effect by the arguments, so that a wrong undo removes a later call's effect."""

    async def free(undo):
        shop.rows[undo.args["hotel"]] = 0

    @fenced(**{"undo": free, "key": None, "timeout": 10, "settle": 1, "deferred": True} | options)
    async def book(hotel: str, takes: float = 0.1) -> str:
        await asyncio.sleep(takes)
        shop.rows[hotel] += 1
        return hotel

    return book


def keyed(shop):
    return booking(shop, key=lambda args: args["hotel"])


# ---- nothing in flight -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("tool", [booking, keyed])
@pytest.mark.parametrize("turns", [None, *range(0, 40, 3)])
@scene
async def test_a_call_that_the_block_stops_waiting_for_is_undone_whenever_that_happens(shop, tool, turns):
    """`turns` of the event loop after the tool's end, the cancellation meets the answer at each point of its way."""
    fence = await shop.open(book := tool(shop))
    async with fence.transaction("trip"):
        slow = asyncio.create_task(book("slow", takes=3))
        await asyncio.sleep(1 if turns is None else 3)
        for _ in range(turns or 0):
            await asyncio.sleep(0)
        slow.cancel()
        try:
            told = await slow
        except asyncio.CancelledError:
            told = await book("other")
    await asyncio.sleep(60)
    assert (shop.changed, shop.for_a_person()) == ({told: 1}, [])


@scene
async def test_the_undo_of_an_abandoned_call_leaves_the_effect_of_its_retry(shop):
    fence = await shop.open(book := booking(shop))
    async with fence.transaction("trip"):
        with suppress(TimeoutError):
            await asyncio.wait_for(book("a", takes=3), 1)
        await book("a", takes=3)
    await asyncio.sleep(60)
    assert shop.changed == {"a": 1}


@pytest.mark.parametrize("takes", [3, 2], ids=["it gets the result", "it runs after the undo"])
@scene
async def test_an_abandoned_keyed_call_stays_only_for_a_waiting_caller_with_equal_arguments(shop, takes):
    fence = await shop.open(book := keyed(shop))

    async def other():
        await asyncio.sleep(0.5)
        return await book("a", takes=takes)

    waiting = asyncio.create_task(other())
    async with fence.transaction("trip"):
        with suppress(TimeoutError):
            await asyncio.wait_for(book("a", takes=3), 1)
    await asyncio.sleep(60)
    assert (await waiting, shop.changed) == ("a", {"a": 1})


@scene
async def test_an_abandoned_call_without_an_undo_needs_a_person(shop):
    fence = await shop.open(book := booking(shop, undo=None))
    async with fence.transaction("trip"):
        with suppress(TimeoutError):
            await asyncio.wait_for(book("a", takes=3), 1)
    await asyncio.sleep(60)
    assert len(shop.for_a_person()) == 1


@pytest.mark.parametrize("is_resumed", [False, True])
@scene
async def test_a_cancelled_call_of_a_model_is_undone_at_the_end_unless_its_run_was_resumed(shop, is_resumed):
    fence = await shop.open(book := booking(shop))
    asked = ModelCall(lambda: CallIdentity("chat", "1", "a"), "book", "a", {"hotel": "a"}, fence.tool_of(book))
    async with fence.transaction("trip"):
        with suppress(TimeoutError):
            await asyncio.wait_for(fence.around(asked, lambda: book("a", takes=3)), 1)
        await asyncio.sleep(5)
        if is_resumed:
            assert await fence.around(asked, lambda: book("a", takes=3)) == "a"
    await asyncio.sleep(60)
    assert shop.changed == ({"a": 1} if is_resumed else {})


@scene
async def test_the_end_waits_for_the_tasks_that_the_block_has_not_awaited(shop):
    fence = await shop.open(book := booking(shop))

    async def both():
        return [await book("a", takes=3), await book("b", takes=3)]

    async with fence.transaction("trip"):
        task = asyncio.create_task(both())
    assert (task.result(), shop.changed) == (["a", "b"], {"a": 1, "b": 1})


async def by_wait(task):
    await asyncio.wait([task], timeout=1)


async def by_shield(task):
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.shield(task), 1)


async def through_gather(task):
    await asyncio.wait([asyncio.gather(task)], timeout=1)


@pytest.mark.parametrize("stop_waiting", [by_wait, by_shield, through_gather])
@pytest.mark.parametrize("fallback_takes", [0.1, 5], ids=["open at the end", "over before the end"])
@scene
async def test_a_call_that_the_block_has_left_running_stays_as_without_a_fence(shop, stop_waiting, fallback_takes):
    fence = await shop.open(book := keyed(shop))
    async with fence.transaction("trip"):
        await stop_waiting(asyncio.create_task(book("slow", takes=3)))
        await book("other", takes=fallback_takes)
    assert shop.changed == {"slow": 1, "other": 1}


@scene
async def test_a_failed_block_undoes_a_call_that_it_has_left_running_and_claims_no_effect(shop, caplog):
    fence = await shop.open(book := booking(shop))
    with suppress(NotDone):
        async with fence.transaction("trip", timeout=2):
            await by_wait(slow := asyncio.create_task(book("slow", takes=3)))
    await asyncio.sleep(60)
    assert (shop.changed, type(slow.exception()), "effects stand" in caplog.text) == ({}, NotDone, False)


@scene
async def test_a_block_that_reads_all_answers_gets_no_warning(shop, caplog):
    fence = await shop.open(book := booking(shop))

    async def block():
        async with fence.transaction("trip"):
            await asyncio.gather(book("a"), book("b"), asyncio.wait_for(book("c"), 5))
            async with asyncio.TaskGroup() as group:
                group.create_task(book("d"))
                group.create_task(book("e"))
            early = asyncio.create_task(book("f"))
            await book("g", takes=1)
            await early
            pending = {asyncio.create_task(book(hotel, takes=2.5)) for hotel in "hi"}
            while pending:
                _, pending = await asyncio.wait(pending, timeout=1, return_when=asyncio.FIRST_COMPLETED)

    await asyncio.wait([whole := asyncio.create_task(block())], timeout=0.05)
    await asyncio.sleep(60)
    await whole
    assert (len(shop.changed), caplog.text) == (9, "")


@pytest.mark.parametrize("deadline", [2, 60])
@scene
async def test_a_deadline_or_a_cancellation_while_the_end_waits_undoes_all(shop, deadline):
    fence = await shop.open(book := booking(shop))
    tasks = []

    async def block():
        async with fence.transaction("trip", timeout=deadline):
            await book("a")
            tasks.append(asyncio.create_task(book("b", takes=9)))

    with pytest.raises(NotDone if deadline == 2 else TimeoutError):
        await asyncio.wait_for(block(), 50 if deadline == 2 else 2)
    await asyncio.sleep(20)
    assert (shop.changed, type(tasks[0].exception())) == ({}, NotDone)


@pytest.mark.parametrize("fails", [False, True])
@scene
async def test_a_task_that_outlives_a_block_may_open_a_step_only_if_the_block_has_committed(shop, fails):
    fence = await shop.open(book := booking(shop))

    async def later():
        await asyncio.sleep(5)
        return await shop.ask(fence, book, "a", conversation="other")

    with suppress(KeyError):
        async with fence.transaction("trip"):
            task = asyncio.create_task(later())
            if fails:
                raise KeyError
    assert (isinstance(await task, NotDone), shop.changed) == (fails, {} if fails else {"a": 1})


@scene
async def test_a_task_that_outlives_a_repeated_block_may_open_a_step_too(shop):
    fence = await shop.open(book := booking(shop))

    async def later(hotel):
        await asyncio.sleep(5)
        return await shop.ask(fence, book, hotel, conversation="other")

    for hotel in "ab":
        async with fence.transaction("trip"):
            task = asyncio.create_task(later(hotel))
        assert await task == hotel


@scene
async def test_a_failed_transaction_is_over_at_its_end(shop, caplog):
    fence = await shop.open(book := booking(shop))
    with suppress(KeyError):
        async with fence.transaction("trip"):
            await book("a")
            await asyncio.sleep(6)  # the booking has settled, so one undo is enough
            raise KeyError
    await asyncio.sleep(1)
    decided = len(shop.cluster.decisions())
    await asyncio.sleep(600)
    assert (len(shop.cluster.decisions()), caplog.text) == (decided, "")


# ---- generators ------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def wrapped(fence):
    async with fence.transaction("trip", timeout=20, covers_reader=False):
        yield


class UnitOfWork:
    def __init__(self, fence):
        self._block = fence.transaction("trip", timeout=20, covers_reader=False)

    async def __aenter__(self):
        await self._block.__aenter__()

    async def __aexit__(self, *how):
        await self._block.__aexit__(*how)


def unwrapped(fence):
    return fence.transaction("trip", timeout=20, covers_reader=False)


@pytest.mark.parametrize("block", [unwrapped, wrapped, UnitOfWork])
@pytest.mark.parametrize("reader", ["keeps the generator", "drops it", "drops it and waits"])
@scene
async def test_an_abandoned_generator_s_transaction_takes_no_call_of_its_reader(shop, reader, block):
    fence = await shop.open(book := keyed(shop))

    async def progress():
        async with block(fence):
            yield await book("flight")
            yield await book("hotel")

    stream = progress()
    await anext(stream)
    if reader != "keeps the generator":
        del stream
    if reader == "drops it and waits":
        await asyncio.sleep(1)
        await asyncio.gather(book("in a task"))
        del shop.rows["in a task"]
    await book("bare")
    with fence.step("another chat", step=1, tool_call_id="a"):
        await asyncio.gather(book("in a step"))
    await asyncio.sleep(60)
    assert shop.changed == {"bare": 1, "in a step": 1}
    if reader == "keeps the generator":
        await stream.aclose()


@scene
async def test_a_generator_stays_within_its_transaction_in_each_task_that_resumes_it(shop):
    fence = await shop.open(book := keyed(shop))

    async def progress():
        async with fence.transaction("trip", covers_reader=False):
            yield await book("flight")
            yield await book("hotel")
            raise KeyError

    stream = progress()

    async def resume():
        return await anext(stream)

    assert [await asyncio.create_task(resume()) for _ in range(2)] == ["flight", "hotel"]
    with pytest.raises(KeyError):
        await asyncio.create_task(resume())
    assert shop.changed == {}


async def in_task_group(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(work)


async def later(work):
    await asyncio.sleep(1)
    await work


AWAITS = {
    "task": asyncio.create_task,
    "gather": asyncio.gather,
    "wait_for": lambda work: asyncio.wait_for(work, 9),
    "wait": lambda work: asyncio.wait([asyncio.create_task(work)]),
    "group": in_task_group,
    "nested and later": lambda work: asyncio.gather(asyncio.wait_for(later(work), 9)),
}


@pytest.mark.parametrize("is_kept", [False, True])
@pytest.mark.parametrize("awaits", AWAITS.values(), ids=AWAITS)
@scene
async def test_a_task_beside_a_stream_s_transaction_is_on_the_side_that_it_declares(shop, awaits, is_kept):
    fence = await shop.open(book := keyed(shop))

    async def progress():
        async with fence.transaction("trip", timeout=20, covers_reader=False):
            yield await awaits(carry(book)("flight"))

    stream = progress()
    await anext(stream)
    if not is_kept:
        del stream
    with fence.step("another chat", step=1, tool_call_id="a"):
        await awaits(book("concert"))
    await asyncio.sleep(60)
    assert shop.changed == {"concert": 1}
    if is_kept:
        await stream.aclose()


def test_a_thread_beside_a_stream_s_transaction_must_declare_its_side():
    shop = SimpleNamespace(rows=Counter())
    ship = shipping(shop, key=lambda args: args["parcel"])

    async def progress(fence):
        async with fence.transaction("order", covers_reader=False):
            yield await asyncio.to_thread(carry(ship), "by the generator")

    async def read():
        async with Fence.open([ship], connection=MemoryCluster().connect(), tenant=None) as fence:
            stream = progress(fence)
            await anext(stream)
            with pytest.raises(MisplacedError, match=r"carry.*fence\.step"):
                await asyncio.to_thread(ship, "by either")
            with fence.step("another chat", step=1, tool_call_id="a"):
                await asyncio.to_thread(ship, "by the reader")
            await stream.aclose()

    asyncio.run(read())
    assert shop.rows == {"by the reader": 1}


@scene
async def test_a_task_that_goes_on_while_its_generator_waits_stays_within(shop):
    fence = await shop.open(book := keyed(shop))

    async def progress():
        async with fence.transaction("trip", covers_reader=False), asyncio.TaskGroup() as group:
            group.create_task(later(carry(book)("flight")))
            yield

    stream = progress()
    await anext(stream)
    await asyncio.sleep(5)
    assert shop.changed == {"flight": 1}
    with suppress(BaseExceptionGroup):
        await stream.aclose()
    assert shop.changed == {}


@scene
async def test_an_abandoned_generator_s_step_takes_no_later_call(shop):
    fence = await shop.open(book := booking(shop))

    async def progress():
        with fence.step("chat", step=1, tool_call_id="a"):
            yield await book("flight")
            yield

    await anext(progress())
    await asyncio.sleep(1)
    with pytest.raises(UsageError, match="no identity"):
        await book("flight")


@scene
async def test_a_generator_stays_within_its_step_in_each_task_and_its_reader_joins_it(shop, caplog):
    fence = await shop.open(book := booking(shop))

    async def progress():
        with fence.step("chat", step=1, tool_call_id="a"):
            yield await book("flight")
            yield await book("hotel")

    async def resume():
        return await anext(stream)

    stream = progress()
    assert [await asyncio.create_task(resume()) for _ in range(2)] == ["flight", "hotel"]
    await stream.aclose()
    assert (len(await fence.calls_of("chat")), caplog.text) == (2, "")
    async for booked in progress():
        if booked == "hotel":  # the step is a retry, which repeats its earlier calls first
            await book("by the reader")
    assert len(await fence.calls_of("chat")) == 3


# ---- threads ---------------------------------------------------------------------------------------------------------


def shipping(shop, **options):
    @fenced(undo=lambda undo: shop.rows.pop(undo.args["parcel"]), **options)
    def ship(parcel: str) -> str:
        shop.rows[parcel] += 1
        return this_call().call_id

    return ship


def in_pool(function, *values):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(function, values))


@scene
async def test_a_transaction_is_carried_into_a_pool_and_ends_in_another_thread(shop):
    fence = await shop.open(ship := shipping(shop))
    block, context, error = fence.transaction("order"), contextvars.copy_context(), KeyError()
    await asyncio.to_thread(context.run, block.__enter__)
    call_ids = await asyncio.to_thread(in_pool, context.run(carry, ship), "a", "b")
    await asyncio.to_thread(block.__exit__, KeyError, error, None)
    assert shop.changed == {}
    assert all(f"ship ({call_id})" in error.__notes__[0] for call_id in call_ids)


@scene
async def test_a_keyed_call_that_a_pool_makes_outside_is_refused(shop):
    fence = await shop.open(ship := shipping(shop, key=lambda args: args["parcel"]))

    async def block():
        async with fence.transaction("order"):
            await asyncio.to_thread(in_pool, ship, "a", "b")
            raise KeyError

    with pytest.raises(UsageError, match=r"carry\(function\).*fence\.step"):
        await block()
    assert shop.changed == {}


def in_threads(function, *values):
    def run(value):
        with suppress(UsageError):
            function(value)

    for value in values:
        thread = threading.Thread(target=run, args=[value])
        thread.start()
        thread.join()


@pytest.mark.parametrize("in_pool", [in_pool, in_threads])
@pytest.mark.parametrize("is_carried", [False, True])
@scene
async def test_a_tool_is_carried_into_a_pool_or_refused(shop, is_carried, in_pool):
    ship = shipping(shop, key=lambda args: args["parcel"])

    @fenced(undo=lambda undo: None)
    async def ship_all() -> None:
        await asyncio.to_thread(in_pool, carry(ship) if is_carried else ship, "a", "b")
        raise OSError

    await shop.ask(await shop.open(ship, ship_all), ship_all)
    await asyncio.sleep(60)
    assert shop.changed == {}


@pytest.mark.parametrize("to_thread", [asyncio.to_thread, anyio.to_thread.run_sync])
@pytest.mark.parametrize("key", [None, lambda args: args["hotel"]], ids=["", "key"])
@pytest.mark.parametrize("lands", ["within the block", "after the block"])
def test_a_plain_tool_whose_thread_the_block_stops_waiting_for_is_undone(to_thread, key, lands):
    rooms, has_started, may_land, has_ended = set(), threading.Event(), threading.Event(), threading.Event()

    @fenced(undo=lambda undo: rooms.discard(undo.args["hotel"]), key=key, settle=0)
    def book(hotel: str) -> None:
        if hotel == "slow":
            has_started.set()
            may_land.wait(60)
        rooms.add(hotel)

    def book_slowly():
        with suppress(NotDone):
            book("slow")
        has_ended.set()

    async def trip():
        async with Fence.open([book], connection=MemoryCluster().connect(), tenant=None) as fence:
            async with fence.transaction("trip"):
                slow = asyncio.create_task(to_thread(book_slowly))
                await asyncio.to_thread(has_started.wait, 60)
                slow.cancel()
                if lands == "within the block":
                    may_land.set()
                    await asyncio.to_thread(has_ended.wait, 60)
                await to_thread(book, "other")
            may_land.set()

    asyncio.run(trip())
    assert rooms == {"other"}


def test_outside_of_any_place_there_is_nothing_to_carry():
    with pytest.raises(UsageError, match="nothing to carry"):
        carry(print)


@pytest.mark.parametrize("is_callable_object", [False, True])
def test_carry_covers_a_coroutine_that_a_plain_callable_returns(is_callable_object):
    seats, runs = set(), []

    @fenced(undo=lambda undo: seats.discard(undo.args["seat"]))
    async def book(seat: int) -> None:
        runs.append(seat)
        seats.add(seat)

    class Logged:
        async def __call__(self, seat):
            return await book(seat)

    def logged(seat):
        return book(seat)

    with (
        MemoryFence.start([book], tenant=None) as fence,
        suppress(KeyError),
        fence.transaction("trip"),
        ThreadPoolExecutor() as pool,
    ):
        carried = carry(Logged() if is_callable_object else logged)
        pool.submit(lambda: asyncio.run(carried(1))).result()
        raise KeyError
    assert (runs, seats) == ([1], set())
