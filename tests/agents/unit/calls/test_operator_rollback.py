"""What `epochfence undo` tells a person while an undo is stuck."""

import asyncio

import pytest

from epochfence.agents import fenced
from epochfence.calls.call_log import CallLog
from epochfence.calls.rollback.operator_rollback import OperatorRollback
from epochfence.calls.rollback.reports import NotUndoneReason
from epochfence.calls.rollback.undo_forecast import NO_TOOL, UNFINISHED
from epochfence.clients.operator import Operator
from epochfence.wire.call_names import to_undo_id
from tests.support.logs.shop import scene

HELD = "another call or transaction has got its answer by its key"


async def person(shop):
    connection = await shop.stack.enter_async_context(shop.cluster.connect())
    return OperatorRollback(CallLog(connection, "operator", 30_000))


async def chosen(shop):
    asked = await person(shop)
    await asked.select_conversation("trip", None, None)
    return asked


async def applied(shop):
    asked = await chosen(shop)
    return [(line.state, line.reason) async for line in asked.apply(await asked.preview(), 300)]


async def with_a_failing_undo(shop):
    """Row a is booked. Row b was late, and its undo has failed so often that it needs a person. Returns the kill."""
    fence, kill = await shop.mortal(add := shop.tool())
    shop.undo_fails = lambda undo: undo.args["row"] == "b"
    await shop.ask(fence, add, "a")
    await shop.ask(fence, add, "b", takes=4)
    while not shop.for_a_person():
        await asyncio.sleep(1)
    return kill


@scene
async def test_the_preview_names_an_undo_that_has_not_succeeded_and_the_calls_behind_it(shop):
    await with_a_failing_undo(shop)
    assert [(line.state, line.reason) for line in await (await chosen(shop)).preview()] == [
        ("to undo", "it needs a person: its undo has not succeeded"),
        ("to undo", "it waits for the undo of a later call"),
    ]


@pytest.mark.parametrize("is_running", [True, False])
@scene
async def test_tries_of_an_agent_that_has_gone_are_no_sign_that_one_runs(shop, is_running):
    kill = await with_a_failing_undo(shop)
    if not is_running:
        kill()
    (state, reason), earlier = await applied(shop)
    assert (state, earlier, shop.changed) == ("needs a person", ("waits", "a later call is first"), {"a": 1, "b": 1})
    assert ("no process has tried it while this command waited" in reason) != is_running


@scene
async def test_a_rollback_that_is_asked_for_twice_is_one_and_the_next_agent_does_it(shop):
    fence, kill = await shop.mortal(add := shop.tool())
    await shop.ask(fence, add, "a")
    kill()
    assert not await (await chosen(shop)).is_already_requested()
    assert await applied(shop) == await applied(shop)
    assert await (await chosen(shop)).is_already_requested()
    assert sum(call_id.startswith("rollback/") for call_id in shop.states()) == 1
    await shop.replica()
    await asyncio.sleep(60)
    assert (shop.undone, shop.changed) == (["a"], {})


async def with_a_tool_that_has_gone(shop):
    """Row a was booked by `add`, then rows b and c by `old`. The agent that runs now has only `add`."""
    fence, kill = await shop.mortal(add := shop.tool(), old := shop.tool(name="old"))
    for tool, row in ((add, "a"), (old, "b"), (old, "c")):
        await shop.ask(fence, tool, row)
    kill()
    await shop.replica()


@scene
async def test_calls_whose_tool_no_agent_has_need_a_person(shop):
    await with_a_tool_that_has_gone(shop)
    assert await applied(shop) == [("cannot be undone", NO_TOOL)] * 2 + [("undone", "")]
    assert (shop.changed, len(shop.for_a_person())) == ({"b": 1, "c": 1}, 2)


@scene
async def test_a_rollback_that_waits_for_an_earlier_call_names_the_calls_that_it_has_left_out(shop):
    await with_a_tool_that_has_gone(shop)
    shop.undo_fails = lambda undo: True
    for _ in ("opens the rollback", "joins it"):
        *left_out, (state, _) = await applied(shop)
        assert (left_out, state in UNFINISHED) == ([("cannot be undone", NO_TOOL)] * 2, True)
    assert shop.changed == {"a": 1, "b": 1, "c": 1}


