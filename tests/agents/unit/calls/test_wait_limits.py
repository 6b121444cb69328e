"""A wait for an earlier call ends at `wait_timeout_ms`, and the waiting tool has not started then."""

import asyncio

import pytest

from epochfence.calls import BusyError, Key, PersonNeeded
from epochfence.clients.outcomes import Committed, Compensated, Compensating
from epochfence.protocol.events import Compensation
from epochfence.protocol.vocabulary import Outcome
from tests.support.logs.scripted_calls import (
    FAILS,
    HANGS,
    Reply,
    about,
    now,
    scenario,
    to_ledger,
)

both_sides = pytest.mark.parametrize("spare_ms", [100, -100], ids=["inside", "outside"])


async def book_unless_busy(replica, spare_ms, *args, **options):
    if spare_ms > 0:
        assert isinstance(await replica.book(*args, **options), Committed)
    else:
        with pytest.raises(BusyError):
            await replica.book(*args, **options)


@both_sides
@pytest.mark.parametrize("is_same_replica", [True, False])
@pytest.mark.parametrize("shared", [{"resources": ["row"]}, {"alone_on": [b"a"]}], ids=["resource", "target"])
@scenario
async def test_the_wait_for_a_running_call(fleet, shared, is_same_replica, spare_ms):
    replica = await fleet.replica(wait_timeout_ms=7_000 + spare_ms)
    first = replica if is_same_replica else await fleet.replica()
    fleet.tool.replies = [Reply(8)]
    await first.start("a", **shared)
    await book_unless_busy(replica, spare_ms, "b", **shared)
    await replica.book("c", **shared)
    assert fleet.seats == (["a", "b", "c"] if spare_ms > 0 else ["a", "c"])
    assert (fleet.tool.times[1], now()) == about((8, 8))


@both_sides
@pytest.mark.parametrize("resources", [[], ["row"]])
@scenario
async def test_the_wait_for_the_last_undo_of_an_equal_call(fleet, resources, spare_ms):
    replica = await fleet.replica(wait_timeout_ms=15_000 + spare_ms)
    fleet.tool.replies = [FAILS]
    await replica.book("a", resources=resources)
    await book_unless_busy(replica, spare_ms, "b", "a", resources=resources)
    assert fleet.tool.times == about([0, 15] if spare_ms > 0 else [0])


@both_sides
@scenario
async def test_the_wait_for_the_requests_of_a_call_without_an_undo(fleet, spare_ms):
    replica = await fleet.replica(wait_timeout_ms=17_000 + spare_ms, undo=None)  # with two seconds for its start
    fleet.tool.replies = [FAILS]
    await replica.book("a", resources=["row"])
    await book_unless_busy(replica, spare_ms, "b", resources=["row"])
    assert fleet.tool.times == about([0, 17] if spare_ms > 0 else [0])


@both_sides
@scenario
async def test_the_wait_for_a_running_undo_whose_call_was_closed(fleet, spare_ms):
    replica = await fleet.replica(wait_timeout_ms=7_000 + spare_ms)
    fleet.tool.replies = [FAILS]
    fleet.undo.replies = [Reply(8)]
    given_up = await replica.book("a", resources=["row"])
    await asyncio.sleep(1)
    token = given_up.epoch, given_up.incarnation
    fleet.cluster.append(Compensation("ok", "a", *token, "by hand", Outcome.OK, None, "ada", fleet.cluster.now_ms()))
    await book_unless_busy(replica, spare_ms, "b", resources=["row"])
    assert now() == about(8 + spare_ms / 1000)


@both_sides
@scenario
async def test_the_wait_of_a_key_for_its_undo(fleet, spare_ms):
    replica = await fleet.replica(wait_timeout_ms=15_000 + spare_ms)
    fleet.tool.replies = [FAILS]
    await replica.book("a", identity=Key("a"))
    outcome = await replica.book("a", identity=Key("a"))
    assert (type(outcome), fleet.seats) == ((Committed, ["a"]) if spare_ms > 0 else (Compensating, []))


