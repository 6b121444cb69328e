"""The arguments and answers of `ToolLoop`."""

import asyncio
import gc
import inspect
import weakref
from collections.abc import Iterable
from datetime import date
from decimal import Decimal
from typing import Annotated, Literal

import pytest
from pydantic import BaseModel, Field, SecretStr

from epochfence.agents import fenced
from epochfence.agents.loop import ToolLoop
from tests.support.frameworks.conversation import Seats
from tests.support.logs.shop import scene

REFUSED = object()


class Guest(BaseModel, strict=True):
    born: date
    password: SecretStr


class Unfinished(BaseModel):
    part: "ForTypeCheckers"  # noqa: F821


async def call(fence, tool, arguments, response_id="r", **options):
    loop = ToolLoop(fence, "trip", [{"role": "user", "content": "Please"}], {"tool": tool}, **options, turn="m1")
    return await loop.call("tool", arguments, response_id=response_id, tool_call_id="a")


@pytest.mark.parametrize(
    ("annotation", "sent", "validate", "got"),
    [
        (int, "12", None, 12),
        (int, "12", False, "12"),
        (int, "12A", None, "12A"),
        (int, "12A", True, REFUSED),
        (float, 5, None, 5),
        (list[str] | None, [1], None, [1]),
        (Iterable[int], [1], None, [1]),
        (Unfinished, {"part": 1}, None, {"part": 1}),
        (date, None, True, None),
        ("Undefined", 1, True, 1),
        (Seats, 1, True, 1),
        (Decimal, "1.10", None, Decimal("1.10")),
        (Literal["aisle"], "roof", None, REFUSED),
        (Annotated[int, Field(gt=0)], -1, None, REFUSED),
        (SecretStr, "hunter2", None, SecretStr("hunter2")),
        (SecretStr, ["hunter2"], None, REFUSED),
        (
            Guest,
            {"born": "2000-01-02", "password": "hunter2"},
            None,
            Guest(born=date(2000, 1, 2), password=SecretStr("hunter2")),
        ),
        (Guest, {"password": "hunter2"}, None, REFUSED),
    ],
)
@scene
async def test_an_argument_is_converted_by_its_annotation(shop, annotation, sent, validate, got):
    seen = []

    async def tool(value=None):
        seen.append((type(value), value))

    tool.__annotations__["value"] = annotation
    fence = await shop.open(tool := fenced(undo=None, key=None)(tool))
    text = await call(fence, tool, {"value": sent}, validate=validate)
    assert seen == ([] if got is REFUSED else [(type(got), got)])
    assert ("had no effect: value" in text) == (got is REFUSED)
    assert "hunter2" not in f"{text} {await fence.calls_of('trip')} {shop.cluster.decisions()}"


@pytest.mark.parametrize(("key", "second_response"), [(None, "r"), (lambda args: (args["day"], args["room"]), "s")])
@scene
async def test_a_call_that_was_stored_unconverted_is_not_repeated(shop, key, second_response):
    days = []

    @fenced(undo=None, key=key)
    async def tool(day: date, room: int = 1) -> str:
        days.append(day)
        return "booked"

    fence = await shop.open(tool)
    await call(fence, tool, {"day": "2027-01-02"}, validate=False)
    assert (await call(fence, tool, {"day": "2027-01-02"}, second_response), days) == ("booked", ["2027-01-02"])


@scene
async def test_content_blocks_are_returned_and_restored(shop):
    def render(name, answer):
        return [{"type": "image", "source": {"type": "url", "url": f"https://example.com/{len(answer)}"}}]

    fence = await shop.open(book := Seats().booking())
    blocks = await call(fence, book, {"seat": 1}, render=render)
    use = {"type": "tool_use", "id": "a", "name": "tool", "input": {"seat": 1}}
    messages = [{"role": "user", "content": "Please"}, {"role": "assistant", "content": [use]}]
    for turn in ("m2", "m3"):
        messages.append({"role": "user", "content": "Well?"})
        await ToolLoop(fence, "trip", messages, {"tool": book}, api="anthropic", render=render, turn=turn).restore()
    assert (messages[2]["content"][0]["content"], str(messages).count("image")) == (blocks, 1)


@pytest.mark.parametrize(("is_fenced", "has_undo"), [(False, True), (True, True), (True, False)])
@scene
async def test_the_message_about_a_failed_tool_names_the_inner_calls_that_stand(shop, is_fenced, has_undo):
    seats = Seats()
    book, slow = seats.booking(undo=seats.free if has_undo else None), seats.booking(name="slow")

    async def checkout():
        await book(1)
        await slow(2, wait=8)

    tool = fenced(undo=seats.free)(checkout) if is_fenced else checkout
    text = await call(await shop.open(book, slow, *[tool] * is_fenced), tool, {})
    await asyncio.sleep(120)
    assert ("effects stand: book(seat=1" in text) == (seats.taken == [1]) == (not is_fenced or not has_undo)


@scene
async def test_a_tool_that_refers_to_its_session_is_freed_with_it(shop):
    class Session:
        def __init__(self):
            async def look(query, session=self):
                return query

            self.tool = look

    fence = await shop.open()
    session = Session()
    assert await call(fence, session.tool, {"query": "seats"}) == "seats"
    reference = weakref.ref(session)
    del session
    gc.collect()
    assert reference() is None


@pytest.mark.parametrize("is_fenced", [False, True])
@scene
async def test_arguments_are_checked_against_the_signature_that_a_tool_has_now(shop, is_fenced):
    async def search(**arguments):
        return "found"

    tool = fenced(undo=None, key=None)(search) if is_fenced else search
    fence = await shop.open(*([tool] if is_fenced else []))
    assert await call(fence, tool, {"old": 1}) == "found"
    tool.__signature__ = inspect.signature(lambda new: None)
    assert "missing a required argument: 'new'" in await call(fence, tool, {"old": 2}, "r2")
    assert await call(fence, tool, {"new": 2}, "r3") == "found"
