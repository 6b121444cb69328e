"""What the manual of FastMCP shows, with the fence and with its defaults.

`Seats` is the backend: `starts` lists the seat of each run of the tool, and `taken` the seats that are booked now.
`@in_a_fence` runs a coroutine at once, in virtual time. A client that sends `KEY` twice is retrying one request.
"""

import asyncio
from typing import Any

import pytest
from fastmcp import Client, Context, FastMCP
from fastmcp.dependencies import Depends
from fastmcp.server.middleware.error_handling import RetryMiddleware
from mcp.server.auth.middleware.auth_context import auth_context_var
from mcp.server.auth.middleware.bearer_auth import AuthenticatedUser
from mcp.server.auth.provider import AccessToken

from epochfence.agents import Fence, fenced
from epochfence.agents.fastmcp import FenceMiddleware
from epochfence.agents.mcp import conversation_of
from epochfence.agents.take_back import take_back_tool
from epochfence.testing import MemoryCluster
from tests.support.frameworks.conversation import Seats, in_a_fence

KEY = {"dev.epochfence/idempotency-key": "trip-7/1"}


async def call_tool(client: Any, name: str, arguments: dict[str, Any], meta: dict[str, Any] | None = None) -> str:
    """Return the text that the model would read."""
    result = await client.call_tool(name, arguments, meta=meta, raise_on_error=False)
    return " ".join(part.text for part in result.content)


@pytest.mark.parametrize("namespace", [None, "air"])
@pytest.mark.parametrize("fenced_in", [["outer"], ["inner"], ["outer", "inner"]])
def test_a_mounted_tool_is_fenced_once(namespace: str | None, fenced_in: list[str]) -> None:
    seats = Seats()
    book, name = seats.booking(), "air_book" if namespace else "book"

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        servers = {"outer": FastMCP("outer", mask_error_details=True), "inner": FastMCP("inner", tools=[book])}
        servers["outer"].mount(servers["inner"], namespace=namespace)
        for one in fenced_in:
            servers[one].add_middleware(FenceMiddleware(fence))
        async with Client(servers["outer"]) as client:
            for _ in ("a request", "its retry"):
                assert await call_tool(client, name, {"seat": 1}, KEY) == "seat 1 is yours"
            assert seats.starts == [1]
            assert await call_tool(client, name, {"seat": 1}) == "seat 1 is yours"  # without the key, a new request
            assert seats.starts == [1, 1]
            assert "is being undone" in await call_tool(client, name, {"seat": 2, "wait": 8})  # it times out

    assert seats.starts == [1, 1, 2]
    assert seats.taken == [1, 1]


def test_calls_through_the_server_are_calls_of_their_own_and_are_found_in_any_order() -> None:
    first_order = [1, 2, 1]
    order_of_the_retry = [2, 1, 1]
    orders = iter([first_order, order_of_the_retry])
    seats = Seats()
    book = seats.booking()

    async def batch(context: Context) -> str:
        answers = [await context.fastmcp.call_tool("book", {"seat": seat}) for seat in next(orders)]
        return ", ".join(answer.content[0].text for answer in answers)

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        async with Client(FastMCP("seats", tools=[book, batch], middleware=[FenceMiddleware(fence)])) as client:
            for order in (first_order, order_of_the_retry):
                assert await call_tool(client, "batch", {}, KEY) == ", ".join(f"seat {seat} is yours" for seat in order)
        assert seats.starts == first_order  # the retry has run nothing


def test_a_tool_whose_name_looks_like_a_mounted_one_makes_two_calls() -> None:
    seats = Seats()
    book = seats.booking()

    async def double_book(seat: int, context: Context) -> None:
        for _ in range(2):
            await context.fastmcp.call_tool("book", {"seat": seat})

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        async with Client(FastMCP("seats", tools=[book, double_book], middleware=[FenceMiddleware(fence)])) as client:
            for _ in range(2):
                await call_tool(client, "double_book", {"seat": 1}, KEY)
        assert seats.taken == [1, 1]


@pytest.mark.parametrize(("meta", "starts"), [(KEY, 2), (None, 4)], ids=["a request and its retry", "two requests"])
def test_a_tool_that_calls_a_mounted_tool_twice_makes_two_calls(meta: Any, starts: int) -> None:
    seats = Seats()
    book = seats.booking()

    async def twice(context: Context) -> None:
        for _ in range(2):
            await context.fastmcp.call_tool("air_book", {"seat": 1})

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        outer = FastMCP("outer", tools=[twice], middleware=[FenceMiddleware(fence)])
        outer.mount(FastMCP("inner", tools=[book], middleware=[FenceMiddleware(fence)]), namespace="air")
        async with Client(outer) as client:
            for _ in range(2):
                await call_tool(client, "twice", {}, meta)
        assert seats.starts == [1] * starts


