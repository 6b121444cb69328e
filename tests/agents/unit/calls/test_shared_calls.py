"""A keyed call whose answer several outer calls have got. It goes with its last holder."""

import asyncio
from contextlib import suppress
from contextvars import Context
from functools import partial

import pytest

from epochfence.agents import NotDone, fenced
from epochfence.agents.adapter import CallIdentity, ModelCall
from epochfence.calls.call_log import CallLog
from epochfence.calls.rollback.announcements import UndoAnnouncer
from epochfence.calls.rollback.holding import HoldsLedger
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.step_executor import StepExecutor
from epochfence.clients import Planner
from tests.support.logs.raw_ledgers import read_raw_entries
from tests.support.logs.shared_calls import book, by_row, give_up, previewed
from tests.support.logs.shop import scene
from tests.support.tool_defaults import fenced_with_defaults

HELD = "another call or transaction has got its answer by its key, and still holds it"


@pytest.fixture(autouse=True)
def one_undo_for_each_success(monkeypatch):
    monkeypatch.setattr("tests.support.logs.shop.Shop.may_answer_early", False)


@scene
async def test_a_call_stays_while_the_transaction_around_it_stands(shop):
    fence, add = await shop.replica(key=by_row)
    await book(fence, add, [["a"], "a"])
    outer, nested, *_ = await fence.calls_of("trip")
    (left,) = (await fence.undo(nested.call_id)).not_undone
    assert (HELD in left.reason, shop.changed) == (True, {"a": 1})
    assert (await fence.undo(outer.call_id)).not_undone == []
    assert (shop.changed, shop.for_a_person()) == ({}, [])


@scene
async def test_a_call_stays_for_another_transaction_although_those_around_it_go(shop):
    fence, add = await shop.replica(key=by_row)
    await book(fence, add, [["a", "b"], "a"])
    await book(fence, add, ["a"], "other")
    await fence.rollback("trip")
    assert shop.changed == {"a": 1}


class QuestionError(Exception):
    pass


def tool_around(add, *, asks, **options):
    """With `asks`, its first run ends with a question, and the next one continues it."""
    questions = ["may I?"] if asks else []

    @fenced_with_defaults(undo=lambda undo: None, timeout=3, **options)
    async def around(row: str) -> int:
        booked = await add(row)
        if questions and questions.pop():
            raise QuestionError
        return booked

    return around


async def answered(shop, fence, tool, conversation):
    call = ModelCall(lambda: CallIdentity(conversation, "1", "a"), "around", asks=(QuestionError,))
    while True:
        with suppress(QuestionError):
            return await fence.around(call, lambda: tool("a"))


@pytest.mark.parametrize("asks", [False, True])
@scene
async def test_a_keyed_tool_that_stays_for_another_transaction_keeps_its_inner_calls(shop, asks):
    around = tool_around(add := shop.tool(), asks=asks, key=by_row)
    fence = await shop.open(add, around)
    await answered(shop, fence, around, "trip")
    await book(fence, around, ["a"], "other")
    assert {line.state for line in (await previewed(shop))[1]} == {"cannot be undone"}
    report = await fence.rollback("trip")
    assert ({left.tool for left in report.not_undone}, shop.changed) == ({"add", "around"}, {"a": 1})
    log = CallLog(await shop.stack.enter_async_context(shop.cluster.connect()), "reader", 30_000)
    assert not [one for one in await read_raw_entries(log, "conversation/trip") if "taken_back" in one]
    assert ((await fence.rollback("other")).not_undone, shop.changed) == ([], {})
    assert ((await fence.rollback("trip")).not_undone, shop.undone) == ([], ["a"])


@pytest.mark.parametrize("asks", [False, True])
@scene
async def test_a_call_stays_for_a_tool_of_another_conversation_until_that_is_undone(shop, asks):
    around = tool_around(add := shop.tool(key=by_row), asks=asks)
    fence = await shop.open(add, around)
    await shop.ask(fence, add, "a")
    await answered(shop, fence, around, "other")
    (left,) = (await fence.rollback("trip")).not_undone
    assert (left.reason, shop.changed) == (HELD, {"a": 1})
    report = await fence.rollback("other")
    assert ((shop.ids[0], "add") in report.undone, report.not_undone, shop.changed) == (True, [], {})


