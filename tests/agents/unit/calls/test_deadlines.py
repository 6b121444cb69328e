"""The deadline of a call and the times of its undos, each from both sides."""

import asyncio
from dataclasses import replace

import pytest

from epochfence.clients.outcomes import Committed, Compensating, UnderWay
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause
from tests.support.logs.scripted_calls import (
    FAILS,
    HANGS,
    REFUSES,
    Reply,
    about,
    now,
    of_type,
    scenario,
    to_ledger,
)


@pytest.mark.parametrize(("options", "limit", "late"), [({}, 10, Compensating), ({"in_doubt": "finish"}, 30, UnderWay)])
@pytest.mark.parametrize("offset", [-0.01, 0.01])
@scenario
async def test_a_caller_waits_until_its_limit(fleet, options, limit, late, offset):
    replica = await fleet.replica(**options)
    fleet.tool.replies = [Reply(limit + offset)]
    assert type(await replica.book("a")) is (late if offset > 0 else Committed)


@pytest.mark.parametrize(("pauses", "deadline"), [([9.9], 19.9), ([10.1], 10), ([9, 9], 25)])
@scenario
async def test_a_heartbeat_in_time_moves_the_deadline_up_to_max_timeout(fleet, pauses, deadline):
    async def work(call):
        for seconds in pauses:
            await asyncio.sleep(seconds)
            call.heartbeat()
        await HANGS.play()

    replica = await fleet.replica(max_timeout_ms=25_000)
    assert (type(await replica.book("a", execute=work)), now()) == (Compensating, about(deadline))


@pytest.mark.parametrize(
    ("reply", "options", "times"),
    [
        (HANGS, {}, [10, 15]),
        (HANGS, {"linger_ms": 2_000}, [12, 15]),
        (HANGS, {"linger_ms": 7_000}, [17]),
        (replace(FAILS, takes=4.9), {}, [4.9, 9.9, 15]),
        (replace(FAILS, takes=5.1), {"linger_ms": 2_000}, [5.1, 15]),
        (replace(FAILS, takes=12), {}, [10, 12, 17]),
        (Reply(12), {}, [10, 12]),
        (Reply(12), {"settles_after_answer": True}, [10, 12, 17]),
        (replace(REFUSES, takes=12), {}, [10]),
        (FAILS, {"max_timeout_ms": 60_000}, [0, 5, 15]),
        (FAILS, {"in_doubt": "finish"}, [0, 5, 15]),
    ],
)
@scenario
async def test_the_last_undo_runs_when_no_request_can_land(fleet, reply, options, times):
    replica = await fleet.replica(**options)
    fleet.tool.replies = [reply]
    await replica.book("a")
    await asyncio.sleep(30)
    assert (fleet.undo.times, fleet.states) == (about(times), {"a": "undone"})


@pytest.mark.parametrize(("options", "overdue_at"), [({}, 12), ({"in_doubt": "finish"}, 19)])
@scenario
async def test_a_dead_replicas_call_is_fenced_two_seconds_after_its_time(fleet, options, overdue_at):
    await fleet.crash_in_call("a", **options)
    await fleet.replica(**options)
    await asyncio.sleep(30)
    assert (fleet.undo.times[0], fleet.seats) == (about(overdue_at), [])


@pytest.mark.parametrize("request_to_log", [to_ledger("heartbeats/", "head"), of_type(Timeout, cause=Cause.WATCHDOG)])
@scenario
async def test_the_fencing_of_a_dead_replicas_call_is_retried(fleet, request_to_log):
    await fleet.crash_in_call("a")
    replica = await fleet.replica()
    replica.fail(request_to_log, times=2)
    await asyncio.sleep(30)
    assert fleet.undo.times == about([13, 17])


@pytest.mark.parametrize(("beat_at", "overdue_at"), [(1.9, 12), (2, 16)])
@scenario
async def test_other_replicas_allow_for_a_heartbeat_that_was_too_early_to_record(fleet, beat_at, overdue_at):
    async def work(call):
        await asyncio.sleep(beat_at)
        call.heartbeat()
        await HANGS.play()

    replica = await fleet.replica(max_timeout_ms=60_000)
    await replica.start("a", execute=work)
    await asyncio.sleep(2)
    await replica.crash()
    await fleet.replica(max_timeout_ms=60_000)
    await asyncio.sleep(20)
    assert fleet.undo.times[0] == about(overdue_at)


@scenario
async def test_a_call_keeps_its_timeout_after_a_deploy_has_shortened_it(fleet):
    await fleet.crash_in_call("a")
    await fleet.replica(timeout_ms=2_000)
    await asyncio.sleep(30)
    assert fleet.undo.times == about([12, 17])


@pytest.mark.parametrize(("timeout_ms", "last_at"), [(10_000, 19), (4_000, 12)])
@scenario
async def test_the_replica_of_a_call_has_a_head_start_for_its_undo(fleet, timeout_ms, last_at):
    await fleet.crash_in_call("a", FAILS, timeout_ms=timeout_ms)
    await fleet.replica(timeout_ms=timeout_ms)
    await asyncio.sleep(30)
    assert fleet.undo.times[-1] == about(last_at)
