"""A call without a key that is retried after the log has forgotten it: Friday's job is resumed on Monday."""

import asyncio
import random
from contextlib import AsyncExitStack, nullcontext, suppress
from copy import deepcopy
from functools import partial

import pytest

from epochfence.agents import KeyConflictError, NotDone, fenced, this_call
from epochfence.agents.loop import ToolLoop
from epochfence.calls.call_log import CallLog, LedgerRecord, TypedLedger
from epochfence.calls.conversation.standing_requests import find_standing_requests
from epochfence.calls.ledgers import CallFailed, CallRequested, CallRolledBack, InterimReported
from epochfence.clients.ledgers import Ledgers
from epochfence.errors import LateRetryError, LogError
from tests.support.logs.shop import scene

DAY_MS = 86_400_000
REQUEST = {"role": "user", "content": "Book seat 12"}
too_late = partial(pytest.raises, LateRetryError)
both_modes = pytest.mark.parametrize("in_doubt", ["undo", "finish"])


class Seats:
    def __init__(self, *, sold_out=(), **options):
        self.booked, self.sold_out = {}, set(sold_out)

        async def release(undo):
            self.booked.pop(undo.uuid, None)

        @fenced(undo=release, no_effect=LookupError, **options)
        async def book(seat: int) -> str:
            if seat in self.sold_out:
                raise LookupError("sold out")
            self.booked[this_call().uuid] = seat
            return f"seat {seat} is yours"

        @fenced(undo=release, no_effect=LookupError, key="seat", **options)
        async def book_once(seat: int) -> str:
            return await book.__wrapped__(seat)

        self.book, self.book_once = book, book_once

    @property
    def numbers(self):
        return list(self.booked.values())


FORMS = ["plain", "key", "transaction", "nested transaction", "key in a transaction"]


async def book_as(form, fence, seats, seat):
    async with AsyncExitStack() as stack:
        for _ in range(("transaction" in form) + ("nested" in form)):
            await stack.enter_async_context(fence.transaction(f"seat {seat}"))
        return await (seats.book_once if "key" in form else seats.book)(seat)


async def step(fence, seats, *wishes, name=1, forms=("plain", "plain")):
    """Book the first of the wishes that is free."""
    with fence.step("trip", step=name, tool_call_id="a"):
        for seat, form in zip(wishes, forms, strict=False):
            with suppress(LookupError, NotDone):
                return await book_as(form, fence, seats, seat)
    return None


@both_modes
@pytest.mark.parametrize("hours", [25, 29 * 24])
@scene(retention_ms=DAY_MS)
async def test_a_step_is_refused_each_time(shop, in_doubt, hours):
    seats = Seats(in_doubt=in_doubt)
    fence = await shop.open(seats.book)
    await step(fence, seats, 12)
    for pause in (hours, 0, 0, 25):
        await shop.pass_hours(pause)
        with pytest.raises(LateRetryError, match=r"too late.*step/trip/1/a/0.*retention_ms"):
            await step(fence, seats, 12)
    assert await step(fence, seats, 13, name=2) == "seat 13 is yours"
    assert (seats.numbers, shop.for_a_person()) == ([12, 13], [])


@scene(retention_ms=DAY_MS)
async def test_another_replica_refuses_it_too(shop):
    seats = Seats()
    await step(await shop.open(seats.book), seats, 12)
    await shop.pass_hours(72)
    others = Seats()
    with too_late():
        await step(await shop.open(others.book), others, 12)
    assert others.numbers == []


@both_modes
@scene(retention_ms=DAY_MS)
async def test_a_call_that_has_failed_runs_again_but_only_once(shop, in_doubt):
    seats = Seats(sold_out=[12], in_doubt=in_doubt)
    fence = await shop.open(seats.book)
    for _ in range(2):
        assert await step(fence, seats, 12) is None
    seats.sold_out.clear()
    await shop.pass_hours(72)
    assert await step(fence, seats, 12) == await step(fence, seats, 12) == "seat 12 is yours"
    await shop.pass_hours(72)
    with too_late():
        await step(fence, seats, 12)
    assert seats.numbers == [12]


@pytest.mark.parametrize(("wishes", "booked"), [((12,), [12]), ((12, 13), [13])])
@scene(retention_ms=DAY_MS)
async def test_a_failure_is_not_repeated_once_its_next_run_or_its_fallback_has_succeeded(shop, wishes, booked):
    seats = Seats(sold_out=[12])
    fence = await shop.open(seats.book)
    await step(fence, seats, *wishes)
    seats.sold_out.clear()
    await step(fence, seats, *wishes)
    await shop.pass_hours(72)
    with too_late():
        await step(fence, seats, *wishes)
    assert seats.numbers == booked