@pytest.mark.parametrize("is_shared", [True, False])
@scene
async def test_the_preview_of_one_transaction_names_the_inner_call_that_stays(shop, is_shared):
    fence, add = await shop.replica(key=by_row)
    await book(fence, add, [["a"], "b", "a"])
    await book(fence, add, ["a" if is_shared else "c"], "other")
    asked, shown = await previewed(shop, (await fence.calls_of("trip"))[0].call_id)
    held = [(shop.ids[0], "cannot be undone")] * is_shared
    assert [(line.call_id, line.state) for line in shown] == [("transaction/trip/0", "to undo"), *held]
    ends = [(line.call_id, line.state) async for line in asked.apply(shown, 300)]
    assert ends == [("transaction/trip/0", "undone"), *held]
    assert (shop.changed, shop.for_a_person()) == ({"a" if is_shared else "c": 1}, [])


async def with_a_keyed_trip(shop, **options):
    """The tool `trip` has booked rows a and b. Its key is its name."""
    add = shop.tool()

    @fenced_with_defaults(**{"undo": lambda undo: None} | options, timeout=3, key=lambda args: args["name"])
    async def trip(name: str) -> int:
        return await add("a") + await add("b")

    fence = await shop.open(add, trip)
    await shop.ask(fence, trip, "Rome")
    return fence, trip


@pytest.mark.parametrize("is_in_a_transaction", [False, True])
@scene
async def test_a_key_gives_no_old_answer_while_a_rollback_undoes_the_inner_calls(shop, is_in_a_transaction):
    fence, trip = await with_a_keyed_trip(shop)
    shop.undo_fails = lambda undo: undo.args["row"] == "a"
    rollback = asyncio.create_task(fence.rollback("trip"))
    while not shop.undone:
        await asyncio.sleep(0.01)
    again = asyncio.create_task(book(fence, trip, ["Rome"], "other") if is_in_a_transaction else trip("Rome"))
    await asyncio.sleep(0.5)
    shop.undo_fails = lambda undo: False
    await again
    assert ((await rollback).not_undone, shop.changed, shop.started) == ([], {"a": 1, "b": 1}, list("abab"))


@pytest.mark.parametrize("way", ["rollback", "undo"])
@scene
async def test_an_inner_call_of_a_keyed_call_is_not_undone_alone(shop, way):
    shop.may_answer_early = True  # the last trip must not spend its timeout on the undos of the first
    fence, trip = await with_a_keyed_trip(shop)
    report = await (fence.rollback("trip", after=shop.ids[0]) if way == "rollback" else fence.undo(shop.ids[1]))
    whole = "its outer call key/trip/Rome has a key, and is taken back only as a whole"
    assert (report.undone, report.not_undone) == ([], [(shop.ids[1], "add", whole)])
    assert (await trip("Rome"), shop.changed) == (2, {"a": 1, "b": 1})
    await fence.undo("key/trip/Rome")
    assert (shop.changed, await trip("Rome"), shop.started) == ({}, 2, list("abab"))


@scene
async def test_a_keyed_tool_that_undoes_its_own_inner_call_keeps_its_answer(shop):
    add = shop.tool()

    @fenced(undo=lambda undo: None, timeout=30, key=lambda args: args["name"])
    async def trip(name: str) -> int:
        with suppress(LookupError):
            await book(fence, add, ["a"], then=give_up)
        await add("b")
        await fence.undo(shop.ids[-1])
        return await add("c")

    fence = await shop.open(add, trip)
    assert (await shop.ask(fence, trip, "Rome"), await trip("Rome"), shop.changed) == (1, 1, {"c": 1})
    await book(fence, trip, ["Rome"], "other")
    await fence.rollback("trip")
    assert (await trip("Rome"), shop.changed) == (1, {"c": 1}), "a rollback that keeps the call leaves its key"


