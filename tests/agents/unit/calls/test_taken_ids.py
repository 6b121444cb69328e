"""A request finds that its id, an earlier id or its key belongs to a call already."""

import asyncio
from dataclasses import replace

import pytest

from epochfence.calls import Identity, Key
from epochfence.calls.keys.identity import advance_newest_run
from epochfence.calls.keys.key_conflicts import KeyConflictError
from epochfence.calls.rollback.holding import TakenBackInPartError
from epochfence.clients.outcomes import (
    Committed,
    Failed,
)
from epochfence.clients.round_trip import CallConflictError
from epochfence.errors import UsageError
from epochfence.protocol.events import ToolCall
from epochfence.wire.call_names import to_undo_id
from tests.support.logs.scripted_calls import (
    REFUSES,
    Reply,
    of_type,
    scenario,
    to_ledger,
)


def conflicting_key():
    return Key("a", differences=lambda _: ["seat"])


@scenario
async def test_the_first_earlier_id_that_exists_is_the_call(fleet):
    replica = await fleet.replica()
    first = await replica.book("old", "seat")
    await replica.book("older", "seat")
    assert await replica.book("seat", identity=Identity("new", earlier=["unused", "old", "older"])) == first
    assert fleet.seats == ["seat", "seat"]


@scenario
async def test_an_id_with_other_arguments_is_refused(fleet):
    replica = await fleet.replica()
    await replica.book("a")
    with pytest.raises(CallConflictError, match="other arguments"):
        await replica.book("a", "b")
    assert fleet.seats == ["a"]


@pytest.mark.parametrize(("first", "kind", "seats"), [(Reply(), UsageError, ["a"]), (REFUSES, Committed, ["b"])])
@scenario
async def test_a_possible_repetition_runs_only_if_the_first_call_had_no_effect(fleet, first, kind, seats):
    replica = await fleet.replica()
    fleet.tool.replies = [first]
    await replica.book("a")
    identity = Identity("a", changed_id="b", doubt_about=lambda _: UsageError("it may be the same"))
    (end,) = await asyncio.gather(replica.book("b", identity=identity), return_exceptions=True)
    assert (type(end), fleet.seats) == (kind, seats)


@scenario
async def test_a_cancelled_legacy_id_is_not_taken_for_the_key(fleet):
    replica = await fleet.replica()
    await replica.calls.log.planner.cancel("old")
    await replica.book(Key("old").run_id(1), "of another key")
    outcome = await replica.book("a", identity=Key("a", legacy=["old"], is_legacy=lambda _: True))
    assert (outcome.call_id, fleet.seats) == ("a", ["of another key", "a"])


@pytest.mark.parametrize(("slow_run", "quick_run"), [(1, 2), (2, 1)])
@scenario
async def test_the_higher_run_of_a_key_wins_a_race(fleet, slow_run, quick_run):
    replica = await fleet.replica()
    replica.delay(to_ledger("key/"), 2)
    slow = asyncio.create_task(advance_newest_run(replica.calls.log, "a", slow_run))
    await asyncio.sleep(1)
    await advance_newest_run(replica.calls.log, "a", quick_run)
    assert await slow == 2
    outcome = await replica.book("a", identity=Key("a"))
    assert (outcome.call_id, fleet.seats) == (Key("a").run_id(2), ["a"])


@scenario
async def test_a_conflict_says_that_the_earlier_call_still_runs(fleet):
    replica = await fleet.replica(wait_timeout_ms=2_000)
    fleet.tool.replies = [Reply(8)]
    first = await replica.start("a", identity=Key("a"))
    with pytest.raises(KeyConflictError, match="is not over"):
        await replica.book("b", identity=conflicting_key())
    assert (type(await first), fleet.seats) == (Committed, ["a"])


@scenario
async def test_a_conflict_says_that_the_earlier_call_is_being_rolled_back(fleet):
    replica = await fleet.replica(wait_timeout_ms=2_000)
    await replica.book("a", identity=Key("a"))
    fleet.undo.replies = [Reply(8)]
    await replica.calls.undo("a", wait=False)
    with pytest.raises(KeyConflictError, match="is being rolled back"):
        await replica.book("b", identity=conflicting_key())
    assert fleet.seats == ["a"]


@scenario
async def test_a_waiting_conflict_does_not_keep_a_cancelled_call_alive(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [Reply(8)]
    first = await replica.start("a", identity=Key("a"), undo_if_cancelled=True)
    second = await replica.start("b", identity=conflicting_key())
    first.cancel()
    assert (type(await second), fleet.seats) == (Committed, ["b"])


@scenario
async def test_a_conflict_that_was_cancelled_on_its_way_does_not_wait_for_the_key(fleet):
    replica, other = await fleet.replica(), await fleet.replica()
    fleet.tool.replies = [replace(REFUSES, takes=8)]
    first = await other.start("a", identity=Key("a"))
    replica.delay(of_type(ToolCall, call_id="a"), 2)
    (await replica.start("b", identity=conflicting_key())).cancel()
    await asyncio.sleep(2)
    assert replica.calls.running() == []
    assert (type(await first), fleet.seats) == (Failed, [])


@pytest.mark.parametrize(("seconds", "kind", "seats"), [(5.9, Committed, ["a"]), (6.1, TakenBackInPartError, [])])
@scenario
async def test_a_key_that_is_released_waits_a_limited_time_for_its_undo_to_open(fleet, seconds, kind, seats):
    async def hold(call):
        return (await replica.book("a", identity=Key("a"), outer=call.run)).payload

    replica = await fleet.replica(wait_timeout_ms=5_000)
    await replica.book("holder", execute=hold)
    replica.delay(of_type(ToolCall, call_id=to_undo_id("a"), tool="book"), seconds)
    undoing = asyncio.create_task(replica.calls.undo("holder"))
    await asyncio.sleep(1)
    end, _ = await asyncio.gather(replica.book("a", identity=Key("a")), undoing, return_exceptions=True)
    assert (type(end), fleet.seats, fleet.released) == (kind, seats, ["a"])
