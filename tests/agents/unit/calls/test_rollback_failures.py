"""A rollback or an undo is interrupted between two of its writes, or waits for longer than they count."""

import asyncio

import pytest

from epochfence.calls import Key
from epochfence.calls.rollback.batches import run_in_batches
from epochfence.calls.rollback.operator_rollback import OperatorRollback
from epochfence.calls.rollback.undo_forecast import NO_PROCESS
from epochfence.errors import ClusterError
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause
from tests.support.logs.raw_ledgers import raw_ledger
from tests.support.logs.scripted_calls import (
    FAILS,
    HANGS,
    Reply,
    about,
    now,
    of_type,
    scenario,
    to_ledger,
)


async def read_news(replica, bookmark=None):
    return await replica.calls.unseen("trip", bookmark, lambda _: False)


@scenario
async def test_no_undo_begins_before_its_conversation_is_told(fleet):
    replica = await fleet.replica()
    await replica.book("a")
    replica.fail(to_ledger("conversation/"))
    with pytest.raises(ClusterError):
        await replica.calls.undo("a")
    await asyncio.sleep(20)
    assert (fleet.seats, fleet.states) == (["a"], {"a": "done"})


@pytest.mark.parametrize(("method", "name"), [("undo", "a"), ("rollback", "trip")])
@scenario
async def test_a_request_that_fails_after_its_opening_is_taken_up_two_seconds_later(fleet, method, name):
    replica = await fleet.replica()
    await replica.book("a")
    replica.fail(of_type(Timeout, cause=Cause.CANCELLED, epoch=1))
    with pytest.raises(ClusterError):
        await getattr(replica.calls, method)(name)
    await asyncio.sleep(5)
    assert fleet.undo.times == about([2])


@pytest.mark.parametrize(("seconds", "told"), [(59, 1), (61, 0)])
@scenario
async def test_a_history_looks_out_for_an_announced_call_for_a_minute(fleet, seconds, told):
    replica = await fleet.replica()
    replica.fail(of_type(ToolCall, call_id="a"))
    with pytest.raises(ClusterError):
        await replica.book("a")
    await asyncio.sleep(seconds)
    bookmark = (await replica.calls.unseen("trip", None, lambda _: True)).bookmark
    asked = []
    await replica.calls.unseen("trip", bookmark, asked.append)
    assert len(asked) == told


@scenario
async def test_a_history_learns_of_an_undo_that_opens_after_its_reading(fleet):
    replica = await fleet.replica()
    await replica.book("a")
    replica.delay(of_type(ToolCall, call_id="undo/a"), 59.5)
    undoing = asyncio.create_task(replica.calls.undo("a"))
    await asyncio.sleep(59)
    early = await read_news(replica)
    await undoing
    assert (len(early.taken_back), len((await read_news(replica, early.bookmark)).taken_back)) == (0, 1)


@pytest.mark.parametrize(("seconds", "entries"), [(9.9, 2), (10.1, 3)])
@scenario
async def test_an_undo_is_announced_again_after_ten_seconds(fleet, seconds, entries):
    replica = await fleet.replica()
    await replica.book("a")
    await replica.book("b")
    fleet.undo.replies = [Reply(seconds)]
    await replica.calls.rollback("trip")
    assert (await raw_ledger(replica.calls.log, "conversation/trip").fetch_head()).count == 3 + entries


@scenario
async def test_a_rollback_cancels_a_call_whose_opening_is_still_on_its_way(fleet):
    replica = await fleet.replica()
    replica.delay(of_type(ToolCall, call_id="a"), 5)
    caller = await replica.start("a")
    report = await replica.calls.rollback("trip")
    await caller
    assert (report.undone, report.not_undone, fleet.tool.times) == ([], [], [])


@scenario
async def test_a_rollback_outlives_its_caller_and_leaves_no_task(fleet):
    replica = await fleet.replica()
    await replica.start("a")
    await replica.start("b")
    tasks = len(asyncio.all_tasks())
    fleet.undo.replies = [Reply(2)]
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(replica.calls.rollback("trip"), 1)
    await asyncio.sleep(10)
    assert (fleet.released, fleet.undo.times) == (["b", "a"], about([2, 4]))
    assert len(asyncio.all_tasks()) == tasks


