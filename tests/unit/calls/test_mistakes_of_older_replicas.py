"""The mistakes of older replicas. A plain client sends their events here, and tests/system runs the real programs."""

import asyncio
from contextlib import suppress

import pytest

from epochfence.calls.call_log import CallLog
from epochfence.calls.legacy.replicas import _REPORT_WINDOW_MS
from epochfence.calls.legacy.undo_barrier import has_undo_barrier
from epochfence.clients import CallConflictError, Compensator, MemoryJournal, Planner
from epochfence.protocol.conventions.ledgers import CallRef
from tests.support.logs.post_office import HANGS, PostOffice, answer_lost
from tests.support.logs.shop import scene

DAY_S = _REPORT_WINDOW_MS / 1000
WRONG_ANSWER = "which was taken back"
WRONG_UNDO = "an older replica has undone"


async def die_in_the_first_try(shop, office):
    """Returns the call that the replica has left."""
    office.fates.append(HANGS)
    fence, cut_off = await shop.mortal(send := office.tool(undo=True, lookup=True))
    asking = asyncio.create_task(shop.ask(fence, send, 7))
    await asyncio.sleep(1)
    cut_off()
    asking.cancel()
    with suppress(BaseException):
        await asking
    (record,) = [record for record in shop.cluster.records() if record.status == "INFLIGHT"]
    return CallRef(record.call_id, record.incarnation)


async def is_barred(shop, call):
    async with shop.cluster.connect() as connection:
        return await has_undo_barrier(CallLog(connection, "test", 10_000), call)


async def undo_at_once(shop, call):
    """As an older replica that knows no finishing."""

    async def undo(run):
        pass

    async with shop.cluster.connect() as connection, Compensator(connection, {"send": undo}, journal=MemoryJournal()):
        await asyncio.sleep(300)
    assert shop.states()[call.call_id] == "undone"


@pytest.mark.parametrize(("days", "is_barred_at_once"), [(0, True), (8, False)])
@scene
async def test_a_call_bars_older_replicas_at_its_start_if_its_tool_was_lately_called_without_finishing(
    shop, days, is_barred_at_once
):
    office = PostOffice()
    async with shop.cluster.connect() as connection:
        await Planner(connection).run(lambda run: b"{}", b"{}", tool="send")
    await asyncio.sleep(days * DAY_S)
    call = await die_in_the_first_try(shop, office)
    assert await is_barred(shop, call) == is_barred_at_once


@scene
async def test_a_replica_bars_older_ones_from_the_call_of_a_dead_process_before_it_is_fenced(shop):
    office = PostOffice()
    await shop.open(office.tool(undo=True, lookup=True))
    call = await die_in_the_first_try(shop, office)
    await asyncio.sleep(30)
    assert (await is_barred(shop, call), shop.states()[call.call_id]) == (True, "running")


@pytest.mark.parametrize(("days", "reports"), [(0, 1), (2, 0)])
@scene
async def test_a_start_reports_a_finishing_call_that_an_older_replica_has_lately_undone(shop, caplog, days, reports):
    office = PostOffice()
    call = await die_in_the_first_try(shop, office)
    await undo_at_once(shop, call)
    await asyncio.sleep(days * DAY_S)
    await shop.open(office.tool(undo=True, lookup=True))
    await asyncio.sleep(10)
    assert caplog.text.count(WRONG_UNDO) == reports


@scene
async def test_a_finishing_call_that_this_version_undoes_is_not_reported(shop, caplog):
    office = PostOffice(answer_lost())
    fence = await shop.open(send := office.tool(undo=True))
    await shop.ask(fence, send, 7)
    await asyncio.sleep(600)
    assert (office.counts, WRONG_UNDO in caplog.text) == ((1, 0), False)


@pytest.mark.parametrize("is_taken_back", [False, True])
@scene
async def test_only_an_old_request_for_a_key_that_was_taken_back_is_reported(shop, caplog, is_taken_back):
    fence, add = await shop.replica(key=lambda args: args["row"])
    await add("a")
    if is_taken_back:
        await fence.undo(shop.ids[0])
    await add("a")
    await asyncio.sleep(10)
    assert WRONG_ANSWER not in caplog.text
    async with shop.cluster.connect() as connection:
        with pytest.raises(CallConflictError):
            await Planner(connection).open("add", b"{}", call_id=shop.ids[0])
    await asyncio.sleep(10)
    assert caplog.text.count(WRONG_ANSWER) == is_taken_back
