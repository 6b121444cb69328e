"""The outcomes that remote clients are owed outlast failures of the log, within limits of time and number."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from epochfence.calls.finishing.duplicate_rules import EffectStatus
from epochfence.mcp_proxy.deliveries.tracked_outcome import TrackedOutcome
from epochfence.mcp_proxy.deliveries.tracker import DeliveryTracker
from epochfence.protocol.events import Timeout
from tests.support.logs.scripted_calls import (
    FAILS,
    Reply,
    about,
    now,
    of_type,
    scenario,
    to_ledger,
)

CLIENTS = "conversation/~clients/"


def delivery_of(call_id, account="ada", **fields):
    return TrackedOutcome(call_id, "book", now(), "digest", account, account, timeout_ms=10_000, **fields)


@asynccontextmanager
async def connected(replica):
    deliveries = DeliveryTracker()
    async with deliveries.connected(replica.calls.log, ""):
        yield deliveries


async def read_pending(fleet):
    """What a new replica finds."""
    async with connected(await fleet.replica()) as deliveries:
        await deliveries.refresh()
        return {call_id: delivery.status for call_id, delivery in deliveries.undelivered.items()}


@pytest.mark.parametrize(("seconds", "pending"), [(9.9, {"a": EffectStatus.SUCCEEDED}), (10.1, {})])
@scenario
async def test_a_close_waits_ten_seconds_for_its_entries(fleet, seconds, pending):
    replica = await fleet.replica()
    await replica.book("a")
    replica.delay(to_ledger(CLIENTS), seconds)
    async with connected(replica) as deliveries:
        deliveries.mark_undelivered(delivery_of("a"))
    await asyncio.sleep(1)
    assert await read_pending(fleet) == pending


@pytest.mark.parametrize("is_received", [False, True])
@scenario
async def test_a_failed_entry_is_retried_before_the_next_one(fleet, is_received):
    replica = await fleet.replica()
    replica.fail(to_ledger(CLIENTS))
    async with connected(replica) as deliveries:
        deliveries.mark_undelivered(delivery_of("a"))
        if is_received:
            deliveries.mark_delivered(delivery_of("a"))
    assert await read_pending(fleet) == ({} if is_received else {"a": EffectStatus.UNKNOWN})


@pytest.mark.parametrize(("seconds", "pending"), [(86_399, ["a"]), (86_401, [])])
@scenario
async def test_an_outcome_is_owed_for_a_day(fleet, seconds, pending):
    async with connected(await fleet.replica()) as deliveries:
        deliveries.mark_undelivered(delivery_of("a"))
    await asyncio.sleep(seconds)
    assert list(await read_pending(fleet)) == pending


@scenario
async def test_the_newest_250_outcomes_are_owed(fleet):
    async with connected(await fleet.replica()) as deliveries:
        for number in range(251):
            deliveries.mark_undelivered(delivery_of(str(number), is_loaded=True))
        await deliveries.refresh()
    assert list(deliveries.undelivered) == [str(number) for number in range(1, 251)]


@scenario
async def test_an_entry_of_another_program_hides_no_later_one(fleet):
    replica = await fleet.replica()
    await replica.book("foreign", conversation="~clients/")
    async with connected(replica) as deliveries:
        deliveries.mark_undelivered(delivery_of("a"))
    assert list(await read_pending(fleet)) == ["a"]


@scenario
async def test_a_call_is_followed_after_a_reconnection_and_a_failed_read(fleet):
    replica = await fleet.replica(in_doubt="finish")
    fleet.tool.replies = [Reply(20)]
    await replica.start("a")
    delivery = delivery_of("a")
    async with connected(replica) as deliveries:
        deliveries.mark_undelivered(delivery)
    replica.fail(of_type(Timeout, call_id="a"))
    async with deliveries.connected(replica.calls.log, ""):
        await delivery.outcome_ready
    assert (delivery.status, delivery.payload, now()) == (EffectStatus.SUCCEEDED, b"booked", about(20))


@pytest.mark.parametrize(
    ("asks_at", "account", "is_open", "pending"),
    [(13.9, "ada", True, []), (14.1, "ada", False, ["a"]), (13.9, "bo", False, [])],
)
@scenario
async def test_an_equal_call_of_a_dead_replica_runs_until_its_lease_ends(fleet, asks_at, account, is_open, pending):
    replica = await fleet.replica(in_doubt="finish")
    async with connected(replica) as first, connected(replica) as second:
        await first.record_request(delivery_of("a"))
        await fleet.crash_in_call("a", in_doubt="finish")
        await asyncio.sleep(asks_at - now())
        own = delivery_of("b", account)
        await second.record_request(own)
        assert (await second.reconcile_duplicates(own) is not None) is is_open
        assert list(second.undelivered) == pending


@scenario
async def test_an_adopted_request_is_pending_for_all_replicas(fleet):
    replica = await fleet.replica()
    async with connected(replica) as first, connected(replica) as second:
        await first.record_request(delivery_of("a"))
        replica.fail(to_ledger(CLIENTS))
        await second.adopt("unknown")
        await second.adopt("a")
        assert list(await read_pending(fleet)) == ["a"]


@scenario
async def test_a_success_is_unknown_until_its_undo_has_succeeded(fleet):
    replica, delivery = await fleet.replica(), delivery_of("a")
    await replica.book("a")
    fleet.undo.replies = [FAILS]
    await replica.calls.undo("a", wait=False)
    async with connected(replica) as deliveries:
        await deliveries.watcher.read_outcome(delivery)
        assert delivery.status is EffectStatus.UNKNOWN
        await replica.calls.undo("a")
        await deliveries.watcher.read_outcome(delivery)
        assert delivery.status is EffectStatus.FAILED


@pytest.mark.parametrize(("told", "pending"), [(EffectStatus.UNKNOWN, ["a"]), (EffectStatus.SUCCEEDED, [])])
@scenario
async def test_a_client_that_was_told_of_a_doubt_is_owed_its_end(fleet, told, pending):
    replica, delivery = await fleet.replica(), delivery_of("a", status=told)
    await replica.book("a")
    async with connected(replica) as deliveries:
        deliveries.mark_delivered(delivery)
        await deliveries.watcher.read_outcome(delivery)
    assert list(await read_pending(fleet)) == pending
