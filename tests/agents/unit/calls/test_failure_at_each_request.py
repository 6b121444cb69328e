"""Each request to the log fails in turn. The backend must end as the log and the caller's answer say."""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

from epochfence.calls import Key
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Committed, Failed
from epochfence.errors import ClusterError
from tests.support.logs.scripted_calls import (
    FAILS,
    REQUEST_LOST,
    Reply,
    any_event,
    play,
)


async def until_answered(action):
    while True:
        with suppress(ClusterError):
            return await action()


async def book_nested(fleet, replica):
    async def outer(call):
        await replica.book("b", outer=call.run, resources=["row"], identity=Key("b"))
        return await fleet.book(call)

    return await replica.book("a", execute=outer, resources=["row"])


async def rollback(fleet, arm):
    replica = await fleet.replica()
    await replica.book("a", resources=["row"])
    await replica.book("b", identity=Key("b"))
    arm(replica)
    try:
        report = await replica.calls.rollback("trip")
    except ClusterError:
        assert fleet.released == []  # a rollback that has begun outlasts the failure
        report = await replica.calls.rollback("trip")
    assert (report.undone, fleet.released) == ([("b", "book"), ("a", "book")], ["b", "a"])
    assert len(fleet.undo.times) == 2
    assert len((await until_answered(lambda: replica.calls.unseen("trip", None, lambda _: False))).taken_back) == 2


async def undo_with_an_inner_call(fleet, arm):
    replica = await fleet.replica()
    await book_nested(fleet, replica)
    await replica.calls.undo("a", wait=False)
    arm(replica)
    await asyncio.sleep(60)
    assert (fleet.released, len(fleet.undo.times)) == (["b", "a"], 2)


async def late_effect_with_a_failing_undo(fleet, arm):
    replica = await fleet.replica()
    fleet.tool.replies = [Reply(6, ConnectionError, lands=14)]
    fleet.undo.replies = [FAILS]
    await replica.start("a", resources=["row"])
    arm(replica)
    await asyncio.sleep(60)
    assert (fleet.released, fleet.seats) == (["a"], [])


async def retry_of_a_lost_request(fleet, arm):
    replica = await fleet.replica(in_doubt="finish", idempotent=True)
    fleet.tool.replies = [REQUEST_LOST]
    arm(replica)
    assert isinstance(await until_answered(lambda: replica.book("a", resources=["row"])), Committed)
    await asyncio.sleep(60)
    assert (fleet.seats, len(fleet.tool.times), fleet.undo.times) == (["a"], 2, [])


async def lookup_for_a_dead_replica(fleet, arm):
    await fleet.crash_in_call("a", in_doubt="finish")
    arm(await fleet.replica(in_doubt="finish", lookup=True))
    await asyncio.sleep(30)
    assert (fleet.seats, fleet.undo.times) == (["a"], [])


async def refusal_of_a_finishing_call(fleet, arm):
    async def outer(call):
        await replica.book("b", outer=call.run)
        arm(replica)
        raise NoEffect(b"sold out")

    replica = await fleet.replica(in_doubt="finish", timeout_ms=1_000, max_timeout_ms=60_000)
    assert (type(await replica.book("a", execute=outer)), fleet.seats) == (Failed, [])


@pytest.mark.rotating(one_in=2, each="story")
@pytest.mark.parametrize("is_written", [False, True], ids=["request lost", "acknowledgement lost"])
@pytest.mark.parametrize(
    "story",
    [
        rollback,
        undo_with_an_inner_call,
        late_effect_with_a_failing_undo,
        retry_of_a_lost_request,
        lookup_for_a_dead_replica,
        refusal_of_a_finishing_call,
    ],
)
def test_one_failed_request_does_not_change_the_end(story, is_written):
    async def fail_request(number, fleet):
        await story(fleet, lambda replica: replica.fail(any_event, skip=number, is_written=is_written))
        await asyncio.sleep(30)
        assert not any(state.is_open for state in fleet.states.values())
        assert fleet.replicas[-1].calls.is_idle
        assert fleet.count_lines("took longer") == 0
        return fleet.replicas[-1].faults.pop().has_hit

    for number in count():
        try:
            if not play(partial(fail_request, number)):
                break
        except Exception as error:
            error.add_note(f"request {number} has failed")
            raise
    assert number > 5