@scene
async def test_a_call_that_was_left_out_is_undone_by_the_next_agent_with_its_tool(shop):
    await with_a_tool_that_has_gone(shop)
    await applied(shop)
    await shop.open(shop.tool(name="old"))
    await asyncio.sleep(60)
    assert (shop.changed, shop.for_a_person()) == ({}, [])


@scene
async def test_the_preview_names_a_call_whose_answer_a_transaction_has_got_by_its_key(shop):
    fence, add = await shop.replica(key=lambda args: args["row"])
    await shop.ask(fence, add, "a")
    async with fence.transaction("other"):
        await add("a")
    assert [(line.state, line.reason) for line in await (await chosen(shop)).preview()] == await applied(shop)
    ((state, reason),) = await applied(shop)
    assert (state, reason.startswith(HELD), shop.changed) == ("cannot be undone", True, {"a": 1})
    assert "`epochfence undo`" in reason


@scene
async def test_a_transaction_that_goes_with_the_same_rollback_keeps_no_call(shop):
    fence, add = await shop.replica(key=lambda args: args["row"])
    await shop.ask(fence, add, "a")
    with fence.step("trip", step=2, tool_call_id="a"):
        async with fence.transaction("other"):
            await add("a")
    assert {line.state for line in await (await chosen(shop)).preview()} == {"to undo"}
    assert (set(await applied(shop)), shop.changed) == ({("undone", "")}, {})


async def with_a_shared_inner_call(shop):
    """The transaction `trip` has booked rows a and b. Another one has got the answer of a by its key."""
    fence, add = await shop.replica(key=lambda args: args["row"])
    for name, rows in (("trip", "ab"), ("other", "a")):
        async with fence.transaction(name):
            for row in rows:
                await add(row)
    return fence


@scene
async def test_the_preview_of_a_transaction_with_a_call_that_stays_is_what_happens(shop):
    await with_a_shared_inner_call(shop)
    shown = await (await chosen(shop)).preview()
    assert [line.state for line in shown] == ["to undo", "cannot be undone", "to undo"]
    assert [state for state, _ in await applied(shop)] == ["undone", "cannot be undone", "undone"]
    assert (shop.changed, shop.for_a_person()) == ({"a": 1}, [])


async def with_a_changed_inner_call(shop):
    """The transaction `trip` has booked rows a and b. Another conversation has changed a since."""
    fence, add = await shop.replica()
    async with fence.transaction("trip"):
        await add("a")
        await add("b")
    await shop.ask(fence, add, "a", conversation="other")
    return fence


@scene
async def test_the_preview_of_a_transaction_with_a_call_that_will_be_refused_is_what_happens(shop):
    await with_a_changed_inner_call(shop)
    shown = await (await chosen(shop)).preview()
    assert [line.state for line in shown] == ["to undo", "cannot be undone", "cannot be undone"]
    assert "needs a person" in shown[-1].reason
    assert [state for state, _ in await applied(shop)] == ["undone", "cannot be undone", "cannot be undone"]
    assert (shop.changed, len(shop.for_a_person())) == ({"a": 2}, 2)


@scene
async def test_a_transaction_is_undone_when_its_shared_call_has_been_undone_alone(shop):
    fence = await with_a_shared_inner_call(shop)
    await fence.rollback("trip")
    await fence.undo(shop.ids[0])
    report = await fence.rollback("trip")
    assert (report.not_undone, shop.changed, shop.for_a_person()) == ([], {}, [])
    assert set(await applied(shop)) == {("undone", "")}


@scene
async def test_the_preview_of_one_call_warns_that_another_relies_on_it(shop):
    await with_a_shared_inner_call(shop)
    asked = await person(shop)
    await asked.select_call(shop.ids[0])
    ((state, reason),) = [(line.state, line.reason) for line in await asked.preview()]
    assert (state, reason.startswith(HELD)) == ("to undo", True)


