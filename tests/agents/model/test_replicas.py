"""Two real fences on the log in memory (tests/support/replicas). One of them crashes or pauses before a request.

These tests try a part of the requests. `python -m tests.support.replicas` tries all, and prints how to see a failure.
"""

from unittest import mock

import pytest

from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.step_executor import StepExecutor
from tests.support.mutants.catalogue import LEDGER
from tests.support.mutants.swap import in_place
from tests.support.replicas.explore import OPERATOR, STOPS, explore, play
from tests.support.replicas.scenes import SCENES
from tests.support.replicas.small_pools import CHECKS_BEFORE_WAITING, small_pools

EVERY = 7


def broken(runs):
    return (str(played) for played in runs if not played.keeps_the_promise)


@pytest.mark.rotating(one_in=8, each="stop")
@pytest.mark.parametrize("scene", SCENES)
@pytest.mark.parametrize("stop", STOPS)
def test_the_shop_holds_what_the_callers_were_told(scene, stop):
    every = 1 if scene in ("plain", "resource-race", "key-race") else EVERY
    assert list(broken(explore(scene, [stop], every, first=list(STOPS).index(stop)))) == []


@pytest.mark.rotating
@pytest.mark.parametrize("scene", ["plain-slow", "key-lost"])
def test_a_replica_that_wakes_up_late_erases_no_retry(scene):
    assert list(broken(explore(scene, ["long pause"]))) == []


@pytest.mark.rotating(one_in=6)
@pytest.mark.parametrize("scene", ["crowd-of-undos", "crowd-of-retries", "nested", "rollback-in-flight"])
@pytest.mark.parametrize(("stop", "slots"), [(OPERATOR, 1), (OPERATOR, 2), ("crash", 1)])
def test_with_small_pools(scene, stop, slots):
    with small_pools(slots):
        assert list(broken(explore(scene, [stop], 23, first=5 * slots))) == []


@pytest.mark.parametrize(("function", "scene"), [("undo", "crowd-of-undos"), ("tool", "crowd-of-retries")])
def test_the_explorer_notices_a_check_before_the_wait(function, scene):
    with small_pools(1), CHECKS_BEFORE_WAITING[function]():
        assert any(f"the {function} of" in run for run in broken(explore(scene, [OPERATOR], 3)))


@pytest.mark.parametrize("scene", ["double-submit", "edit-while-thinking"])
def test_the_explorer_notices_runs_that_are_not_exclusive(scene):
    with mock.patch("epochfence.agents.loop.create_run", return_value=None):
        assert play(scene).wrong


def test_a_run_is_the_same_each_time():
    first, second = (play("nested-slow", "pause", 20) for _ in range(2))
    assert first == second


@pytest.mark.parametrize(
    ("mutant", "scene"),
    [("a count that is too low will do", "resource-race"), ("a closed ledger takes an entry", "resource-race")],
)
def test_the_explorer_notices_a_faulty_ledger(mutant, scene):
    with in_place(next(one for one in LEDGER if one.name == mutant)):
        assert any(broken(explore(scene)))


def test_the_audit_notices_a_rollback_from_the_oldest_call():
    newest_first = PlanLoader.load_steps

    async def oldest_first(planning):
        return (await newest_first(planning))[::-1]

    has_settled = mock.patch.object(StepExecutor, "_is_settling", return_value=False)  # or no order is promised
    with has_settled, mock.patch.object(PlanLoader, "load_steps", oldest_first):
        assert any("UNDONE_EARLY" in fault for fault in play("rollback").wrong)
