"""Turns with ids that are resent late, overlap, or meet an unfinished rollback."""

import asyncio
import json
from itertools import count

import pytest

from epochfence.agents import fenced_create, fenced_idempotent, fenced_irreversible, this_call
from epochfence.agents.loop import ToolLoop
from tests.agents.unit.agents.test_turn_ids import ASKS, DONE, Chat, each_framework
from tests.support.logs.shop import scene

# ---- a late resend --------------------------------------------------------------------------------------------------


@each_framework
@pytest.mark.parametrize("lost_after_s", [3, 9], ids=["interrupted", "ended"])
@scene
async def test_a_turn_that_is_resent_after_later_ones_gets_its_calls(shop, framework, lost_after_s):
    chat = await Chat.open(shop, framework)
    await chat.stopped("lost", None, 1, 3, after_s=lost_after_s)
    await chat.turn("a", None, history=[ASKS._replace(text="Hello?")])
    await chat.turn("b", "a", 2)
    await chat.turn("lost", "b", history=[ASKS, DONE, ASKS])
    answers = [said.text for said in chat.request[3:] if said.role == "answer"]
    assert (answers[0], chat.times_read("seat 2 is yours")) == ("seat 1 is yours", 0)


@each_framework
@scene
async def test_a_late_resend_gets_its_calls_if_the_history_is_only_its_message(shop, framework):
    chat = await Chat.open(shop, framework)
    await chat.turn("lost", None, 1)
    await chat.turn("a", None, history=[ASKS._replace(text="Hello?")])
    await chat.turn("lost", "a")
    assert chat.request[-1].text == "seat 1 is yours"


@pytest.mark.parametrize("lost_count", [2, 40])
@scene
async def test_each_of_many_lost_turns_can_be_resent(shop, lost_count):
    chat = await Chat.open(shop)
    after = None
    for seat in range(lost_count):
        await chat.turn(f"lost {seat}", after, seat)
        await chat.turn(f"stored {seat}", after)
        after = f"stored {seat}"
    for seat in (0, lost_count - 1):
        await chat.turn(f"lost {seat}", after)
        assert chat.request[-1].text == f"seat {seat} is yours"


@scene
async def test_a_stopped_turn_that_was_stored_can_be_resent_after_later_ones(shop):
    chat = await Chat.open(shop)
    await chat.stopped("a", None, 1)
    await chat.turn("b", "a")
    await chat.turn("c", "b")
    await chat.turn("a", "c")
    assert chat.request[-1].text == "seat 1 is yours"


@pytest.mark.parametrize("dies", [True, False])
@scene
async def test_a_resend_finishes_an_idempotent_call_whose_process_has_died(shop, dies):
    sent, paid = [], {}

    def paying(takes_s):
        @fenced_idempotent(key="invoice")
        async def pay(invoice: int) -> str:
            sent.append(this_call().uuid)
            await asyncio.sleep(takes_s)
            paid[this_call().uuid] = invoice
            return "paid"

        return pay

    first, second = paying(1e6 if dies else 38), paying(1)  # 38 s is past its first lease
    fence, kill = await shop.mortal(first)
    loop = ToolLoop(fence, "chat", [], [first], turn="a", after=None)
    lost = asyncio.create_task(loop.call("pay", {"invoice": 7}, response_id="r1", tool_call_id="c1"))
    await asyncio.sleep(1)
    if dies:
        kill()
    messages = [{"role": "user", "content": "Pay, please."}]
    loop = ToolLoop(await shop.open(second), "chat", messages, [second], turn="a", after=None)
    await loop.restore()
    answer = messages[-1]["content"]
    if "Calling it again with the same arguments is safe" in answer:
        answer = await loop.call("pay", {"invoice": 7}, response_id="r2", tool_call_id="c2")
    lost.cancel()
    await asyncio.gather(lost, return_exceptions=True)
    await asyncio.sleep(600)
    assert (answer, list(paid.values()), len(sent), len(set(sent))) == ("paid", [7], 1 + dies, 1)
    assert shop.for_a_person() == []


# ---- an unfinished rollback -----------------------------------------------------------------------------------------


