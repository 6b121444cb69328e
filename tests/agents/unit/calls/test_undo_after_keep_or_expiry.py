"""An undo meets an operator's decision, a later effect, or a log that has forgotten what it needs."""

import asyncio
from dataclasses import replace

import pytest

from epochfence.calls import BusyError, Key, PersonNeeded
from epochfence.calls.rollback.operator_rollback import OperatorRollback
from epochfence.clients.operator import Operator
from epochfence.errors import UsageError
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause
from tests.support.logs.scripted_calls import (
    FAILS,
    REFUSES,
    Reply,
    now,
    of_type,
    scenario,
    to_ledger,
)

DAY_S = 86_400


async def keep(replica, call_id):
    assert [decision async for decision in Operator(replica.connection, "ada").keep(call_id)]


def forget_ledgers(replica, prefix):
    """Let the replica find new, empty ledgers in the place of these."""
    open_ledger = replica.calls.log.ledger
    replica.calls.log.ledger = lambda ledger: open_ledger(
        replace(ledger, name=f"{ledger.name}/new") if ledger.name.startswith(prefix) else ledger
    )


@pytest.mark.parametrize(
    ("prefix", "reason"),
    [
        ("resource/", "forgotten the later calls"),
        ("start/a", "forgotten the state before"),
    ],
)
@scenario
async def test_an_old_state_is_not_written_back_without_the_history_of_its_resource(fleet, prefix, reason):
    replica = await fleet.replica()
    await replica.book("a", resources=["row"])
    forget_ledgers(replica, prefix)
    (left,) = (await replica.calls.undo("a")).not_undone
    assert reason in left.reason
    assert fleet.seats == ["a"]


@scenario
async def test_a_rollback_whose_conversation_is_forgotten_meanwhile_is_escalated(fleet):
    replica = await fleet.replica()
    await replica.book("a")
    replica.delay(of_type(ToolCall, tool="rollback"), 2)
    rollback = asyncio.create_task(replica.calls.rollback("trip"))
    await asyncio.sleep(1)
    forget_ledgers(replica, "conversation/")
    assert [left.call_id for left in (await rollback).not_undone] == ["conversation trip"]
    await asyncio.sleep(10)
    assert sorted(fleet.states.values()) == ["done", "needs a person"]


@pytest.mark.parametrize("ledger", ["conversation/", "reach/"])
@scenario
async def test_a_waiting_rollback_repeats_a_failed_renewal_of_its_ledgers(fleet, monkeypatch, ledger):
    monkeypatch.setattr("epochfence.calls.recovery.sweeper._SWEEP_INTERVAL_S", DAY_S)  # a day of polling would be slow
    replica = await fleet.replica(timeout_ms=2 * DAY_S * 1000)
    await replica.book("a")
    fleet.undo.replies = [Reply(DAY_S + 10)]
    rollback = asyncio.create_task(replica.calls.rollback("trip"))
    await asyncio.sleep(DAY_S - 1)
    renewals = replica.fail(lambda event: to_ledger(ledger, "head")(event) and event.timeout_ms == 30 * DAY_S * 1000)
    await asyncio.sleep(2)
    assert renewals.seen == 2
    assert (await rollback).undone


@scenario
async def test_a_replica_without_the_tool_opens_no_undo(fleet):
    await (await fleet.replica()).book("a")
    report = await (await fleet.replica(name="other")).calls.undo("a")
    assert report.not_undone == [("a", "book", "this fence does not have its tool")]
    assert fleet.states == {"a": "done"}


@pytest.mark.parametrize(("reply", "left"), [(Reply(), [("a", "book", "no undo")]), (REFUSES, [])])
@scenario
async def test_a_result_that_overtakes_the_cancellation_decides_the_report(fleet, reply, left):
    replica = await fleet.replica(undo=None)
    fleet.tool.replies = [replace(reply, takes=2)]
    await replica.start("a")
    replica.delay(of_type(Timeout, cause=Cause.CANCELLED, source="agent"), 2)
    report = await replica.calls.undo("a")
    assert (report.undone, report.not_undone, list(fleet.states)) == ([], left, ["a"])


@pytest.mark.parametrize(("is_kept", "state", "seats"), [(True, "needs a person", ["a"]), (False, "undone", [])])
@scenario
async def test_an_answer_after_the_last_epoch_is_undone_unless_an_operator_has_kept_the_call(
    fleet, is_kept, state, seats
):
    replica = await fleet.replica()
    fleet.tool.replies = [Reply(30)]
    fleet.undo.replies = [Reply(error=lambda: PersonNeeded("not without its answer"))] * 100
    await replica.book("a")
    await asyncio.sleep(10)
    fleet.undo.replies = []
    if is_kept:
        await keep(replica, "a")
    else:
        replica.fail(of_type(Timeout, cause=Cause.OPERATOR, source="agent"), times=2)
    await asyncio.sleep(20)
    assert (fleet.states, fleet.seats) == ({"a": state}, seats)


@scenario
async def test_a_key_whose_undo_has_not_opened_gives_no_answer_and_does_not_run(fleet):
    replica = await fleet.replica(wait_timeout_ms=2_000)
    await replica.book("a", identity=Key("a"))
    await replica.book("b")
    fleet.undo.replies = [Reply(5)]
    rollback = asyncio.create_task(replica.calls.rollback("trip"))
    await asyncio.sleep(1)
    with pytest.raises(BusyError, match="free after the undo"):
        await replica.book("a", identity=Key("a"), conversation="other")
    await rollback
    assert (fleet.seats, len(fleet.tool.times)) == ([], 2)


@scenario
async def test_an_operator_who_waits_for_an_undo_learns_that_another_has_kept_the_call(fleet):
    replica = await fleet.replica()
    await replica.book("a")
    fleet.undo.replies = [FAILS] * 100
    operator = OperatorRollback(replica.calls.log)
    await operator.select_call("a")
    assert [line.state async for line in operator.apply(await operator.preview(), 8)] == ["being undone"]
    waiting = asyncio.ensure_future(anext(operator.apply(await operator.preview(), 120)))
    await asyncio.sleep(50)
    await keep(replica, "undo/a")
    assert (await waiting)[-2:] == ("cannot be undone", "a person has decided that its effect stays")
    with pytest.raises(UsageError, match="itself the undo"):
        await operator.select_call("undo/a")


@scenario
async def test_a_second_request_for_a_rollback_retries_what_the_first_has_left(fleet):
    async def undo(effect):
        if effect.call_id == "b" and now() < 1:
            raise PersonNeeded("not now")
        await asyncio.sleep(5)

    replica = await fleet.replica(undo=undo)
    await replica.book("a")
    await replica.book("b")
    first = asyncio.create_task(replica.calls.rollback("trip"))
    await asyncio.sleep(2)
    second = await replica.calls.rollback("trip")
    assert ((await first).not_undone, second.not_undone) == ([("b", "book", "not now")], [])
