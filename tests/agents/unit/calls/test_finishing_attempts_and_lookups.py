"""What the attempts and lookups of a finishing call receive, when they stop, and how their end is recorded."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import httpx
import pytest

from epochfence.calls import ledgers
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.monitoring.measurement import RECORDERS
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Committed, Escalated, Failed
from epochfence.wire.event_ids import is_resent, parse_result_source
from tests.support.logs.scripted_calls import (
    FAILS,
    HANGS,
    REFUSES,
    REQUEST_LOST,
    Reply,
    about,
    now,
    scenario,
)

FINISH = {"in_doubt": "finish", "idempotent": True}
LOOKUP = {"in_doubt": "finish", "lookup": True}


def status(code, method="POST", retry_after=None, *, is_declared=False):
    """A reply with this HTTP status, and without an effect."""

    def make_error():
        request = httpx.Request(method, "http://backend.invalid")
        response = httpx.Response(code, headers={"Retry-After": retry_after} if retry_after else {}, request=request)
        refusal = NoEffect(b"refused")
        refusal.__cause__ = httpx.HTTPStatusError(str(code), request=request, response=response)
        return refusal if is_declared else refusal.__cause__

    return Reply(error=make_error, lands=None)


RATE_LIMIT = status(429, retry_after="3", is_declared=True)


@pytest.mark.parametrize(
    ("options", "reply", "ends"),
    [
        (FINISH, RATE_LIMIT, []),
        (FINISH, Reply(11), [("late answer", False)]),
        (FINISH, FAILS, [("another try", False)]),
        (LOOKUP, REQUEST_LOST, [("another try", True)]),
        (LOOKUP, FAILS, [("lookup", False)]),
        (LOOKUP | {"max_attempts": 1}, FAILS, [("lookup", False)]),
    ],
)
@scenario
async def test_the_log_says_how_a_call_was_finished(fleet, options, reply, ends):
    fleet.tool.replies = [reply]
    assert type(await (await fleet.replica(**options)).book("a")) is Committed
    decisions = [committed.decision for committed in fleet.cluster.decisions()]
    assert [(parse_result_source(one), is_resent(one)) for one in decisions if parse_result_source(one)] == ends


@pytest.mark.parametrize("asker", ["attempt", "caller", "repetition", "recovery"])
@scenario
async def test_each_lookup_gets_the_old_state_and_the_labels(fleet, asker):
    async def open_replica():
        replica = await fleet.replica(in_doubt="finish", max_attempts=1 if asker == "attempt" else None)
        replica.tool = replace(replica.tool, lookup=lookup)
        replica.calls.register(replica.tool)
        return replica

    lookup = AsyncMock(return_value=b"found")
    options = {"resources": ["row"], "before": AsyncMock(return_value=b"old"), "labels": {"user": "ada"}}
    fleet.tool.replies = [FAILS if asker in ("attempt", "caller") else HANGS]
    first = await open_replica()
    await first.start("a", **options)
    await first.crash()
    second = await open_replica()
    await (asyncio.sleep(60) if asker == "recovery" else second.book("a", **options))
    assert [(call.args[0].before, call.args[0].labels) for call in lookup.call_args_list] == [(b"old", {"user": "ada"})]


@scenario
async def test_a_running_attempt_is_looked_up_only_after_settle(fleet):
    fleet.tool.replies = [HANGS]
    assert (await (await fleet.replica(**LOOKUP)).book("a")).payload == b"found"
    assert fleet.lookup.times == about([15])


@scenario
async def test_a_slow_lookup_that_began_before_the_effect_landed_permits_no_second_request(fleet):
    fleet.tool.replies = [replace(FAILS, lands=14)]
    fleet.lookup.replies = [Reply(16)]
    assert (await (await fleet.replica(**LOOKUP)).book("a")).payload == b"found"
    assert len(fleet.tool.times) == 1


@scenario
async def test_a_refusal_after_a_lagging_read_does_not_hide_the_first_effect(fleet):
    fleet.tool.replies = [replace(status(404, "GET"), lands=0), status(400, is_declared=True)]
    assert not isinstance(await (await fleet.replica(**FINISH)).book("a"), Failed)
    await asyncio.sleep(60)
    assert (len(fleet.tool.times), fleet.released) == (2, ["a"])


@pytest.mark.parametrize(
    ("options", "replies", "starts"),
    [
        ({"in_doubt": "finish"}, [status(404, "GET")], 1),
        (FINISH, [replace(status(404, "GET"), takes=3)] * 9, 3),
        (FINISH, [status(409, retry_after="3", is_declared=True)], 1),
        (FINISH, [status(429, is_declared=True)], 1),
        (FINISH, [status(503, retry_after="60")], 1),
        (FINISH | {"max_attempts": 3}, [RATE_LIMIT, REQUEST_LOST, REQUEST_LOST], 3),
        (FINISH | LOOKUP, [REQUEST_LOST, status(400)], 2),
    ],
)
@scenario
async def test_the_attempts_end_when_another_is_unsafe_or_useless(fleet, options, replies, starts):
    fleet.tool.replies = list(replies)
    await (await fleet.replica(**options)).book("a")
    assert (len(fleet.tool.times), fleet.seats) == (starts, [])


@pytest.mark.parametrize("options", [FINISH, LOOKUP])
@scenario
async def test_a_call_stays_open_for_a_retry_after_that_outlasts_settle(fleet, options):
    fleet.tool.replies = [status(503, retry_after="25")]
    replica, _ = [await fleet.replica(**options) for _ in range(2)]
    assert type(await replica.book("a")) is Committed
    assert (list(map(int, fleet.tool.times)), fleet.states) == ([0, 25], {"a": "done"})


@scenario
async def test_a_rate_limited_request_is_not_repeated_for_a_cancelled_caller(fleet):
    fleet.tool.replies = [RATE_LIMIT]
    (await (await fleet.replica(**FINISH)).start("a")).cancel()
    await asyncio.sleep(60)
    assert (len(fleet.tool.times), fleet.seats) == (1, [])


@scenario
async def test_a_rate_limited_request_is_not_repeated_after_another_replica_has_taken_over(fleet):
    first, second = [await fleet.replica(**FINISH) for _ in range(2)]
    fleet.tool.replies = [RATE_LIMIT, Reply(5)]
    caller = await first.start("a")
    assert await second.book("a") == await caller
    assert fleet.tool.times == about([0, 1])


@scenario
async def test_a_repeated_request_has_a_whole_timeout_to_land(fleet):
    fleet.tool.replies = [RATE_LIMIT, replace(FAILS, lands=14.9)]
    assert (await (await fleet.replica(**LOOKUP)).book("a")).payload == b"found"
    assert len(fleet.tool.times) == 2


@scenario
async def test_a_caller_whose_last_attempt_fails_waits_for_the_one_that_it_has_overtaken(fleet):
    first, second = [await fleet.replica(**FINISH, max_attempts=2) for _ in range(2)]
    fleet.tool.replies = [Reply(5), FAILS]
    await first.start("a")
    assert (type(await second.book("a")), now()) == (Committed, about(5))


@pytest.mark.parametrize(("resources", "starts"), [([], 2), (["row"], 1)])
@scenario
async def test_an_escalated_call_gets_no_attempt_after_it_has_lost_its_resource(fleet, resources, starts):
    replica = await fleet.replica(**FINISH, undo=None)
    fleet.tool.replies = [replace(REQUEST_LOST, takes=2)]
    (await replica.start("a", resources=resources)).cancel()
    await asyncio.sleep(120)
    assert isinstance(await replica.calls.log.fetch_state("a"), Escalated)
    await replica.book("a", resources=resources)
    assert len(fleet.tool.times) == starts


@scenario
async def test_an_attempt_that_fails_long_after_its_deadline_still_gets_settle(fleet):
    fleet.tool.replies = [Reply(20, ConnectionError, lands=24.9)]
    assert (await (await fleet.replica(**LOOKUP)).book("a")).payload == b"found"
    assert len(fleet.tool.times) == 1


@scenario
async def test_an_attempt_that_fails_after_its_rollback_is_undone_again(fleet):
    replica = await fleet.replica(**FINISH)
    fleet.tool.replies = [Reply(40, ConnectionError, lands=39)]
    await replica.start("a")
    await replica.calls.rollback("trip")
    await asyncio.sleep(60)
    assert fleet.released == ["a"]


@pytest.mark.parametrize(
    ("options", "reply", "outcome", "has_overhead"),
    [
        (FINISH, Reply(), "done", True),
        (FINISH, FAILS, "done", False),
        (LOOKUP, FAILS, "done", False),
        (FINISH, REFUSES, "failed", False),
        (FINISH, HANGS, "in_doubt", False),
        ({}, HANGS, "given_up", False),
    ],
)
@scenario
async def test_only_a_call_with_one_answered_attempt_has_an_overhead(fleet, options, reply, outcome, has_overhead):
    measured = []
    fleet.tool.replies = [reply]
    RECORDERS.append(measured.append)
    try:
        await (await fleet.replica(**options)).book("a")
    finally:
        RECORDERS.pop()
    assert [(one.outcome, one.overhead_s is not None) for one in measured] == [(outcome, has_overhead)]


@pytest.mark.parametrize(("is_closed", "seats"), [(False, ["inner", "a"]), (True, [])])
@scenario
async def test_a_late_answer_is_not_kept_after_the_undo_of_its_inner_calls_has_begun(fleet, is_closed, seats):
    async def outer(call):
        await replica.book("inner", outer=call.run)
        return await fleet.book(call)

    replica = await fleet.replica(**FINISH)
    fleet.tool.replies = [Reply(), Reply(35)]
    under_way = await replica.book("a", execute=outer)
    if is_closed:  # as an older replica does
        await replica.calls.log.ledger(ledgers.nested_calls(str(to_call_ref(under_way)))).close()
    await asyncio.sleep(40)
    assert fleet.seats == seats


@scenario
async def test_a_dead_call_without_an_undo_still_takes_its_inner_calls_back(fleet):
    async def outer(call):
        await replica.book("inner", outer=call.run)
        await HANGS.play()

    replica = await fleet.replica()
    doomed, _ = [await fleet.replica(name="mail", in_doubt="finish", undo=None) for _ in range(2)]
    await doomed.start("a", execute=outer)
    await doomed.crash()
    await asyncio.sleep(60)
    assert (fleet.released, fleet.states["a"]) == (["inner"], "needs a person")


@scenario
async def test_a_dead_call_that_has_not_started_needs_no_operator(fleet):
    doomed, _ = [await fleet.replica(in_doubt="finish", undo=None) for _ in range(2)]
    await doomed.start("a", resources=["row"], before=HANGS.play)
    await doomed.crash()
    await asyncio.sleep(60)
    assert fleet.states == {"a": "undone"}


@pytest.mark.parametrize("error", [None, ConnectionError])
@scenario
async def test_an_effect_that_is_reported_after_the_call_was_found_absent_is_undone(fleet, error):
    cut_off, _ = [await fleet.replica(**LOOKUP) for _ in range(2)]
    fleet.tool.replies = [Reply(60, error, lands=60)]
    await cut_off.start("a")
    cut_off.fail_for(58)
    await asyncio.sleep(57)
    assert (fleet.states, fleet.undo.times) == ({"a": "undone"}, [])
    await asyncio.sleep(30)
    assert fleet.released == ["a"]