def test_middleware_retries_a_failure_without_an_effect() -> None:
    tries = []

    def connection() -> object:
        return object()

    @fenced(undo=None, key=None, no_effect=ConnectionRefusedError)
    async def book(seat: int, database: object = Depends(connection)) -> str:
        tries.append(seat)
        if len(tries) < 3:
            raise ConnectionRefusedError("the service restarts")
        return "booked"

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        server = FastMCP("seats", tools=[book], middleware=[RetryMiddleware(), FenceMiddleware(fence)])
        async with Client(server) as client:
            assert (await call_tool(client, "book", {"seat": 1}), tries) == ("booked", [1, 1, 1])


def test_a_signed_in_user_takes_back_nothing_of_another_user_with_the_same_conversation_id() -> None:
    seats = Seats()
    book, trip = seats.booking(), {"dev.epochfence/conversation": "trip-7"}

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        server = FastMCP("seats", tools=[book, take_back_tool(fence)], middleware=[FenceMiddleware(fence)])

        async def as_user(user: str, name: str, arguments: dict[str, Any], meta: Any = trip) -> str:
            auth_context_var.set(AuthenticatedUser(AccessToken(token="t", client_id="app", scopes=[], subject=user)))
            async with Client(server) as client:
                return await call_tool(client, name, arguments, meta)

        await as_user("ada", "book", {"seat": 1})
        assert "Nothing was taken back" in await as_user("bob", "take_back", {"number": 1})
        assert "no conversation" in await as_user("ada", "take_back", {"number": 1}, None)
        assert seats.taken == [1]
        await fence.rollback(conversation_of("trip-7", client_id="app", subject="ada"))
        assert seats.taken == []


@pytest.mark.parametrize(
    ("has_key", "meta", "starts"),
    [
        pytest.param(True, KEY, [1], id="the tool and the client have a key: it runs once"),
        pytest.param(True, None, [1], id="the tool has a key: it runs once"),
        pytest.param(False, None, [1, 1], id="no key: two calls"),
        pytest.param(False, KEY, [], id="only the client has a key: refused"),
        pytest.param(True, {"dev.epochfence/conversation": "trip"}, [], id="a conversation: refused"),
    ],
)
def test_a_background_task_is_fenced_or_refused_by_name(has_key: bool, meta: Any, starts: list[int]) -> None:
    import fastmcp_tasks as tasks

    seats = Seats()
    book = seats.booking(key=(lambda args: args["seat"]) if has_key else None, timeout=60)

    async def scene() -> list[str]:
        async with Fence.open([book], connection=MemoryCluster().connect(), tenant=None) as fence:
            server = FastMCP("seats", middleware=[FenceMiddleware(fence)])
            server.add_extension(tasks.TasksExtension())
            server.tool(book, task=True)
            async with Client(server) as client:
                return [await call_tool(client, "book", {"seat": 1}, meta) for _ in range(2)]

    for answer in asyncio.run(scene()):  # the queue of tasks has a clock of its own
        assert ("seat 1 is yours" if starts else "book is a background task") in answer
    assert seats.starts == starts


@pytest.mark.parametrize("field", ["dev.epochfence/idempotency-key", "idempotency_key", "idempotencyKey"])
def test_a_retry_is_recognized_under_each_spelling_of_its_key(field: str) -> None:
    seats = Seats()

    @in_a_fence(book := seats.booking())
    async def _(fence: Fence) -> None:
        async with Client(FastMCP("seats", tools=[book], middleware=[FenceMiddleware(fence)])) as client:
            for value in ("a", "a", 7, "7"):
                assert await call_tool(client, "book", {"seat": 1}, {field: value}) == "seat 1 is yours"
            with pytest.raises(Exception, match="must be a string"):
                await client.call_tool("book", {"seat": 1}, meta={field: ["a"]})

    assert seats.starts == [1, 1]


def test_a_client_without_a_conversation_reads_of_a_repeat_but_not_of_its_own_retry() -> None:
    seats = Seats()

    @in_a_fence(book := seats.booking(key="seat"))
    async def _(fence: Fence) -> None:
        async with Client(FastMCP("seats", tools=[book], middleware=[FenceMiddleware(fence)])) as client:
            answers = [await call_tool(client, "book", {"seat": 1}, meta) for meta in (KEY, KEY, None)]
        assert ["nothing new was done" in answer for answer in answers] == [False, False, True]
        assert answers[2].startswith("seat 1 is yours")

    assert seats.starts == [1]
