"""The programs of docs/guides/restoring.md and of a history that the provider keeps, on OpenAI's SDK."""

import asyncio
import json
from itertools import count

import httpx
import pytest

from tests.support.frameworks import require
from tests.support.frameworks.conversation import Seats
from tests.support.frameworks.ready_made_page import run_block
from tests.support.logs.shop import scene


class Provider:
    """Its model books the seat that the user names, unless an answer follows that message."""

    def __init__(self):
        self.numbers = count()
        self.kept = {None: []}
        self.read = []

    def __call__(self, request):
        body, name = json.loads(request.content), f"id{next(self.numbers)}"
        self.read = self.kept[name] = body.get("messages") or self.kept[body["previous_response_id"]] + body["input"]
        message, output = {"role": "assistant", "content": "Done."}, []
        if self.read[-1].get("role") == "user":
            call = {"name": "book", "arguments": json.dumps({"seat": int(self.read[-1]["content"][0]), "wait": 3})}
            message = {"role": "assistant", "tool_calls": [{"id": name, "type": "function", "function": call}]}
            output = [{"type": "function_call", "call_id": name, **call}]
        return httpx.Response(200, json={"id": name, "choices": [{"message": message}], "output": output})


async def opened(shop, heading):
    require("loop")
    seats, provider = Seats(), Provider()
    page = await run_block("# A hand-written loop", __name__="page")
    fence = await shop.open(book := seats.booking())
    page = await run_block(heading, **page | {"TOOLS": [book], "fence": fence, "RESPONSES_SCHEMAS": []})
    transport = httpx.AsyncClient(transport=httpx.MockTransport(provider))
    client = page["AsyncOpenAI"](api_key="none", base_url="http://127.0.0.1", http_client=transport)
    return page, await shop.stack.enter_async_context(client), seats, provider


