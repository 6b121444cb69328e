"""A replica dies or stalls between the opening of a call and the start of its tool."""

import asyncio

import pytest

from epochfence.clients.outcomes import Committed, KeptAnswer, UnderWay
from epochfence.errors import ClusterError
from epochfence.protocol.events import ToolCall
from tests.support.logs.scripted_calls import (
    Reply,
    about,
    now,
    of_type,
    scenario,
    to_ledger,
)


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scenario
async def test_an_opener_that_was_overtaken_does_not_start_its_tool(fleet, in_doubt):
    stalled, other = [await fleet.replica(in_doubt=in_doubt, idempotent=True, max_attempts=2) for _ in range(2)]
    stalled.delay(of_type(ToolCall, call_id="a"), 4, is_written=True)
    fleet.tool.replies = [Reply(5)]
    caller = await stalled.start("a")
    outcome = await other.book("a")
    await caller
    await asyncio.sleep(20)
    assert len(fleet.tool.times) == 1
    assert fleet.seats == (["a"] if isinstance(outcome, Committed) else [])


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scenario
async def test_a_call_whose_replica_dies_before_its_start_needs_no_operator(fleet, in_doubt):
    doomed = await fleet.replica(in_doubt=in_doubt, undo=None)
    doomed.delay(to_ledger("start/"), 100)
    await doomed.start("a", resources=["row"])
    await doomed.crash()
    await (await fleet.replica(in_doubt=in_doubt, undo=None)).book("b", resources=["row"])
    assert (fleet.states, fleet.seats) == ({"a": "undone", "b": "done"}, ["b"])


@scenario
async def test_a_repetition_closes_a_duplicate_whose_opener_has_died(fleet):
    replica, doomed = [await fleet.replica(in_doubt="finish") for _ in range(2)]
    fleet.tool.replies = [Reply(35)]
    await replica.book("a")
    doomed.delay(to_ledger("tries/duplicate", "head"), 100)
    await doomed.start("duplicate", "a")
    await doomed.crash()
    outcome = await replica.book("duplicate", "a")
    assert (outcome.call_id, type(outcome), fleet.seats) == ("a", KeptAnswer, ["a"])


@scenario
async def test_a_call_that_opened_without_its_caller_is_closed_after_half_its_timeout(fleet):
    replica = await fleet.replica()
    replica.fail(of_type(ToolCall, call_id="a"), is_written=True)
    caller = await replica.start("a")
    await asyncio.sleep(3.9)
    assert (isinstance(caller.exception(), ClusterError), fleet.states) == (True, {"a": "running"})
    await asyncio.sleep(0.2)
    assert (fleet.states, fleet.tool.times, fleet.undo.times) == ({"a": "failed"}, [], [])


@pytest.mark.parametrize("method", ["take_back", "stop_waiting"])
@scenario
async def test_a_request_that_is_withdrawn_while_it_waits_opens_no_call(fleet, method):
    replica = await fleet.replica(in_doubt="finish")
    fleet.tool.replies = [Reply(5)]
    await replica.start("a", resources=["row"])
    started = replica.calls.start(replica.request("b", resources=["row"]))
    assert await getattr(replica.calls, method)(started) is None
    await asyncio.sleep(10)
    assert fleet.states == {"a": "done"}


@pytest.mark.parametrize("seconds", [0, 1], ids=["before it opens", "while it runs"])
@scenario
async def test_a_finishing_call_goes_on_when_its_caller_stops_waiting(fleet, seconds):
    replica = await fleet.replica(in_doubt="finish")
    fleet.tool.replies = [Reply(5)]
    started = replica.calls.start(replica.request("a"))
    await asyncio.sleep(seconds)
    assert (type((await replica.calls.stop_waiting(started)).outcome), now()) == (UnderWay, about(seconds))
    await asyncio.sleep(10)
    assert (type(await replica.book("a")), fleet.seats) == (KeptAnswer, ["a"])


@scenario
async def test_an_idempotent_call_is_undone_although_its_opener_has_not_started_it(fleet):
    replica = await fleet.replica(idempotent=True)  # an older replica may have started it without a trace
    replica.fail(of_type(ToolCall, call_id="a"), is_written=True)
    await replica.start("a")
    await asyncio.sleep(20)
    assert (fleet.states, fleet.undo.times) == ({"a": "undone"}, about([12, 17]))
