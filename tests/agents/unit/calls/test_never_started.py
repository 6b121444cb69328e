"""A call that opens after its caller has left. Its tool has never started, so nothing is undone and nobody is asked."""

import asyncio

import pytest

from epochfence.agents import Fence, FenceAwayError
from epochfence.errors import ClusterError
from tests.support.logs.post_office import PostOffice, slow
from tests.support.logs.shop import scene

MODES = pytest.mark.parametrize(
    "options",
    [
        {"in_doubt": "undo"},
        {"in_doubt": "undo", "undo": True},
        {"in_doubt": "finish"},
        {"in_doubt": "finish", "idempotent": True},
    ],
    ids=["no undo", "undo", "finish", "finish with keys"],
)
LATE = pytest.mark.parametrize("late", ["the decision", "the event"])


async def replica_whose_caller_has_left(shop, send, late, alarms):
    """Returns at the moment at which the call of step 1 opens."""
    connection = await shop.stack.enter_async_context(shop.cluster.connect())
    append, is_back, held = connection.append, asyncio.Event(), []

    async def append_late(event):
        if is_back.is_set() or not event.call_id.startswith("step/"):
            return await append(event)
        if late == "the decision":
            shop.cluster.stop_processor()
            return await append(event)
        held.append(event)
        raise ClusterError("the broker has not answered")

    connection.append = append_late
    options = {"connection": connection, "on_attention": alarms.append, "answer_timeout_ms": 4_000}
    fence = await shop.stack.enter_async_context(Fence.open([send], tenant=None, **options))
    with pytest.raises(FenceAwayError):
        await shop.ask(fence, send, 7, step=1)
    is_back.set()
    if held:
        await append(held[0])
    else:
        shop.cluster.start_processor()
    return fence


@MODES
@LATE
@scene
async def test_the_call_ends_without_an_effect_and_its_step_runs_the_tool_once(shop, options, late):
    office, alarms = PostOffice(), []
    send = office.tool(**options)
    fence = await replica_whose_caller_has_left(shop, send, late, alarms)
    await asyncio.sleep(600)
    assert (list(shop.states().values()), alarms) == (["failed"], [])
    assert await shop.ask(fence, send, 7, step=1) == "mail 7"
    assert office.counts == (1, 1)


@MODES
@LATE
@pytest.mark.parametrize("after_s", [1, 9.9, 10.3, 19])
@scene
async def test_a_step_that_another_replica_resumes_meanwhile_has_its_one_effect(shop, options, late, after_s):
    office, alarms = PostOffice(slow(0.5)), []
    other_send = office.tool(**options)
    other = await shop.open(other_send, on_attention=alarms.append)
    await replica_whose_caller_has_left(shop, office.tool(**options), late, alarms)
    await asyncio.sleep(after_s)
    heard = await shop.ask(other, other_send, 7, step=1)
    await asyncio.sleep(200)
    assert (heard, office.counts, alarms) == ("mail 7", (1, 1), [])
