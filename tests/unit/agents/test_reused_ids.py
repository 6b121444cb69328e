"""A model names every call `call_0`, and its history lacks some of them."""

import asyncio
import json
from itertools import product

import pytest

from epochfence.agents.history.reused_ids import attribute_results
from epochfence.agents.loop import ToolLoop
from epochfence.clients.outcomes import Committed, Compensated
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks import on_loop, on_pydantic_ai
from tests.support.frameworks.conversation import Seats
from tests.support.frameworks.interrupted_chats import (
    FIRST_TURNS,
    Chat,
    check_each_booking_is_read_once,
    slow_down_the_conversation,
)
from tests.support.logs.shop import scene
from tests.support.providers.clients import through
from tests.unit.agents.test_restored_reruns import DRIVERS


@pytest.fixture(params=[*DRIVERS, "ToolLoop"])
def driver(request):
    if request.param in DRIVERS:
        yield DRIVERS[request.param]("trip-7")
        return
    with through("loop", "openai") as provider:
        provider.reused_id = "call_0"
        yield on_loop.Drives("trip-7")


@pytest.mark.parametrize("second", ["saved", "lost"])
@pytest.mark.parametrize("first", FIRST_TURNS)
@scene
async def test_the_model_reads_each_booking_once(shop, driver, first, second):
    await check_each_booking_is_read_once(shop, driver, first, second)


@pytest.mark.parametrize("answer", ["seat {} is yours", "yours"])
@pytest.mark.parametrize("first", ["late lost", "undone lost"])
@scene
async def test_the_rollback_of_a_booking_in_the_history_is_told(shop, driver, first, answer):
    chat = Chat(shop, driver, answer)
    await chat.play(first, "saved")
    await chat.roll_back()
    model = await chat.ask()
    notes = [line for text in model.texts for line in text.splitlines() if "seat=2" in line and "taken back" in line]
    assert chat.seats.taken == []
    assert len(notes) == model.times_read("yours")


def returned(value):
    return Committed("id", 0, 1, json.dumps({"returned": value}).encode())


UNDONE = Compensated("id", 0, 1)
TRIP = {"name": "Ann Lee", "seat": 2, "to": "Oslo"}


@pytest.mark.parametrize(
    ("results", "a", "b", "shown", "maybe_shown"),
    [
        pytest.param([json.dumps(TRIP)], UNDONE, returned(TRIP), "b", "b", id="JSON"),
        pytest.param(["None"], UNDONE, returned(None), "", "b", id="no value"),
        pytest.param([f"{TRIP} was refused"], UNDONE, returned(TRIP), "", "b", id="an error quotes the value"),
        pytest.param(["one"], returned("one"), returned("two"), "a", "a", id="the newer call is lost"),
        pytest.param(["ok"], returned("ok"), returned("ok"), "a", "ab", id="equal values"),
        pytest.param(["ok", "ok"], returned("ok"), returned("ok"), "ab", "ab", id="a result for each"),
        pytest.param(["ok"], None, returned("ok"), "", "ab", id="the older call has expired"),
    ],
)
def test_a_result_goes_to_the_oldest_call_that_returned_it(results, a, b, shown, maybe_shown):
    attribution = attribute_results(results, {"a": a, "b": b})
    assert (attribution.shown_ids, attribution.maybe_shown_ids) == (set(shown), set(maybe_shown))


@pytest.mark.parametrize("answer", ["seat {} is yours", "yours"])
@scene
async def test_the_undo_of_a_lost_call_is_not_attributed_to_a_standing_one(shop, driver, answer):
    chat = Chat(shop, driver, answer)
    await chat.play("saved", "lost")
    fence = await shop.open(chat.book)
    await fence.undo((await fence.calls_of("trip-7"))[-1].call_id)
    model = await chat.ask()
    assert chat.seats.taken == [1]
    assert model.times_read("your last call") == 0
    if answer != "yours":
        assert model.times_read("taken back") == 0


@pytest.mark.parametrize("is_fenced", [False, True])
@scene
async def test_a_note_does_not_point_at_another_tools_call(shop, driver, is_fenced):
    async def other(seat: int) -> str:
        """Look for a seat."""
        return "free"

    book = Seats().booking()
    fence, tools = await shop.open(book), {"book": book, "other": book if is_fenced else other}
    for seat, name in enumerate(tools):
        await driver.turn(fence, tools, Script(Ask(name, {"seat": seat}, "call_0")))
    await fence.undo((await fence.calls_of("trip-7"))[0].call_id)
    await driver.turn(fence, tools, model := Script())
    assert (model.times_read("taken back"), model.times_read("call of other")) == (1, 0)


class OwnLoop:
    """An application that saves each message at once."""

    def __init__(self, fence, book):
        self.fence, self.book, self.messages = fence, book, []

    async def restore(self):
        loop = ToolLoop(self.fence, "trip-7", self.messages, [self.book], api="responses")
        await loop.restore()
        return loop

    def save_result(self, text):
        self.messages.append({"type": "function_call_output", "call_id": "call_0", "output": text})

    async def call(self, seat, wait=2):
        self.messages.append({"role": "user", "content": f"Book {seat}"})
        loop, arguments = await self.restore(), {"seat": seat, "wait": wait}
        self.messages.append(
            {"type": "function_call", "call_id": "call_0", "name": "book", "arguments": json.dumps(arguments)}
        )
        return loop, await loop.call("book", arguments, response_id=str(seat), tool_call_id="call_0")

    async def turn(self, seat):
        loop, result = await self.call(seat)
        self.save_result(result)
        await loop.restore()
        self.messages.append({"role": "assistant", "content": "done"})
        await loop.end_turn()