@pytest.mark.parametrize("free_seat", [12, 13])
@scene(retention_ms=DAY_MS)
async def test_a_forgotten_failure_is_not_repeated_while_the_log_has_what_followed_it(shop, free_seat):
    seats = Seats(sold_out=[12, 13])
    fence = await shop.open(seats.book)
    await step(fence, seats, 12)
    await shop.pass_hours(20)
    seats.sold_out.remove(free_seat)
    await step(fence, seats, 12, 13)
    await shop.pass_hours(5)
    seats.sold_out.clear()
    for _ in range(3):
        with suppress(LateRetryError):
            await step(fence, seats, 12, 13)
    assert seats.numbers == [free_seat]


@pytest.mark.parametrize("fallback", FORMS)
@pytest.mark.parametrize("first", FORMS)
@scene(retention_ms=DAY_MS)
async def test_a_step_that_has_moved_on_does_not_go_back(shop, first, fallback):
    seats = Seats(sold_out=[12])
    fence = await shop.open(seats.book, seats.book_once)
    await step(fence, seats, 12, 13, forms=(first, fallback))
    seats.sold_out.clear()
    await shop.pass_hours(72)
    for _ in range(3):
        with too_late():
            await step(fence, seats, 12, 13, forms=(first, fallback))
    assert (seats.numbers, shop.for_a_person()) == ([13], [])


@pytest.mark.parametrize("form", FORMS)
@scene(retention_ms=DAY_MS)
async def test_a_step_that_has_moved_on_in_its_second_try_does_not_go_back(shop, form):
    seats = Seats()
    fence = await shop.open(seats.book, seats.book_once)
    for seats.sold_out in ({12, 13}, {12}, set()):
        await step(fence, seats, 12, 13, forms=(form, form))
    assert seats.numbers == [13]


@scene(retention_ms=DAY_MS)
async def test_a_repeated_transaction_finds_its_keyed_call_behind_a_forgotten_failure(shop):
    seats = Seats(sold_out=[12])
    fence = await shop.open(seats.book_once)
    for expected in (None, "seat 12 is yours", "seat 12 is yours"):
        assert await step(fence, seats, 12, forms=["key in a transaction"]) == expected
        seats.sold_out.clear()
        await shop.pass_hours(13)


@scene(retention_ms=DAY_MS)
async def test_a_step_runs_again_once_its_keys_are_freed(shop):
    seats = Seats()
    fence = await shop.open(seats.book_once)

    async def job():
        with fence.step("trip", step=1, tool_call_id="a"):
            await seats.book_once(12)
            await seats.book_once(13)

    await job()
    await shop.pass_hours(72)
    with pytest.raises(KeyConflictError):
        await job()
    for seat in (12, 13):
        await fence.free_key(f"key/book_once/{seat}")
    await job()
    assert seats.numbers == [12, 13, 12, 13]


@pytest.mark.parametrize("is_stored", [False, True])
@scene(retention_ms=DAY_MS)
async def test_a_new_turn_hears_of_a_forgotten_call_that_no_stored_turn_has(shop, is_stored):
    seats = Seats()
    fence = await shop.open(seats.book)
    messages = [REQUEST]
    loop = ToolLoop(fence, "trip", messages, [seats.book], turn="m1", after=None)
    await loop.restore()
    messages += exchange(await loop.call("book", {"seat": 11}, response_id="r0", tool_call_id="r0"))
    if is_stored:
        await loop.restore()
        await loop.end_turn()
    await shop.pass_hours(72)
    messages = [dict(REQUEST)]
    loop = ToolLoop(fence, "trip", messages, [seats.book], turn="m2", after="m1" if is_stored else None)
    for _ in range(2):
        await loop.restore()
    assert str(messages).count("has called book too long ago") == (not is_stored)


@scene(retention_ms=DAY_MS)
async def test_a_step_whose_calls_have_all_failed_makes_them_all_again(shop):
    seats = Seats(sold_out=[12, 13])
    fence = await shop.open(seats.book)
    await step(fence, seats, 12, 13)
    await shop.pass_hours(72)
    seats.sold_out.clear()
    with fence.step("trip", step=1, tool_call_id="a"):
        await asyncio.gather(seats.book(12), seats.book(13))
    assert sorted(seats.numbers) == [12, 13]


@scene(retention_ms=DAY_MS)
async def test_a_step_may_go_on_for_longer_than_the_retention(shop):
    seats = Seats()
    fence = await shop.open(seats.book)
    with fence.step("trip", step=1, tool_call_id="a"):
        for seat in range(3):
            await seats.book(seat)
            await shop.pass_hours(48)
    assert seats.numbers == [0, 1, 2]


