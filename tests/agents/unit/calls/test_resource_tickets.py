"""How long the tickets of other replicas hold up a call whose resource has come free."""

import asyncio

import pytest

from epochfence.calls.ledgers.replica_coordination import QueueJoined, queue_ledger
from tests.support.logs.scripted_calls import (
    Reply,
    about,
    scenario,
)


@pytest.mark.parametrize(
    ("tickets", "wait_timeout_ms", "starts_at"), [(4, 60_000, 12), (5, 60_000, 13), (6, 60_000, 13), (6, 9_000, 10)]
)
@scenario
async def test_each_dead_ticket_costs_a_second_up_to_five_and_within_the_wait(
    fleet, tickets, wait_timeout_ms, starts_at
):
    first, second = await fleet.replica(), await fleet.replica(wait_timeout_ms=wait_timeout_ms)
    fleet.tool.replies = [Reply(8)]
    await first.start("a", resources=["row"])
    for number in range(tickets):
        await first.calls.log.ledger(queue_ledger("row")).append(QueueJoined(str(number), "dead"))
    await second.book("b", resources=["row"])
    assert fleet.tool.times == about([0, starts_at])


@scenario
async def test_a_cancelled_waiter_neither_delays_nor_reorders_the_others(fleet):
    fleet.tool.replies = [Reply(8.5)]
    callers = [await (await fleet.replica()).start(seat, resources=["row"]) for seat in "abcd"]
    callers.pop(2).cancel()
    await asyncio.gather(*callers)
    assert (fleet.seats, fleet.tool.times) == (["a", "b", "d"], about([0, 8.5, 8.5]))
    assert list(fleet.states) == ["a", "b", "d"]
