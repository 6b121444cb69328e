"""A lookup that fails or hangs proves nothing."""

import asyncio
from dataclasses import replace

import pytest

from epochfence.calls import PersonNeeded
from epochfence.clients.compensator import NoAnswer
from epochfence.clients.outcomes import Committed, Compensating, KeptAnswer, UnderWay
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


@pytest.mark.parametrize(("lands", "kind"), [(4.9, Committed), (6.1, Compensating)])
@scenario
async def test_a_lost_answer_is_looked_for_during_settle(fleet, lands, kind):
    replica = await fleet.replica(lookup=True)
    fleet.tool.replies = [replace(FAILS, lands=lands)]
    assert type(await replica.book("a")) is kind
    assert fleet.lookup.times[:9] == about([0, 0.1, 0.3, 0.7, 1.5, 2.5, 3.5, 4.5, 5.5])


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scenario
async def test_a_slow_lookup_counts_from_its_start(fleet, in_doubt):
    replica = await fleet.replica(lookup=True, in_doubt=in_doubt)
    fleet.tool.replies = [replace(FAILS, lands=4)]
    fleet.lookup.replies = [Reply(6 if in_doubt == "undo" else 16)]
    assert (await replica.book("a")).payload == b"found"
    assert len(fleet.tool.times) == 1


@pytest.mark.parametrize(("failures", "kind"), [(12, Committed), (13, Compensating)])
@scenario
async def test_a_failing_lookup_is_retried_until_the_deadline(fleet, failures, kind):
    replica = await fleet.replica(lookup=True)
    fleet.tool.replies = [FAILS]
    fleet.lookup.replies = [FAILS] * failures
    assert type(await replica.book("a")) is kind


@scenario
async def test_a_lookup_that_cannot_answer_ends_the_wait(fleet):
    replica = await fleet.replica(lookup=True)
    fleet.tool.replies = [FAILS]
    fleet.lookup.replies = [Reply(error=NoAnswer)]
    assert (type(await replica.book("a")), now()) == (Compensating, about(0))


@scenario
async def test_an_undo_does_without_a_failing_lookup(fleet):
    replica = await fleet.replica(lookup=True)
    fleet.tool.replies = [replace(HANGS, lands=14.9)]
    fleet.lookup.replies = [FAILS] * 100
    await replica.book("a")
    await asyncio.sleep(6)
    assert (fleet.undo.times, fleet.released, fleet.states) == (about([10, 15]), ["a"], {"a": "undone"})


@scenario
async def test_a_hanging_lookup_delays_the_last_undo_by_at_most_the_timeout(fleet):
    replica = await fleet.replica(lookup=True)
    fleet.tool.replies = [replace(HANGS, lands=None)]
    fleet.lookup.replies = [Reply(), HANGS]
    await replica.book("a")
    await asyncio.sleep(15)
    assert fleet.undo.times == about([10, 20.1])


@pytest.mark.parametrize("options", [{"undo": None}, {"in_doubt": "finish"}], ids=["no undo", "finishing"])
@scenario
async def test_a_call_that_depends_on_a_failing_lookup_is_escalated_until_that_works(fleet, options):
    replica = await fleet.replica(lookup=True, **options)
    fleet.tool.replies = [REQUEST_LOST]
    fleet.lookup.replies = [FAILS] * 1000
    await replica.book("a")
    await asyncio.sleep(40)
    assert fleet.states == {"a": "needs a person"}
    fleet.lookup.replies = []
    await asyncio.sleep(70)
    assert (fleet.states, len(fleet.tool.times), fleet.undo.times) == ({"a": "undone"}, 1, [])


@pytest.mark.parametrize(("lands", "state"), [(14.99, "needs a person"), (None, "undone")])
@scenario
async def test_the_last_lookup_decides_for_a_tool_without_an_undo(fleet, lands, state):
    replica = await fleet.replica(lookup=True, undo=None)
    fleet.tool.replies = [replace(HANGS, lands=lands)]
    await replica.book("a")
    await asyncio.sleep(6)
    assert fleet.states == {"a": state}


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@pytest.mark.parametrize("is_repeated", [False, True])
@scenario
async def test_the_refusal_of_a_dead_replicas_call_needs_no_undo(fleet, in_doubt, is_repeated):
    await fleet.crash_in_call("a", replace(HANGS, lands=None), lookup=True, in_doubt=in_doubt)
    replica = await fleet.replica(lookup=True, in_doubt=in_doubt)
    fleet.lookup.replies = [REFUSES] * 3
    if is_repeated:
        assert isinstance(await replica.book("a"), Committed)
    await asyncio.sleep(30)
    assert (fleet.states["a"], fleet.undo.times) == ("failed" if is_repeated else "undone", [])


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scenario
async def test_a_refusal_that_is_found_after_a_retry_says_nothing_about_the_first_attempt(fleet, in_doubt):
    options = {"idempotent": True, "in_doubt": in_doubt, "max_attempts": 2}
    await fleet.crash_in_call("a", **options)
    second = await fleet.replica(**options)
    fleet.tool.replies = [HANGS]
    await second.start("a")
    await asyncio.sleep(2)
    await second.crash()
    fleet.lookup.replies = [REFUSES] * (3 if in_doubt == "finish" else 100)
    third = await fleet.replica(lookup=True, **options)
    outcome = await third.book("a")
    await asyncio.sleep(30)
    assert len(fleet.tool.times) == 2
    assert (type(outcome), fleet.seats) == ((Committed, ["a"]) if in_doubt == "finish" else (Compensating, []))


@pytest.mark.parametrize(("seconds", "lookups"), [(29.9, 1), (30.1, 2)])
@scenario
async def test_the_lookup_of_a_finishing_call_has_30_seconds(fleet, seconds, lookups):
    replica = await fleet.replica(lookup=True, in_doubt="finish", max_timeout_ms=60_000)
    fleet.tool.replies = [FAILS]
    fleet.lookup.replies = [Reply(seconds)]
    assert (await replica.book("a")).payload == b"found"
    assert len(fleet.lookup.times) == lookups


@scenario
async def test_a_hanging_lookup_does_not_hold_the_caller_beyond_max_timeout(fleet):
    replica = await fleet.replica(lookup=True, in_doubt="finish", max_timeout_ms=12_000)
    fleet.tool.replies = [FAILS]
    fleet.lookup.replies = [HANGS, Reply(error=lambda: PersonNeeded("too early to tell"))]
    assert (type(await replica.book("a")), now()) == (UnderWay, about(12))
    await asyncio.sleep(1)
    assert fleet.lookup.times == about([0, 12, 12.1])
    assert type(await replica.book("a")) is KeptAnswer


@scenario
async def test_a_last_lookup_that_asks_for_an_operator_is_not_retried(fleet):
    await fleet.crash_in_call("a", in_doubt="finish")
    fleet.lookup.replies = [Reply(error=lambda: PersonNeeded("two bookings match"))] * 7
    await fleet.replica(in_doubt="finish", lookup=True)
    await asyncio.sleep(120)
    assert (fleet.states, fleet.seats) == ({"a": "needs a person"}, ["a"])
