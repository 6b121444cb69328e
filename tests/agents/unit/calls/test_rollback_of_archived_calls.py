"""A rollback needs a record that the log has forgotten or archived."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from epochfence.calls import Key
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import RollbackCandidate, RollbackScope, ScopeKind, SkipReason
from epochfence.calls.rollback.reports import NotUndoneReason
from epochfence.errors import LogError
from epochfence.wire.call_names import to_undo_id
from tests.support.logs.raw_ledgers import raw_ledger
from tests.support.logs.scripted_calls import HANGS, Reply, delete_opening, scenario

DAY_S = 24 * 3600


def planner_of(replica, *noted):
    planning = PlanLoader(replica.calls.log, RollbackScope(ScopeKind.ONE_CALL), is_preview=True)
    for success in noted:
        planning.rollback_index.add(success.call_id, success.seq)
    return planning


async def pass_time(replica, seconds):
    """The log forgets only when it decides something."""
    await asyncio.sleep(seconds)
    await raw_ledger(replica.calls.log, "any").fetch_head()


@scenario(retention_ms=60_000)
async def test_a_rollback_names_an_old_call_whose_opening_is_archived(fleet):
    replica = await fleet.replica(timeout_ms=60_000)
    fleet.tool.replies = [Reply(50)]
    await replica.book("a")
    await pass_time(replica, 20)
    await replica.book("b")
    delete_opening(replica, "a")
    report = await replica.calls.rollback("trip")
    assert (report.not_undone, fleet.seats) == ([("a", "book", NotUndoneReason.EXPIRED.value)], ["a"])


@scenario(retention_ms=60_000)
async def test_a_noted_success_whose_decision_is_archived_is_forgotten_and_not_absent(fleet):
    replica = await fleet.replica()
    success = await replica.book("a")
    await pass_time(replica, 120)
    assert await planner_of(replica, success).rollback_index.fetch_state("a") == success
    replica.connection.decision = AsyncMock(side_effect=LogError("deleted"))
    assert await planner_of(replica, success).reader.read_or_cancel(RollbackCandidate("a")) is SkipReason.EXPIRED


@scenario(retention_ms=60_000)
async def test_an_open_undo_names_its_forgotten_success_until_its_opening_is_deleted(fleet):
    replica = await fleet.replica(timeout_ms=200_000)
    success = await replica.book("a")
    fleet.undo.replies = [HANGS]
    await replica.calls.undo("a", wait=False)
    await pass_time(replica, 100)
    assert (await planner_of(replica).reader.read_or_cancel(RollbackCandidate("a"))).state == success
    delete_opening(replica, to_undo_id("a"))
    assert await planner_of(replica).reader.read_or_cancel(RollbackCandidate("a")) is SkipReason.EXPIRED


@scenario(retention_ms=60_000)
async def test_an_undo_that_opens_between_two_questions_is_not_taken_for_a_forgotten_one(fleet):
    replica, other = await fleet.replica(), await fleet.replica()
    success = await replica.book("a")
    fleet.undo.replies = [Reply(8)]
    other.delay(lambda event: "undo-opened/" in event.call_id, 2)
    reading = asyncio.create_task(planner_of(other, success).rollback_index.fetch_state("a"))
    await asyncio.sleep(1)
    await replica.calls.undo("a", wait=False)
    assert (await reading, fleet.seats) == (success, ["a"])


@pytest.mark.parametrize(("seconds", "is_forgotten"), [(59, False), (61, True)])
@scenario(retention_ms=60_000)
async def test_a_noted_key_is_forgotten_once_its_holds_may_be(fleet, seconds, is_forgotten):
    replica = await fleet.replica()
    success = await replica.book("a", identity=Key("a"))
    await pass_time(replica, 7 * DAY_S + seconds)
    assert (
        await planner_of(replica, success).reader.read_or_cancel(RollbackCandidate("a")) is SkipReason.EXPIRED
    ) == is_forgotten