@pytest.mark.parametrize("pause_s", [0, 30])
@pytest.mark.parametrize("saves_stopped", [False, True])
@scene
async def test_an_earlier_equal_result_does_not_hide_an_interrupted_call(shop, saves_stopped, pause_s):
    chat = Chat(shop, None, "yours")
    app = OwnLoop(await shop.open(chat.book), chat.book)
    await app.turn(1)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(app.turn(2), 1)
    if saves_stopped:
        app.save_result("Stopped")
        app.messages.append({"role": "user", "content": "And now?"})
    await asyncio.sleep(pause_s)
    await app.restore()
    assert (chat.seats.taken, str(app.messages).count("yours")) == ([1, 2], 2)


@pytest.mark.parametrize("placeholder", ["", "null", "{}"])
@scene
async def test_the_empty_result_of_a_failed_call_does_not_hide_a_lost_one(shop, placeholder):
    chat = Chat(shop, None, "")
    app = OwnLoop(await shop.open(chat.book), chat.book)
    await app.call(1, wait=9)
    app.save_result(placeholder)
    await asyncio.sleep(30)
    await app.call(2)
    app.messages.pop()
    await app.restore()
    seats = [json.loads(message["arguments"])["seat"] for message in app.messages if "arguments" in message]
    assert (chat.seats.taken, seats) == ([2], [1, 2])


@pytest.mark.parametrize("value", ["ok", None])
@pytest.mark.parametrize("has_expired", [False, True])
def test_an_older_calls_result_is_no_evidence_for_a_newer_call(value, has_expired):
    states = {"a": None if has_expired else returned(value), "b": returned(value)}
    assert attribute_results([value, "Stopped"], states).outnumbered_ids == {"b"}
    assert attribute_results([value, value], states).outnumbered_ids == set()


@scene
async def test_an_earlier_equal_result_does_not_hide_a_stopped_call_of_pydantic_ai(shop):
    driver = on_pydantic_ai.Drives("trip-7")
    chat = Chat(shop, driver, "yours")
    fence = await shop.open(chat.book)

    def turn(seat):
        return driver.turn(fence, {"book": chat.book}, Script(Ask("book", {"seat": seat, "wait": 2}, "call_0")))

    await turn(1)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(turn(2), 1)
    stopped = {"part_kind": "tool-return", "tool_name": "book", "tool_call_id": "call_0", "content": "Stopped"}
    driver.kept = json.dumps([*json.loads(driver.kept)[:6], {"kind": "request", "parts": [stopped]}])
    await asyncio.sleep(30)
    model = await chat.ask()
    assert (chat.seats.taken, model.times_read("Stopped"), model.times_read("yours")) == ([1, 2], 1, 2)


def test_the_empty_result_of_a_failed_call_does_not_hide_a_stopped_one():
    states = {"a": UNDONE, "b": returned(None)}
    assert attribute_results(["", "Stopped"], states).outnumbered_ids == {"b"}
    assert attribute_results(["timed out", ""], states).outnumbered_ids == set()


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("seat_count", [1, 2])
@pytest.mark.parametrize(("answer", "wording"), [("yours", "{}"), ("the seat is now yours", "Good news, {}")])
@scene
async def test_an_earlier_result_does_not_hide_a_call_inside_a_tool(shop, answer, wording, seat_count, is_stopped):
    chat = Chat(shop, None, answer)

    async def book(seat: int, wait: float) -> str:
        """Book adjacent seats."""
        answers = [await chat.book(10 * seat + offset, wait) for offset in range(seat_count)]
        return wording.format(answers[0])

    app = OwnLoop(await shop.open(chat.book), book)
    await app.turn(1)
    _, result = await app.call(2)
    app.save_result("Stopped" if is_stopped else result)
    app.messages.append({"role": "user", "content": "And now?"})
    await app.restore()
    reported = [seat for seat in chat.seats.taken if f"seat={seat}" in str(app.messages)]
    assert reported == ([20, 21][:seat_count] if is_stopped else [])


def test_no_call_of_a_complete_history_is_outnumbered():
    calls = [(returned(value), value) for value in ("ok", "two", None)]
    calls += [(UNDONE, "timed out"), (UNDONE, ""), (None, "ok"), (None, "timed out")]
    for history in product(calls, repeat=4):
        states, results = zip(*history, strict=True)
        assert not attribute_results(results, dict(zip("abcd", states, strict=True))).outnumbered_ids, history


@scene
async def test_a_run_that_missed_its_start_leaves_the_empty_result_to_the_next_run(shop):
    chat = Chat(shop, None, "")
    app = OwnLoop(await shop.open(chat.book), chat.book)
    _, error = await app.call(1, wait=9)
    app.save_result(error)
    await asyncio.sleep(30)
    runs = slow_down_the_conversation(app.fence)
    _, result = await app.call(2)
    app.save_result(result)
    await app.restore()
    assert (len(runs), len(app.messages)) == (2, 6), app.messages
