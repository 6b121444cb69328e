"""The limits on runs, threads and remembered entries, each from both sides."""

import asyncio
from dataclasses import replace

import pytest

from epochfence.calls import Identity, lifecycle
from epochfence.calls.recovery.open_calls import compute_target
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import (
    Committed,
)
from epochfence.conventions.endings import NOT_STARTED_PAYLOAD
from epochfence.errors import UsageError
from tests.support.logs.scripted_calls import (
    scenario,
)


@pytest.mark.parametrize(("refusals", "kind", "seats"), [(9, Committed, ["a"]), (10, UsageError, [])])
@scenario
async def test_a_request_passes_at_most_a_thousand_runs(fleet, monkeypatch, refusals, kind, seats):
    async def not_started(run):
        raise NoEffect(NOT_STARTED_PAYLOAD)

    monkeypatch.setattr(lifecycle, "_MAX_RUNS", lifecycle._MAX_RUNS - 990)  # these runs would take seconds
    replica = await fleet.replica()
    for number in range(refusals):
        await replica.calls.log.planner.run(not_started, b"a", tool="book", call_id=Identity("a").run_id(number))
    (end,) = await asyncio.gather(replica.book("a", conversation=None), return_exceptions=True)
    assert (type(end), fleet.seats) == (kind, seats)


@pytest.mark.parametrize(("others", "takes_ticket"), [(9_999, True), (10_000, False)])
@scenario
async def test_ten_thousand_contended_resources_are_remembered(fleet, others, takes_ticket):
    replica = await fleet.replica()
    resources = replica.calls._services.resources
    for name in ["row", *map(str, range(others))]:
        resources.queues.record_contention(name)
    assert resources.queues.poll_contention("row") == takes_ticket
    assert (type(await replica.book("a", resources=["row"])), fleet.seats) == (Committed, ["a"])


@pytest.mark.parametrize(("others", "is_asked"), [(9_999, False), (10_000, True)])
@scenario
async def test_the_log_is_asked_about_a_holder_after_ten_thousand_other_successes(fleet, others, is_asked):
    replica = await fleet.replica()
    success = await replica.book("a", resources=["row"])
    for number in range(others):
        replica.calls._services.resources.record_success(replace(success, call_id=str(number)))
    assert (type(await replica.book("b", resources=["row"])), fleet.seats) == (Committed, ["a", "b"])
    assert fleet.cluster.decisions("a")[-1].decision.is_question == is_asked


@pytest.mark.parametrize(("others", "is_searched"), [(39_999, False), (40_000, True)])
@scenario
async def test_the_log_is_searched_after_ten_thousand_hung_calls_with_four_targets(fleet, others, is_searched):
    replica = await fleet.replica()
    await fleet.crash_in_call("a")
    await asyncio.sleep(60)
    unfinished = replica.calls._services.open_calls
    unfinished.targets._at_risk_targets.update({("other", b"%d" % number): [] for number in range(others)})
    target = compute_target(replica.tool, b"a")
    assert unfinished.targets.may_get_late_result(target)
    assert (unfinished.targets.may_be_incomplete(target, 0), fleet.seats) == (is_searched, [])
