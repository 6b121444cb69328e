"""The log forgets calls after a day. Work that is still open loses nothing by that, or it needs a person."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from epochfence.calls.call_log import CallLog
from epochfence.calls.rollback import step_executor
from epochfence.calls.rollback.operator_rollback import OperatorRollback
from epochfence.calls.rollback.retention import PlanRetention
from epochfence.errors import LogError
from epochfence.testing.memory import MemoryConnection
from tests.support.logs.shop import scene

pytestmark = pytest.mark.usefixtures("final_reports")

DAY_H = 24
BRIEF = {"retention_ms": 600_000}
"""An undo that fails is tried every five minutes, so a test of days would be slow."""


@pytest.fixture(autouse=True)
def one_undo_for_each_success(monkeypatch):
    monkeypatch.setattr("tests.support.logs.shop.Shop.may_answer_early", False)


def by_row(args):
    return args["row"]


async def pass_days(shop, days):
    await shop.pass_hours(days * DAY_H)
    assert not [call_id for call_id, state in shop.states().items() if state == "done"]


def forget_used_keys(monkeypatch):
    """As after ten years, or a month after a call of 0.10.0."""
    for name in ("RETENTION_MS", "MAX_KEEP_MS"):
        monkeypatch.setattr(f"epochfence.calls.keys.used_keys.{name}", 0)


async def come_back(shop, **options):
    """A new replica starts, and gets time for its undos. Returns the calls that need a person then."""
    await shop.replica(**options)
    await asyncio.sleep(900)
    return shop.for_a_person()


@pytest.mark.parametrize(("days", "is_undone"), [(2, True), (7, True), (9, False)])
@scene
async def test_an_open_call_keeps_its_before_while_no_agent_runs(shop, days, is_undone):
    fence, kill = await shop.mortal(add := shop.tool())
    shop.rows["a"] = 5
    lost = asyncio.create_task(shop.ask(fence, add, "a", takes=2))
    await asyncio.sleep(1)
    kill()
    await pass_days(shop, days)
    left = await come_back(shop, after=lambda undo: undo.before + 1)
    assert (shop.changed, len(left)) == (({"a": 5}, 0) if is_undone else ({"a": 6}, 1))
    await asyncio.gather(lost, return_exceptions=True)


@scene
async def test_an_open_call_whose_opening_is_deleted_needs_a_person(shop, monkeypatch):
    async def deleted(connection, partition, offset):
        raise LogError(f"tool-calls[{partition}]@{offset} is no ToolCall")

    befores = []
    fence, kill = await shop.mortal(add := shop.tool())
    lost = asyncio.create_task(shop.ask(fence, add, "a", takes=2))
    await asyncio.sleep(1)
    kill()
    monkeypatch.setattr(MemoryConnection, "tool_call", deleted)
    left = await come_back(shop, undo=lambda undo: befores.append(undo.before))
    assert (befores, len(left)) == ([], 1)
    await asyncio.gather(lost, return_exceptions=True)


@pytest.mark.parametrize(("days", "is_undone"), [(2, True), (9, False)])
@scene
async def test_a_crashed_transaction_keeps_its_inner_calls_while_no_agent_runs(shop, days, is_undone):
    fence, kill = await shop.mortal(add := shop.tool())
    with suppress(Exception):
        async with fence.transaction("trip", timeout=20):
            await add("a")
            async with fence.transaction("hotel"):
                await add("b")
            await add("c")
            await fence.undo(shop.ids[-1])
            await add("a", amount=10)
            kill()
    await pass_days(shop, days)
    left = await come_back(shop)
    if is_undone:
        assert (shop.changed, shop.undone, left) == ({}, list("caba"), [])
    else:
        assert (shop.undone, left) == (["c"], ["transaction/trip/0"])


@scene
async def test_a_crashed_transaction_leaves_a_forgotten_call_to_its_other_holder(shop):
    fence, kill = await shop.mortal(add := shop.tool(key=by_row))
    await shop.ask(fence, add, "theirs", conversation="other")
    with suppress(Exception):
        async with fence.transaction("trip", timeout=20):
            await add("theirs")
            await add("ours")
            kill()
    await pass_days(shop, 2)
    assert (await come_back(shop, key=by_row), shop.changed) == ([], {"theirs": 1})


async def ask_as_a_person(shop, call_id=None, states=frozenset({"waits"})):
    async with shop.cluster.connect() as connection:
        asked = OperatorRollback(CallLog(connection, "operator", 30_000))
        await (asked.select_conversation("trip", None, None) if call_id is None else asked.select_call(call_id))
        assert {line.state async for line in asked.apply(await asked.preview(), 1)} == states


@pytest.mark.parametrize("is_rollback", [True, False])
@scene
async def test_the_request_of_a_person_is_done_by_an_agent_that_starts_days_later(shop, is_rollback):
    fence, kill = await shop.mortal(add := shop.tool())
    async with fence.transaction("trip"):
        for row in "aba":
            await add(row)
    kill()
    await ask_as_a_person(shop, None if is_rollback else "transaction/trip/0")
    await pass_days(shop, 20 if is_rollback else 5)
    assert (await come_back(shop), shop.changed, shop.undone) == ([], {}, list("aba"))


async def with_a_stuck_rollback(shop, fence, add):
    """Of the rows a, b, c and d, the undo of c fails."""
    for row in "abcd":
        await shop.ask(fence, add, row)
    shop.undo_fails = lambda undo: undo.args["row"] == "c"
    rollback = asyncio.create_task(fence.rollback("trip"))
    await asyncio.sleep(10)
    assert shop.undone == ["d"]
    return rollback


@scene(**BRIEF)
async def test_a_rollback_that_waits_for_a_failing_undo_keeps_the_calls_that_it_has_not_reached(shop):
    fence, add = await shop.replica()
    rollback = await with_a_stuck_rollback(shop, fence, add)
    await fence.undo(shop.ids[0])
    await shop.pass_hours(0.5)
    assert shop.ids[1] not in shop.states()
    shop.undo_fails = lambda undo: False
    report = await rollback
    assert (len(report.undone), report.not_undone, shop.changed, shop.undone) == (4, [], {}, list("dacb"))


@scene
async def test_a_rollback_that_goes_on_days_after_a_crash_undoes_no_call_twice(shop):
    fence, kill = await shop.mortal(add := shop.tool(resource=None, before=None, undo=undo_without_before(shop)))
    rollback = await with_a_stuck_rollback(shop, fence, add)
    kill()
    await pass_days(shop, 20)
    shop.undo_fails = lambda undo: False
    left = await come_back(shop, resource=None, before=None, undo=undo_without_before(shop))
    assert (shop.changed, shop.undone, left) == ({}, list("dcba"), [])
    rollback.cancel()


def undo_without_before(shop):
    async def undo(undo):
        if shop.undo_fails(undo):
            raise ConnectionError("503")
        shop.undone.append(undo.args["row"])
        shop.rows[undo.args["row"]] -= 1

    return undo


@scene
async def test_a_rollback_whose_calls_are_lost_all_the_same_needs_a_person(shop, monkeypatch):
    """Version 0.3.0 makes no notes, and neither does a process that dies just after it has opened the rollback."""
    fence, kill = await shop.mortal(add := shop.tool())
    await shop.ask(fence, add, "a")
    kill()
    with monkeypatch.context() as patch:
        patch.setattr(PlanRetention, "renew", lambda *_: asyncio.sleep(0))
        await ask_as_a_person(shop)
    await pass_days(shop, 2)
    await come_back(shop)
    (rollback,) = shop.for_a_person()
    assert (rollback.startswith("rollback/"), shop.changed) == (True, {"a": 1})


@scene(**BRIEF)
async def test_a_rollback_does_not_undo_a_new_call_that_has_taken_the_key_of_a_forgotten_one(shop, monkeypatch):
    forget_used_keys(monkeypatch)
    fence, add = await shop.replica(key=by_row)
    rollback = await with_a_stuck_rollback(shop, fence, add)
    await shop.pass_hours(0.5)
    assert await shop.ask(fence, add, "b", conversation="other") == 2
    shop.undo_fails = lambda undo: False
    assert [left.call_id for left in (await rollback).not_undone] == ["key/add/b"]
    await asyncio.sleep(60)
    assert (shop.changed, len(shop.for_a_person())) == ({"b": 2}, 1)


@scene
async def test_an_agent_without_the_tool_tells_a_person_of_each_call_that_its_rollback_leaves(shop):
    fence, kill = await shop.mortal(add := shop.tool(), old := shop.tool(name="old"))
    for tool, row in ((add, "a"), (old, "b"), (old, "c")):
        await shop.ask(fence, tool, row)
    kill()
    alarms = []
    report = await (await shop.open(shop.tool(), on_attention=alarms.append)).rollback("trip")
    await asyncio.sleep(1)
    assert ([left.tool for left in report.not_undone], shop.changed) == (["old", "old"], {"b": 1, "c": 1})
    assert (len(alarms), len(shop.for_a_person())) == (2, 2)


@scene
async def test_an_agent_without_the_tool_leaves_the_undo_to_one_that_has_it(shop):
    fence = await shop.open(add := shop.tool(), old := shop.tool(name="old"))
    for tool, row in ((add, "a"), (old, "b"), (add, "c")):
        await shop.ask(fence, tool, row)
    report = await (await shop.open(shop.tool())).rollback("trip")
    assert (report.not_undone, shop.undone, shop.for_a_person()) == ([], list("cba"), [])


@scene(**BRIEF)
async def test_an_undo_that_has_failed_for_long_does_not_run_after_a_new_call_has_taken_its_key(shop, monkeypatch):
    forget_used_keys(monkeypatch)
    fence, add = await shop.replica(key=by_row, resource=None, before=None, undo=undo_without_before(shop))
    rollback = await with_a_stuck_rollback(shop, fence, add)
    await shop.pass_hours(0.5)
    assert await shop.ask(fence, add, "c", amount=10, conversation="other") == 11
    shop.undo_fails = lambda undo: False
    assert [left.call_id for left in (await rollback).not_undone] == ["key/add/c"]
    assert (shop.changed, shop.for_a_person()) == ({"c": 11}, ["undo/key/add/c"])


@scene(**BRIEF)
async def test_a_second_request_finds_the_calls_that_a_waiting_rollback_has_kept(shop):
    fence, add = await shop.replica()
    first = await with_a_stuck_rollback(shop, fence, add)
    await shop.pass_hours(0.3)
    await shop.ask(fence, add, "e")
    async with shop.cluster.connect() as connection:
        asked = OperatorRollback(CallLog(connection, "operator", 30_000))
        await asked.select_conversation("trip", None, None)
        assert [line.state for line in await asked.preview()] == ["to undo"] * 4
    second = asyncio.create_task(fence.rollback("trip"))
    await asyncio.sleep(10)
    shop.undo_fails = lambda undo: False
    assert ((await second).not_undone, shop.changed, shop.undone) == ([], {}, list("decba"))
    assert (await first).not_undone == []


@scene(**BRIEF)
async def test_the_note_of_a_waiting_rollback_does_not_hide_a_later_call_with_the_same_id(shop):
    fence, add = await shop.replica(key=by_row)
    first = await with_a_stuck_rollback(shop, fence, add)
    await shop.pass_hours(0.3)
    await shop.ask(fence, add, "d")
    await shop.pass_hours(0.3)
    async with shop.cluster.connect() as connection:
        asked = OperatorRollback(CallLog(connection, "operator", 30_000))
        await asked.select_conversation("trip", None, None)
        assert {line.call_id: line.state for line in await asked.preview()}["key/add/d"] == "cannot be undone"
    shop.undo_fails = lambda undo: False
    await first


@pytest.mark.parametrize("way", ["rollback", "undo"])
@scene(**BRIEF)
async def test_a_refused_undo_can_be_asked_for_again_after_the_log_has_forgotten_its_call(shop, way):
    fence, add = await shop.replica()
    await shop.ask(fence, add, "a")
    await asyncio.sleep(500)
    await shop.ask(fence, add, "a", conversation="other")
    take_back = partial(fence.rollback, "trip") if way == "rollback" else partial(fence.undo, shop.ids[0])
    assert (await take_back()).not_undone
    await shop.pass_hours(0.1)
    assert shop.ids[0] not in shop.states()
    await fence.rollback("other")
    assert ((await take_back()).not_undone, shop.changed, shop.for_a_person()) == ([], {}, [])


@scene
async def test_a_call_that_the_earlier_version_has_undone_is_not_undone_again_days_later(shop, monkeypatch):
    """That version does not note its undos."""
    options = {"resource": None, "before": None, "undo": undo_without_before(shop)}
    fence, kill = await shop.mortal(add := shop.tool(**options))
    for row in "ab":
        await shop.ask(fence, add, row)
    with monkeypatch.context() as patch:
        patch.setattr(step_executor, "mark_undo_started", lambda *_: asyncio.sleep(0))
        await fence.undo(shop.ids[0])
    kill()
    await ask_as_a_person(shop, states={"waits", "undone"})
    await pass_days(shop, 2)
    assert (await come_back(shop, **options), shop.changed, shop.undone) == ([], {}, list("ab"))


@pytest.mark.parametrize("ending", ["exception", "undo", "rollback"])
@scene(**BRIEF)
async def test_a_transaction_that_is_open_for_longer_than_the_retention_keeps_its_calls_and_its_holds(shop, ending):
    fence, add = await shop.replica(key=by_row)
    await shop.ask(fence, add, "theirs", conversation="other")
    with suppress(LookupError):
        async with fence.transaction("trip", timeout=3600):
            await add("theirs")
            await fence.rollback("other")
            async with fence.transaction("hotel"):
                await add("ours")
            await shop.pass_hours(0.3)
            if ending == "exception":
                raise LookupError
    if ending != "exception":
        await (fence.undo("transaction/trip/0") if ending == "undo" else fence.rollback("trip"))
    assert (shop.changed, shop.for_a_person()) == ({}, [])


@pytest.mark.parametrize("days", [0, 2])
@pytest.mark.parametrize("way", ["rollback", "undo"])
@scene
async def test_a_shared_call_is_undone_after_a_crash_that_follows_the_undo_of_its_last_holder(shop, way, days):
    """The holder has no effect any more, so no later plan comes to the shared call through it."""
    fence, kill = await shop.mortal(add := shop.tool(key=by_row))
    await shop.ask(fence, add, "shared", conversation="other")

    async def block():
        with suppress(Exception):
            async with fence.transaction("trip"):
                await add("own")
                async with fence.transaction("holder"):
                    await add("shared")
                    await asyncio.sleep(5)

    running = asyncio.create_task(block())
    await asyncio.sleep(1)
    await fence.rollback("other")
    shop.undo_fails = lambda undo: True
    asked = asyncio.create_task(fence.rollback("trip") if way == "rollback" else fence.undo("transaction/trip/0"))
    await asyncio.sleep(1)
    kill()
    shop.undo_fails = lambda undo: False
    await shop.pass_hours(days * DAY_H)
    assert (await come_back(shop, key=by_row), shop.changed) == ([], {})
    await asyncio.gather(asked, running, return_exceptions=True)