@pytest.mark.parametrize(("starts_at", "takes", "undone"), [(9.9, 0, 1), (9.9, 5, 1), (10.1, 0, 0)])
@scenario
async def test_a_replica_without_the_tool_gives_the_others_ten_seconds_to_begin(fleet, starts_at, takes, undone):
    first = await fleet.replica()
    await first.book("a")
    await first.crash()
    fleet.undo.replies = [Reply(takes)]
    rollback = asyncio.create_task((await fleet.replica(name="other")).calls.rollback("trip"))
    await asyncio.sleep(starts_at)
    assert rollback.done() is not bool(undone)
    await fleet.replica()
    assert len((await rollback).undone) == undone


@pytest.mark.parametrize(("wait_s", "ends_at"), [(60, 10.5), (3, 3.5)])
@scenario
async def test_an_operator_waits_ten_seconds_for_a_sign_of_an_agent(fleet, wait_s, ends_at):
    replica = await fleet.replica()
    await replica.book("a")
    await replica.close()
    began_s = now()
    operator = OperatorRollback(replica.calls.log)
    await operator.select_call("a")
    assert [line.reason async for line in operator.apply(await operator.preview(), wait_s)] == [NO_PROCESS]
    assert now() - began_s == about(ends_at)


@pytest.mark.parametrize(("failing", "begun"), [(63, 64), (64, 128), (128, 129)])
@scenario
async def test_a_failed_step_of_a_plan_is_raised_after_its_batch_has_ended(fleet, failing, begun):
    async def step(number):
        await (FAILS if number == failing else Reply(1)).play()
        ended.append(number)

    ended = []
    with pytest.raises(ConnectionError):
        await run_in_batches(range(129), step)
    assert sorted([*ended, failing]) == list(range(begun))


@pytest.mark.parametrize("ledger", ["last-released/", "withheld/", "shared/"])
@pytest.mark.parametrize("is_written", [False, True])
@scenario
async def test_a_shared_call_goes_with_its_last_holder_although_that_replica_dies(fleet, ledger, is_written):
    async def outer(call):
        return (await replica.book("shared", identity=Key("shared"), outer=call.run)).payload

    replica = await fleet.replica()
    await replica.book("shared", identity=Key("shared"), conversation="other")
    await replica.book("holder", execute=outer)
    await replica.calls.rollback("other")
    assert fleet.seats == ["shared"]
    replica.delay(to_ledger(ledger, "close" if ledger == "withheld/" else "append"), 100, is_written=is_written)
    await replica.calls.undo("holder", wait=False)
    await asyncio.sleep(5)
    await replica.crash()
    other = await fleet.replica()
    await asyncio.sleep(20)
    assert fleet.seats == []
    await other.book("shared", identity=Key("shared"))
    assert fleet.seats == ["shared"]


@scenario(max_body_bytes=600)
async def test_a_plan_that_is_larger_than_an_entry_outlasts_its_replica_and_the_retention(fleet):
    replica = await fleet.replica()
    seats = [letter * 100 for letter in "abcdefgh"]
    for seat in seats:
        await replica.book(seat)
    fleet.undo.replies = [HANGS]
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(replica.calls.rollback("trip"), 1)
    await replica.crash()
    await asyncio.sleep(2 * 86_400)
    await fleet.replica()
    await asyncio.sleep(60)
    assert fleet.released == seats[::-1]


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scenario
async def test_no_attempt_begins_while_a_rollback_stalls_before_it_cancels_the_call(fleet, in_doubt):
    await fleet.crash_in_call("a", in_doubt=in_doubt, idempotent=True)
    replica, other = [await fleet.replica(in_doubt=in_doubt, idempotent=True) for _ in range(2)]
    other.delay(to_ledger("inner/a", "close"), 5, is_written=True)
    rollback = asyncio.create_task(other.calls.rollback("trip"))
    await asyncio.sleep(1)
    await replica.book("a")
    await rollback
    assert (len(fleet.tool.times), fleet.seats) == (1, [])