@pytest.mark.parametrize("moment", ["before", "after"])
@scene
async def test_a_transaction_that_asks_just_as_the_undo_begins_has_the_effect(shop, monkeypatch, moment):
    """It asks when the rollback has found no other holder, or at the last step before the undo opens."""
    fence, add = await shop.replica(key=by_row)
    await shop.ask(fence, add, "a")
    owner, name = (HoldsLedger, "_read") if moment == "before" else (UndoAnnouncer, "_announce")
    step, asked = getattr(owner, name), []

    async def then_ask(*arguments):
        found = await step(*arguments)
        if not asked:
            asked.append(asyncio.create_task(book(fence, add, ["a"], "other"), context=Context()))
            await asyncio.sleep(1)
        return found

    monkeypatch.setattr(owner, name, then_ask)
    await fence.rollback("trip")
    await asked[0]
    assert (await add("a"), shop.changed) == (1, {"a": 1})


@scene
async def test_a_shared_call_that_is_being_undone_by_its_id_is_not_said_to_stay(shop):
    fence, add = await shop.replica(key=by_row)
    await shop.ask(fence, add, "a")
    await book(fence, add, ["a"], "other")
    shop.undo_fails = lambda undo: True
    undo = asyncio.create_task(fence.undo(shop.ids[0]))
    await asyncio.sleep(1)
    rollback = asyncio.create_task(fence.rollback("trip"))
    await asyncio.sleep(1)
    shop.undo_fails = lambda undo: False
    assert ((await rollback).not_undone, (await undo).not_undone, shop.changed) == ([], [], {})


@scene
async def test_a_repeated_transaction_learns_of_an_undo_from_the_inner_call_itself(shop):
    fence, add = await shop.replica()
    await book(fence, add, ["a", "b"])
    await fence.undo(shop.ids[1])
    answers = []
    with pytest.raises(NotDone, match="taken back"):  # noqa: PT012 - the first call must still answer
        async with fence.transaction("trip"):
            answers += [await add("a")]
            answers += [await add("b")]
    assert (answers, shop.changed) == ([1], {"a": 1})


@scene
async def test_an_inner_call_of_a_keyed_tool_that_runs_is_not_undone_from_outside(shop):
    add = shop.tool()

    @fenced(undo=lambda undo: None, timeout=30, key=lambda args: args["name"])
    async def trip(name: str) -> int:
        return await asyncio.sleep(5, await add("a"))

    fence = await shop.open(add, trip)
    running = asyncio.create_task(trip("Rome"))
    await asyncio.sleep(1)
    assert "key/trip/Rome" in (await fence.undo(shop.ids[0])).not_undone[0].reason
    assert (await running, await trip("Rome"), shop.changed) == (1, 1, {"a": 1})


@scene
async def test_a_keyed_tool_without_an_undo_keeps_its_inner_calls_and_its_answer(shop):
    fence, trip = await with_a_keyed_trip(shop, undo=None)
    report = await fence.rollback("trip")
    assert (report.undone, len(report.not_undone)) == ([], 3)
    assert (await trip("Rome"), shop.changed) == (2, {"a": 1, "b": 1})


@scene
async def test_a_transaction_gets_no_answer_from_a_call_that_succeeds_after_its_last_release(shop, monkeypatch):
    fence, add = await shop.replica(key=by_row)
    first = asyncio.create_task(shop.ask(fence, add, "a", takes=1))
    await asyncio.sleep(0.1)
    other = asyncio.create_task(book(fence, partial(add, takes=1), ["a"], "other"))
    cancel = Planner.cancel

    async def too_late(*arguments):
        await first
        return await cancel(*arguments)

    monkeypatch.setattr(Planner, "cancel", too_late)
    assert (await fence.rollback("trip")).not_undone == []
    await other
    assert (shop.started, shop.undone, shop.changed) == (["a", "a"], ["a"], {"a": 1})


@pytest.mark.parametrize(("obstacle", "for_a_person"), [("a holder", 0), ("a later change", 4)])
@scene
async def test_nested_transactions_do_not_multiply_the_alarms_for_an_inner_call(shop, obstacle, for_a_person):
    alarms, add = [], shop.tool(key=by_row if obstacle == "a holder" else None)
    fence = await shop.open(add, on_attention=alarms.append)
    await book(fence, add, [[["a"]]])
    await book(fence, add, ["a"], "other")
    await fence.undo("transaction/trip/0")
    await asyncio.sleep(600)
    assert (shop.undone, len(shop.for_a_person()), len(alarms)) == ([], for_a_person, for_a_person)


