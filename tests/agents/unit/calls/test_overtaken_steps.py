"""Another replica or an operator acts between two steps of a call, a preview or a recovery."""

import asyncio
from dataclasses import replace

from epochfence.calls import Key, ledgers
from epochfence.calls.ledgers import UndoLeaseEntry
from epochfence.calls.locks.resource_conflicts import PARENT_EFFECT_REASON
from epochfence.calls.recovery import sweeper
from epochfence.calls.rollback.operator_rollback import OperatorRollback
from epochfence.clients.operator import Operator
from epochfence.clients.outcomes import (
    Committed,
    Compensating,
)
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Cause
from epochfence.wire.call_names import CallRef
from tests.support.logs.scripted_calls import (
    FAILS,
    Reply,
    of_type,
    scenario,
)


async def preview(replica):
    rollback = OperatorRollback(replica.calls.log)
    await rollback.select_conversation("trip", None, None)
    return rollback, await rollback.preview()


async def keep(replica, call_id):
    async for _ in Operator(replica.connection, "operator").keep(call_id):
        pass


async def begin_undo_as_older_replica(replica, call_id):
    call = CallRef(call_id, (await replica.calls.log.fetch_state(call_id)).incarnation)
    await replica.calls.log.ledger(ledgers.undo_leases(call)).append(UndoLeaseEntry("older"), expect=0)


@scenario
async def test_a_preview_does_not_cancel_a_call_that_is_on_its_way(fleet):
    replica = await fleet.replica()
    replica.delay(of_type(ToolCall, call_id="a"), 2)
    caller = await replica.start("a")
    _, lines = await preview(replica)
    outcome = await caller
    assert (lines, type(outcome), outcome.call_id, fleet.seats) == ([], Committed, "a", ["a"])


@scenario
async def test_a_call_that_gets_another_holder_after_the_preview_stays(fleet):
    async def hold(call):
        return (await replica.book("a", identity=Key("a"), conversation="other", outer=call.run)).payload

    replica = await fleet.replica()
    await replica.book("a", identity=Key("a"))
    rollback, lines = await preview(replica)
    assert [line.state for line in lines] == ["to undo"]
    await replica.book("holder", execute=hold, conversation="other")
    (line,) = [line async for line in rollback.apply(lines, 60)]
    assert "by its key" in line.reason
    assert fleet.seats == ["a"]


@scenario
async def test_an_inner_call_is_not_undone_under_a_kept_outer_call_on_its_resource(fleet):
    async def book_inner(call):
        await replica.book("inner", outer=call.run, resources=["row"])
        await asyncio.sleep(1e9)

    replica = await fleet.replica()
    await replica.start("outer", execute=book_inner, resources=["row"])
    await replica.crash()
    async with fleet.cluster.connect() as replica.connection:
        while fleet.states["outer"] != "needs a person":
            await asyncio.sleep(60)
        await keep(replica, "outer")
    report = await (await fleet.replica()).calls.undo("inner")
    assert ([one.reason for one in report.not_undone], fleet.seats) == ([PARENT_EFFECT_REASON], ["inner"])


@scenario
async def test_no_retry_follows_an_undo_that_an_older_replica_has_begun(fleet):
    replica = await fleet.replica(in_doubt="finish", idempotent=True)
    fleet.tool.replies = [replace(FAILS, takes=2)]
    caller = await replica.start("a")
    await begin_undo_as_older_replica(replica, "a")
    assert isinstance(await caller, Compensating)
    await asyncio.sleep(60)
    assert (len(fleet.tool.times), fleet.seats) == (1, [])


@scenario
async def test_two_replicas_raise_one_epoch_for_a_late_answer(fleet, monkeypatch):
    async def look_slowly(*args):
        await asyncio.sleep(delays.pop())
        return await look(*args)

    look, delays = sweeper.may_be_kept_by_operator, [3, 1]
    monkeypatch.setattr(sweeper, "may_be_kept_by_operator", look_slowly)
    replica, _ = await fleet.replica(), await fleet.replica()
    fleet.tool.replies = [Reply(300, lands=300)]
    fleet.undo.replies = [FAILS] * 100
    assert isinstance(await replica.book("a"), Compensating)
    while fleet.states["a"] != "needs a person":
        await asyncio.sleep(1)
    async for _ in Operator(replica.connection, "operator").no_effect("a"):
        pass
    fleet.undo.replies = [Reply(8)]
    earlier = len(fleet.cluster.decisions("a"))
    await asyncio.sleep(400)
    causes = [found.decision.cause for found in fleet.cluster.decisions("a")[earlier:]]
    assert (delays, causes.count(Cause.OPERATOR), fleet.released) == ([], 1, ["a"])