@both_sides
@scenario
async def test_the_wait_of_a_failed_transaction_for_its_undos(fleet, spare_ms):
    replica = await fleet.replica(wait_timeout_ms=8_000 + spare_ms)
    fleet.undo.replies = [Reply(8)]
    transaction = replica.calls.transaction("trip", 60_000)
    await transaction.begin("trip", None)
    await replica.book("a", outer=transaction.outer)
    ended, _ = await transaction.end(ValueError())
    assert (type(ended.outcome), fleet.seats) == ((Compensated, []) if spare_ms > 0 else (Compensating, ["a"]))


@both_sides
@scenario
async def test_the_wait_of_an_outer_tool_for_the_undo_on_its_resource(fleet, spare_ms):
    async def outer(call):
        return type(await replica.book("inner", outer=call.run, resources=["row"])).__name__.encode()

    replica = await fleet.replica(wait_timeout_ms=15_000 + spare_ms)
    fleet.tool.replies = [FAILS]
    outcome = await replica.book("outer", execute=outer, resources=["row"])
    assert outcome.payload == (b"Compensated" if spare_ms > 0 else b"Compensating")


@scenario
async def test_the_outer_deadline_runs_again_after_that_wait(fleet):
    async def outer(call):
        await replica.book("inner", outer=call.run, resources=["row"])
        await HANGS.play()

    replica = await fleet.replica()
    fleet.tool.replies = [FAILS]
    await replica.book("outer", execute=outer, resources=["row"])
    assert 25 <= now() <= 27.1


@both_sides
@scenario
async def test_the_wait_of_a_history_for_a_call_that_it_lacks(fleet, spare_ms):
    replica = await fleet.replica(wait_timeout_ms=7_000 + spare_ms)
    fleet.tool.replies = [Reply(8)]
    await replica.start("a")
    first = await replica.calls.unseen("trip", None, lambda _: True)
    second = await replica.calls.unseen("trip", first.bookmark, lambda _: True)
    assert (len(first.lost), len(second.lost)) == ((1, 0) if spare_ms > 0 else (0, 1))


@pytest.mark.parametrize("resources", [[], ["row"]])
@scenario
async def test_no_call_waits_for_an_undo_that_was_refused(fleet, resources):
    replica = await fleet.replica()
    fleet.tool.replies = [FAILS]
    fleet.undo.replies = [Reply(error=lambda: PersonNeeded("it has shipped"))] * 100
    await replica.book("a", resources=resources)
    await replica.book("b", "a", resources=resources)
    assert fleet.tool.times == about([0, 15])


@pytest.mark.parametrize("resources", [[], ["row"]])
@scenario
async def test_a_call_waits_for_an_escalated_undo_that_is_still_retried(fleet, resources):
    replica = await fleet.replica(wait_timeout_ms=40_000)
    fleet.tool.replies = [FAILS]
    fleet.undo.replies = [FAILS] * 100
    await replica.book("a", resources=resources)
    with pytest.raises(BusyError):
        await replica.book("b", "a", resources=resources)
    assert fleet.states == {"a": "needs a person"}


@scenario
async def test_a_ticket_that_cannot_be_returned_delays_the_next_replica_by_seconds(fleet):
    first, second, third = [await fleet.replica() for _ in range(3)]
    fleet.tool.replies = [Reply(5)]
    second.fail(to_ledger("queue/"), skip=1)
    await first.start("a", resources=["row"])
    caller = await second.start("b", resources=["row"])
    await third.book("c", resources=["row"])
    assert isinstance(await caller, Committed)
    assert (fleet.seats, fleet.tool.times) == (["a", "b", "c"], about([0, 5, 6]))


@scenario
async def test_a_history_learns_of_a_lost_call_only_after_its_transaction_has_ended(fleet):
    replica = await fleet.replica(wait_timeout_ms=2_000)
    transaction = replica.calls.transaction("trip", 60_000)
    await transaction.begin("trip", None)
    await replica.book("a", outer=transaction.outer)
    first = await replica.calls.unseen("trip", None, lambda entry: entry["call"] == "a")
    await transaction.end(None)
    second = await replica.calls.unseen("trip", first.bookmark, lambda entry: entry["call"] == "a")
    assert (len(first.lost), len(second.lost)) == (0, 1)
