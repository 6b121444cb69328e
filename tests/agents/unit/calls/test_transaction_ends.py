"""Which transactions are the same, and which calls their ends roll back."""

import asyncio

import pytest

from epochfence.agents import NotDone
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.transactions.transaction import NestedCall
from epochfence.clients.outcomes import (
    Committed,
    Compensated,
    Escalated,
)
from tests.support.logs.scripted_calls import FAILS, REFUSES, Reply, scenario
from tests.support.logs.shop import scene


async def begin(replica, name="trip", conversation="trip", outer=None, **place):
    transaction = replica.calls.transaction(name, 60_000)
    await transaction.begin(conversation, outer, **place)
    return transaction


def start(replica, transaction, seat):
    started = replica.calls.start(replica.request(seat, outer=transaction.outer))
    call = NestedCall("book", started.task, lambda: replica.calls.take_back(started))
    transaction.add(call)
    return call


@pytest.mark.parametrize("name", ["trip", "t" * 400], ids=["short", "long"])
@scenario
async def test_each_part_of_its_place_tells_a_transaction_apart(fleet, name):
    replica = await fleet.replica()
    around = await begin(replica, "around")
    for is_repeated in (False, True):
        for place in ({}, {"conversation": "other"}, {"step": "1"}, {"occurrence": 1}, {"outer": around.outer}):
            transaction = await begin(replica, name, **place)
            assert (transaction.is_repeated, parse_call_kind(transaction.outer.call_id)) == (is_repeated, "transaction")
            await transaction.end(None)
    assert replica.calls.running() == []
    await around.end(None)


@pytest.mark.parametrize("is_answered", [True, False])
@scenario
async def test_an_abandoned_call_stays_only_if_a_repetition_has_got_its_answer(fleet, is_answered):
    replica = await fleet.replica()
    transaction = await begin(replica)
    transaction.abandon(start(replica, transaction, "a"), may_be_repeated=True)
    await asyncio.sleep(1)
    if is_answered:
        await start(replica, transaction, "a").task
    ended, _ = await transaction.end(None)
    await asyncio.sleep(1)
    assert (type(ended.outcome), fleet.seats) == (Committed, ["a"] * is_answered)


@scenario
async def test_a_call_that_is_abandoned_after_the_commit_stays(fleet):
    replica = await fleet.replica()
    transaction = await begin(replica)
    call = start(replica, transaction, "a")
    await transaction.end(None)
    transaction.abandon(call, may_be_repeated=False)
    await asyncio.sleep(1)
    assert fleet.seats == ["a"]


@scene
async def test_a_commit_rolls_back_a_call_that_is_still_under_way(shop):
    fence, add = await shop.replica(in_doubt="finish")
    async with fence.transaction("trip"):
        await add("room")
        with pytest.raises(NotDone, match="under way"):
            await add("seat", takes=17)
    await asyncio.sleep(30)
    assert shop.changed == {"room": 1}


@pytest.mark.parametrize(("reply", "calls"), [(Reply(), {"a": "book"}), (FAILS, {"a": "book"}), (REFUSES, {})])
@scenario
async def test_a_transaction_lists_the_possible_effects_of_all_nested_blocks(fleet, reply, calls):
    replica = await fleet.replica(undo=None)
    outermost = inner = await begin(replica)
    for _ in range(2):
        enclosing, inner = inner, await begin(replica, outer=inner.outer)
        inner.enclosing = enclosing
    fleet.tool.replies = [reply]
    await start(replica, inner, "a").task
    assert (outermost.calls_with_effect, outermost.has_all_undos) == (calls, not calls)
    for transaction in (inner, enclosing, outermost):
        await transaction.end(None)


@pytest.mark.parametrize(("options", "kind", "seats"), [({}, Compensated, []), ({"undo": None}, Escalated, ["a"])])
@scenario
async def test_a_failed_transaction_reports_its_error_and_whether_an_effect_stays(fleet, options, kind, seats):
    replica = await fleet.replica(**options)
    transaction = await begin(replica)
    await start(replica, transaction, "a").task
    ended, left = await transaction.end(ValueError())
    assert (type(ended.outcome), left is not None, fleet.seats) == (kind, bool(seats), seats)
    assert "ValueError" in ended.outcome.reason
    assert (await replica.calls.unseen("trip", None, lambda _: False)).ends == []
