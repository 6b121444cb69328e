"""Turns with ids, and answers that an application has written.

tests/agents/system/test_chat_buttons.py has seeded chats.
"""

import asyncio
import json
from contextlib import suppress
from uuid import uuid4

import pytest

from epochfence.agents.history.matching import contains_return_value
from epochfence.agents.history.text_digests import hash_attachments
from epochfence.agents.loop import ToolLoop
from epochfence.errors import UsageError
from tests.support.frameworks import chat_buttons, require
from tests.support.frameworks.conversation import Seats, books
from tests.support.frameworks.neutral_chats import IN_THIS_ENVIRONMENT, Said
from tests.support.logs.shop import scene

ASKS = Said("user", "A seat, please.")
DONE = Said("assistant", "Done.")
each_framework = pytest.mark.parametrize("framework", IN_THIS_ENVIRONMENT)


class Chat:
    @classmethod
    async def open(cls, shop, framework="loop", **options):
        require(framework)
        chat = cls()
        chat.integration, chat.seats = IN_THIS_ENVIRONMENT[framework], Seats()
        chat.book = chat.seats.booking(**options)
        chat.fence = await shop.open(chat.book)
        return chat

    async def turn(self, turn, after, *seats, history=(ASKS,), **options):
        """Each booking takes two seconds."""
        replies = iter([*(Said("call", json.dumps({"seat": seat, "wait": 2}), f"c{seat}") for seat in seats), DONE])

        def model(request):
            self.request = request
            return next(replies)

        ids = {"turn": turn} if after is ... else {"turn": turn, "after": after}
        await self.integration.turn(self.fence, self.book, model, list(history), ids, **options)

    async def stopped(self, *args, after_s=1, **options):
        with suppress(TimeoutError):
            await asyncio.wait_for(self.turn(*args, **options), after_s)
        await asyncio.sleep(60)

    async def left_after(self, turn):
        await self.fence.rollback("chat", after_turn=turn)
        return self.seats.taken

    def times_read(self, words):
        return sum(said.text.count(words) for said in self.request)


@pytest.mark.parametrize("seed", range(12, 16))
def test_seeded_chats(seed):
    chat_buttons.play(IN_THIS_ENVIRONMENT["loop"], seed)


# ---- rollbacks ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("wrong", ["b", "", 1.5, True])
@scene
async def test_an_unknown_turn_is_refused(shop, wrong):
    chat = await Chat.open(shop)
    await chat.turn("a", None, 1)
    with pytest.raises(UsageError):
        await chat.left_after(wrong)
    assert chat.seats.taken == [1]


@scene
async def test_a_chat_without_calls_can_be_edited(shop):
    chat = await Chat.open(shop)
    await chat.turn(first := uuid4(), None)
    for kept in (str(first), None):
        report = await chat.fence.rollback("chat", after_turn=kept)
        assert (report.undone, report.not_undone) == ([], [])


@scene
async def test_overlapping_turns_keep_their_own_calls(shop):
    chat = await Chat.open(shop)
    first, second = (ToolLoop(chat.fence, "chat", [], [chat.book], turn=turn) for turn in "ab")
    for seat, loop in enumerate([first, second, first, second]):
        await loop.call("book", {"seat": seat}, response_id=f"r{seat}", tool_call_id="c")
    assert await chat.left_after("b") == [0, 1, 2, 3]
    assert await chat.left_after("a") == [0, 2]


@scene
async def test_a_turn_that_is_resent_after_another_comes_after_it(shop):
    chat = await Chat.open(shop)
    await chat.stopped("a", None, 1)
    await chat.turn("b", None, 2)
    await chat.turn("a", "b", 3)
    assert await chat.left_after("a") == [1, 2, 3]
    assert await chat.left_after("b") == [2]


@scene
async def test_a_late_duplicate_of_a_stored_turn_keeps_its_place(shop):
    chat = await Chat.open(shop)
    await chat.turn("a", None, 1)
    await chat.turn("b", "a", 2)
    await chat.turn("a", "b")
    assert await chat.left_after("b") == [1, 2]
    assert await chat.left_after("a") == [1]


@scene
async def test_a_keyed_call_and_a_step_stay_with_the_kept_turn(shop):
    chat = await Chat.open(shop, key="seat")
    await chat.turn("a", None, 1)
    await shop.ask(chat.fence, chat.book, 2, conversation="chat")
    await chat.turn("b", "a", 1, 3)
    await shop.ask(chat.fence, chat.book, 4, conversation="chat")
    assert await chat.left_after("a") == [1, 2]