class Theatre:
    """Each undo takes 20 seconds."""

    @classmethod
    async def open(cls, shop, *other_tools, **options):
        theatre = cls()
        theatre.bookings, theatre.numbers = {}, count()

        async def release(undo):
            await asyncio.sleep(20)
            theatre.bookings.pop(undo.uuid, None)

        @fenced_create(undo=release, timeout=60, **options)
        async def book(seat: int) -> str:
            theatre.bookings[this_call().uuid] = seat
            return f"seat {seat} is yours"

        theatre.book, theatre.fence = book, await shop.open(book, *other_tools)
        return theatre

    async def turn(self, turn, after, *seats):
        """Return what the model has read."""
        messages = [{"role": "user", "content": "Seats, please."}]
        loop = ToolLoop(self.fence, "chat", messages, [self.book], turn=turn, after=after)
        await loop.restore()
        for seat in seats:
            name = f"c{next(self.numbers)}"
            function = {"name": "book", "arguments": json.dumps({"seat": seat})}
            messages.append({"role": "assistant", "tool_calls": [{"id": name, "function": function}]})
            answer = await loop.call(*function.values(), response_id=name, tool_call_id=name)
            messages.append({"role": "tool", "tool_call_id": name, "content": answer})
            await loop.restore()
        await loop.end_turn()
        return "\n".join(message.get("content") or "" for message in messages)

    async def begin_rollback(self):
        rollback = asyncio.create_task(self.fence.rollback("chat", after_turn=None))
        await asyncio.sleep(5)
        return rollback


@pytest.mark.parametrize("seat", [1, 2])
@scene
async def test_the_undo_of_a_key_is_not_told_of_its_next_run(shop, seat):
    theatre = await Theatre.open(shop, key="seat")
    await theatre.turn("a", None, 1, 2)
    rollback = await theatre.begin_rollback()
    read = await theatre.turn("b", "a", seat)
    await rollback
    assert list(theatre.bookings.values()) == [seat]
    after_the_answer = read.partition(f"seat {seat} is yours")[2]
    assert "Tool call c2" not in after_the_answer
    assert f"book(seat={seat}) was done and then taken back" not in after_the_answer
    assert "Go by the answer of the later call" in after_the_answer


@pytest.mark.parametrize("seat_count", [2, 34])  # undos are announced in batches of 32
@pytest.mark.parametrize("key", [None, "seat"])
@pytest.mark.parametrize("turn", ["a", "b"])
@scene
async def test_a_call_that_a_rollback_has_yet_to_reach_is_not_restored_as_a_success(shop, turn, key, seat_count):
    theatre = await Theatre.open(shop, key=key)
    await theatre.turn("a", None, *range(seat_count))
    rollback = await theatre.begin_rollback()
    read = await theatre.turn(turn, None)
    await rollback
    assert (theatre.bookings, "is yours" in read, "being undone" in read) == ({}, False, True)


@scene
async def test_a_call_that_was_restored_as_being_undone_gets_a_note_when_it_is(shop):
    theatre = await Theatre.open(shop)
    await theatre.turn("a", None, 1, 2)
    rollback = await theatre.begin_rollback()
    assert "book(seat=1) was called" in await theatre.turn("b", None)
    await rollback
    assert "book(seat=1) was done and then taken back. Its effect has been undone" in await theatre.turn("c", "b")


@scene
async def test_a_call_that_an_unfinished_rollback_keeps_is_restored(shop):
    theatre = await Theatre.open(shop)
    await theatre.turn("a", None, 1)
    await theatre.turn("b", "a", 2, 3)
    rollback = asyncio.create_task(theatre.fence.rollback("chat", after_turn="a"))
    await asyncio.sleep(5)
    assert "seat 1 is yours" in await theatre.turn("a", None)
    await rollback
    assert list(theatre.bookings.values()) == [1]


@pytest.mark.parametrize("after", [None, "a"])
@scene
async def test_a_call_without_an_undo_outlasts_an_unfinished_rollback(shop, after):
    @fenced_irreversible(key=None)
    async def mail() -> str:
        return "sent"

    theatre = await Theatre.open(shop, mail)
    loop = ToolLoop(theatre.fence, "chat", [], [mail], turn="a", after=None)
    await loop.call("mail", {}, response_id="r", tool_call_id="c")
    await theatre.turn("a", None, 1)
    rollback = await theatre.begin_rollback()
    read = await theatre.turn("b", after)
    await rollback
    assert ("mail() was done." in read, "mail() was done and" in read) == (after is None, False)


# ---- turns that overlap ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("stored_last", "kept", "left"),
    [("slow", "slow", [1, 2]), ("slow", "fast", [2]), ("fast", "fast", [1, 2]), ("fast", "slow", [1])],
)
@pytest.mark.parametrize("end_order", [1, -1])
@scene
async def test_the_next_turn_shows_the_order_of_two_overlapping_turns(shop, end_order, stored_last, kept, left):
    chat = await Chat.open(shop)
    slow, fast, following = (
        ToolLoop(chat.fence, "chat", [], [chat.book], turn=turn, after=after, restore="nothing")
        for turn, after in [("slow", None), ("fast", None), ("next", stored_last)]
    )
    await slow.call("book", {"seat": 1}, response_id="r1", tool_call_id="c1")
    await fast.call("book", {"seat": 2}, response_id="r2", tool_call_id="c2")
    for loop in [fast, slow][::end_order]:
        await loop.end_turn()
    await following.call("book", {"seat": 3}, response_id="r3", tool_call_id="c3")
    assert await chat.left_after(kept) == left