@pytest.mark.parametrize("is_aborted", [False, True])
@scene(retention_ms=DAY_MS)
async def test_a_transaction_runs_again_only_if_it_was_rolled_back(shop, is_aborted):
    seats = Seats()
    fence = await shop.open(seats.book)

    async def checkout(*, fails=False):
        async with fence.transaction("checkout 7"):
            await seats.book(12)
            if fails:
                raise ZeroDivisionError

    with suppress(ZeroDivisionError):
        await checkout(fails=is_aborted)
    await shop.pass_hours(72)
    if is_aborted:
        await checkout()
        await shop.pass_hours(72)
    for _ in range(3):
        with too_late():
            await checkout()
    assert seats.numbers == [12]


@scene(retention_ms=DAY_MS)
async def test_an_old_call_that_the_log_still_has_is_not_forgotten(shop):
    seats = Seats()
    fence = await shop.open(seats.book)
    await step(fence, seats, 12)
    await shop.pass_hours(23)
    assert await step(fence, seats, 12) == "seat 12 is yours"


@scene(retention_ms=7 * DAY_MS)
async def test_a_longer_retention_keeps_the_result(shop):
    seats = Seats()
    fence = await shop.open(seats.book)
    await model_books(fence, seats, [REQUEST])
    await step(fence, seats, 13)
    await shop.pass_hours(72)
    assert await step(fence, seats, 13) == "seat 13 is yours"
    messages = [REQUEST]
    await ToolLoop(fence, "trip", messages, [seats.book], turn="m1", after=None).restore()
    assert "seat 12 is yours" in str(messages)
    assert seats.numbers == [12, 13]


async def model_books(fence, seats, messages, turn="m1", reply="r1", *, is_resumed=False):
    loop = ToolLoop(fence, "trip", messages, [seats.book], turn=turn, after=None)
    if not is_resumed:
        await loop.restore()
    return await loop.call("book", {"seat": 12}, response_id=reply, tool_call_id=reply)


def exchange(result):
    call = {"id": "r0", "type": "function", "function": {"name": "book", "arguments": '{"seat": 11}'}}
    return [{"role": "assistant", "tool_calls": [call]}, {"role": "tool", "tool_call_id": "r0", "content": result}]


@pytest.mark.parametrize("history", [[REQUEST], [REQUEST, *exchange("no such seat")]], ids=["resent", "continued"])
@scene(retention_ms=DAY_MS)
async def test_a_turn_whose_lost_call_is_forgotten_does_not_reach_the_model(shop, history):
    seats = Seats()
    fence = await shop.open(seats.book)
    await model_books(fence, seats, list(history))
    await shop.pass_hours(72)
    for _ in range(2):
        with too_late():
            await model_books(fence, seats, list(history), reply="r2")
    assert seats.numbers == [12]
    assert await model_books(fence, seats, [REQUEST], turn="m2", reply="r3") == "seat 12 is yours"


@scene(retention_ms=DAY_MS)
async def test_a_replayed_tool_call_is_refused(shop):
    seats = Seats()
    fence = await shop.open(seats.book)
    await model_books(fence, seats, [REQUEST])
    await shop.pass_hours(72)
    with too_late():
        await model_books(fence, seats, [REQUEST], is_resumed=True)
    assert seats.numbers == [12]


@scene(retention_ms=DAY_MS)
async def test_a_turn_goes_on_if_its_history_has_the_forgotten_call(shop):
    seats = Seats()
    fence = await shop.open(seats.book)
    loop = ToolLoop(fence, "trip", [REQUEST], [seats.book], turn="m1", after=None)
    await loop.restore()
    result = await loop.call("book", {"seat": 11}, response_id="r0", tool_call_id="r0")
    await shop.pass_hours(72)
    assert await model_books(fence, seats, [REQUEST, *exchange(result)]) == "seat 12 is yours"


@pytest.mark.parametrize("is_saved", [False, True])
@scene(retention_ms=DAY_MS)
async def test_an_application_hears_once_of_a_forgotten_call_that_its_history_lacks(shop, is_saved):
    seats = Seats(sold_out=[11])
    fence = await shop.open(seats.book)
    await step(fence, seats, 11, name=0)
    await step(fence, seats, 12)
    await shop.pass_hours(72)
    missed = await fence.missed("trip", is_known=lambda *_: is_saved)
    assert missed.text.count("has called book too long ago") == (not is_saved)
    assert (await fence.missed("trip", bookmark=missed.bookmark, is_known=lambda *_: is_saved)).text == ""


