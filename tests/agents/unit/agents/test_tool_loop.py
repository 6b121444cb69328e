"""`ToolLoop` with odd models and histories. tests/agents/system/test_hand_written_loops.py has the real SDKs."""

import asyncio
from itertools import count, product

import httpx
import pytest
from pydantic import BaseModel, Field

from epochfence.agents import Fence, fenced
from epochfence.agents.history.rules import CLOSING, OPENING
from epochfence.agents.loop import ToolLoop
from epochfence.system import threads
from epochfence.system.thread_pool import ThreadPool
from epochfence.testing import MemoryCluster
from tests.support.frameworks.conversation import Seats, new_turn
from tests.support.logs.shop import scene

RESPONSES = count()
REPLY = {"role": "assistant", "content": "done"}


def user(text):
    return {"role": "user", "content": text}


async def turn(fence, book, messages, *arguments, ends=True, tool_call_id="book:0", **options):
    """Returns the last request."""
    messages = list(messages)
    loop = ToolLoop(fence, "trip", messages, [book], **new_turn() | options)
    await loop.restore()
    for given in arguments:
        call = {"id": tool_call_id, "function": {"name": "book", "arguments": given}}
        text = await loop.call("book", given, response_id=f"r{next(RESPONSES)}", tool_call_id=tool_call_id)
        messages.append({"role": "assistant", "tool_calls": [call]})
        messages.append({"role": "tool", "tool_call_id": tool_call_id, "content": text})
        await loop.restore()
    if ends:
        await loop.end_turn()
    return messages


def answers(messages):
    return [message["content"] for message in messages if message["role"] == "tool"]


@pytest.mark.parametrize("tool_call_id", ["book:0", "", None])
@scene
async def test_ids_may_repeat_or_be_missing(shop, tool_call_id):
    """github.com/open-webui/open-webui/issues/28570 and github.com/microsoft/autogen/pull/5509"""
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    first = await turn(fence, book, [user("two")], '{"seat": 1}', '{"seat": 1}', tool_call_id=tool_call_id)
    await turn(fence, book, [*first, REPLY, user("lost")], '{"seat": 2}', tool_call_id=tool_call_id)
    last = await turn(fence, book, [*first, REPLY, user("hello?")])
    assert answers(last) == [f"seat {seat} is yours" for seat in seats.taken]
    assert seats.taken == [1, 1, 2]


@pytest.mark.parametrize("arguments", ['{"seat": 1', "null", '{"row": 1}', ""])
@scene
async def test_truncated_or_wrong_arguments_are_explained_to_the_model(shop, arguments):
    """github.com/ahwurm/localharness/issues/77"""
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    (answer,) = answers(await turn(fence, book, [user("one")], arguments))
    assert ("had no effect" in answer, seats.starts) == (True, [])


@scene
async def test_a_flattened_history_gets_earlier_calls_before_its_prompt(shop):
    """github.com/datarobot-oss/datarobot-genai/pull/430"""
    fence = await shop.open(book := Seats().booking())
    await turn(fence, book, [user("User: one")], '{"seat": 1}')
    request = await turn(fence, book, [user("User: one. AI: done. User: one")], render=lambda name, answer: "redacted")
    assert [message["content"] for message in request[:-1]] == [OPENING, None, "redacted", CLOSING]
    assert "Of an earlier turn" in request[-1]["content"]


@pytest.mark.parametrize("kept", ["one", "a summary"])
@scene
async def test_a_history_of_texts_is_told_an_undo(shop, kept):
    fence = await shop.open(book := Seats().booking())
    await turn(fence, book, [user("one")], '{"seat": 1}')
    await fence.rollback("trip")
    assert "taken back" in (await turn(fence, book, [user(kept), REPLY, user("well?")]))[-1]["content"]


@scene
async def test_a_late_success_does_not_answer_the_next_message(shop):
    fence = await shop.open(book := Seats().booking(in_doubt="finish"))
    first = await turn(fence, book, [user("one")], '{"seat": 1, "wait": 45}')
    await asyncio.sleep(60)
    request = await turn(fence, book, [*first, REPLY, user("one")])
    assert (answers(request)[-1], request[-1]["role"]) == ("seat 1 is yours", "user")


