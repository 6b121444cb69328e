"""What a closing replica still waits for, and what it leaves to the next one."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from unittest.mock import Mock

import pytest

from epochfence.calls import bounded_close
from epochfence.clients.connections.interface import ConnectionClosedError
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause
from tests.support.logs.scripted_calls import (
    FAILS,
    HANGS,
    Reply,
    about,
    now,
    of_type,
    scenario,
)

LEAVES = "closes before the last undo"


@pytest.mark.parametrize(("settle_ms", "closed_at"), [(44_900, 54.9), (45_100, 0)])
@scenario
async def test_a_close_waits_55_seconds_for_its_own_last_undo(fleet, settle_ms, closed_at):
    replica = await fleet.replica(settle_ms=settle_ms)
    fleet.tool.replies = [FAILS]
    await replica.book("a")
    await replica.close()
    assert now() == pytest.approx(closed_at, abs=0.3)
    assert (fleet.states["a"], fleet.count_lines(LEAVES)) == (("undone", 0) if closed_at else ("being undone", 1))
    assert fleet.count_lines("waits before it closes") == bool(closed_at)


@pytest.mark.parametrize(("closes_at", "state"), [(7.1, "undone"), (6.9, "being undone")])
@scenario
async def test_a_close_waits_12_seconds_for_the_last_undo_of_another_replica(fleet, closes_at, state):
    await fleet.crash_in_call("a", FAILS)
    replica = await fleet.replica()
    await asyncio.sleep(closes_at - now())  # the undo is due here at 19 s
    await replica.close()
    assert fleet.states == {"a": state}


@pytest.mark.parametrize(("within_ms", "state"), [(15_100, "undone"), (14_900, "being undone")])
@scenario
async def test_a_planned_close_waits_only_for_an_undo_within_its_time(fleet, within_ms, state):
    replica = await fleet.replica()
    fleet.tool.replies = [FAILS]
    await replica.book("a")
    replica.calls.plan_close(within_ms)
    await replica.close()
    assert fleet.states == {"a": state}


@pytest.mark.parametrize(("takes", "seats"), [(4.9, ["a"]), (5.1, [])])
@scenario
async def test_running_tools_get_four_fifths_of_a_planned_close(fleet, takes, seats):
    replica = await fleet.replica()
    fleet.tool.replies = [Reply(takes)]
    await replica.start("a")
    replica.calls.plan_close(5_000)
    await replica.close()
    assert fleet.seats == seats


@scenario
async def test_a_close_refuses_waiting_and_new_calls_but_not_inner_calls(fleet):
    async def outer(call):
        await asyncio.sleep(5)
        with pytest.raises(ConnectionClosedError):
            await replica.book("new")
        return (await replica.book("inner", outer=call.run)).payload

    replica = await fleet.replica()
    running = await replica.start("outer", execute=outer, resources=["row"])
    waiting = await replica.start("waiting", resources=["row"])
    await replica.close()
    assert isinstance(waiting.exception(), ConnectionClosedError)
    assert ((await running).payload, fleet.seats) == (b"booked", ["inner"])


@scenario
async def test_a_close_ends_the_retries_of_a_cancellation(fleet):
    replica = await fleet.replica()
    replica.fail_for(1000)
    replica.calls.give_up("a")
    await asyncio.sleep(2.5)
    await replica.close()
    assert now() == about(3)


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scenario
async def test_an_answer_does_not_overtake_a_cancellation_that_is_being_retried(fleet, in_doubt):
    replica = await fleet.replica(in_doubt=in_doubt)
    fleet.tool.replies = [Reply(2)]
    caller = await replica.start("a", undo_if_cancelled=True)
    replica.fail(of_type(Timeout, cause=Cause.CANCELLED), times=3)
    caller.cancel()
    await asyncio.sleep(20)
    assert (fleet.states, fleet.seats) == ({"a": "undone"}, [])


@scenario
async def test_a_close_fences_a_call_that_has_just_become_overdue(fleet):
    await fleet.crash_in_call("a")
    await asyncio.sleep(10.9)
    replica = await fleet.replica()
    await asyncio.sleep(0.2)
    await replica.close()
    assert (fleet.states, fleet.seats) == ({"a": "undone"}, [])


@scenario
async def test_a_finishing_attempt_that_a_close_stops_gives_up_its_lease(fleet):
    replica = await fleet.replica(in_doubt="finish")
    fleet.tool.replies = [HANGS]
    await replica.start("a")
    replica.calls.plan_close(0)
    await replica.close()
    await (await fleet.replica(in_doubt="finish")).book("a")
    assert now() == about(1)


@pytest.mark.parametrize(("takes", "is_in_time"), [(4.9, True), (5.1, False)])
@scenario
async def test_a_bounded_close_raises_an_error_that_comes_in_time(fleet, monkeypatch, takes, is_in_time):
    monkeypatch.setattr(bounded_close, "limit_wait_at_exit", Mock())  # it would affect this process
    replica, parts, monitor = await fleet.replica(), AsyncExitStack(), Mock()
    parts.push_async_callback(replace(FAILS, takes=takes).play)
    (end,) = await asyncio.gather(bounded_close.close_within(5, parts, replica.calls, monitor), return_exceptions=True)
    assert (isinstance(end, ConnectionError), now()) == (is_in_time, about(min(takes, 5)))
    assert monitor.log_close_timeout.called is not is_in_time