@scene
async def test_a_transaction_ends_whose_older_part_has_repeated_a_call_of_its_newer_part(shop):
    fence, add = await shop.replica(key=by_row)

    async def part(name, begins_s, books_s):
        await asyncio.sleep(begins_s)
        async with fence.transaction(name):
            await asyncio.sleep(books_s)
            await add("a")

    with suppress(LookupError):
        async with fence.transaction("trip"):
            await asyncio.gather(part("older", 0, 2), part("newer", 1, 0))
            give_up()
    await asyncio.sleep(60)
    assert (shop.changed, shop.for_a_person()) == ({}, [])


@pytest.mark.parametrize("first", ["trip", "other"])
@pytest.mark.parametrize("replicas", [1, 2])
@scene
async def test_a_shared_call_is_undone_by_the_rollback_of_its_last_holder(shop, first, replicas):
    fences = [await shop.replica(key=by_row) for _ in range(replicas)]
    await book(*fences[0], [["a"], "b"])
    await book(*fences[-1], ["a"], "other")
    report = await fences[0][0].rollback(first)
    assert [left.call_id for left in report.not_undone] == [shop.ids[0]] * (first == "trip")
    assert shop.rows["a"] == 1
    report = await fences[-1][0].rollback("other" if first == "trip" else "trip")
    assert ((shop.ids[0], "add") in report.undone, report.not_undone) == (True, [])
    assert (shop.changed, shop.for_a_person()) == ({}, [])
    assert "taken back" in (await fences[0][0].missed("trip", is_known=lambda *_: True)).text


@scene
async def test_the_undo_of_the_last_holder_names_the_call_that_goes_with_it(shop):
    fence, add = await shop.replica(key=by_row)
    await book(fence, add, ["a"])
    await book(fence, add, ["a"], "other")
    await fence.undo("transaction/trip/0")
    _, shown = await previewed(shop, "transaction/other/0")
    both = ["transaction/other/0", shop.ids[0]]
    assert [(line.call_id, line.state) for line in shown] == [(call_id, "to undo") for call_id in both]
    assert ([undone.call_id for undone in (await fence.undo(both[0])).undone], shop.changed) == (both, {})


@scene
async def test_a_held_call_is_undone_after_the_later_calls_on_its_resource(shop):
    keyed, plain = shop.tool(key=by_row, name="keyed"), shop.tool()
    fence = await shop.open(keyed, plain)
    await shop.ask(fence, keyed, "a", conversation="other")
    await shop.ask(fence, plain, "a", amount=10)
    await book(fence, keyed, ["a"])
    await fence.rollback("other")
    assert ((await fence.rollback("trip")).not_undone, shop.changed, shop.for_a_person()) == ([], {}, [])


@scene
async def test_a_tool_that_repeats_a_call_and_then_has_no_effect_releases_it(shop):
    add = shop.tool(key=by_row)

    @fenced(undo=lambda undo: None, timeout=30, no_effect=LookupError)
    async def declined() -> None:
        await add("a")
        await asyncio.sleep(5)
        raise LookupError

    fence = await shop.open(add, declined)
    await shop.ask(fence, add, "a")
    running = asyncio.create_task(shop.ask(fence, declined, conversation="other"))
    await asyncio.sleep(1)
    assert len((await fence.rollback("trip")).not_undone) == 1
    with pytest.raises(LookupError):
        await running
    assert shop.changed == {}


@scene
async def test_a_repetition_finishes_an_undo_by_id_whose_process_has_died_after_the_override(shop, monkeypatch):
    fence, add = await shop.replica(key=by_row)
    await shop.ask(fence, add, "a")
    with monkeypatch.context() as patch:
        patch.setattr(StepExecutor, "execute", lambda *_: give_up())
        with pytest.raises(LookupError):
            await fence.undo(shop.ids[0])
    assert (await add("a"), shop.undone, shop.started) == (1, ["a"], ["a", "a"])


