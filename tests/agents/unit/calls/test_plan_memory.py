"""A plan that waits keeps its notes and its ledgers beyond the retention."""

import asyncio

import pytest

from epochfence.calls import Key
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import RollbackCandidate, RollbackScope, ScopeKind, SkipReason
from epochfence.calls.rollback.retention import RollbackIndex
from tests.support.logs.raw_ledgers import raw_ledger
from tests.support.logs.scripted_calls import HANGS, REFUSES, Reply, scenario

DAY_S = 86_400


async def plan(replica, *call_ids):
    scope = RollbackScope(ScopeKind.CONVERSATION, "rollback/1", list(map(RollbackCandidate, call_ids)))
    planning = PlanLoader(replica.calls.log, scope, is_preview=False)
    await planning.load_steps()
    await planning.retention.renew(planning.inputs)
    return planning


async def pass_days(replica, days):
    await asyncio.sleep(days * DAY_S)
    await raw_ledger(replica.calls.log, "any").fetch_head()  # the log forgets only when it decides something


@scenario
async def test_a_renewal_keeps_each_ledger_that_the_undos_need(fleet):
    async def hold(call):
        return (await replica.book("k", identity=Key("k"), outer=call.run)).payload

    replica = await fleet.replica()
    shared = to_call_ref(await replica.book("k", identity=Key("k"), resources=["row"], conversation="other"))
    holder = to_call_ref(await replica.book("h", execute=hold))
    await replica.calls.rollback("other")
    planning = await plan(replica, "h")
    await pass_days(replica, 29)
    await planning.retention.renew(planning.inputs)
    await pass_days(replica, 29)
    names = f"shared/{shared} start/{shared} resource/row inner/{holder} reach/rollback/1 last-released/rollback/1"
    assert [name for name in names.split() if not (await raw_ledger(replica.calls.log, name).fetch_head()).count] == []


@scenario
async def test_a_later_run_knows_how_each_forgotten_call_has_ended(fleet):
    replica = await fleet.replica()
    call_ids = "refused", "slow", "given up", "undone"
    fleet.tool.replies = [REFUSES, Reply(9), Reply(11)]
    callers = [await replica.start(call_id) for call_id in call_ids]
    planning = await plan(replica, *call_ids)
    assert planning.rollback_index.result_seqs.keys() == {"refused", "undone"}
    await replica.calls.undo("undone")
    await asyncio.sleep(30)
    await planning.retention.renew(planning.inputs)
    for _ in range(4):  # longer than the record of the undo lasts without a renewal
        await pass_days(replica, 20)
        calls = (await plan(replica, *call_ids)).inputs.calls
        assert calls.pop("slow").state == await callers[1]
        assert list(calls.values()) == [SkipReason.NO_EFFECT] * 3


@pytest.mark.parametrize(
    ("scope", "state"),
    [
        (RollbackScope(ScopeKind.CONVERSATION, "rollback/1"), SkipReason.NO_EFFECT),
        (RollbackScope(ScopeKind.NESTED_CALLS, "outer@1"), SkipReason.NO_EFFECT),
        (RollbackScope(ScopeKind.CONVERSATION, "rollback/2", earlier_rollbacks=["rollback/1"]), None),
    ],
)
@scenario
async def test_a_given_up_call_is_noted_for_its_open_plan_and_its_outer_call(fleet, scope, state):
    replica = await fleet.replica()
    await (await plan(replica)).rollback_index.record_aborted("a", "outer@1")
    await pass_days(replica, 29)
    memory = RollbackIndex(replica.calls.log, scope)
    await memory.load()
    assert await memory.fetch_state("a") is state


@scenario
async def test_the_note_of_a_given_up_call_does_not_hide_its_open_undo(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [HANGS]
    given_up = await replica.book("a")
    memory = (await plan(replica)).rollback_index
    await memory.record_aborted("a", None)
    assert await memory.fetch_state("a") == given_up
