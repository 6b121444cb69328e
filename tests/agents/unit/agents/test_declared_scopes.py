"""What the fence cannot know about a call's surroundings, it asks the author to state."""

import asyncio
import enum
import itertools
import sqlite3
from collections.abc import Iterable, Iterator
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, PlainSerializer

from epochfence.agents import AnswerNotStoredError, Fence, NotDone, fenced
from epochfence.agents.adapter import CallIdentity, ModelCall
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from tests.support.logs.shop import scene


def step(fence, **options):
    return fence.step("trip", step=1, tool_call_id="a", **options)


# ---- equal calls in a step -------------------------------------------------------------------------------------------


@scene
async def test_a_second_equal_call_is_refused_in_each_run_of_a_step(shop):
    fence, add = await shop.replica()
    for _ in range(2):
        with step(fence):
            assert await add("a") == 1
            with pytest.raises(UsageError, match=r'repeats="new".*repeats="same"'):
                await add("a")
    assert shop.changed == {"a": 1}


@scene
async def test_an_equal_call_is_refused_while_the_first_runs(shop):
    fence, add = await shop.replica()
    with step(fence):
        first, second = await asyncio.gather(add("a"), add("a"), return_exceptions=True)
    assert (first, type(second), shop.changed) == (1, UsageError, {"a": 1})


@scene
async def test_a_retry_after_a_cancellation_or_a_refusal_needs_no_declaration(shop):
    refusals = [KeyError()]

    @fenced(undo=lambda undo: None, no_effect=KeyError)
    async def book() -> None:
        if refusals:
            raise refusals.pop()
        await asyncio.sleep(3)
        shop.rows["seat"] += 1

    with step(await shop.open(book)):
        with pytest.raises(KeyError):
            await book()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(book(), 1)
        await book()
    assert shop.changed == {"seat": 1}


@scene
async def test_a_framework_may_invoke_one_tool_call_twice(shop):
    fence, add = await shop.replica()
    call = ModelCall(lambda: CallIdentity("chat", "1", "a"), "add", "a", {"row": "a"}, fence.tool_of(add))

    async def twice():
        return [await add("a"), await add("a")]

    with step(fence):
        assert await fence.around(call, twice) == [1, 1]


# ---- conversations and fences ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("member", [enum.Enum("Job", {"A": "a"}, type=str).A, enum.Enum("Job", {"A": "a"}).A])
@scene
async def test_an_enum_member_is_no_conversation(shop, member):
    fence, add = await shop.replica()
    call = ModelCall(lambda: CallIdentity(member, "1", "a"), "add", "a", {"row": "a"}, fence.tool_of(add))
    with pytest.raises(UsageError, match=r"member\.value"):
        fence.step(member, step=1, tool_call_id="a")
    for request in (fence.rollback, fence.calls_of, fence.missed, lambda _: fence.around(call, lambda: add("a"))):
        with pytest.raises(UsageError, match=r"member\.value"):
            await request(member)
    assert shop.started == []


@scene
async def test_a_str_enum_is_its_value(shop):
    fence, add = await shop.replica()
    await shop.ask(fence, add, "a", conversation=enum.StrEnum("Job", {"A": "a"}).A)
    await fence.rollback("a")
    assert shop.changed == {}


@scene
async def test_a_transaction_takes_no_call_or_transaction_of_another_fence(shop):
    other, add = await shop.replica()
    fence = await shop.open(name="other")
    async with fence.transaction("trip"):
        with pytest.raises(UsageError, match="another Fence"):
            await add("a")
        with pytest.raises(UsageError, match="another Fence"):
            await other.transaction("inner").__aenter__()
    assert shop.started == []