@each_framework
@scene
async def test_a_rollback_knows_the_turns_if_nothing_is_restored(shop, framework):
    chat = await Chat.open(shop, framework)
    await chat.turn("a", None, 1, restore="nothing")
    await chat.turn("b", None, restore="nothing")
    assert chat.request == [ASKS]
    await chat.turn("c", None, 2, restore="nothing")
    assert await chat.left_after("b") == [1]


# ---- restoring ------------------------------------------------------------------------------------------------------


@each_framework
@scene
async def test_ids_may_begin_at_any_turn(shop, framework):
    chat = await Chat.open(shop, framework)
    await chat.turn(None, None, 1, restore="nothing")
    await chat.turn("b", "a", 2, history=[ASKS, DONE, ASKS])
    assert (chat.times_read("seat 1 is yours"), chat.seats.taken) == (1, [1, 2])
    with pytest.raises(UsageError, match="before its turns had ids"):
        await chat.left_after(None)
    assert await chat.left_after("a") == [1]


@each_framework
@scene
async def test_a_history_of_texts_without_after_is_told_each_call_and_each_undo(shop, framework):
    chat = await Chat.open(shop, framework)
    await chat.turn("a", ..., 1, 2)
    await chat.fence.undo((await chat.fence.calls_of("chat"))[1].call_id)
    await chat.turn("b", ..., history=[ASKS, DONE, ASKS])
    assert [chat.times_read(words) for words in ("seat 1 is yours", "taken back")] == [1, 1]
    assert chat.request[-1].role == "user"


@scene
async def test_a_resend_of_the_newest_stored_turn_is_a_retry(shop):
    chat = await Chat.open(shop)
    await chat.turn("a", None, 1)
    await chat.turn("b", "a", 2)
    await chat.turn("b", "b")
    assert [said.text for said in chat.request[::2]] == [ASKS.text, "seat 2 is yours"]


@scene
async def test_a_wrong_after_hides_no_call_and_is_logged(shop, caplog):
    chat = await Chat.open(shop)
    await chat.turn("a", None, 1)
    await chat.turn("b", "the id of the reply")
    assert (chat.times_read("seat 1 is yours"), "names no turn" in caplog.text) == (1, True)


@each_framework
@scene
async def test_the_provider_gets_a_note_and_its_message_once(shop, framework):
    chat = await Chat.open(shop, framework)
    await chat.turn("a", None, 1)
    await chat.fence.rollback("chat")
    await chat.turn("b", "a", 2, 3, provider_keeps=True)
    assert list(map(chat.times_read, [ASKS.text, "taken back", "is yours"])) == [1, 1, 2]


@each_framework
@pytest.mark.parametrize("answer", ["Stopped", "seat 1 is yours"])
@scene
async def test_only_the_real_answer_accounts_for_a_call_of_a_stopped_turn(shop, framework, answer):
    chat = await Chat.open(shop, framework)
    await chat.stopped("a", None, 1, 2, after_s=3)
    closed = [Said("call", '{"seat": 1}', "c1"), Said("answer", answer, "c1"), Said("assistant", "Stopped")]
    await chat.turn("b", "a", history=[ASKS, *closed, Said("user", "Well?")])
    assert [chat.times_read(f"seat {seat} is yours") for seat in (1, 2)] == [1, 2 in chat.seats.taken]


def test_an_attachment_is_the_same_under_a_new_signature():
    def digest(query, **more):
        return hash_attachments([{"type": "image", "url": f"https://example.com/photo?{query}", **more}])

    assert digest("X-Amz-Date=1&X-Amz-Signature=a") == digest("sig=b", cache_control={"type": "ephemeral"})
    assert digest("id=1") != digest("id=2")


@pytest.mark.parametrize("returned", [None, True, 12, "ok", {"name": "Zoë\nMüller", "seats": [1, 2.5]}])
def test_an_answer_shows_a_value_in_any_format(returned):
    assert all(
        contains_return_value(answer, returned)
        for answer in (json.dumps(returned), str(returned), {"result": returned})
    )
    assert not contains_return_value("Stopped: the token has expired after 120 s", returned)


