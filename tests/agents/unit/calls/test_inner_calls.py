"""An outer tool and its inner calls: failures that no retry can mend, and undos on a resource that both have."""

import asyncio
from contextlib import suppress

import pytest

from epochfence.agents import NotDone, fenced
from tests.support.logs.shop import scene
from tests.support.tool_defaults import fenced_with_defaults


async def propagates(inner):
    await inner


async def wraps(inner):
    try:
        await inner
    except NotDone as error:
        raise RuntimeError from error


async def groups(inner):
    async with asyncio.TaskGroup() as group:
        group.create_task(inner)


async def hides(inner):
    with suppress(NotDone):
        await inner
    raise RuntimeError


def finishing(body, **options):
    tries = []

    @fenced_with_defaults(undo=lambda undo: None, in_doubt="finish", idempotent=True, **options)
    async def order() -> str:
        tries.append(1)
        await body(len(tries))
        return "ordered"

    return order, tries


@pytest.mark.parametrize("options", [{}, {"undo": None}], ids=["undone", "escalated"])
@pytest.mark.parametrize("handle", [propagates, wraps, groups])
@scene
async def test_a_dead_inner_call_ends_the_retries(shop, handle, options):
    add = shop.tool(**options)
    order, tries = finishing(lambda _: handle(add("a", lands=1)))
    error = await shop.ask(await shop.open(add, order), order)
    assert not error.is_under_way
    assert len(tries) == 1


@scene
async def test_a_tool_that_hides_its_dead_inner_call_is_retried_up_to_its_limit(shop):
    add = shop.tool()
    order, tries = finishing(lambda _: hides(add("a", lands=1)), max_attempts=5)
    assert isinstance(await shop.ask(await shop.open(add, order), order), NotDone)
    await asyncio.sleep(300)
    assert (len(tries), shop.started, shop.changed) == (5, ["a"], {})


@scene
async def test_a_tool_that_does_without_its_inner_call_is_still_finished(shop):
    async def body(number):
        with suppress(NotDone):
            await add("a", lands=1)
        if number < 5:
            raise ConnectionResetError

    add = shop.tool()
    order, _ = finishing(body)
    assert await shop.ask(await shop.open(add, order), order) == "ordered"


@scene
async def test_a_keyed_inner_call_runs_again_after_its_undo(shop):
    add = shop.tool(key=lambda args: args["row"])
    order, _ = finishing(lambda number: add("a", lands=1 if number == 1 else None))
    assert await shop.ask(await shop.open(add, order), order) == "ordered"
    assert shop.changed == {"a": 1}


async def shipped(shop, *, has_undo, **inner):
    """A call that writes its resource after an inner call on it."""
    add = shop.tool()

    @fenced(undo=(lambda undo: shop.rows.clear()) if has_undo else None, key=None, resource=lambda args: "a")
    async def ship() -> None:
        with suppress(NotDone):
            await add("a", **inner)
        shop.rows["a"] = 100

    fence = await shop.open(add, ship)
    assert await shop.ask(fence, ship) is None
    return fence


@scene
async def test_a_rollback_spares_the_inner_call_of_an_outer_call_that_stays(shop):
    fence = await shipped(shop, has_undo=False)
    report = await fence.rollback("trip")
    assert (shop.changed, report.undone) == ({"a": 100}, [])


@scene
async def test_an_inner_call_on_the_resource_is_undone_only_with_its_outer_call(shop):
    fence = await shipped(shop, has_undo=True)
    assert "its outer call has the same resource" in str(await fence.undo(shop.ids[0]))
    assert shop.changed == {"a": 100}
    assert not (await fence.rollback("trip")).not_undone
    assert (shop.changed, shop.for_a_person()) == ({}, [])


@scene
async def test_an_outer_tool_goes_on_only_after_the_last_undo_on_its_resource(shop):
    await shipped(shop, has_undo=True, lands=4)
    await asyncio.sleep(60)
    assert (shop.changed, shop.for_a_person()) == ({"a": 100}, [])


@scene
async def test_a_conversation_is_told_the_end_of_a_failed_call_in_its_transaction(shop):
    fence, add = await shop.replica(undo=None, lookup=lambda call: None)
    with suppress(NotDone):
        async with fence.transaction("trip"):
            with pytest.raises(NotDone, match="It is not known"):
                await add("a", lands=10_000)
    await asyncio.sleep(60)
    assert "no effect of it stands" in (await fence.missed("trip")).text


@pytest.mark.parametrize("case", ["inner call", "found by the last lookup", "late error"])
@scene
async def test_an_escalated_call_without_an_undo_frees_its_resource(shop, case):
    add = shop.tool()

    async def find(call):
        return "shipped" if case != "late error" and asyncio.get_running_loop().time() >= 8 else None

    @fenced(
        undo=None,
        key=None,
        resource=lambda args: "a",
        timeout=3,
        settle=5,
        lookup=None if case == "inner call" else find,
    )
    async def ship() -> str:
        if case == "inner call":
            await add("a")
        await asyncio.sleep(4 if case == "late error" else 0)
        raise ConnectionResetError

    fence = await shop.open(add, ship)
    await shop.ask(fence, ship)
    await asyncio.sleep(60)
    assert await shop.ask(fence, add, "a") == 1
