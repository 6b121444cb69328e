"""A part of the explorations of taking back. `python -m tests.support.replicas.holds` plays all runs."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from epochfence.calls import undo_refusals
from epochfence.calls.ledgers import holds
from epochfence.calls.rollback import plan
from epochfence.calls.rollback.holding import HoldsLedger
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.retention import RollbackIndex
from tests.support.logs.shop import scene
from tests.support.replicas.holds.explore import EXPLORATIONS


def faults(runs):
    return (fault for run in runs for fault in run.play())


def named(exploration, text):
    return [run for run in EXPLORATIONS[exploration]() if text in run.name]


@pytest.mark.rotating(each="exploration")
@pytest.mark.parametrize("part", range(5))
@pytest.mark.parametrize(("exploration", "every"), [("in-turn", 151), ("at-once", 101), ("forgetting", 61)])
def test_the_shop_the_reports_and_the_preview_are_those_of_the_model(exploration, every, part):
    assert list(faults(named(exploration, "")[every // 2 :: every][part::5])) == []


def each_release_is_the_last():
    release = holds.build_release

    def mutant(now, holder, rollback_id):
        entry = release(now, holder, rollback_id)
        return entry and replace(entry, is_last=True)

    return mock.patch.object(holds, "build_release", mutant)


def an_inner_call_goes_alone():
    return mock.patch.object(plan, "check_shareable_ancestor", return_value=plan.AncestorCheck.UNBLOCKED)


def a_plan_acts_before_it_has_decided():
    async def steps(planning):
        await planning._perform_io(plan.build_plan(planning.scope, planning.inputs).pending)
        await planning._perform_io(plan.build_plan(planning.scope, planning.inputs).pending)
        return plan.build_plan(planning.scope, planning.inputs).steps

    return mock.patch.object(PlanLoader, "load_steps", steps)


def the_preview_writes():
    create = HoldsLedger.__init__
    return mock.patch.object(HoldsLedger, "__init__", lambda *given, is_preview: create(*given, is_preview=False))


def a_rollback_makes_no_notes():
    return mock.patch.object(RollbackIndex, "save", mock.AsyncMock())


@pytest.mark.parametrize(
    ("mutant", "exploration", "text"),
    [
        (each_release_is_the_last, "in-turn", "held and held, then rollback a"),
        (an_inner_call_goes_alone, "in-turn", "kit and bare, then undo 1, then rollback a"),
        (a_plan_acts_before_it_has_decided, "in-turn", "held and held, then rollback a"),
        (the_preview_writes, "in-turn", "kit and held-kit, then undo 0"),
        (a_rollback_makes_no_notes, "forgetting", "siblings and held, 0 earlier, `rollback a` crashes before step 7"),
    ],
)
def test_without_one_of_the_rules_a_check_fails(mutant, exploration, text):
    runs = named(exploration, text)
    with mutant():
        assert any(faults(runs[::-1]))


@pytest.mark.parametrize("names_its_epoch", [True, False])
@scene
async def test_the_refusal_of_an_earlier_epoch_does_not_end_a_new_try(shop, monkeypatch, names_its_epoch):
    """The new try is slow, so the watchdog escalates it. That state looks like the one after the refusal."""
    (fence, add), (other, _) = await shop.replica(), await shop.replica()
    if not names_its_epoch:
        refusal = undo_refusals.fetch_reason
        monkeypatch.setattr(undo_refusals, "fetch_reason", lambda calls, state: refusal(calls, replace(state, epoch=0)))
    async with fence.transaction("trip", timeout=5):
        await add("a")
    await shop.ask(fence, add, "a", conversation="other")
    assert (await fence.undo("transaction/trip/0")).not_undone
    await fence.rollback("other")
    until_s = asyncio.get_running_loop().time() + 100
    shop.undo_fails = lambda undo: asyncio.get_running_loop().time() < until_s
    report = await other.undo("transaction/trip/0")
    assert (report.not_undone == [] and shop.changed == {}) == names_its_epoch
