"""A model names every call `call_0`, and its history lacks some of them."""

import json

import pytest

from epochfence.agents.history.reused_ids import attribute_results
from epochfence.clients.outcomes import Committed, Compensated
from tests.support.frameworks import on_loop
from tests.support.frameworks.interrupted_chats import FIRST_TURNS, Chat, check_each_booking_is_read_once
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
        pytest.param(["None"], UNDONE, returned(None), "b", "b", id="no value"),
        pytest.param([f"{TRIP} was refused"], UNDONE, returned(TRIP), "", "b", id="an error quotes the value"),
        pytest.param(["one"], returned("one"), returned("two"), "a", "a", id="the newer call is lost"),
        pytest.param(["ok"], returned("ok"), returned("ok"), "a", "ab", id="equal values"),
        pytest.param(["ok", "ok"], returned("ok"), returned("ok"), "ab", "ab", id="a result for each"),
        pytest.param(["ok"], None, returned("ok"), "", "ab", id="the older call has expired"),
    ],
)
def test_a_result_goes_to_the_oldest_call_that_returned_it(results, a, b, shown, maybe_shown):
    assert attribute_results(results, {"a": a, "b": b}) == (set(shown), set(maybe_shown))