@pytest.mark.parametrize(
    "option",
    [
        {"show_errors": "false"},
        {"show_errors": None},
        {"name": 7},
        {"on_attention": "ops@example.com"},
        {"on_attention": lambda: None},
        {"close_timeout": True},
        {"wait_timeout_ms": "5000"},
        {"answer_timeout_ms": True},
    ],
)
@scene
async def test_an_option_of_the_wrong_type_is_refused_at_the_start(shop, option):
    with pytest.raises(UsageError, match=f"{next(iter(option))}="):
        await shop.open(**option)


async def open_as_on_kafka(**options):
    async with MemoryCluster().connect() as connection:
        connection.is_kafka = True
        async with Fence.open([], connection=connection, **options) as fence:
            return fence.in_log("book")


def test_a_fence_on_kafka_states_its_name():
    with pytest.raises(UsageError, match=r'name="shop".*name=None'):
        asyncio.run(open_as_on_kafka())
    assert [asyncio.run(open_as_on_kafka(name=name)) for name in (None, "shop")] == ["book", "shop/book"]


# ---- results ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("annotation", [Iterable[str], Iterator[str], list[str]])
@pytest.mark.parametrize("wrap", [iter, itertools.chain, lambda items: filter(None, items)])
@scene
async def test_a_returned_generator_has_run_before_the_commit(shop, annotation, wrap):
    def send(parcel):
        shop.rows[parcel] += 1
        return parcel

    @fenced(undo=lambda undo: shop.rows.clear())
    async def ship() -> annotation:
        return wrap(send(parcel) for parcel in "ab")

    fence = await shop.open(ship)
    for _ in range(2):
        sent = await shop.ask(fence, ship, step=1)
        assert shop.changed == {"a": 1, "b": 1}
        assert (list(sent), isinstance(sent, Iterator) or annotation != Iterator[str]) == (["a", "b"], True)


async def stream():
    yield "a"


@pytest.mark.parametrize("build", [stream, lambda: {"sent": (parcel for parcel in "ab")}, itertools.count])
@scene
async def test_a_generator_that_cannot_be_drained_is_not_committed(shop, build):
    @fenced(undo=lambda undo: shop.rows.clear())
    async def ship() -> object:
        shop.rows["label"] += 1
        return build()

    outcome = await shop.ask(await shop.open(ship), ship)
    await asyncio.sleep(60)
    assert (type(outcome), "list" in str(outcome.__cause__), shop.changed) == (NotDone, True, {})


class Ticket(BaseModel):
    seat: Annotated[Any, PlainSerializer(lambda seat: "a seat")]


@scene
async def test_a_repeat_gets_no_other_value_than_the_first_caller(shop):
    seat = object()

    @fenced(undo=lambda undo: None)
    async def book() -> Ticket:
        return Ticket(seat=seat)

    fence = await shop.open(book)
    assert (await shop.ask(fence, book, step=1)).seat is seat
    with pytest.raises(AnswerNotStoredError, match="another value"):
        await shop.ask(fence, book, step=1)


# ---- errors ----------------------------------------------------------------------------------------------------------


class SoldOutError(Exception):
    pass


def raise_own_class():
    raise SoldOutError("private")


def raise_built_in():
    raise ValueError("private")


def let_a_library_raise():
    sqlite3.connect(":memory:").execute("SELECT private")


@pytest.mark.parametrize("where", ["tool", "resource"])
@pytest.mark.parametrize("fail", [raise_own_class, raise_built_in, let_a_library_raise])
@scene
async def test_without_show_errors_a_model_reads_only_what_the_author_wrote(shop, fail, where):
    declared = (SoldOutError, ValueError, sqlite3.OperationalError)

    @fenced(undo=lambda undo: None, no_effect=declared, resource=lambda args: "a" if where == "tool" else fail())
    async def book() -> None:
        fail()

    fence = await shop.open(book, show_errors=False)
    call = ModelCall(lambda: CallIdentity("chat", "1", "a"), "book", "a", {}, fence.tool_of(book))
    with pytest.raises(NotDone) as told:
        await fence.around(call, book)
    assert ("private" in str(told.value)) == (fail is not let_a_library_raise)