@pytest.mark.usefixtures("final_reports")
@scene
async def test_a_running_transaction_adds_no_call_and_no_hold_after_the_plan_of_its_rollback(shop):
    fence, add = await shop.replica(key=by_row)
    await shop.ask(fence, add, "theirs", conversation="other")

    async def block():
        async with fence.transaction("trip"):
            await add("a")
            await asyncio.sleep(2)
            await add("theirs")
            await add("b")

    running = asyncio.create_task(block())
    await asyncio.sleep(1)
    shop.undo_fails = lambda undo: not running.done()
    assert (await fence.rollback("trip")).not_undone == []
    with pytest.raises(NotDone):
        await running
    assert ((await fence.rollback("other")).not_undone, shop.changed, "b" in shop.started) == ([], {}, False)


@scene
async def test_a_rollback_that_is_repeated_late_leaves_the_next_run_of_a_key(shop):
    fence, add = await shop.replica(key=by_row)
    await book(fence, add, ["a"])
    await book(fence, add, ["a"], "other")
    for name in ("trip", "other"):
        await fence.rollback(name)
    await book(fence, add, ["a"], "third")
    for name in ("trip", "other"):
        assert (await fence.rollback(name)).not_undone == []
    assert (shop.changed, shop.undone) == ({"a": 1}, ["a"])


@scene
async def test_a_cancelled_transaction_releases_what_its_parallel_calls_have_got(shop):
    fence, add = await shop.replica(key=by_row)
    await shop.ask(fence, add, "theirs", conversation="other")

    async def block():
        async with fence.transaction("trip"):
            await asyncio.gather(add("theirs"), add("quick"), add("slow", takes=2))

    running = asyncio.create_task(block())
    await asyncio.sleep(1)
    assert len((await fence.rollback("other")).not_undone) == 1
    running.cancel()
    await asyncio.gather(running, asyncio.sleep(60), return_exceptions=True)
    assert (shop.changed, shop.for_a_person()) == ({}, [])


@scene
async def test_the_retries_of_a_nested_transaction_do_not_release_the_hold_of_the_outer_one(shop):
    fence, add = await shop.replica(key=by_row)
    async with fence.transaction("trip"):
        await add("a")
        for _ in range(3):
            with suppress(LookupError):
                await book(fence, add, ["a", "b"], "part", then=give_up)
    assert (shop.changed, shop.started, shop.undone) == ({"a": 1}, list("abbb"), list("bbb"))


@pytest.mark.parametrize("way", ["rollback", "undo"])
@scene
async def test_the_last_holder_learns_that_the_undo_of_the_shared_call_was_refused(shop, way):
    keyed, plain = shop.tool(key=by_row, name="keyed"), shop.tool()
    fence = await shop.open(keyed, plain)
    await shop.ask(fence, keyed, "a", conversation="owner")
    await book(fence, keyed, ["a"])
    await shop.ask(fence, plain, "a", conversation="other")
    await fence.rollback("owner")
    take_back = partial(fence.rollback, "trip") if way == "rollback" else partial(fence.undo, "transaction/trip/0")
    assert (await take_back()).not_undone == [(shop.ids[0], "keyed", "a later call has changed the resource")]
    assert shop.for_a_person() == [f"undo/{shop.ids[0]}"]
    await fence.rollback("other")
    assert ((await take_back()).not_undone, shop.changed, shop.for_a_person()) == ([], {}, [])


@scene
async def test_the_last_holder_learns_of_the_refusal_also_if_another_rollback_has_released_its_hold(shop, monkeypatch):
    keyed, plain = shop.tool(key=by_row, name="keyed"), shop.tool()
    fence = await shop.open(keyed, plain)
    await shop.ask(fence, keyed, "a", conversation="owner")
    await book(fence, keyed, ["a"])
    await shop.ask(fence, plain, "a", conversation="other")
    release = PlanLoader._release_holds

    async def after_the_owner(self, released):
        if self.scope.rollback_id.startswith("transaction/") and not self.scope.is_for_report:
            await asyncio.create_task(fence.rollback("owner"), context=Context())
        await release(self, released)

    monkeypatch.setattr(PlanLoader, "_release_holds", after_the_owner)
    report = await fence.undo("transaction/trip/0")
    assert report.not_undone == [(shop.ids[0], "keyed", "a later call has changed the resource")]