@pytest.mark.parametrize("window", [2, 100])
@pytest.mark.parametrize("texts", ["aaaa", "abab"])
@pytest.mark.parametrize("fates", list(product(["stored", "not stored", "failed", "error stored"], repeat=2)), ids=str)
@scene
async def test_a_call_is_restored_until_a_stored_reply_has_followed_it(shop, fates, texts, window):
    fence = await shop.open(book := Seats().booking())
    history, owed, after = [], set(), None
    for seat, (text, fate) in enumerate(zip(texts, ["stored", *fates, "stored"], strict=True)):
        ends = fate in ("stored", "not stored")
        request = await turn(
            fence, book, [*history[-window:], user(text)], f'{{"seat": {seat}}}', ends=ends, turn=seat, after=after
        )
        owed.add(f"seat {seat} is yours")
        assert owed <= set(answers(request))
        if fate in ("stored", "error stored"):
            history += [user(text), REPLY]
        if fate == "stored":
            owed.clear()
            after = seat


@scene
async def test_constant_ids_name_another_call_in_another_turn(shop):
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    for messages in [[user("one")], [user("one"), REPLY, user("one")]] * 2:
        await ToolLoop(fence, "trip", messages, [book], turn=len(messages)).call(
            "book", {"seat": 1}, response_id="r", tool_call_id="a"
        )
    assert seats.taken == [1, 1]


def said(text):
    return {"role": "assistant", "content": text}


async def unstored_booking(fence, book):
    """A greeting, and a turn that books and ends. Returns the history without that turn's reply."""
    history = [user("hello"), said("hi")]
    await ToolLoop(fence, "trip", history, [book], turn="hello", after=None).end_turn()
    messages = [*history, user("one")]
    loop = ToolLoop(fence, "trip", messages, [book], turn="one", after="hello")
    await loop.call("book", {"seat": 1}, response_id="r", tool_call_id="a")
    await loop.restore()
    messages.append(said("Seat 1 is booked."))
    await loop.end_turn()
    return [*history, user("one")]


@pytest.mark.parametrize(
    ("since", "last"),
    [
        pytest.param([], "tool", id="the run is retried"),  # github.com/agno-agi/agno/issues/10366
        pytest.param([user("one")], "tool", id="sent again"),  # github.com/upsidelab/enthusiast/pull/95
        pytest.param([said("Failed."), user("?")], "user", id="error"),  # github.com/AstrBotDevs/AstrBot/pull/7716
        pytest.param([said("Seat"), user("?")], "user", id="cut off"),  # github.com/stella/stella/pull/1418
        # github.com/openai/openai-agents-python/pull/4123
        pytest.param([user("?"), said("Failed."), user("??")], "user", id="withheld, and a later message is answered"),
    ],
)
@scene
async def test_a_turn_whose_reply_was_not_stored_is_restored(shop, since, last):
    fence = await shop.open(book := Seats().booking())
    ids = {"turn": "one" if last == "tool" else "next", "after": "hello"}
    request = await turn(fence, book, [*await unstored_booking(fence, book), *since], **ids)
    assert (answers(request), request[-1]["role"]) == (["seat 1 is yours"], last)


class Account(BaseModel):
    id: int
    password: str = Field(exclude=True)


@pytest.mark.parametrize("answer", [Account(id=1, password="secret"), httpx.Response(200, json={"id": 1}), {"id": 1}])
@scene
async def test_the_model_reads_the_stored_form_of_an_answer(shop, answer):
    async def book():
        return answer

    book.__annotations__["return"] = type(answer)
    fence = await shop.open(book := fenced(undo=None, key=None)(book))
    first = await turn(fence, book, [user("one")], "{}", ends=False)
    assert answers(first) == answers(await turn(fence, book, [user("one")])) == ['{"id": 1}']


def test_a_plain_function_leaves_the_threads_of_the_log_free(monkeypatch):
    monkeypatch.setattr(threads._client_threads, "pool", ThreadPool(1, "only"))

    def look() -> str:
        return threads._client_threads.pool.submit(lambda: "free").result(timeout=30)

    async def main():
        async with Fence.open([Seats().booking()], connection=MemoryCluster().connect(), tenant=None) as fence:
            loop = ToolLoop(fence, "trip", [user("one")], [look], turn="m1")
            return await loop.call("look", {}, response_id="r", tool_call_id="a")

    assert asyncio.run(main()) == "free"