async def stop_in_the_tool(run, seats):
    task, before = asyncio.ensure_future(run), len(seats.starts)
    while len(seats.starts) == before and not task.done():
        await asyncio.wait([task], timeout=0.1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@scene
async def test_the_three_buttons(shop):
    page, client, seats, provider = await opened(shop, "## The three buttons")
    chat = page["Chat"](page["fence"], client, "trip")
    await chat.send("a", "1")
    await stop_in_the_tool(chat.send("b", "2"), seats)
    await chat.send("c", "3")
    assert [str(provider.read).count(f"seat {seat} is") for seat in seats.taken] == [0, 1, 1]
    await chat.regenerate("c", "d")
    assert (seats.taken, seats.starts) == ([1, 2, 3], [1, 2, 3, 3])
    await chat.edit("b", "e", "4")
    assert (seats.taken, len(provider.read)) == ([1, 4], 5)
    await chat.edit("a", "f", "5")
    assert seats.taken == [5]


@pytest.mark.parametrize("button", ["send", "edit"])
@scene
async def test_a_button_while_the_turn_runs(shop, button):
    page, client, seats, _ = await opened(shop, "## The three buttons")
    chat = page["Chat"](page["fence"], client, "trip")
    first = asyncio.create_task(chat.send("a", "1"))
    await asyncio.sleep(1)
    reply = await (chat.send("a", "1") if button == "send" else chat.edit("a", "b", "2"))
    assert (await first, reply) == (None, "Done.")
    assert [int(request["content"]) for request, _ in chat.turns.values()] == seats.taken
    assert len(seats.taken) == 1


@scene
async def test_a_second_click_during_the_rollback_books_nothing(shop):
    page, client, seats, _ = await opened(shop, "## The three buttons")
    chat = page["Chat"](page["fence"], client, "trip")
    await chat.send("a", "1")
    replies = await asyncio.gather(chat.regenerate("a", "b"), chat.regenerate("a", "c"))
    assert (seats.taken, list(chat.turns), replies) == ([1], ["b"], ["Done.", None])


class KilledError(Exception):
    """The process has died."""


@scene
async def test_a_reply_that_is_lost_after_the_end_of_its_turn_hides_no_call(shop, monkeypatch):
    page, client, seats, provider = await opened(shop, "## The three buttons")
    chat, end_turn = page["Chat"](page["fence"], client, "trip"), page["ToolLoop"].end_turn

    async def end_and_die(loop):
        await end_turn(loop)
        raise KilledError

    with monkeypatch.context() as patch, pytest.raises(KilledError):  # noqa: PT012
        patch.setattr(page["ToolLoop"], "end_turn", end_and_die)
        await chat.send("a", "1")
    await chat.send("b", "2")
    assert "seat 1 is yours" in str(provider.read)
    await chat.edit("b", "c", "3")
    assert seats.taken == [1, 3]


@pytest.mark.parametrize("has_ended", [False, True])
@scene
async def test_an_edit_finds_a_resent_turn_behind_a_stopped_one(shop, has_ended):
    page, client, seats, _ = await opened(shop, "## The three buttons")
    chat = page["Chat"](page["fence"], client, "trip")
    if has_ended:
        await chat.send("a", "1")
        chat.turns["a"][1] = page["STOPPED"]
    else:
        await stop_in_the_tool(chat.send("a", "1"), seats)
    chat.turns["b"] = [{"role": "user", "content": "9"}, page["STOPPED"]]
    await page["ToolLoop"](page["fence"], "trip", chat.turns["b"][:1], page["TOOLS"], turn="b", after=None).restore()
    await chat.send("a", "1")
    await chat.edit("a", "c", "3")
    assert seats.taken == [3]


@scene
async def test_a_turn_that_is_sent_during_a_rollback_stays_in_the_chat(shop, monkeypatch):
    page, client, seats, _ = await opened(shop, "## The three buttons")
    chat, rollback = page["Chat"](page["fence"], client, "trip"), page["fence"].rollback

    async def roll_back_slowly(*arguments, **named):
        report = await rollback(*arguments, **named)
        await chat.send("c", "3")
        return report

    await chat.send("a", "1")
    monkeypatch.setattr(page["fence"], "rollback", roll_back_slowly)
    await chat.edit("a", "b", "2")
    assert (seats.taken, list(chat.turns)) == ([2, 3], ["c", "b"])


@pytest.mark.parametrize(("edited", "left"), [("a", [2, 4]), ("b", [4])])
@scene
async def test_a_stopped_turn_that_is_resent_late_moves_to_the_end(shop, edited, left):
    page, client, seats, _ = await opened(shop, "## The three buttons")
    chat = page["Chat"](page["fence"], client, "trip")
    await stop_in_the_tool(chat.send("a", "1"), seats)
    await chat.send("b", "2")
    await chat.send("a", "1")
    assert (seats.starts, list(chat.turns)) == ([1, 2], ["b", "a"])
    await chat.edit(edited, "c", "4")
    assert seats.taken == left


@pytest.mark.parametrize("earlier", [[], [1]])
@scene
async def test_an_edit_after_turns_that_never_reached_the_fence(shop, earlier):
    page, client, seats, _ = await opened(shop, "## The three buttons")
    chat = page["Chat"](page["fence"], client, "trip")
    for seat in earlier:
        await chat.send("a", str(seat))
    for turn in "bc":
        chat.turns[turn] = [{"role": "user", "content": "9"}, page["STOPPED"]]
    await chat.send("d", "2")
    await chat.edit("d", "e", "3")
    assert seats.taken == [*earlier, 3]


@scene
async def test_a_history_that_the_provider_keeps(shop):
    page, client, seats, provider = await opened(shop, "## A history that the provider keeps")
    first = await page["run_kept_turn"](client, "1", "a", None, None)
    await stop_in_the_tool(page["run_kept_turn"](client, "2", "b", "a", first.id), seats)
    await page["run_kept_turn"](client, "2", "b", "a", first.id)
    assert (seats.starts, str(provider.read).count("is yours")) == ([1, 2], 2)
