"""A transaction in a generator that a dependency injector drives."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import dishka
import httpx
import litestar
import pytest
from litestar.di import Provide
from litestar.exceptions import HTTPException

from epochfence.agents import Fence, fenced, this_call
from epochfence.errors import MisplacedError, UsageError
from epochfence.testing import MemoryCluster
from tests.support.logs.shop import scene

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


async def booking(shop):
    """A fence, and a request handler that books one seat."""

    @fenced(undo=lambda undo: shop.rows.update(seat=0), settle=0)
    async def book() -> None:
        shop.rows["seat"] = 1

    fence = await shop.open(book)

    async def handle():
        with fence.step("chat", step=1, tool_call_id="a"):
            await book()

    return fence, handle


@pytest.mark.parametrize("fails", [False, True])
@scene
async def test_dishka(shop, fails, caplog):
    fence, handle = await booking(shop)

    async def unit_of_work() -> AsyncIterator[str]:
        async with fence.transaction("order", covers_reader=True):
            if error := (yield "work"):
                raise error

    provider = dishka.Provider(scope=dishka.Scope.REQUEST)
    provider.provide(unit_of_work)
    with suppress(ExceptionGroup):
        async with dishka.make_async_container(provider)() as request:
            await request.get(str)
            await handle()
            if fails:
                raise RuntimeError
    assert (bool(shop.changed), "generator" in caplog.text) == (not fails, False)


@scene
async def test_a_provider_that_ignores_the_error_does_not_commit(shop):
    """github.com/reagento/dishka/issues/503"""
    fence, handle = await booking(shop)

    async def unit_of_work() -> AsyncIterator[str]:
        async with fence.transaction("order", covers_reader=True):
            yield "work"

    provider = dishka.Provider(scope=dishka.Scope.REQUEST)
    provider.provide(unit_of_work)

    async def serve():
        async with dishka.make_async_container(provider)() as request:
            await request.get(str)
            await handle()
            raise RuntimeError

    with pytest.raises(ExceptionGroup) as failure:
        await serve()
    assert (shop.changed, "if error := (yield)" in str(failure.value.exceptions[0])) == ({}, True)


def test_dishka_without_an_event_loop():
    seats = set()

    @fenced(undo=lambda undo: seats.discard(undo.key), settle=0)
    def book() -> None:
        seats.add(this_call().idempotency_key)

    def unit_of_work() -> Iterator[str]:
        with fence.transaction("order", covers_reader=True):
            raise (yield "work")

    provider = dishka.Provider(scope=dishka.Scope.REQUEST)
    provider.provide(unit_of_work)
    fence = Fence.start([book], connection=MemoryCluster().connect(), tenant=None)
    with fence, suppress(ExceptionGroup), dishka.make_container(provider)() as request:
        request.get(str)
        book()
        booked = len(seats)
        raise RuntimeError
    assert (booked, seats) == (1, set())


@pytest.mark.parametrize(
    ("path", "status", "changed"), [("/one?paid=1", 201, {"seat": 1}), ("/one?paid=0", 402, {}), ("/two", 500, {})]
)
@scene
async def test_litestar(shop, path, status, changed):
    fence, handle = await booking(shop)

    async def unit_of_work() -> AsyncGenerator[str, None]:
        async with fence.transaction("order", covers_reader=True):
            yield "work"

    async def current_user() -> str:
        return "user"

    @litestar.post("/one")
    async def one(work: str, paid: bool) -> None:
        await handle()
        if not paid:
            raise HTTPException(status_code=402)

    @litestar.post("/two")
    async def two(work: str, user: str) -> None:
        await handle()

    dependencies = {"work": Provide(unit_of_work), "user": Provide(current_user)}
    app = litestar.Litestar([one, two], dependencies=dependencies, logging_config=None, debug=True)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        response = await client.post(path)
    assert (response.status_code, shop.changed) == (status, changed)
    assert ("MisplacedError" in response.text) == (path == "/two")


@pytest.mark.parametrize("in_a_task", [False, True])
@pytest.mark.parametrize("covers", [True, False])
@scene
async def test_any_injector_gets_the_stated_scope(shop, in_a_task, covers):
    fence, handle = await booking(shop)

    async def unit_of_work():
        async with fence.transaction("order", covers_reader=covers):
            yield

    await anext(dependency := unit_of_work())
    with suppress(MisplacedError):  # a task may work for the generator or for its reader
        await (asyncio.create_task(handle()) if in_a_task else handle())
    assert bool(shop.changed) == (covers or not in_a_task)
    with pytest.raises(RuntimeError):
        await dependency.athrow(RuntimeError())
    assert bool(shop.changed) == (not covers and not in_a_task)


@scene
async def test_a_generator_must_state_whether_it_covers_its_reader(shop):
    fence, _ = await booking(shop)

    async def unit_of_work():
        async with fence.transaction("order"):
            yield

    with pytest.raises(UsageError, match="covers_reader=True"):
        await anext(unit_of_work())


@pytest.mark.parametrize("is_context_manager", [False, True])
@scene
async def test_no_call_starts_beside_a_transaction_whose_injector_has_dropped_the_context(shop, is_context_manager):
    fence, handle = await booking(shop)

    async def unit_of_work():
        async with fence.transaction("order", covers_reader=True):
            yield

    async with AsyncExitStack() as stack:
        if is_context_manager:
            await asyncio.create_task(stack.enter_async_context(asynccontextmanager(unit_of_work)()))
        else:
            await asyncio.ensure_future(anext(dependency := unit_of_work()))
            stack.push_async_callback(anext, dependency, None)
        with pytest.raises(MisplacedError, match="the task that opened it has ended"):
            await handle()
        assert shop.changed == {}
    await handle()
    assert shop.changed == {"seat": 1}


@scene
async def test_the_scope_must_be_a_boolean(shop):
    fence, _ = await booking(shop)
    with pytest.raises(UsageError, match="covers_reader"):
        fence.transaction("order", covers_reader="no")