@pytest.mark.parametrize(
    ("answer", "returned", "is_shown"),
    [
        ("not booked", "booked", False),
        ("Stopped after 12 s", 12, False),
        ("Seat 12 was not booked", {"seat": 12, "status": "booked"}, False),
        ({"error": "cancelled", "stopped": True}, True, False),
        ("Booking(seat=12, status='booked')", {"seat": 12, "status": "booked"}, True),
        ('{"seat number": 12}', {"seat number": 12}, True),
        ("<result>booked</result>", "booked", True),
        ([{"type": "text", "text": "Result: booked"}], "booked", True),
        ("The tool says that seat 1 is yours", "seat 1 is yours", True),
    ],
)
def test_a_sentence_does_not_show_a_short_value_by_containing_it(answer, returned, is_shown):
    assert contains_return_value(answer, returned) is is_shown


_CALL = Said("call", '{"seat": 1, "wait": 2}', "c1")
_CLOSED = [_CALL, Said("answer", "Cancelled by the user", "c1")]


@pytest.mark.parametrize("framework", ["loop", "langchain"])
@pytest.mark.parametrize(
    "since",
    [
        pytest.param(_CLOSED, id="the model goes on"),  # github.com/dcdpr/jp/pull/852
        pytest.param([_CALL, ASKS], id="sent again"),  # github.com/open-webui/open-webui/issues/24940
        pytest.param(
            [*_CLOSED, ASKS], id="closed by the next message"
        ),  # github.com/assistant-ui/assistant-ui/pull/821
        # github.com/SEMOSS/semoss-ui/pull/3329
        pytest.param([*_CLOSED, Said("user", "That was cut short."), DONE, ASKS], id="a hidden exchange"),
        pytest.param([Said("user", "Hello?")], id="only the request stays"),  # github.com/letta-ai/lettabot/pull/366
    ],
)
@scene
async def test_a_stopped_call_is_read_once(shop, framework, since):
    chat = await Chat.open(shop, framework)
    await chat.stopped("a", None, 1)
    ids = ("b", "a") if since[-1].role == "user" else ("a", None)
    await chat.turn(*ids, history=[ASKS, *since])
    assert chat.times_read("seat 1 is yours") == 1


# ---- retries on a history that has the first try --------------------------------------------------------------------


@each_framework
@scene
async def test_each_retry_gets_the_calls_of_its_turn_after_its_message(shop, framework):
    chat = await Chat.open(shop, framework)
    await chat.turn("a", None, 1)
    for _ in range(2):
        await chat.turn("a", None, history=[*chat.request, DONE, ASKS])
        request, _, answer = chat.request[-3:]
        assert ("Tool call c1" in request.text, answer.text) == (True, "seat 1 is yours")


@pytest.mark.parametrize("first_try", ["stopped", "stored", "removed"])
@scene
async def test_a_retry_on_a_checkpointer(shop, first_try):
    chat = await Chat.open(shop, "langchain")
    from tests.support.frameworks.on_langchain import InMemorySaver, RemoveMessage, Script, agent_with

    agent = agent_with(chat.fence, {"book": chat.book}, Script(books(1, wait=2)), checkpointer=InMemorySaver())
    config = {"configurable": {"thread_id": "chat", "turn": "a", "after": None}}
    with suppress(TimeoutError):
        await asyncio.wait_for(agent.ainvoke({"messages": ["Please"]}, config), 1 if first_try == "stopped" else 9)
    removal = [RemoveMessage(id="__remove_all__")] * (first_try == "removed")
    messages = (await agent.ainvoke({"messages": [*removal, "Please"]}, config))["messages"]
    assert [message.text[:6] for message in messages[-4:]] == ["Please", "", "seat 1", "done"]


@scene
async def test_a_message_that_the_graph_adds_is_no_retry(shop):
    chat = await Chat.open(shop, "langchain")
    from langchain.agents.middleware import before_model

    from tests.support.frameworks.on_langchain import FenceMiddleware, Script, agent_with

    @before_model
    async def remind(state, runtime):
        return {"messages": ["Be brief."]}

    script = Script(books(1), books(2))
    agent = agent_with(chat.fence, {"book": chat.book}, script, middleware=[remind, FenceMiddleware(chat.fence)])
    await agent.ainvoke({"messages": ["Please"]}, {"configurable": {"thread_id": "chat", "turn": "a", "after": None}})
    assert script.answers == ["seat 1 is yours", "seat 2 is yours"]