@pytest.mark.parametrize("hours", [1, 72])
@scene(retention_ms=DAY_MS)
async def test_a_replayed_sub_agent_does_not_repeat_its_lost_call(shop, hours):
    seats, replies = Seats(), iter(["s1", "s2"])
    fence = await shop.open(seats.book)

    async def plan_trip() -> str:
        messages = [dict(REQUEST)]
        inner = ToolLoop(fence, "trip", messages, [seats.book])
        await inner.restore()
        if "seat 12 is yours" not in str(messages):
            reply = next(replies)
            await inner.call("book", {"seat": 12}, response_id=reply, tool_call_id=reply)
        return "planned"

    async def delegate():
        loop = ToolLoop(fence, "trip", [REQUEST], [plan_trip], turn="m1", after=None)
        return await loop.call("plan_trip", {}, response_id="r1", tool_call_id="r1")

    await delegate()
    await shop.pass_hours(hours)
    with too_late() if hours > 24 else nullcontext():
        await delegate()
    assert seats.numbers == [12]


@pytest.mark.parametrize("ending", ["stopped", "ended"])
@scene(retention_ms=DAY_MS)
async def test_only_the_next_turn_hears_that_a_stopped_turns_forgotten_call_may_stand(shop, ending):
    seats = Seats()
    fence = await shop.open(seats.book)
    messages = [dict(REQUEST)]
    loop = ToolLoop(fence, "trip", messages, [seats.book], turn="m1", after=None)
    await loop.restore()
    result = await loop.call("book", {"seat": 11}, response_id="r0", tool_call_id="r0")
    messages += exchange("Stopped" if ending == "stopped" else result)
    if ending == "ended":
        await loop.restore()
        await loop.end_turn()
    note_counts = []
    for turn in ("m2", "m3"):
        await shop.pass_hours(72)
        messages.append({"role": "user", "content": "Go on"})
        request = deepcopy(messages)
        loop = ToolLoop(fence, "trip", request, [seats.book], turn=turn, after=None if turn == "m2" else "m2")
        await loop.restore()
        await loop.end_turn()
        note_counts.append(str(request).count("has called book too long ago"))
        messages.append({"role": "assistant", "content": "Gone on."})
    assert note_counts == [ending == "stopped", 0]


@scene(retention_ms=DAY_MS)
async def test_a_request_that_cannot_be_read_does_not_count_as_absent(shop, monkeypatch):
    seats = Seats()
    await step(await shop.open(seats.book), seats, 12)
    await shop.pass_hours(72)
    fence = await shop.open(seats.book)

    async def lose_entry(*_):
        raise LogError("the decision is gone")

    with monkeypatch.context() as patch:
        patch.setattr(Ledgers, "_fetch_entry", lose_entry)
        with pytest.raises(LogError, match="the decision is gone"):
            await step(fence, seats, 12)
    assert seats.numbers == [12]


@pytest.mark.parametrize("ending", ["failed", "rolled back"])
@scene(retention_ms=DAY_MS)
async def test_a_turn_that_has_left_no_effect_may_be_resent(shop, ending):
    seats = Seats(sold_out=[12] if ending == "failed" else [])
    fence = await shop.open(seats.book)
    await model_books(fence, seats, [REQUEST])
    if ending == "rolled back":
        await fence.rollback("trip")
    seats.sold_out.clear()
    await shop.pass_hours(72)
    await model_books(fence, seats, [REQUEST], reply="r2")
    assert seats.numbers == [12]


@scene(retention_ms=DAY_MS)
async def test_a_call_that_has_timed_out_and_is_undone_is_no_obstacle(shop):
    runs = []

    async def release(undo): ...

    @fenced(undo=release, timeout=1)
    async def book(seat: int) -> None:
        runs.append(seat)
        await asyncio.sleep(2 if len(runs) == 1 else 0)

    fence = await shop.open(book)
    assert isinstance(await shop.ask(fence, book, 12, step=1), NotDone)
    await shop.pass_hours(72)
    assert await shop.ask(fence, book, 12, step=1) is None


