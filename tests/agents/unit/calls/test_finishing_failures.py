"""The log fails, stalls or refuses an event while an attempt begins, runs or reports its end."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import httpx
import pytest

from epochfence.calls.finishing.remote_attempt import release_dead_attempt, report_late_outcome
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated, Failed, KeptAnswer, UnderWay
from epochfence.errors import ClusterError
from epochfence.protocol.events import Compensation, Result, Timeout
from epochfence.protocol.vocabulary import Cause
from epochfence.system.threads import MAX_THREADS_PER_TOOL
from tests.support.logs.scripted_calls import (
    FAILS,
    HANGS,
    REFUSES,
    REQUEST_LOST,
    Reply,
    about,
    now,
    of_type,
    scenario,
    to_ledger,
)

FINISH = {"in_doubt": "finish", "idempotent": True}


def rate_limit():
    """A declared refusal with `Retry-After: 3`."""
    request = httpx.Request("POST", "http://backend.invalid")
    response = httpx.Response(429, headers={"Retry-After": "3"}, request=request)
    refusal = NoEffect(b"slow down")
    refusal.__cause__ = httpx.HTTPStatusError("429", request=request, response=response)
    return refusal


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@pytest.mark.parametrize(("reply", "kind"), [(Reply(), Committed), (REFUSES, Failed)])
@scenario
async def test_a_result_is_sent_until_the_log_has_it(fleet, in_doubt, reply, kind):
    replica = await fleet.replica(in_doubt=in_doubt)
    fleet.tool.replies = [reply]
    replica.fail(of_type(Result), times=3)
    assert type(await replica.book("a")) is kind
    assert (len(fleet.tool.times), now()) == (1, about(0.7))


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scenario
async def test_a_refusal_is_reported_only_after_further_attempts_are_barred(fleet, in_doubt):
    replica = await fleet.replica(in_doubt=in_doubt, idempotent=True)
    fleet.tool.replies = [REFUSES]
    replica.fail(to_ledger("tries/"), times=3)
    assert (type(await replica.book("a")), now()) == (Failed, about(0.7))


@scenario
async def test_an_error_is_recorded_before_the_retry(fleet):
    replica = await fleet.replica(**FINISH)
    fleet.tool.replies = [FAILS]
    replica.fail(to_ledger("tries/"), times=3)
    assert isinstance(await replica.book("a"), Committed)
    assert fleet.tool.times == about([0, 0.7])


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@pytest.mark.parametrize(("size", "stand_in", "stored"), [(2000, b"big", 2000), (2001, b"big", 3), (2000, None, 2000)])
@scenario(max_body_bytes=2000)
async def test_the_stand_in_replaces_only_an_answer_above_the_limit(fleet, in_doubt, size, stand_in, stored):
    replica = await fleet.replica(in_doubt=in_doubt, answer_if_too_large=stand_in)
    replica.connection.max_body_bytes = AsyncMock(side_effect=[ClusterError("away"), 2000])
    fleet.tool.replies = [Reply(answer=bytes(size))]
    assert len((await replica.book("a", conversation=None)).payload) == stored


@pytest.mark.parametrize("size", [2001, 9_000_000], ids=["for the processor", "for the broker"])
@scenario(max_body_bytes=2000)
async def test_a_call_whose_answer_is_too_large_is_undone(fleet, size):
    replica = await fleet.replica(**FINISH)
    fleet.tool.replies = [Reply(answer=bytes(size))]
    replica.fail(to_ledger("tries/"))
    assert (type(await replica.book("a")), now()) == (Compensating, about(0.1))
    await asyncio.sleep(20)
    assert (len(fleet.tool.times), fleet.seats, fleet.states) == (1, [], {"a": "undone"})


@pytest.mark.parametrize("size", [2001, 9_000_000], ids=["for the processor", "for the broker"])
@scenario(max_body_bytes=2000)
async def test_a_refusal_that_is_too_large_loses_only_its_text(fleet, size):
    replica = await fleet.replica(**FINISH)
    fleet.tool.replies = [replace(REFUSES, error=lambda: NoEffect(b"x" * size))]
    outcome = await replica.book("a")
    assert (type(outcome), outcome.payload) == (Failed, None)


@scenario
async def test_a_failed_renewal_does_not_end_the_renewals(fleet):
    replica = await fleet.replica(in_doubt="finish")
    await fleet.replica(in_doubt="finish")
    fleet.tool.replies = [Reply(50)]
    replica.fail(to_ledger("tries/"), skip=1)
    assert isinstance(await replica.book("a"), UnderWay)
    await asyncio.sleep(30)
    assert (type(await replica.book("a")), fleet.undo.times) == (KeptAnswer, [])


@pytest.mark.parametrize(("seconds", "starts"), [(9.9, 2), (10.1, 1)])
@scenario
async def test_a_retry_starts_only_within_its_lease(fleet, seconds, starts):
    replica = await fleet.replica(**FINISH, max_attempts=2)
    fleet.tool.replies = [FAILS]
    replica.delay(to_ledger("tries/"), seconds, skip=1, is_written=True)
    await replica.book("a")
    assert len(fleet.tool.times) == starts


@pytest.mark.parametrize(("seconds", "kind", "starts"), [(9.9, Committed, 2), (10.1, Failed, 1), (None, Failed, 1)])
@scenario
async def test_a_rate_limited_request_is_repeated_only_under_a_confirmed_lease(fleet, seconds, kind, starts):
    replica = await fleet.replica(**FINISH)
    fleet.tool.replies = [replace(REFUSES, error=rate_limit)]
    if seconds is None:
        replica.fail(to_ledger("tries/"))
    else:
        replica.delay(to_ledger("tries/"), seconds, is_written=True)
    assert (type(await replica.book("a")), len(fleet.tool.times)) == (kind, starts)


@pytest.mark.parametrize(("max_timeout_ms", "kind"), [(3_200, Committed), (2_900, Failed)])
@scenario
async def test_a_rate_limit_is_waited_out_only_within_max_timeout(fleet, max_timeout_ms, kind):
    replica = await fleet.replica(**FINISH, timeout_ms=2_000, max_timeout_ms=max_timeout_ms)
    fleet.tool.replies = [replace(REFUSES, error=rate_limit)]
    assert type(await replica.book("a")) is kind
    assert now() == about(fleet.tool.times[-1])


@scenario
async def test_a_replica_that_learns_of_its_lease_too_late_sends_no_second_request(fleet):
    stalled, other = [await fleet.replica(in_doubt="finish", lookup=True) for _ in range(2)]
    fleet.tool.replies = [REQUEST_LOST]
    stalled.delay(to_ledger("tries/"), 25, skip=1, is_written=True)
    caller = await stalled.start("a")
    await asyncio.sleep(19)
    assert await other.book("a") == await caller
    await asyncio.sleep(1)
    assert len(fleet.tool.times) == 2  # the lost request, and that of the other replica


@scenario
async def test_a_takeover_that_gets_no_lease_starts_no_tool(fleet):
    await fleet.crash_in_call("a", idempotent=True)
    replica = await fleet.replica(idempotent=True)
    replica.fail(to_ledger("tries/"))
    assert isinstance(await replica.book("a", needs_thread=True), Compensating)
    await asyncio.sleep(15)
    assert (len(fleet.tool.times), fleet.seats) == (1, [])


@pytest.mark.parametrize(("max_attempts", "times"), [(2, [0, 2.5]), (1, [0])])
@scenario
async def test_a_takeover_outlasts_a_failed_read_and_begins_when_the_lease_ends(fleet, max_attempts, times):
    await fleet.crash_in_call("a", idempotent=True)
    replica = await fleet.replica(idempotent=True, max_attempts=max_attempts)
    replica.fail(to_ledger("tries/", "head"))
    await replica.book("a")
    assert fleet.tool.times == about(times)


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scenario
async def test_the_refusal_of_an_overtaken_attempt_does_not_fail_the_call(fleet, in_doubt):
    first, second = [await fleet.replica(in_doubt=in_doubt, idempotent=True) for _ in range(2)]
    fleet.tool.replies = [replace(REFUSES, takes=4), Reply(5)]
    if in_doubt == "undo":
        first.fail_for(3, to_ledger("tries/"))
    caller = await first.start("a")
    await second.book("a")
    await asyncio.sleep(30)
    assert len(fleet.tool.times) == 2
    assert (type(await caller), fleet.seats) == ((Committed, ["a"]) if in_doubt == "finish" else (Compensating, []))


@scenario
async def test_a_late_answer_is_kept_although_its_closing_fails_at_first(fleet):
    replica = await fleet.replica(in_doubt="finish")
    fleet.tool.replies = [Reply(31)]
    replica.fail(of_type(Compensation), times=3)
    await replica.book("a")
    await asyncio.sleep(2)
    assert (type(await replica.book("a")), now(), fleet.undo.times) == (KeptAnswer, about(32), [])


@pytest.mark.parametrize(("seconds", "is_in_time"), [(55, True), (70, False)])
@scenario
async def test_an_undo_waits_a_minute_for_the_closing_of_a_kept_call(fleet, seconds, is_in_time):
    replica = await fleet.replica(in_doubt="finish")
    fleet.tool.replies = [Reply(31)]
    await replica.book("a")
    replica.fail_for(seconds, of_type(Compensation))
    await asyncio.sleep(2)
    if not is_in_time:
        with pytest.raises(ClusterError, match="Try again"):
            await replica.calls.undo("a")
        assert (now(), fleet.seats) == (about(92), ["a"])
    assert (await replica.calls.undo("a")).undone
    assert fleet.seats == []


@pytest.mark.parametrize(("end", "kind"), [(Reply(), KeptAnswer), (REFUSES, Compensated), (FAILS, Escalated)])
@scenario
async def test_the_late_end_of_a_remote_attempt_closes_an_escalated_call_unless_it_is_an_error(fleet, end, kind):
    replica = await fleet.replica(in_doubt="finish", undo=None)
    fleet.tool.replies = [FAILS]
    ended = await replica.calls.run(replica.request("a"))
    await asyncio.sleep(20)
    assert fleet.states == {"a": "needs a person"}
    if end is not FAILS:
        replica.fail(of_type(Timeout, cause=Cause.OPERATOR, source="agent"), times=2)
    await report_late_outcome(replica.calls.log, ended.run, end.play())
    await asyncio.sleep(10)
    assert type(await replica.calls.log.fetch_state("a")) is kind


@pytest.mark.parametrize(("lands", "seats"), [(15.9, ["a"]), (None, [])])
@scenario
async def test_an_attempt_that_is_known_dead_may_still_land(fleet, lands, seats):
    await fleet.crash_in_call("a", replace(HANGS, lands=lands), in_doubt="finish")
    replica = await fleet.replica(in_doubt="finish", lookup=True, max_attempts=1)
    await release_dead_attempt(replica.calls.log, replica.tool, await replica.calls.log.fetch_state("a"))
    await replica.start("a")
    await asyncio.sleep(13.9)
    assert fleet.states == {"a": "running"}
    await asyncio.sleep(0.2)
    assert fleet.states["a"] != "running"
    await asyncio.sleep(10)
    assert fleet.states["a"] == ("done" if seats else "undone")


@pytest.mark.parametrize(("busy_until_s", "seats"), [(29.9, ["a"]), (30.1, [])])
@scenario
async def test_a_rate_limited_request_waits_for_a_thread_only_within_max_timeout(fleet, busy_until_s, seats):
    async def book_in_thread(call):
        try:
            return await fleet.book(call)
        finally:
            call.run.release_slot()

    replica = await fleet.replica(**FINISH)
    fleet.tool.replies = [replace(REFUSES, error=rate_limit)]
    caller = await replica.start("a", execute=book_in_thread, needs_thread=True)
    for _ in range(MAX_THREADS_PER_TOOL):
        asyncio.get_running_loop().call_at(
            busy_until_s, replica.calls._services.thread_slots.request("book", 0).release
        )
    outcome = await caller
    await asyncio.sleep(60)
    assert (isinstance(outcome, Committed), fleet.seats, len(fleet.tool.times)) == (bool(seats), seats, 1 + len(seats))
