"""Undos of succeeded calls, rollbacks and transactions, on the log in memory."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from epochfence.agents import NotDone, fenced
from epochfence.calls import UnknownConversationError
from epochfence.errors import UsageError
from epochfence.testing.memory import MemoryConnection
from tests.support.logs.shop import scene


@pytest.fixture(autouse=True)
def one_undo_for_each_success(monkeypatch):
    monkeypatch.setattr("tests.support.logs.shop.Shop.may_answer_early", False)


async def book(shop, fence, add, rows, **named):
    return [await shop.ask(fence, add, row, step=f"{number}{row}", **named) for number, row in enumerate(rows)]


def reasons(report):
    return [left.reason for left in report.not_undone]


@scene
async def test_a_succeeded_call_is_undone_once_and_its_repetition_never_answers_with_the_success(shop):
    (one, add), (other, _) = await shop.replica(), await shop.replica()
    await book(shop, one, add, "a")
    reports = await asyncio.gather(one.undo(shop.ids[0]), other.undo(shop.ids[0]), one.undo(shop.ids[0]))
    assert [report.undone for report in reports] == [[(shop.ids[0], "add")]] * 3
    assert "taken back. Its effect has been undone" in str(*await book(shop, one, add, "a"))
    assert (shop.started, shop.undone, shop.changed) == (["a"], ["a"], {})


@scene
async def test_a_success_is_not_repeated_after_only_its_undo_was_forgotten(shop):
    fence, add = await shop.replica()
    for number in range(8):  # the two calls are in one partition, or in two
        await shop.ask(fence, add, "a", step=number)
        await fence.undo(shop.ids[-1])
        await asyncio.sleep(25 * 3600)
        await fence.undo("undo/" + shop.ids[-1])
        told = await shop.ask(fence, add, "a", step=number)
        assert shop.rows["a"] == (0 if isinstance(told, NotDone) else 1)
        await fence.undo(shop.ids[-1])


@pytest.mark.parametrize("at_once", [1, 2])
@scene
async def test_a_rollback_undoes_its_conversation_newest_first_and_no_other(shop, at_once):
    replicas = [await shop.replica() for _ in range(2)]
    await book(shop, *replicas[0], "abaca")
    await book(shop, *replicas[0], "z", conversation="other")
    reports = await asyncio.gather(*(fence.rollback("trip") for fence, _ in replicas[:at_once]))
    assert [[one.call_id for one in report.undone] for report in reports] == [shop.ids[4::-1]] * at_once
    assert (shop.undone, shop.changed) == (list("acaba"), {"z": 1})


@scene
async def test_a_rollback_after_a_call_leaves_that_call_and_its_inner_calls(shop):
    add = shop.tool()

    @fenced(undo=lambda undo: None)
    async def trip() -> int:
        return await add("b")

    fence = await shop.open(add, trip)
    await shop.ask(fence, trip, step="outer")
    await book(shop, fence, add, "bc")
    await shop.ask(fence, trip, step="outer")
    assert len((await fence.rollback("trip", after="step/trip/outer/a/0")).undone) == 2
    assert shop.changed == {"b": 1}
    with pytest.raises(UsageError, match="not a call of the conversation"):
        await fence.rollback("trip", after="step/other/1/a/0")


@scene
async def test_a_rollback_catches_a_call_in_flight_whose_effect_lands_afterwards(shop):
    (fence, add), (other, _) = await shop.replica(), await shop.replica()
    await book(shop, fence, add, "a")
    flying = asyncio.create_task(shop.ask(fence, add, "a", amount=10, takes=2))
    await asyncio.sleep(1)
    assert len((await other.rollback("trip")).undone) == 2
    assert (shop.changed, isinstance(await flying, NotDone)) == ({}, True)
    await asyncio.sleep(60)
    assert (shop.changed, shop.for_a_person()) == ({}, [])


@scene
async def test_while_an_undo_fails_for_an_hour_the_earlier_calls_wait(shop):
    fence, add = await shop.replica()
    await book(shop, fence, add, "abc")
    shop.undo_fails = lambda undo: undo.args["row"] == "b" and asyncio.get_running_loop().time() < 3600
    rollback = asyncio.create_task(fence.rollback("trip"))
    await asyncio.sleep(3500)
    assert (shop.changed, len(shop.for_a_person())) == ({"a": 1, "b": 1}, 1)
    await asyncio.sleep(600)
    report = await rollback
    assert (len(report.undone), len(report.not_undone), shop.undone, shop.changed) == (1, 2, list("cba"), {})


@scene
async def test_a_tool_without_an_undo_is_listed_and_the_others_are_undone(shop):
    add, mail = shop.tool(), shop.tool(undo=None, name="mail")
    fence = await shop.open(add, mail)
    for tool, row in ((add, "a"), (mail, "m"), (add, "b")):
        await shop.ask(fence, tool, row)
    report = await fence.rollback("trip")
    assert (report.not_undone, shop.changed) == ([(shop.ids[1], "mail", "no undo")], {"m": 1})
    assert "mail (step/trip/2/a/0) was not undone: no undo" in str(report)


@scene
async def test_a_resource_that_another_conversation_has_changed_is_left_to_a_person_until_that_is_undone(shop):
    told = []
    fence = await shop.open(add := shop.tool(), on_attention=told.append)
    await book(shop, fence, add, "ab")
    await book(shop, fence, add, "b", amount=10, conversation="other")
    assert reasons(await fence.rollback("trip")) == ["a later call has changed the resource"]
    assert (shop.changed, len(shop.for_a_person())) == ({"b": 11}, 1)
    assert await shop.ask(fence, add, "b", amount=100, conversation="other") == 111
    assert "The undo was refused: a later call has changed the resource" in told[0].cause
    await fence.rollback("other")
    assert reasons(await fence.rollback("trip")) == []
    assert (shop.changed, shop.for_a_person()) == ({}, [])


@scene
async def test_a_keyed_call_of_another_conversation_is_not_taken_back(shop):
    fence, add = await shop.replica(key=lambda args: args["row"])
    await book(shop, fence, add, "a", conversation="other")
    await book(shop, fence, add, "ab")
    await fence.rollback("trip")
    assert shop.changed == {"a": 1}


@scene
async def test_a_forgotten_call_is_listed_and_an_unknown_conversation_is_an_error(shop):
    fence, add = await shop.replica()
    await book(shop, fence, add, "a")
    await shop.pass_hours(20)
    await shop.ask(fence, add, "b")
    await shop.pass_hours(5)
    assert "forgotten" in reasons(await fence.rollback("trip"))[0]
    assert shop.changed == {"a": 1}
    assert "forgotten" in reasons(await fence.undo("step/trip/never/a/0"))[0]
    with pytest.raises(UnknownConversationError, match="Nothing was undone"):
        await fence.rollback("tirp")


@pytest.mark.parametrize("requests", range(0, 44, 3))
@scene
async def test_another_replica_finishes_a_rollback_after_a_crash(shop, requests, monkeypatch):
    fence, kill = await shop.mortal(add := shop.tool())
    await book(shop, fence, add, "aba")
    append, left = shop.cluster.append, [requests]

    def counted(event):
        left[0] -= 1
        if left[0] == -1:
            kill()
        return append(event)

    monkeypatch.setattr(shop.cluster, "append", counted)
    with suppress(Exception):
        await asyncio.wait_for(fence.rollback("trip"), 60)
    await asyncio.sleep(1)  # the processor decides the events that were appended before the crash
    is_durable = any(call_id.startswith("rollback/") for call_id in shop.states())
    await shop.replica()
    await asyncio.sleep(600)
    assert (shop.changed, shop.for_a_person()) == ({} if is_durable else {"a": 2, "b": 1}, [])
    assert is_durable or requests < 3


@pytest.mark.parametrize(("between", "rollbacks"), [("nothing", 1), ("a call", 2), ("another range", 3)])
@scene
async def test_a_rollback_that_is_asked_for_again_joins_the_open_one(shop, between, rollbacks):
    (fence, add), (other, _) = await shop.replica(), await shop.replica()
    await book(shop, fence, add, "ab")
    shop.undo_fails = lambda undo: asyncio.get_running_loop().time() < 30
    asked = [asyncio.create_task(fence.rollback("trip"))]
    await asyncio.sleep(1)
    if between == "a call":
        await book(shop, fence, add, "c")
    elif between == "another range":
        asked.append(asyncio.create_task(fence.rollback("trip", after=shop.ids[0])))
    for _ in range(5):
        await asyncio.sleep(1)
        asked.append(asyncio.create_task(other.rollback("trip")))
    report = (await asyncio.gather(*asked))[-1]
    assert len(report.undone + report.not_undone) == len(shop.ids)
    await asyncio.sleep(600)
    assert (shop.changed, sum(one.startswith("rollback/") for one in shop.states())) == ({}, rollbacks)


@scene
async def test_the_requests_of_a_rollback_grow_in_step_with_its_calls(shop):
    fence, add = await shop.replica()
    costs = []
    for count in (10, 40):
        await book(shop, fence, add, "a" * count, conversation=str(count))
        before = len(shop.cluster.decisions(ledgers=True))
        await fence.rollback(str(count))
        costs.append((len(shop.cluster.decisions(ledgers=True)) - before) / count)
    assert (shop.changed, costs[1] <= costs[0] < 25) == ({}, True)


@scene
async def test_a_rollback_waits_for_the_log_at_most_five_times_for_each_call(shop, monkeypatch):
    fence, add = await shop.replica(resource=None, before=None, undo=lambda undo: asyncio.sleep(0))
    await book(shop, fence, add, "a" * 64)
    append, clock = MemoryConnection.append, asyncio.get_running_loop().time

    async def slow(connection, event):
        await asyncio.sleep(0.01)
        return await append(connection, event)

    monkeypatch.setattr(MemoryConnection, "append", slow)
    began_s = clock()
    assert len((await fence.rollback("trip")).undone) == 64
    assert (clock() - began_s) / 0.01 < 5 * 64


@scene
async def test_a_call_whose_undo_has_waited_for_an_hour_is_still_told_to_the_model(shop):
    fence, add = await shop.replica()
    await book(shop, fence, add, "ab")
    shop.undo_fails = lambda undo: asyncio.get_running_loop().time() < 3600
    rollback = asyncio.create_task(fence.rollback("trip"))
    await asyncio.sleep(600)
    early = await fence.missed("trip", is_known=lambda *_: True)
    await rollback
    await asyncio.sleep(3600)
    late = await fence.missed("trip", bookmark=early.bookmark, is_known=lambda *_: True)
    written = ["\n".join(news.for_a_tool for news in told.news) for told in (early, late)]
    assert [[f'"{row}"' in text for row in "ab"] for text in written] == [[False, True], [True, True]]
    assert ("flagged for an operator" in early.text, late.text.count("has been undone")) == (True, 2)


@scene
async def test_a_fenced_tool_that_rolls_its_conversation_back_is_not_taken_back_itself(shop):
    add = shop.tool()

    @fenced(undo=None, key=None)
    async def cancel_it_all() -> int:
        return len((await fence.rollback("trip")).undone)

    fence = await shop.open(add, cancel_it_all)
    await book(shop, fence, add, "ab")
    assert await shop.ask(fence, cancel_it_all) == 2
    await asyncio.sleep(60)
    assert (shop.changed, shop.for_a_person()) == ({}, [])


@scene
async def test_an_undo_that_calls_a_fenced_tool_is_told_to_call_the_backend(shop):
    add, told = shop.tool(), asyncio.Queue()

    @fenced(undo=lambda undo: add("refunds"), timeout=3)
    async def pay() -> None:
        pass

    fence = await shop.open(add, pay, on_attention=told.put)
    await shop.ask(fence, pay)
    await fence.rollback("trip")
    assert "add is fenced, and an undo must not call it" in (await told.get()).cause


@scene
async def test_a_rollback_that_waits_for_a_later_call_ends_the_finishing_of_an_earlier_one_at_once(shop):
    add, tries = shop.tool(), []

    @fenced(undo=lambda undo: None, in_doubt="finish", idempotent=True, timeout=3, max_timeout=300)
    async def send() -> None:
        tries.append(asyncio.get_running_loop().time())
        raise ConnectionError

    fence = await shop.open(add, send)
    sending = asyncio.create_task(shop.ask(fence, send))
    await asyncio.sleep(1)
    await shop.ask(fence, add, "a")
    began_s = asyncio.get_running_loop().time()
    shop.undo_fails = lambda undo: asyncio.get_running_loop().time() < began_s + 60
    await fence.rollback("trip")
    await asyncio.sleep(600)
    assert shop.changed == {}
    assert (isinstance(await sending, NotDone), max(tries) <= began_s) == (True, True)


# ---- transactions ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("error", [KeyError, asyncio.CancelledError])
@scene
async def test_an_exception_undoes_a_transaction_and_its_name_is_free_again(shop, error):
    fence, add = await shop.replica()

    async def block(fails):
        async with fence.transaction("trip-7"):
            done = [await add("a"), await add("a"), await shop.ask(fence, add, "b", step=1)]
            if fails:
                raise error
            return done

    with pytest.raises(error) as raised:
        await block(fails=True)
    assert (shop.undone, shop.changed) == (list("baa"), {})
    named = ", ".join(f"add ({call_id})" for call_id in shop.ids)
    assert raised.value.__notes__ == [f"The calls of the transaction trip-7 have been undone. They are: {named}."]
    assert await block(fails=False) == await block(fails=False) == [1, 2, 1]
    assert len(shop.started) == 6
    await fence.rollback("trip-7")
    assert shop.changed == {}


@pytest.mark.parametrize("own_calls", ["", "ad"])
@scene
async def test_the_note_of_a_failed_transaction_names_the_calls_of_its_nested_ones(shop, own_calls):
    fence, add = await shop.replica()

    async def block():
        async with fence.transaction("trip"):
            for item in own_calls[:1]:
                await add(item)
            async with fence.transaction("day"):
                await add("b")
                async with fence.transaction("noon"):
                    await add("c")
            for item in own_calls[1:]:
                await add(item)
            raise KeyError

    with pytest.raises(KeyError) as raised:
        await block()
    assert (sorted(shop.undone), shop.changed) == (sorted(f"bc{own_calls}"), {})
    named = ", ".join(f"add ({call_id})" for call_id in shop.ids)
    assert raised.value.__notes__ == [f"The calls of the transaction trip have been undone. They are: {named}."]


@scene
async def test_a_transaction_that_has_ended_well_takes_no_new_call(shop):
    fence, add = await shop.replica()
    async with fence.transaction("trip-7"):
        await add("a")
    with pytest.raises(NotDone, match="has ended"):
        async with fence.transaction("trip-7"):
            await add("b")
    assert shop.changed == {"a": 1}


@scene
async def test_the_deadline_undoes_a_transaction(shop):
    fence, add = await shop.replica()

    async def block():
        async with fence.transaction("trip-7", timeout=10):
            await add("a")
            await asyncio.sleep(20)
            assert shop.changed == {}
            with pytest.raises(NotDone):
                await add("b")

    with pytest.raises(NotDone, match="has been undone"):
        await block()
    assert shop.started == ["a"]


@scene
async def test_a_crash_undoes_a_transaction_and_the_repeated_block_runs_anew(shop):
    async def block(fence, add, wait):
        async with fence.transaction("trip-7", timeout=10):
            done = await add("a")
            await asyncio.sleep(wait)
            return done

    fence, kill = await shop.mortal(add := shop.tool())
    lost = asyncio.create_task(block(fence, add, 5))
    await asyncio.sleep(1)
    kill()
    assert await block(*await shop.replica(), 0) == 1
    await asyncio.sleep(600)
    assert (shop.undone, shop.changed) == (["a"], {"a": 1})
    await asyncio.gather(lost, return_exceptions=True)


@pytest.mark.parametrize(("fails", "left"), [("", "abc"), ("inner", "ac"), ("outer", "")])
@scene
async def test_a_nested_transaction_is_undone_alone_or_with_the_outer_one(shop, fails, left):
    fence, add = await shop.replica()
    with suppress(OSError):
        async with fence.transaction("trip"):
            await add("a")
            with suppress(KeyError):
                async with fence.transaction("hotel"):
                    await add("b")
                    if fails == "inner":
                        raise KeyError
            await add("c")
            if fails == "outer":
                raise OSError
    assert (shop.changed, shop.undone) == (
        dict.fromkeys(left, 1),
        {"": [], "inner": ["b"], "outer": list("cba")}[fails],
    )


@scene
async def test_an_error_of_a_tool_that_is_repaired_in_the_block_rolls_nothing_back(shop):
    fence, add = await shop.replica()
    async with fence.transaction("trip"):
        await add("a")
        with suppress(NotDone):
            await add("b", lands=1)
        await add("b", amount=10)
    await asyncio.sleep(60)
    assert shop.changed == {"a": 1, "b": 10}


@scene
async def test_transactions_with_one_name_in_other_conversations_or_in_a_loop_are_other_transactions(shop):
    add = shop.tool()

    async def checkout():
        async with fence.transaction("checkout"):
            return await add("a")

    @fenced(undo=lambda undo: None)
    async def twice() -> list[int]:
        return [await checkout(), await checkout()]

    fence = await shop.open(add, twice)
    told = [await shop.ask(fence, checkout, conversation=name, step=1) for name in ("ada", "bob", "ada")]
    assert (told, await shop.ask(fence, twice)) == ([1, 2, 1], [3, 4])


@scene
async def test_a_repeated_step_does_not_run_an_undone_transaction_whose_fallback_stands(shop):
    fence, add = await shop.replica()

    async def plan(fails):
        try:
            async with fence.transaction("by train"):
                await add("train")
                if fails:
                    raise KeyError
        except (KeyError, NotDone):
            await add("bus")

    for fails in (True, False):
        await shop.ask(fence, plan, fails, step=1)
    assert shop.changed == {"bus": 1}


@scene
async def test_a_call_that_waits_for_a_resource_does_not_start_after_a_rollback(shop):
    (fence, add), (other, _) = await shop.replica(), await shop.replica()
    holds = asyncio.create_task(shop.ask(fence, add, "a", takes=2, conversation="other"))
    await asyncio.sleep(0.5)
    waits = asyncio.create_task(shop.ask(fence, add, "a", amount=10))
    await asyncio.sleep(0.5)
    await other.rollback("trip")
    assert (await holds, "rolled back" in str(await waits), shop.changed) == (1, True, {"a": 1})
    assert await shop.ask(fence, add, "a", amount=100) == 101


@scene
async def test_every_conversation_that_has_the_answer_of_a_key_is_told_of_its_undo(shop):
    fence, add = await shop.replica(key=lambda args: args["row"])
    for name in ("ada", "bob"):
        await shop.ask(fence, add, "a", conversation=name)
    await fence.undo("key/add/a")
    assert "taken back" in (await fence.missed("bob", is_known=lambda *_: True)).text


@scene
async def test_a_transaction_leaves_a_keyed_call_to_the_other_transaction_that_holds_it(shop):
    fence, add = await shop.replica(key=lambda args: args["row"])

    async def block(name, wait, fails):
        async with fence.transaction(name):
            await asyncio.sleep(wait)
            await add("a")
            await asyncio.sleep(5 if fails else 0)
            if fails:
                raise KeyError

    ended = await asyncio.gather(block("first", 0, True), block("second", 1, False), return_exceptions=True)
    assert "add (key/add/a) was not undone" in ended[0].__notes__[0]
    assert (ended[1], shop.changed, shop.for_a_person()) == (None, {"a": 1}, [])
    await fence.rollback("second")
    assert shop.changed == {}


@pytest.mark.parametrize("name", [7, None, b"trip"])
@scene
async def test_the_name_of_a_conversation_must_be_a_text(shop, name):
    fence, _ = await shop.replica()
    for ask in (fence.rollback, partial(fence.rollback, bookmark=""), fence.calls_of):
        with pytest.raises(UsageError, match=f"conversation is {name!r}: it must be a str"):
            await ask(name)


@scene
async def test_the_call_id_of_an_undo_must_be_a_text(shop):
    fence, _ = await shop.replica()
    with pytest.raises(UsageError, match="call_id is 7: it must be a str"):
        await fence.undo(7)


@scene
async def test_a_slow_undo_in_a_nested_transaction_ends_before_the_earlier_undo_begins(shop):
    events = []

    async def slow_undo(undo):
        events.append(f"{undo.args['row']} begins")
        await asyncio.sleep(2)
        events.append(f"{undo.args['row']} ends")

    fence, add = await shop.replica(undo=slow_undo, resource=None, before=None)
    await shop.replica(undo=slow_undo, resource=None, before=None)
    with suppress(LookupError):
        async with fence.transaction("trip"):
            await add("a")
            async with fence.transaction("hotel"):
                await add("b")
            raise LookupError
    assert events == ["b begins", "b ends", "a begins", "a ends"]


@scene
async def test_a_nested_transaction_past_its_deadline_tells_the_outer_block_and_hides_no_later_call(shop):
    fence, add = await shop.replica()
    async with fence.transaction("trip"):
        await add("a")
        with pytest.raises(NotDone):  # noqa: PT012 - the end of the block raises
            async with fence.transaction("hotel", timeout=1):
                await add("b")
                await asyncio.sleep(5)
        await add("c")
    assert ((await fence.rollback("trip")).not_undone, shop.undone) == ([], list("bca"))


@scene
async def test_a_parallel_call_that_outlives_its_failed_transaction_is_undone_with_its_answer(shop):
    answers = []

    async def undo(undo):
        answers.append(undo.result)

    fence, add = await shop.replica(undo=undo, resource=None, before=None)

    async def fail():
        await asyncio.sleep(1)
        raise LookupError

    with suppress(LookupError):
        async with fence.transaction("trip"):
            await asyncio.gather(add("slow", amount=7, takes=2), fail())
    assert answers[-1] == 7
