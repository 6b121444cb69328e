"""When a replica or a repetition may act for the process that has opened a call."""

import asyncio
from dataclasses import replace

import pytest

from epochfence.calls import Identity
from epochfence.clients.outcomes import Committed, Compensating, Permit
from tests.support.logs.scripted_calls import FAILS, HANGS, Reply, about, now, scenario


@pytest.mark.parametrize(
    ("options", "resources", "seat", "seats"),
    [
        ({}, [], "a", ["a"]),
        ({"max_attempts": 2}, [], "a", ["a"]),
        ({"max_attempts": 1}, [], "a", []),
        ({}, ["row"], "a", []),
        ({}, [], "b", []),
    ],
)
@scenario
async def test_a_takeover_needs_an_attempt_equal_arguments_and_no_resource(fleet, options, resources, seat, seats):
    doomed, replica = [await fleet.replica(idempotent=True, **options) for _ in range(2)]
    fleet.tool.replies = [replace(HANGS, lands=None)]
    await doomed.start("a", resources=resources)
    await doomed.crash()
    ended = await replica.calls.run(
        replica.request(seat, identity=Identity("a", is_same=lambda _: True), resources=resources)
    )
    assert (fleet.seats, len(fleet.tool.times), ended.run is not None) == (seats, 1 + len(seats), bool(seats))


@scenario
async def test_no_takeover_begins_after_its_transaction_has_ended(fleet):
    replica = await fleet.replica(idempotent=True)
    await fleet.crash_in_call("a", idempotent=True)
    transaction = replica.calls.transaction("trip", 60_000)
    await transaction.begin("trip", None)
    caller = await replica.start("a", outer=transaction.outer)
    await transaction.end(None)
    assert (type(await caller), len(fleet.tool.times)) == (Compensating, 1)


@scenario
async def test_the_lookup_is_not_asked_while_the_tool_runs_in_this_process(fleet):
    replica = await fleet.replica(lookup=True)
    fleet.tool.replies = [Reply(5)]
    await replica.start("a")
    assert ((await replica.book("a")).payload, fleet.lookup.times) == (b"booked", [])


@pytest.mark.parametrize("dies", [True, False])
@scenario(max_body_bytes=2_000)
async def test_a_lookup_gets_the_facts_of_its_call_and_may_find_a_large_answer(fleet, dies):
    async def lookup(effect):
        asked.append((effect.arguments, effect.before, dict(effect.labels), effect.is_last))
        return bytes(2_001)

    replica, asked = await fleet.replica(answer_if_too_large=b"large"), []
    replica.tool = replace(replica.tool, lookup=lookup)
    options = {"resources": ["row"], "before": Reply(answer=b"free").play, "labels": {"user": "ada"}}
    fleet.tool.replies = [HANGS if dies else FAILS]
    if dies:
        doomed = await fleet.replica()
        await doomed.start("a", **options)
        await doomed.crash()
    outcome = await replica.book("a", **options)
    assert (outcome.payload, asked) == (b"large", [(b"a", b"free", {"user": "ada"}, False)])


@scenario
async def test_a_repetition_does_not_end_a_call_whose_deadline_was_paused(fleet):
    async def outer(call):
        await replica.book("inner", outer=call.run, resources=["row"])
        return b""

    replica = await fleet.replica()
    fleet.tool.replies = [FAILS]
    first = await replica.start("a", execute=outer, resources=["row"])
    second = await replica.book("a", execute=outer, resources=["row"])
    assert (type(second), second, now()) == (Committed, await first, about(15))


@scenario
async def test_the_overdue_call_of_another_runner_is_left_to_the_watchdog(fleet):
    replica, foreign = await fleet.replica(), await fleet.replica()
    foreign.calls.log.source = "another program"
    fleet.tool.replies = [HANGS]
    await foreign.start("a")
    await foreign.crash()
    await asyncio.sleep(13)
    assert (type(await replica.calls.log.fetch_state("a")), fleet.seats) == (Permit, ["a"])


@pytest.mark.parametrize("is_repetition_waiting", [True, False])
@scenario
async def test_a_second_attempt_gets_its_whole_timeout_from_other_replicas(fleet, is_repetition_waiting):
    replica, other = [await fleet.replica(idempotent=True) for _ in range(2)]
    await fleet.crash_in_call("a", idempotent=True)
    await asyncio.sleep(4)
    fleet.tool.replies = [Reply(9)]
    caller = await replica.start("a")
    if is_repetition_waiting:
        assert isinstance(await other.book("a"), Committed)
    assert (type(await caller), fleet.seats) == (Committed, ["a"])


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scenario
async def test_a_tool_that_outlives_its_caller_counts_as_running_and_then_leaves_nothing(fleet, in_doubt):
    replica = await fleet.replica(in_doubt=in_doubt)
    calls = replica.calls
    fleet.tool.replies = [Reply(40)]
    caller = await replica.start("a")
    assert calls.running() == [("book", "a")]
    await caller
    await asyncio.sleep(39 - now())
    assert (calls.running(), calls.is_idle) == ([("book", "a")], False)
    await asyncio.sleep(20)
    assert (calls.running(), calls.is_idle, calls.unfinished.is_local("a")) == ([], True, False)


@scenario
async def test_a_replica_owns_an_adopted_call_until_it_is_undone(fleet):
    replica = await fleet.replica()
    await fleet.crash_in_call("a")
    owned = []
    for at_s in (11, 13, 18):
        await asyncio.sleep(at_s - now())
        owned.append(replica.calls.unfinished.is_local("a"))
    assert (owned, fleet.seats) == ([False, True, False], [])
