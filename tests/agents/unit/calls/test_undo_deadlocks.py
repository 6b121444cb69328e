"""Undos that need a resource of the call that waits for them, or of an outer call that still runs."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

from epochfence.agents import NotDone, fenced
from epochfence.agents.adapter import CallIdentity, ModelCall
from epochfence.clients.operator import Operator
from tests.support.logs.shop import scene


class DeclinedError(Exception):
    pass


class QuestionError(Exception):
    pass


def shared(shop):
    return shop.tool(key=lambda args: f"{args['row']} {args['amount']}")


def outer_tool(shop, body, **options):
    """It adds 100 to its row, and its undo writes the old row back."""

    async def put_back(undo):
        await asyncio.sleep(1)
        shop.rows[undo.args["row"]] = undo.before

    async def read(args):
        return shop.rows[args["row"]]

    usual = {"timeout": 20, "settle": 5, "no_effect": DeclinedError}

    @fenced(undo=put_back, resource=lambda args: args["row"], before=read, **usual | options)
    async def ship(row: str) -> None:
        await body(row)
        shop.rows[row] += 100

    return ship


async def assert_undone_without_alerts(shop):
    await asyncio.sleep(120)
    assert shop.changed == {}
    assert [one.decision.call_id for one in shop.cluster.decisions() if one.decision.verdict == "ESCALATE"] == []


async def while_running(shop, fence, ship, rows):
    """Start an outer call on each row, and make them the last holders of the calls of "opener"."""
    calls = [asyncio.create_task(shop.ask(fence, ship, row, conversation=row)) for row in rows]
    await asyncio.sleep(1)
    assert (await fence.rollback("opener")).undone == []
    return await asyncio.gather(*calls)


@pytest.mark.parametrize("path", ["direct", "in a transaction", "through a keyed tool"])
@pytest.mark.parametrize(
    ("error", "in_doubt"), [(ConnectionResetError, "undo"), (DeclinedError, "finish"), (None, "undo")]
)
@scene
async def test_the_last_holder_has_the_resource_of_its_shared_calls(shop, error, path, in_doubt):
    add = shared(shop)

    async def add_two(row: str) -> None:
        await add(row, 1)
        await add(row, 2)

    keyed = fenced(undo=lambda undo: None, key=lambda args: args["row"], share_result=True)(add_two)
    inner = keyed if path == "through a keyed tool" else add_two

    async def body(row):
        async with fence.transaction("part") if path == "in a transaction" else nullcontext():
            await inner(row)
            await asyncio.sleep(2)
            if error is ConnectionResetError:
                raise error
        if error is not None:
            raise error

    ship = outer_tool(shop, body, in_doubt=in_doubt)
    fence = await shop.open(add, keyed, ship)
    await shop.ask(fence, inner, "a", conversation="opener")
    with suppress(DeclinedError):
        await while_running(shop, fence, ship, "a")
    report = await asyncio.wait_for(fence.undo((await fence.calls_of("a"))[0].call_id), 600)
    assert report.not_undone == []
    await assert_undone_without_alerts(shop)


@scene
async def test_two_last_holders_have_the_resources_of_each_others_shared_calls(shop):
    async def body(row):
        await add("b" if row == "a" else "a")
        await asyncio.sleep(2)
        raise ConnectionResetError

    add = shared(shop)
    ship = outer_tool(shop, body)
    fence = await shop.open(add, ship)
    for row in "ab":
        await shop.ask(fence, add, row, conversation="opener")
    await while_running(shop, fence, ship, "ab")
    await assert_undone_without_alerts(shop)


@pytest.mark.parametrize("end", ["error", "undo", "rollback"])
@scene
async def test_a_run_after_a_question_has_the_resource_of_an_earlier_inner_call(shop, end):
    errors = [QuestionError, *[ConnectionResetError] * (end == "error")]

    async def body(row):
        await add(row)
        if errors:
            raise errors.pop(0)

    add = shop.tool()
    ship = outer_tool(shop, body)
    fence = await shop.open(add, ship)
    for _ in range(2):
        with suppress(QuestionError, NotDone):
            call = ModelCall(lambda: CallIdentity("trip", "1", "a"), "ship", asks=(QuestionError,))
            await fence.around(call, lambda: ship("a"))
    if end != "error":
        outer = next(call for call in await fence.calls_of("trip") if call.tool == "ship")
        report = await (fence.undo(outer.call_id) if end == "undo" else fence.rollback("trip"))
        assert (report.not_undone, shop.changed) == ([], {})
    await assert_undone_without_alerts(shop)


@pytest.mark.parametrize("dies_after_s", [0.5, 3, 15])
@scene
async def test_a_shared_call_that_is_not_awaited_is_undone_after_a_crash(shop, dies_after_s):
    def tools():
        async def body(row):
            await add(row)
            await asyncio.sleep(2)
            raise ConnectionResetError

        add = shared(shop)
        return add, outer_tool(shop, body)

    add, ship = tools()
    fence, crash = await shop.mortal(add, ship)
    await shop.ask(fence, add, "a", conversation="opener")
    running = asyncio.create_task(while_running(shop, fence, ship, "a"))
    await asyncio.sleep(2 + dies_after_s)
    crash()
    running.cancel()
    await shop.open(*tools())
    await assert_undone_without_alerts(shop)


@pytest.mark.parametrize("way", ["undo", "undo of its transaction", "rollback"])
@pytest.mark.parametrize("succeeds", [True, False])
@scene
async def test_an_undo_from_outside_waits_for_the_running_outer_call(shop, way, succeeds):
    async def body(row):
        await asyncio.sleep(1)
        async with fence.transaction("part"):
            await add(row)
        shop.rows[row] += 10
        await asyncio.sleep(5)
        if not succeeds:
            raise ConnectionResetError

    add = shop.tool()
    ship = outer_tool(shop, body)
    fence = await shop.open(add, ship)
    running = asyncio.create_task(shop.ask(fence, ship, "a"))
    await asyncio.sleep(0.5)
    bookmark = (await fence.missed("trip")).bookmark
    await asyncio.sleep(2)
    _, transaction, inner = await fence.calls_of("trip")
    if way == "rollback":
        report = await fence.rollback("trip", bookmark=bookmark)
    else:
        report = await fence.undo((inner if way == "undo" else transaction).call_id)
    await running
    if succeeds:
        assert shop.changed == {"a": 111}
        assert "its outer call has the same resource" in str(report)
    else:
        await assert_undone_without_alerts(shop)


@scene
async def test_a_tool_undoes_its_own_inner_call_at_once(shop):
    async def body(row):
        await add(row)
        await fence.undo(shop.ids[0])

    add = shop.tool()
    ship = outer_tool(shop, body)
    fence = await shop.open(add, ship)
    assert (await shop.ask(fence, ship, "a"), shop.changed) == (None, {"a": 100})


@pytest.mark.parametrize("is_kept", [True, False])
@scene
async def test_an_undo_that_was_escalated_while_it_waited_runs_unless_the_call_is_kept(shop, is_kept):
    async def body(row):
        await asyncio.sleep(5_000)
        raise DeclinedError

    add = shop.tool()
    ship = outer_tool(shop, body, timeout=6_000)
    fence = await shop.open(add, ship)
    await shop.ask(fence, add, "a")
    running = asyncio.create_task(shop.ask(fence, ship, "a"))
    await asyncio.sleep(1)
    undoing = asyncio.create_task(fence.undo(shop.ids[0]))
    await asyncio.sleep(4_900)
    operator = Operator(await shop.stack.enter_async_context(shop.cluster.connect()), "operator")
    (escalated,) = shop.for_a_person()
    if is_kept:
        assert [decision async for decision in operator.keep(escalated)]
    await asyncio.wait_for(asyncio.gather(running, undoing, return_exceptions=True), 3_000)
    await asyncio.sleep(60)
    assert shop.changed == ({"a": 1} if is_kept else {})