@pytest.mark.parametrize("opener", ["a step", "a transaction", "a tool without an undo"])
@scene
async def test_a_failed_transaction_does_not_call_an_effect_undone_that_it_has_only_repeated(shop, opener):
    has_undo = opener != "a tool without an undo"
    fence, add = await shop.replica(key=by_row, **({} if has_undo else {"undo": None, "before": None}))
    await (book(fence, add, ["a"], "other") if opener == "a transaction" else shop.ask(fence, add, "a"))
    with pytest.raises(LookupError) as raised:
        await book(fence, add, ["a"], "mine", then=give_up)
    (note,) = raised.value.__notes__
    reason = "another call or conversation has made it, and still holds it" if has_undo else "no undo"
    assert note.endswith(f"add (key/add/a) was not undone: {reason}")
    assert (shop.changed, shop.for_a_person()) == ({"a": 1}, [])


@scene
async def test_a_rollback_of_the_end_of_a_transaction_leaves_the_holds_of_that_transaction(shop):
    fence, add = await shop.replica(key=by_row)
    await book(fence, add, ["first", ["a"], "a"])
    (left,) = (await fence.rollback("trip", after=shop.ids[0])).not_undone
    assert (left.reason, shop.changed) == (HELD, {"first": 1, "a": 1})
    assert ((await fence.rollback("trip")).not_undone, shop.changed) == ([], {})


@scene
async def test_an_undone_key_is_free_except_for_its_own_step_while_a_later_effect_of_that_step_stands(shop):
    fence, add = await shop.replica(key=by_row)
    for row in "ab":
        await shop.ask(fence, add, row, step=1)
    await fence.undo(shop.ids[0])
    assert isinstance(await shop.ask(fence, add, "a", step=1), NotDone)
    assert (await shop.ask(fence, add, "a", step=2), shop.changed) == (1, {"a": 1, "b": 1})


@scene(retention_ms=600_000)
async def test_a_rollback_leaves_the_inner_calls_of_a_forgotten_keyed_call_and_says_so(shop):
    add = shop.tool()

    @fenced(undo=lambda undo: None, timeout=30, key=lambda args: args["name"])
    async def trip(name: str) -> int:
        return await add("a")

    fence = await shop.open(add, trip)
    await shop.ask(fence, trip, "Rome")
    await asyncio.sleep(400)
    await shop.ask(fence, add, "b")
    await book(fence, trip, ["Rome"], "other")
    await shop.pass_hours(0.1)
    report = await fence.rollback("trip")
    assert ({left.tool for left in report.not_undone}, shop.changed) == ({"add", "trip"}, {"a": 1})


@scene
async def test_a_transaction_that_waits_for_a_running_keyed_call_runs_it_anew_after_its_undo(shop):
    fence, add = await shop.replica(key=by_row)
    first = asyncio.create_task(shop.ask(fence, add, "a", takes=2))
    await asyncio.sleep(0.5)
    waiting = asyncio.create_task(book(fence, add, ["a"], "other"))
    await asyncio.sleep(0.5)
    await fence.undo(shop.ids[0])
    await waiting
    assert (isinstance(await first, NotDone), shop.started, shop.changed) == (True, ["a", "a"], {"a": 1})


@scene
async def test_the_requests_of_a_release_do_not_grow_with_the_number_of_holders(shop):
    fence, add = await shop.replica(key=by_row)
    costs = []
    for row, holders in (("a", 3), ("b", 12)):
        for number in range(holders):
            await book(fence, add, [row], f"{row}{number}")
        await fence.rollback(f"{row}0")
        before = len(shop.cluster.decisions(ledgers=True))
        await fence.rollback(f"{row}1")
        costs.append(len(shop.cluster.decisions(ledgers=True)) - before)
    assert (costs[1], shop.changed) == (costs[0], {"a": 1, "b": 1})