@scene
async def test_a_success_that_a_person_has_kept_after_its_undo_failed_is_shown_as_kept(shop):
    fence, add = await shop.replica()
    await shop.ask(fence, add, "a")
    shop.undo_fails = lambda undo: True
    while not shop.for_a_person():
        await applied(shop)
    operator = Operator(await shop.stack.enter_async_context(shop.cluster.connect()), "ada")
    assert [found async for found in operator.keep(to_undo_id(shop.ids[0]))]
    kept = [("cannot be undone", NotUndoneReason.KEPT_BY_OPERATOR.value)]
    assert [(line.state, line.reason) for line in await (await chosen(shop)).preview()] == kept
    assert (await applied(shop), shop.changed) == (kept, {"a": 1})


@scene
async def test_a_late_call_without_an_undo_is_said_to_need_a_person(shop):
    fence, add = await shop.replica(undo=None, before=None)
    await shop.ask(fence, add, "a")
    await shop.ask(fence, add, "b", takes=4)
    while not shop.for_a_person():
        await asyncio.sleep(1)
    late, in_time = (line.reason for line in await (await chosen(shop)).preview())
    assert ("`epochfence resolve`" in late, in_time) == (True, "no undo")


@scene
async def test_the_refusal_of_an_earlier_rollback_is_not_the_result_of_this_one(shop):
    fence = await with_a_changed_inner_call(shop)
    await fence.rollback("trip")
    await fence.rollback("other")
    assert (set(await applied(shop)), shop.for_a_person(), shop.changed) == ({("undone", "")}, [], {})


@scene
async def test_a_refusal_that_holds_again_is_reported_again(shop):
    await with_a_changed_inner_call(shop)
    first = await applied(shop)
    while await (await chosen(shop)).is_already_requested():
        await asyncio.sleep(1)
    assert (await applied(shop), shop.changed) == (first, {"a": 2})
    assert first[-1][1].startswith("its inner call add")


@pytest.mark.parametrize("by_a_person", [True, False])
@scene
async def test_a_shared_call_that_goes_with_its_own_transaction_later_is_reported_as_undone(shop, by_a_person):
    """The rollback meets the call first, while the other transaction still relies on it."""
    fence, add = await shop.replica(key=lambda args: args["row"])

    async def book(name, begins_s, books_s):
        await asyncio.sleep(begins_s)
        async with fence.transaction(name):
            await asyncio.sleep(books_s)
            await add("a")

    with fence.step("trip", step=1, tool_call_id="a"):
        await asyncio.gather(book("first", 0, 1), book("second", 0.5, 2))
    if by_a_person:
        assert await applied(shop) == [("undone", "")] * 3
    else:
        report = await fence.rollback("trip")
        assert (len(report.undone), report.not_undone) == (3, [])
    assert shop.changed == {}


@scene
async def test_a_tool_that_no_agent_has_releases_its_hold_and_needs_a_person(shop):
    add = shop.tool(key=lambda args: args["row"])

    @fenced(undo=lambda undo: None, timeout=3)
    async def outer() -> int:
        return await add("a")

    fence, kill = await shop.mortal(add, outer)
    await shop.ask(fence, add, "a")
    await shop.ask(fence, outer)
    kill()
    await shop.replica(key=lambda args: args["row"])
    (_, of_outer), (_, of_shared) = await applied(shop)
    assert (of_outer, of_shared, shop.changed, len(shop.for_a_person())) == (NO_TOOL, "", {}, 1)


@scene
async def test_a_call_whose_resource_has_changed_is_said_to_be_asked_for_all_the_same(shop):
    fence, kill = await shop.mortal(add := shop.tool())
    await shop.ask(fence, add, "a")
    await shop.ask(fence, add, "a", conversation="other")
    kill()
    ((state, reason),) = await applied(shop)
    assert (state, "The request is on record" in reason, shop.changed) == ("cannot be undone", True, {"a": 2})
    assert await (await chosen(shop)).is_already_requested()
