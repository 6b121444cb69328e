"""Who gives a value of the wrong type is told its name, and not where it broke."""

from collections.abc import Callable
from typing import Any

import pytest

from epochfence.clients import Compensator, MemoryJournal, Planner, Terms, ToolGateway, call_ids
from epochfence.clients.ledgers import Ledgers
from epochfence.clients.operator import Operator
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster, Trace, run


def book(tool_run: Any) -> str:
    return "seat 12"


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda: call_ids.for_business_key("refund", 17), "key is 17: it must be a str"),
        (lambda: call_ids.for_business_key(None, "17"), "kind is None: it must be a str"),
        (lambda: call_ids.for_step(7, 1, "call_a"), "scope is 7: it must be a str, such as str(conversation_id)"),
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
        (lambda planner: planner.run(book, terms="REPLAY"), "terms is 'REPLAY': it must be a Terms, such as Terms("),
        (lambda planner: planner.run(book, labels=[1]), "labels is [1]: it must be a Mapping, such as {"),
        (lambda planner: planner.run(book, terms=Terms("AGAIN")), "policy is 'AGAIN': it must be COMPENSATE or REPLAY"),
        (lambda planner: planner.run(book, terms=Terms(orphans=None)), "orphans is None: it must be "),
        (lambda planner: planner.run(book, terms=Terms("REPLAY")), "policy REPLAY needs an idempotency_key"),
        (lambda planner: planner.run(book, labels={"order": "\udc80"}), "a label's value is not valid Unicode"),
        (lambda planner: planner.run(book, idempotency_key="\udc80"), "idempotency_key is not valid Unicode"),
        (lambda planner: planner.run(book, tool="\udc80"), "tool is not valid Unicode"),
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


def test_an_operator_that_is_asked_with_the_wrong_type() -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection:
            with pytest.raises(UsageError, match="call_id is 12: it must be a str"):
                await anext(Operator(connection, "support").no_effect(12))

    run(scene())


def test_terms_may_be_given_by_their_names() -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            permit = await planner.open("book", idempotency_key="7", terms=Terms("REPLAY", "REPORT"))
            assert (await planner.timeout(permit)).epoch == 2

    run(scene())


@pytest.mark.parametrize(
    "make",
    [
        Planner,
        Operator,
        Ledgers,
        lambda connection, name: ToolGateway(connection, {}, journal=MemoryJournal(), name=name),
        lambda connection, name: Compensator(connection, {}, journal=MemoryJournal(), name=name),
    ],
)
def test_a_name_that_is_no_text(make) -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection:
            with pytest.raises(UsageError, match=" is 7: it must be a str"):
                make(connection, 7)

    run(scene())


@pytest.mark.parametrize("kind", [ToolGateway, Compensator])
def test_a_handler_that_is_none(kind: Any) -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection:
            with pytest.raises(UsageError, match="the function of book is 'ok': it must be a function"):
                kind(connection, {"book": "ok"}, journal=MemoryJournal())

    run(scene())
