"""A transaction in a generator that a dependency injector drives."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import suppress

import dishka
import httpx
import litestar
import pytest
from litestar.di import Provide
from litestar.exceptions import HTTPException

from epochfence.agents import Fence, fenced, this_call
from epochfence.errors import UsageError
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
        async with fence.transaction("order"):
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
async def test_a_provider_that_ignores_the_error_is_reported(shop, caplog):
    """github.com/reagento/dishka/issues/503"""
    fence, handle = await booking(shop)

    async def unit_of_work() -> AsyncIterator[str]:
        async with fence.transaction("order"):
            yield "work"

    provider = dishka.Provider(scope=dishka.Scope.REQUEST)
    provider.provide(unit_of_work)
    with suppress(RuntimeError):
        async with dishka.make_async_container(provider)() as request:
            await request.get(str)
            await handle()
            raise RuntimeError
    assert "commits while an exception" in caplog.text


def test_dishka_without_an_event_loop():
    seats = set()

    @fenced(undo=lambda undo: seats.discard(undo.key), settle=0)
    def book() -> None:
        seats.add(this_call().idempotency_key)

    def unit_of_work() -> Iterator[str]:
        with fence.transaction("order"):
            raise (yield "work")

    provider = dishka.Provider(scope=dishka.Scope.REQUEST)
    provider.provide(unit_of_work)
    fence = Fence.start([book], connection=MemoryCluster().connect())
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
        async with fence.transaction("order"):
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
@pytest.mark.parametrize(("covers", "stays", "warns"), [(True, False, False), (False, True, False), (None, True, True)])
@scene
async def test_an_unknown_injector_needs_a_stated_scope(shop, caplog, in_a_task, covers, stays, warns):
    fence, handle = await booking(shop)

    async def unit_of_work():
        async with fence.transaction("order", covers_reader=covers):
            yield

    await anext(dependency := unit_of_work())
    await (asyncio.create_task(handle()) if in_a_task else handle())
    with pytest.raises(RuntimeError) as failure:
        await dependency.athrow(RuntimeError())
    assert bool(shop.changed) == stays
    assert ("generator" in caplog.text, "1 of book" in str(failure.value.__notes__)) == (warns, warns)


@pytest.mark.parametrize("covers", [None, True])
@scene
async def test_an_injector_that_drops_the_context_is_reported(shop, caplog, covers):
    fence, handle = await booking(shop)

    async def unit_of_work():
        async with fence.transaction("order", covers_reader=covers):
            yield

    await asyncio.ensure_future(anext(dependency := unit_of_work()))
    await handle()
    await anext(dependency, None)
    assert "covered no call" in caplog.text


@scene
async def test_the_scope_must_be_a_boolean(shop):
    fence, _ = await booking(shop)
    with pytest.raises(UsageError, match="covers_reader"):
        fence.transaction("order", covers_reader="no")