@scene(retention_ms=DAY_MS)
async def test_young_conversations_are_not_read_and_an_old_one_only_once(shop, monkeypatch):
    seats, reads = Seats(), []
    fence = await shop.open(seats.book)
    parse, fetch = TypedLedger._parse, CallLog.fetch_tool_call
    monkeypatch.setattr(TypedLedger, "_parse", lambda *args: reads.append(args) or parse(*args))
    monkeypatch.setattr(CallLog, "fetch_tool_call", lambda *args: reads.append(args) or fetch(*args))
    for number in range(20):
        await step(fence, seats, number, name=number)
    assert reads == []
    await shop.pass_hours(72)
    for number in range(20, 40):
        await step(fence, seats, number, name=number)
    assert len(reads) <= 2 * 40


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(30))
@scene(retention_ms=DAY_MS)
async def test_no_schedule_of_retries_books_twice_or_refuses_a_step_without_a_booking(shop, seed):
    dice, seats = random.Random(seed), Seats(in_doubt=["undo", "finish"][seed % 2])
    fence = await shop.open(seats.book, seats.book_once)
    forms = [dice.choices(FORMS, k=2) for _ in range(4)]
    for _ in range(20):
        await shop.pass_hours(dice.choice([0, 0, 0, 1, 13, 23.9, 24.1, 70]))
        seats.sold_out = {seat for seat in range(8) if dice.random() < 0.7}
        number = dice.randrange(4)
        wishes = 2 * number, 2 * number + 1
        is_refused = False
        try:
            await step(fence, seats, *wishes, name=number, forms=forms[number])
        except (LateRetryError, KeyConflictError):
            is_refused = True
        assert is_refused <= sum(seat in wishes for seat in seats.numbers) <= 1
    assert shop.for_a_person() == []


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(30))
@scene(retention_ms=DAY_MS)
async def test_no_schedule_of_turns_hides_a_booking_or_troubles_a_chat_without_a_fault(shop, seed):
    """Each message asks for the same seat, and the model books it unless it reads of a booking."""
    dice, seats = random.Random(seed), Seats(in_doubt=["undo", "finish"][seed % 2])
    fence = await shop.open(seats.book)

    async def book(seat: int) -> str:
        answer = await seats.book(seat)
        if is_failing:
            raise ConnectionError
        return answer

    async def ask_model(loop, messages):
        """Return whether it calls its tool."""
        await loop.restore()
        has_note = "too long ago" in str(messages)
        assert has_note <= has_had_fault
        return not has_note and "is yours" not in str(messages) and "was done" not in str(messages)

    tool = dice.choice([seats.book, book])
    stored, turn, after, has_had_fault = [], 0, None, False
    for reply in "abcdef":
        await shop.pass_hours(dice.choice([0, 1, 13, 23.9, 24.1, 70]))
        messages = deepcopy([*stored, REQUEST])
        loop = ToolLoop(fence, "trip", messages, {"book": tool}, turn=turn, after=after)
        try:
            is_booking = await ask_model(loop, messages)
        except LateRetryError:
            assert has_had_fault
            turn += 1
            continue
        ending, is_failing = dice.choice(["reply", "stop", "crash", "crash and resend"]), dice.random() < 0.4
        if is_booking:
            result = "Please try again"
            with suppress(ConnectionError):
                result = await loop.call("book", {"seat": 11}, response_id=reply, tool_call_id="r0")
            messages += exchange("Stopped" if ending == "stop" else result)
        if ending == "reply":
            assert not await ask_model(loop, messages)
            await loop.end_turn()
            after = turn
        if ending in ("reply", "stop"):
            stored = messages
        has_had_fault |= ending != "reply"
        turn += ending != "crash and resend"
        assert seats.numbers == [11]


ASKED = CallRequested("step/trip/1/a/0", "book", "")


@pytest.mark.parametrize(
    ("entries", "standing"),
    [
        ({0: ASKED, 5: ASKED}, [0]),
        ({0: ASKED, 1: CallFailed(ASKED.call_id, ""), 5: ASKED}, []),
        ({0: ASKED, 1: CallRolledBack(ASKED.call_id, "book", "")}, []),
        ({0: ASKED, 1: InterimReported(ASKED.call_id, "book", "", says_not_done=True)}, []),
        ({0: ASKED, 1: InterimReported(ASKED.call_id, "book", "")}, [0]),
        ({0: ASKED, 1: CallFailed(ASKED.call_id, "other/")}, [0]),
        ({0: ASKED, 9: ASKED, 10: ASKED, 11: CallFailed(ASKED.call_id, "")}, [0]),
        ({0: ASKED, 10: CallFailed(ASKED.call_id, "")}, [0]),
        ({0: ASKED, 1: CallFailed(ASKED.call_id, ""), 10: ASKED}, [10]),
        ({0: CallRequested("transaction/trip/0", "transaction", "")}, []),
    ],
)
def test_only_an_entry_about_the_same_call_withdraws_a_request(entries, standing):
    records = [LedgerRecord(number, at_ms, entry) for number, (at_ms, entry) in enumerate(entries.items(), 1)]
    assert [record.at_ms for record in find_standing_requests(records, "", lifetime_ms=10)] == standing
