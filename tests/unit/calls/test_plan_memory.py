"""A plan that waits keeps its notes and its ledgers beyond the retention."""

import asyncio

import pytest

from epochfence.calls import Key
from epochfence.calls.call_log import ref_of
from epochfence.calls.rollback.fact_loading import PlanLoader
from epochfence.calls.rollback.plan import Gone, Listed, Scope, ScopeKind
from epochfence.calls.rollback.retention import Memory
from tests.support.logs.scripted_calls import HANGS, REFUSES, Reply, scenario

DAY_S = 86_400


async def plan(replica, *call_ids):
    scope = Scope(ScopeKind.ROLLBACK, "rollback/1", list(map(Listed, call_ids)))
    planning = PlanLoader(replica.calls.log, scope, is_preview=False)
    await planning.steps()
    await planning.memory.renew(planning.facts)
    return planning


async def pass_days(replica, days):
    await asyncio.sleep(days * DAY_S)
    await replica.calls.log.head("any")  # the log forgets only when it decides something


@scenario
async def test_a_renewal_keeps_each_ledger_that_the_undos_need(fleet):
    async def hold(call):
        return (await replica.book("k", identity=Key("k"), outer=call.run)).payload

    replica = await fleet.replica()
    shared = ref_of(await replica.book("k", identity=Key("k"), resources=["row"], conversation="other"))
    holder = ref_of(await replica.book("h", execute=hold))
    await replica.calls.rollback("other")
    planning = await plan(replica, "h")
    await pass_days(replica, 29)
    await planning.memory.renew(planning.facts)
    await pass_days(replica, 29)
    names = f"shared/{shared} start/{shared} resource/row inner/{holder} reach/rollback/1 last-released/rollback/1"
    assert [name for name in names.split() if not (await replica.calls.log.head(name)).count] == []


@scenario
async def test_a_later_run_knows_how_each_forgotten_call_has_ended(fleet):
    replica = await fleet.replica()
    call_ids = "refused", "slow", "given up", "undone"
    fleet.tool.replies = [REFUSES, Reply(9), Reply(11)]
    callers = [await replica.start(call_id) for call_id in call_ids]
    planning = await plan(replica, *call_ids)
    assert planning.memory.notes.keys() == {"refused", "undone"}
    await replica.calls.undo("undone")
    await asyncio.sleep(30)
    await planning.memory.renew(planning.facts)
    for _ in range(4):  # longer than the record of the undo lasts without a renewal
        await pass_days(replica, 20)
        calls = (await plan(replica, *call_ids)).facts.calls
        assert calls.pop("slow").state == await callers[1]
        assert list(calls.values()) == [Gone.ABSENT] * 3


@pytest.mark.parametrize(
    ("scope", "state"),
    [
        (Scope(ScopeKind.ROLLBACK, "rollback/1"), Gone.ABSENT),
        (Scope(ScopeKind.INNER_CALLS, "outer@1"), Gone.ABSENT),
        (Scope(ScopeKind.ROLLBACK, "rollback/2", earlier_rollbacks=["rollback/1"]), None),
    ],
)
@scenario
async def test_a_given_up_call_is_noted_for_its_open_plan_and_its_outer_call(fleet, scope, state):
    replica = await fleet.replica()
    await (await plan(replica)).memory.note_given_up("a", "outer@1")
    await pass_days(replica, 29)
    memory = Memory(replica.calls.log, scope)
    await memory.load()
    assert await memory.state("a") is state


@scenario
async def test_the_note_of_a_given_up_call_does_not_hide_its_open_undo(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [HANGS]
    given_up = await replica.book("a")
    memory = (await plan(replica)).memory
    await memory.note_given_up("a", None)
    assert await memory.state("a") == given_up
