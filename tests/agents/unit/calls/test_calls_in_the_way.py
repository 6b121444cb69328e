"""Which calls hold up a new call or an undo, and which do not."""

import asyncio
from dataclasses import replace
from itertools import permutations

import pytest

from epochfence.calls import BusyError, PersonNeeded
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.ledgers.replica_coordination import QueueJoined, QueueLeft, queue_ledger
from epochfence.calls.locks.resource_conflicts import (
    RESOURCE_CHANGED_REASON,
    ResourceConflicts,
    fetch_own_and_ancestor_resources,
)
from epochfence.calls.locks.resource_queue import TicketsAhead
from tests.support.logs.scripted_calls import (
    FAILS,
    HANGS,
    REFUSES,
    Reply,
    about,
    now,
    scenario,
    to_ledger,
)


@pytest.mark.parametrize(
    ("first", "second", "at_s", "starts_at"),
    [
        ("trip", "trip", 1, 17),
        ("t" * 300, "t" * 300, 1, 17),
        ("trip", "other", 9.9, 9.9),
        ("trip", "other", 10.1, 17),
        (None, None, 1, 1),
    ],
    ids=["same", "long name", "other", "overdue", "none"],
)
@scenario
async def test_an_open_equal_call_is_in_the_way_in_its_conversation_or_when_overdue(
    fleet, first, second, at_s, starts_at
):
    doomed, replica = await fleet.replica(), await fleet.replica()
    fleet.tool.replies = [HANGS]
    await doomed.start("a", conversation=first)
    await doomed.crash()
    await asyncio.sleep(at_s - now())
    await replica.book("b", "a", conversation=second)
    assert fleet.tool.times == about([0, starts_at])


@pytest.mark.parametrize(
    ("options", "name", "starts_at"),
    [
        ({}, "hold", 0),
        ({"target_scope": "seats"}, "hold", 15),
        ({"undo": None}, "book", 0),
        ({"target": lambda _: None}, "book", 0),
    ],
)
@scenario
async def test_a_given_up_call_is_in_the_way_only_within_the_reach_of_its_undo(fleet, options, name, starts_at):
    replica = await fleet.replica(**options)
    fleet.tool.replies = [FAILS]
    await replica.book("a")
    replica.tool = replace(replica.tool, name=name)
    replica.calls.register(replica.tool)
    await replica.book("b", "a")
    assert fleet.tool.times == about([0, starts_at])


@pytest.mark.parametrize(("wait_timeout_ms", "earliest_s"), [(60_000, 30), (10_000, 20)])
@scenario
async def test_an_equal_call_waits_a_limited_time_for_a_tool_that_outlives_its_undo(fleet, wait_timeout_ms, earliest_s):
    replica = await fleet.replica(wait_timeout_ms=wait_timeout_ms)
    fleet.tool.replies = [Reply(30)]
    await replica.book("a")
    await replica.book("b", "a")
    assert earliest_s <= fleet.tool.times[1] < earliest_s + 5


@scenario
async def test_a_call_waits_for_each_of_its_targets_and_then_gets_its_arguments(fleet):
    async def last_arguments():
        return b"at %d" % now()

    replica, other = await fleet.replica(), await fleet.replica()
    fleet.tool.replies = [Reply(4), Reply(7)]
    for seat in "ab":
        await other.start(seat)
    await replica.book("c", alone_on=[b"c", b"a", b"b"], last_arguments=last_arguments)
    assert fleet.seats == ["a", "b", "at 8"]


@scenario
async def test_an_outer_call_holds_its_resource_after_a_deeply_nested_call_on_it(fleet):
    async def outer(call):
        await replica.book("middle", execute=middle, outer=call.run)
        return await Reply(5).play()

    async def middle(call):
        await asyncio.sleep(2)
        return (await replica.book("inner", outer=call.run, resources=["row"])).payload

    replica, other = await fleet.replica(), await fleet.replica(wait_timeout_ms=1_000)
    await replica.start("outer", execute=outer, resources=["row"])
    waiting = await replica.start("a", resources=["row"])
    await asyncio.sleep(1)
    with pytest.raises(BusyError, match="is not over yet"):
        await other.book("b", resources=["row"])
    await waiting
    assert (fleet.seats, fleet.tool.times) == (["inner", "a"], about([2, 7]))


@pytest.mark.parametrize("row", "xy")
@pytest.mark.parametrize(
    ("later", "is_changed"),
    [
        ("done", True),
        ("refused undone failed", False),
        ("done refused", True),
        ("done undone", True),
        ("done failed refused", True),
        ("irreversible", True),
    ],
)
@scenario
async def test_an_undo_and_its_preview_look_through_later_calls_without_an_effect(fleet, later, is_changed, row):
    replica = await fleet.replica(timeout_ms=100, settle_ms=0)
    first = to_call_ref(await replica.book("a", resources=["x", "y"]))
    for kind in later.split():
        fleet.tool.replies = [{"refused": REFUSES, "failed": FAILS}.get(kind, Reply())]
        fleet.undo.replies = [Reply(error=lambda: PersonNeeded("it has shipped"))] * (
            8 if kind == "irreversible" else 0
        )
        await replica.book(kind, resources=[row])
        if kind in ("undone", "irreversible"):
            await replica.calls.undo(kind)
    await asyncio.sleep(1)
    conflicts = ResourceConflicts(replica.calls.log)
    assert await conflicts.has_undo_conflict(first, ()) == is_changed
    assert not await conflicts.has_undo_conflict(first, later.split())
    report = await replica.calls.undo("a")
    assert ("a" in fleet.seats, [left.reason for left in report.not_undone]) == (
        is_changed,
        [RESOURCE_CHANGED_REASON] * is_changed,
    )


