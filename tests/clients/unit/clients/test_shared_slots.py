"""How a gateway and a compensator share their slots among tools."""

import asyncio
from collections import Counter

import pytest

from epochfence.clients import Compensator, MemoryJournal, Planner, ToolGateway
from epochfence.errors import UsageError
from tests.support.logs.shop import scene
from tests.support.replicas.on_call import OnCall


async def serve(shop, client, function, **limits):
    """Returns a function that has a tool dispatched several times."""
    connection = await shop.stack.enter_async_context(shop.cluster.connect())
    tools = {"ship": function, "mail": function}
    await shop.stack.enter_async_context(client(connection, tools, journal=MemoryJournal(), **limits))
    planner = Planner(connection, "agent")

    async def dispatch(tool, times):
        for _ in range(times):
            permit = await planner.open(tool, runner="gateway", timeout_ms=600_000)
            if client is Compensator:
                await planner.give_up(permit)
        await asyncio.sleep(1)

    return dispatch


@pytest.mark.parametrize("client", [ToolGateway, Compensator])
@pytest.mark.parametrize(
    ("limits", "at_once"),
    [
        ({}, {"ship": 64, "mail": 8}),
        ({"concurrency": 4}, {"ship": 4}),
        ({"concurrency": 4, "concurrency_per_tool": 3}, {"ship": 3, "mail": 1}),
        ({"concurrency_per_tool": 65}, {"ship": 65, "mail": 10}),
    ],
)
@scene
async def test_the_functions_that_run_beside_a_stalled_tool(shop, client, limits, at_once):
    is_back = asyncio.Event()

    async def stalls(run):
        shop.started.append(run.tool)
        await is_back.wait()

    dispatch = await serve(shop, client, stalls, **limits)
    await dispatch("ship", 70)
    await dispatch("mail", 10)
    assert Counter(shop.started) == at_once
    is_back.set()
    await asyncio.sleep(1)
    assert Counter(shop.started) == {"ship": 70, "mail": 10}


@pytest.mark.parametrize("client", [ToolGateway, Compensator])
@scene
async def test_a_free_slot_goes_to_the_tool_with_the_fewest(shop, client):
    async def slow(run):
        shop.started.append(run.tool)
        await asyncio.sleep(5 * len(shop.started))

    dispatch = await serve(shop, client, slow, concurrency=2)
    await dispatch("ship", 4)
    await dispatch("mail", 1)
    await asyncio.sleep(100)
    assert shop.started == ["ship", "ship", "mail", "ship", "ship"]


@pytest.mark.parametrize("client", [ToolGateway, Compensator])
@scene
async def test_a_call_that_is_resolved_in_the_queue_never_starts(shop, client):
    async def slow(run):
        shop.started.append(run.call_id)
        await asyncio.sleep(5)

    dispatch = await serve(shop, client, slow, concurrency_per_tool=1)
    await dispatch("ship", 2)
    (queued,) = shop.states().keys() - shop.started
    await OnCall(shop.cluster, bool, print).resolve(queued)
    await asyncio.sleep(100)
    assert queued not in shop.started


@scene
async def test_a_tool_needs_a_slot(shop):
    with pytest.raises(UsageError, match="concurrency_per_tool must be 1 or more, not 0"):
        await serve(shop, ToolGateway, print, concurrency_per_tool=0)
