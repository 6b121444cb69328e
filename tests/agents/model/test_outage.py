"""The events of an outage in many orders (tests/support/replicas/outage.py). `make explore` plays all of them."""

import asyncio
from itertools import product
from unittest import mock

import pytest

from epochfence.calls.recovery.open_calls import OpenCalls
from epochfence.clients.operator import NothingToResolveError, Operator
from epochfence.clients.planner import Terms
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import state_after
from epochfence.stories.call_view import CallView
from epochfence.stories.resolutions import describe_resolution
from epochfence.stories.states import State, state_of_record
from epochfence.testing import MemoryCluster, run
from tests.support.contract.operator import charged_late, escalated
from tests.support.contract.planner import LONG_MS, answer_ok, decisions_of, planning
from tests.support.replicas.outage import TOOLS, Case, list_cases, play

LATE_SUCCESS = ("escalate", "recover", "resolve", "land", "answer", "restart")
AFTER_A_RESTART = ("escalate", "resolve", "restart", "recover", "land", "answer")


@pytest.mark.rotating(one_in=3, each="tool")
@pytest.mark.parametrize("tool", TOOLS)
@pytest.mark.parametrize("first", range(3))
def test_the_backend_matches_the_log_after_any_order(tool, first):
    assert [(case, faults) for case in list_cases(tool)[first::500] if (faults := play(case))] == []


@pytest.mark.parametrize("tool", ["plain", "refusing", "finishing"])
@pytest.mark.parametrize("order", [LATE_SUCCESS, AFTER_A_RESTART])
@pytest.mark.parametrize("resolution", ["no_effect", "keep"])
def test_a_late_success_is_undone_unless_an_operator_has_kept_the_call(tool, order, resolution):
    assert play(Case(tool, order, resolution)) == []


def test_the_explorer_notices_a_late_success_that_waits():
    with mock.patch.object(OpenCalls, "_reopen", return_value=None):
        assert play(Case("plain", LATE_SUCCESS, "no_effect")) == [
            "the backend works, and the call still needs an operator"
        ]


def test_the_explorer_notices_the_undo_of_a_kept_call():
    with mock.patch("epochfence.calls.recovery.sweeper.may_be_kept_by_operator", return_value=False):
        assert "an undo was dispatched for a kept call" in play(Case("plain", AFTER_A_RESTART, "keep"))


# ---- two operators --------------------------------------------------------------------------------------------------


async def reported(connection, planner):
    return await charged_late(connection, planner, "charge", max_epochs=2)


async def late_after_escalation(connection, planner):
    permit = await escalated(connection, planner)
    await planner.complete(permit, b"late")
    return permit


async def late_after_undo(connection, planner, max_epochs=2):
    permit = await planner.open("charge", timeout_ms=LONG_MS, terms=Terms(max_epochs=max_epochs))
    await planner.timeout(permit)
    await answer_ok(connection, (await decisions_of(connection, permit.call_id, lambda found: len(found) == 2))[-1])
    await planner.settled(permit.call_id, LONG_MS)
    await planner.complete(permit, b"late")
    return permit


async def failed_cleanup(connection, planner):
    permit = await late_after_undo(connection, planner, max_epochs=3)
    decisions = await decisions_of(connection, permit.call_id, lambda found: found[-1].live_epoch == 3)
    await answer_ok(connection, decisions[-1], Outcome.FAILED)
    await decisions_of(connection, permit.call_id, lambda found: found[-1].verdict == "ESCALATE")
    return permit


async def resolve_at(times_s, cluster, name, how, call_id):
    """An operator whose requests arrive at these times. Returns what the operator is told."""
    async with cluster.connect() as connection:
        append = connection.append
        clock = asyncio.get_running_loop().time
        began_s = clock()
        due_s = iter(times_s)

        async def append_when_due(event):
            await asyncio.sleep(began_s + next(due_s, 0) - clock())
            return await append(event)

        connection.append = append_when_due
        try:
            decisions = [found.decision async for found in getattr(Operator(connection, name), how)(call_id, "why")]
        except NothingToResolveError as error:
            return str(error)
        assert state_after(decisions[-1]) in (State.KEPT, State.UNDONE)
        return describe_resolution(decisions[-1])


@pytest.mark.parametrize("stage", [escalated, reported, late_after_escalation, late_after_undo, failed_cleanup])
@pytest.mark.parametrize("hows", list(product(["no_effect", "keep"], repeat=2)), ids="-".join)
def test_of_two_operators_one_wins_and_both_learn_who(stage, hows):
    """Each sends at most four requests. These are all their orders in which ann asks first."""

    async def race(turns):
        cluster = MemoryCluster(1)
        async with cluster.connect() as connection, planning(connection) as planner:
            call_id = (await stage(connection, planner)).call_id
            told = await asyncio.gather(
                *(
                    resolve_at([at + 1 for at, turn in enumerate(turns) if turn == name], cluster, name, how, call_id)
                    for name, how in zip(("ann", "bob"), hows, strict=True)
                )
            )
        view = CallView.of(call_id, (found.decision for found in cluster.decisions(call_id)))
        winners_choice = hows[view.resolved_by == "bob"]
        assert view.state is {"no_effect": State.UNDONE, "keep": State.KEPT}[winners_choice], turns
        assert [state_of_record(record) for record in cluster.records()] == [view.state], turns
        outcome = f"{'kept' if winners_choice == 'keep' else 'recorded as undone'} by {view.resolved_by}: why"
        assert all(outcome in words for words in told), (turns, told)

    async def race_all():
        for turns in product(["ann", "bob"], repeat=7):
            if turns.count("bob") == 4:
                await race(("ann", *turns))

    run(race_all())
