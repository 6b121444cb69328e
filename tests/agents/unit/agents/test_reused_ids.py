"""A model names every call `call_0`, and its history lacks some of them."""

import asyncio
import json
from contextlib import suppress
from itertools import pairwise

import pytest

from epochfence.agents import NotDone, fenced
from epochfence.agents.loop import ToolLoop
from epochfence.testing.adapter_scenes import Ask, Script
from tests.agents.unit.agents.test_restored_reruns import DRIVERS
from tests.support.frameworks import on_loop, on_pydantic_ai
from tests.support.frameworks.conversation import Seats, new_turn
from tests.support.frameworks.interrupted_chats import (
    FIRST_TURNS,
    Chat,
    check_each_booking_is_read_once,
    slow_down_the_conversation,
)
from tests.support.logs.shop import scene
from tests.support.providers.clients import through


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
        loop = ToolLoop(self.fence, "trip-7", self.messages, [self.book], api="responses", **new_turn())
        await loop.restore()
        return loop

    def save_result(self, text):
        self.messages.append({"type": "function_call_output", "call_id": "call_0", "output": text})

    def end_call(self, result, fate):
        if fate == "lost":
            self.messages.pop()
        else:
            self.save_result("Stopped" if fate == "stopped" else result)
        self.messages.append({"role": "user", "content": "And now?"})

    def list_seats_with_result(self, text):
        calls = [call for call, result in pairwise(self.messages) if result.get("output") == text]
        return [int(json.loads(call["arguments"])["seat"]) for call in calls]

    async def call(self, seat, wait=2):
        self.messages.append({"role": "user", "content": f"Book {seat}"})
        loop, arguments = await self.restore(), {"seat": seat, "wait": wait}
        self.messages.append(
            {"type": "function_call", "call_id": "call_0", "name": "book", "arguments": json.dumps(arguments)}
        )
        return loop, await loop.call("book", arguments, response_id=str(len(self.messages)), tool_call_id="call_0")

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


@pytest.mark.parametrize("fate", ["saved", "lost", "stopped"])
@pytest.mark.parametrize("first_result", ["the error", "yours", "Stopped", ""])
@pytest.mark.parametrize("seat_type", [int, str])
@scene
async def test_no_result_of_a_failed_call_hides_a_later_call(shop, seat_type, first_result, fate):
    chat = Chat(shop, None, "yours")
    app = OwnLoop(await shop.open(chat.book), chat.book)
    _, error = await app.call(seat_type(1), wait=9)
    app.save_result(error if first_result == "the error" else first_result)
    await asyncio.sleep(30)
    _, result = await app.call(seat_type(2))
    app.end_call(result, fate)
    for _ in range(2):
        await app.restore()
        assert (len(chat.seats.taken), app.list_seats_with_result("yours").count(2)) == (1, 1)


@pytest.mark.parametrize("fate", ["saved", "lost", "stopped"])
@pytest.mark.parametrize("first_use", ["retries", "fails", "rewords"])
@scene
async def test_a_tool_that_varies_its_inner_calls_does_not_hide_one(shop, first_use, fate):
    chat = Chat(shop, None, "yours")

    @fenced(undo=chat.seats.free)
    async def join_waitlist(seat: int) -> str:
        return "waiting"

    async def book(seat: int, wait: float) -> str:
        """Book a seat, or else another."""
        if seat == 2:
            return await chat.book(20)
        with suppress(NotDone):
            await (join_waitlist(10) if first_use == "rewords" else chat.book(10, wait=9))
        return await chat.book(11) if first_use == "retries" else "yours"

    app = OwnLoop(await shop.open(chat.book, join_waitlist), book)
    await app.turn(1)
    await asyncio.sleep(30)
    _, result = await app.call(2)
    app.end_call(result, fate)
    await app.restore()
    assert 20 in chat.seats.taken
    assert str(app.messages).count("seat=20") == (fate != "saved")


@pytest.mark.parametrize("answer", ["yours", ""])
@pytest.mark.parametrize("first_seat", [1, 2])
@scene
async def test_a_saved_call_is_read_once_after_a_lost_failure(shop, first_seat, answer):
    chat = Chat(shop, None, answer)
    app = OwnLoop(await shop.open(chat.book), chat.book)
    _, error = await app.call(first_seat, wait=9)
    app.end_call(error, "lost")
    await asyncio.sleep(30)
    _, result = await app.call(2)
    app.end_call(result, "saved")
    await app.restore()
    assert app.list_seats_with_result(result) == chat.seats.taken == [2]


@scene
async def test_a_call_with_missing_arguments_casts_no_doubt_on_an_earlier_one(shop):
    chat = Chat(shop, None, "yours")
    app = OwnLoop(await shop.open(chat.book), chat.book)
    loop, result = await app.call(1)
    app.save_result(result)
    app.messages.append({"type": "function_call", "call_id": "call_0", "name": "book", "arguments": "{}"})
    app.save_result(await loop.call("book", "{}", response_id="second", tool_call_id="call_0"))
    await app.restore()
    assert app.list_seats_with_result("yours") == [1]
