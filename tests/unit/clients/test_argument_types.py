"""Who gives a value of the wrong type is told its name, and not where it broke."""

from collections.abc import Callable
from typing import Any

import pytest

from epochfence.clients import Compensator, MemoryJournal, Planner, ToolGateway, call_ids
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, Trace, run


def book(tool_run: Any) -> str:
    return "seat 12"


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda: call_ids.for_business_key("refund", 17), "key is 17: it must be a str"),
        (lambda: call_ids.for_business_key(None, "17"), "kind is None: it must be a str"),
        (lambda: call_ids.for_step(7, 1, "call_a"), "scope is 7: it must be a str"),
        (lambda: call_ids.for_step("7", 1, None), "tool_call_id is None: it must be a str"),
        (lambda: call_ids.for_step("7", 1.5, "call_a"), "step is 1.5: it must be an int or a str"),
        (lambda: call_ids.for_step("7", 1, "call_a", "0"), "ordinal is '0': it must be an int"),
        (lambda: Trace("x").call(7, tool="t"), "call_id is 7: it must be a str"),
        (lambda: Trace("x").call("7", tool="t").timeout(call_id=7), "call_id is 7: it must be a str"),
    ],
)
def test_an_id_of_the_wrong_type(make: Callable[[], Any], why: str) -> None:
    with pytest.raises(UsageError) as raised:
        make()
    assert str(raised.value) == why


@pytest.mark.parametrize(
    ("ask", "why"),
    [
        (lambda planner: planner.run(book, call_id=12), "call_id is 12: it must be a str"),
        (lambda planner: planner.call("book", call_id=12), "call_id is 12: it must be a str"),
        (lambda planner: planner.resume(12), "call_id is 12: it must be a str"),
        (lambda planner: planner.cancel(12), "call_id is 12: it must be a str"),
        (lambda planner: planner.settled(12, 1_000), "call_id is 12: it must be a str"),
        (lambda planner: planner.call(book), "tool is <function book at "),
        (lambda planner: planner.run("ok"), "function is 'ok': it must be a function"),
        (lambda planner: planner.run("ok", tool="book"), "function is 'ok': it must be a function"),
        (lambda planner: planner.run(book, tool=7), "tool is 7: it must be a str"),
        (lambda planner: planner.run(book, idempotency_key=7), "idempotency_key is 7: it must be a str"),
        (lambda planner: planner.open("book", runner=7), "runner is 7: it must be a str"),
        (lambda planner: planner.run(book, terms="REPLAY"), "terms is 'REPLAY': it must be a Terms"),
    ],
)
def test_a_planner_that_is_asked_with_the_wrong_type(ask: Callable[[Planner], Any], why: str) -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            with pytest.raises(UsageError) as raised:
                await ask(planner)
        assert str(raised.value).startswith(why)
        assert cluster.decisions() == []

    run(scene())


@pytest.mark.parametrize("kind", [ToolGateway, Compensator])
def test_a_handler_that_is_none(kind: Any) -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection:
            with pytest.raises(UsageError, match="the function of book is 'ok': it must be a function"):
                kind(connection, {"book": "ok"}, journal=MemoryJournal())

    run(scene())
