"""A late answer of the log must not shorten a lease or a deadline that its receiver writes next."""

import asyncio
from dataclasses import replace

import pytest

from epochfence.clients.outcomes import Committed
from epochfence.protocol.events import ToolCall
from tests.support.logs.raw_ledgers import raw_ledger
from tests.support.logs.scripted_calls import FAILS, any_event, of_type, scenario, to_ledger


@pytest.mark.parametrize("delays", [[14], [1, 14]], ids=["of the lease", "of its renewal"])
@scenario
async def test_an_undo_after_a_late_answer_does_not_remove_the_next_effect(fleet, delays):
    async def book(call):
        row.append(call.call_id)
        return b"booked"

    async def clear(effect):
        await asyncio.sleep(next(undo_times, 0))
        row.clear()

    row, undo_times = [], iter([9])
    slow, other = [await fleet.replica(undo=clear) for _ in range(2)]
    await slow.book("a", execute=book, resources=["row"])
    for skip, seconds in enumerate(delays):
        slow.delay(to_ledger("undos/"), seconds, skip=skip, is_written=True)
    await slow.calls.undo("a", wait=False)
    await asyncio.sleep(5)
    assert isinstance(await other.book("b", execute=book, resources=["row"]), Committed)
    await asyncio.sleep(60)
    assert row == ["b"]


@scenario
async def test_a_retry_waits_for_a_request_that_has_failed_after_a_late_answer(fleet):
    replica = await fleet.replica(in_doubt="finish", lookup=True)
    fleet.tool.replies = [replace(FAILS, takes=9, lands=14)]
    caller = await replica.start("a")
    replica.delay(any_event, 7, is_written=True)
    await raw_ledger(replica.calls.log, "of another call").fetch_head()
    assert isinstance(await caller, Committed)
    assert (fleet.seats, len(fleet.tool.times)) == (["a"], 1)


@scenario
async def test_an_undo_starts_although_each_answer_takes_longer_than_its_lease(fleet):
    replica = await fleet.replica(timeout_ms=1_000, settle_ms=0)
    await replica.book("a")
    replica.delay(to_ledger("undos/"), 2, times=1_000, is_written=True)
    await replica.calls.undo("a", wait=False)
    await asyncio.sleep(15)
    assert (fleet.released, len(fleet.undo.times)) == (["a"], 1)


@scenario
async def test_a_first_try_whose_lease_is_confirmed_too_late_sends_no_second_request(fleet):
    stalled, other = [await fleet.replica(in_doubt="finish", lookup=True) for _ in range(2)]
    stalled.delay(of_type(ToolCall, call_id="a"), 2.1, is_written=True)
    stalled.delay(to_ledger("tries/"), 21, is_written=True)
    caller = await stalled.start("a")
    await asyncio.sleep(19)
    fleet.tool.replies = [replace(FAILS, error=None, takes=8)]
    await other.book("a")
    await caller
    await asyncio.sleep(30)
    assert (fleet.seats, len(fleet.tool.times)) == (["a"], 1)


@pytest.mark.parametrize("is_written", [False, True], ids=["late request", "late answer"])
@pytest.mark.parametrize("step_ms", [-60_000, 0, 5_000, 60_000])
@scenario
async def test_neither_a_delay_nor_a_step_of_the_wall_clock_moves_the_estimate(fleet, step_ms, is_written):
    replica = await fleet.replica()
    await replica.book("a")
    replica.connection.now_ms = lambda: fleet.cluster.now_ms() + step_ms
    replica.delay(any_event, 20, is_written=is_written)
    await raw_ledger(replica.calls.log, "any").fetch_head()
    assert replica.calls.log.now_ms() == fleet.cluster.now_ms()


@pytest.mark.parametrize("step_ms", [-60_000, 60_000])
@scenario
async def test_the_estimate_follows_a_step_of_the_logs_clock(fleet, step_ms):
    replica = await fleet.replica()
    await replica.book("a")
    true_ms = replica.connection.now_ms = fleet.cluster.now_ms
    fleet.cluster.now_ms = lambda: true_ms() + step_ms
    head = await raw_ledger(replica.calls.log, "any").fetch_head()
    assert replica.calls.log.now_ms() == head.now_ms == true_ms() + step_ms