@scenario
async def test_an_undo_waits_for_a_later_undo_that_has_not_claimed_the_resource_yet(fleet):
    replica = await fleet.replica()
    for seat in "ab":
        await replica.book(seat, resources=["row"])
    replica.delay(to_ledger("resource/"), 3)
    await replica.calls.undo("b", wait=False)
    await asyncio.sleep(1)
    await replica.calls.undo("a")
    assert fleet.released == ["b", "a"]


@pytest.mark.parametrize("row", "xy")
@scenario
async def test_an_undo_whose_claim_is_overtaken_spares_the_new_effect(fleet, row):
    replica, other = await fleet.replica(), await fleet.replica(name="hold")
    await replica.book("a", resources=["x", "y"])
    replica.delay(to_ledger("resource/"), 2)
    await replica.calls.undo("a", wait=False)
    await asyncio.sleep(1)
    await other.book("b", resources=[row])
    await asyncio.sleep(5)
    assert (fleet.seats, fleet.states["undo/a"]) == (["a", "b"], "needs a person")


@scenario
async def test_a_preview_counts_an_outer_call_as_a_change_but_not_an_inner_call(fleet):
    async def execute(call):
        return (await replica.book("inner", outer=call.run, resources=["x"])).payload

    replica = await fleet.replica()
    outer = to_call_ref(await replica.book("outer", execute=execute, resources=["x", "y"]))
    inner = to_call_ref(await replica.calls.log.fetch_state("inner"))
    conflicts = ResourceConflicts(replica.calls.log)
    assert not await conflicts.has_undo_conflict(outer, ())
    assert [await conflicts.has_undo_conflict(inner, going) for going in ([], ["outer"])] == [True, False]
    assert await fetch_own_and_ancestor_resources(replica.calls.log, inner) == {"x", "y"}


def test_the_tickets_ahead_do_not_depend_on_the_order_of_reading():
    for leavings in permutations([QueueLeft(1, True), QueueLeft(2, True), QueueLeft(4, False)]):
        ahead = TicketsAhead(6)
        for number, entry in enumerate(leavings, 8):
            ahead.apply(number, entry)
        for number in range(7, 0, -1):
            ahead.apply(number, QueueJoined(str(number), "replica"))
        assert ahead.call_ids == ["3", "5"]


@pytest.mark.parametrize(("seconds", "tickets"), [(4.9, 1), (5.1, 0)])
@scenario
async def test_a_replica_takes_tickets_for_five_seconds_after_it_has_seen_anothers(fleet, seconds, tickets):
    replica = await fleet.replica()
    ledger = replica.calls.log.ledger(queue_ledger("row"))
    fleet.tool.replies = [Reply(2)]
    caller = await replica.start("a", resources=["row"])
    await ledger.append(QueueJoined("other", "other"))
    await ledger.append(QueueLeft(1, True))
    await caller
    await asyncio.sleep(seconds)
    await replica.book("b", resources=["row"])
    await asyncio.sleep(1)
    assert [one.entry for one in await ledger.read_records(await ledger.fetch_head(), 3)] == [
        QueueLeft(3, True)
    ] * tickets


@scenario
async def test_a_ticket_is_not_overtaken_while_its_call_runs(fleet):
    first, second = await fleet.replica(), await fleet.replica()
    fleet.tool.replies = [Reply(7.5), Reply(2)]
    await first.start("slow")
    await first.start("a", resources=["row"])
    await first.calls.log.ledger(queue_ledger("row")).append(QueueJoined("slow", "other"))
    await second.book("b", resources=["row"])
    assert now() == about(9)


@pytest.mark.parametrize(("answers_at", "state"), [(20, "undone"), (40, "needs a person")])
@scenario
async def test_a_late_answer_is_undone_despite_an_earlier_equal_call_but_not_a_later(fleet, answers_at, state):
    replica, other = await fleet.replica(), await fleet.replica()
    fleet.tool.replies = [HANGS, Reply(), Reply(answers_at, lands=answers_at)]
    await (await fleet.replica()).book("silent", "seat")
    await other.book("earlier", "seat")
    await asyncio.sleep(1)
    await replica.book("late", "seat")
    await asyncio.sleep(20)
    await other.book("later", "seat")
    await asyncio.sleep(30)
    assert (fleet.states["late"], len(fleet.seats)) == (state, 2 if state == "undone" else 3)
