"""What one replica learns from another about the outcomes that remote clients are owed."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from epochfence.calls.finishing.duplicate_rules import EffectStatus
from epochfence.mcp_proxy.deliveries.tracked_outcome import TrackedOutcome
from epochfence.mcp_proxy.deliveries.tracker import DeliveryTracker
from tests.support.logs.scripted_calls import FAILS, HANGS, REFUSES, Reply, about, now, scenario


def delivery_of(call_id, digest="equal", account="ada", **fields):
    return TrackedOutcome(call_id, "book", now(), digest, account, account, timeout_ms=10_000, **fields)


@asynccontextmanager
async def two_views(replica):
    first, second = DeliveryTracker(), DeliveryTracker()
    async with first.connected(replica.calls.log, ""), second.connected(replica.calls.log, ""):
        yield first, second


@pytest.mark.parametrize("is_known", [False, True])
@scenario
async def test_a_pending_call_arrives_with_its_age_its_newest_fields_and_its_refusal(fleet, is_known):
    replica, delivery = await fleet.replica(), delivery_of("a")
    fleet.tool.replies = [REFUSES]
    await replica.start("a")
    async with two_views(replica) as (first, second):
        if is_known:
            await first.record_request(delivery)
        delivery.has_write_after, delivery.rejected_accounts = True, ["bo"]
        await first.mark_undelivered(delivery)
        await asyncio.sleep(2)
        await second.refresh()
    read = second.undelivered["a"]
    assert (read.age_s, read.has_write_after, read.rejected_accounts, read.timeout_ms) == (
        about(3),
        True,
        ["bo"],
        10_000,
    )
    assert (read.status, read.arguments, read.payload) == (EffectStatus.FAILED, b"a", b"sold out")


@pytest.mark.parametrize(("has_left", "pending"), [(False, ["a"]), (True, [])])
@scenario
async def test_another_replica_does_not_speak_for_a_connected_client(fleet, has_left, pending):
    async with two_views(await fleet.replica()) as (first, second):
        await first.mark_undelivered(delivery_of("a", client=lambda: SimpleNamespace(is_disconnected=has_left)))
        await second.refresh()
        second.mark_delivered(second.undelivered["a"])
        await asyncio.sleep(1)
        await first.refresh()
    assert list(first.undelivered) == pending


@pytest.mark.parametrize("writer", [0, 1])
@pytest.mark.parametrize(
    ("digest", "account", "counts"), [("other", "ada", True), ("equal", "ada", False), ("other", "bo", False)]
)
@scenario
async def test_only_a_different_call_of_the_same_account_is_a_write_between(fleet, writer, digest, account, counts):
    async with two_views(await fleet.replica()) as views:
        await views[0].record_request(delivery_of("a"))
        await views[writer].record_request(delivery_of("b", digest, account))
        await views[1].adopt("a")
    assert views[1].undelivered["a"].has_write_after is counts


@scenario
async def test_a_doubt_that_its_client_has_read_is_not_adopted(fleet):
    async with two_views(await fleet.replica()) as (first, second):
        await first.record_request(delivery := delivery_of("a", status=EffectStatus.UNKNOWN))
        first.mark_delivered(delivery)
        await asyncio.sleep(1)
        await second.adopt("a")
    assert second.undelivered == {}


@pytest.mark.parametrize(("reply", "found"), [(HANGS, "b"), (REFUSES, "a"), (None, "a"), (Reply(), None)])
@scenario
async def test_the_search_for_a_running_call_passes_only_calls_without_an_effect(fleet, reply, found):
    replica = await fleet.replica(in_doubt="finish")
    fleet.tool.replies = [HANGS, reply]
    async with two_views(replica) as (first, second):
        for call_id in "ab":
            await first.record_request(delivery_of(call_id))
            if fleet.tool.replies[0] is not None:
                await replica.start(call_id)
        await second.record_request(own := delivery_of("own"))
        other = await second.reconcile_duplicates(own)
        assert (other and other.call_id, second.undelivered) == (found, {})


@scenario
async def test_of_two_equal_calls_only_the_later_waits_for_the_other(fleet):
    replica = await fleet.replica(in_doubt="finish")
    fleet.tool.replies = [Reply(5)] * 2
    early, late = delivery_of("a"), delivery_of("b")
    async with two_views(replica) as (first, second):
        for view, delivery in ((first, early), (second, late)):
            await view.record_request(delivery)
            await replica.start(delivery.call_id)
        await first.refresh()
        assert await first.reconcile_duplicates(early) is None
        assert await second.reconcile_duplicates(delivery_of("c", "other", entry_number=3)) is None
        other = await second.reconcile_duplicates(late)
        await asyncio.sleep(4)
        assert (other.call_id, other.status) == ("a", EffectStatus.SUCCEEDED)


@pytest.mark.parametrize(("options", "unknown_at"), [({}, 1), ({"idempotent": True, "max_attempts": 1}, 15)])
@scenario
async def test_a_failed_attempt_counts_as_running_while_it_can_be_finished(fleet, options, unknown_at):
    replica, delivery = await fleet.replica(in_doubt="finish", **options), delivery_of("a")
    fleet.tool.replies = [FAILS]
    await replica.start("a")
    async with two_views(replica) as (first, _):
        first.watcher.watch(delivery)
        await delivery.outcome_ready
        assert now() == about(unknown_at)
        await asyncio.sleep(20)
    assert (delivery.status, first.undelivered) == (EffectStatus.FAILED, {})


@scenario(retention_ms=60_000)
async def test_a_ledger_that_was_forgotten_is_read_from_its_new_start(fleet):
    async with two_views(await fleet.replica()) as (first, second):
        await second.record_request(delivery_of("a"))
        await asyncio.sleep(31 * 86_400)
        await first.refresh()
        await first.mark_undelivered(delivery_of("b"))
        await second.refresh()
    assert list(second.undelivered) == ["b"]


@scenario
async def test_memory_does_not_grow_with_the_accounts_of_another_replica(fleet, monkeypatch):
    monkeypatch.setattr("epochfence.mcp_proxy.deliveries.tracker._READ_WINDOW", 2)
    async with two_views(await fleet.replica()) as (first, second):
        for account in "abcd":
            await first.record_request(delivery_of(account, account=account))
            await second.refresh()
    assert list(second._latest_peer_call_by_account) == ["c", "d"]
