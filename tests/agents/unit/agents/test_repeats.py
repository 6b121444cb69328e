"""A repeat by key never reads as a new effect. The adapters' scenarios ask the same of each framework."""

import asyncio
import json
import re

from epochfence.agents import fenced_irreversible
from epochfence.agents.loop import ToolLoop
from tests.support.logs.shop import scene

NOTHING_NEW = "nothing new was done"


def refunding(refunds, takes_s=0, **options):
    @fenced_irreversible(key=("order", "number"), share_result=True, **options)
    async def refund(order: int, number: int) -> str:
        await asyncio.sleep(takes_s)
        refunds.append((order, number))
        return "confirmed"

    return refund


class Chat:
    def __init__(self, fence, tool, conversation):
        self.messages = [{"role": "user", "content": "Refund order 7"}]
        self.loop = ToolLoop(fence, conversation, self.messages, [tool], turn="m1", after=None)

    async def ask(self, *ids, number=1):
        """Make one reply's calls at once, and return all that the model reads afterwards."""
        arguments = {"order": 7, "number": number}
        function = {"name": "refund", "arguments": json.dumps(arguments)}
        calls = [{"id": one, "type": "function", "function": function} for one in ids]
        self.messages.append({"role": "assistant", "tool_calls": calls})
        start = len(self.messages)
        running = [self.loop.call("refund", arguments, response_id=ids[0], tool_call_id=one) for one in ids]
        for one, result in zip(ids, await asyncio.gather(*running), strict=True):
            self.messages.append({"role": "tool", "tool_call_id": one, "content": result})
        await self.loop.restore()
        return "\n".join(message["content"] for message in self.messages[start:])


@scene
async def test_the_note_says_when_it_was_done_and_the_next_number_runs(shop):
    refunds = []
    fence = await shop.open(refund := refunding(refunds))
    assert await Chat(fence, refund, "monday").ask("a") == "confirmed"
    times = set()
    for day in ("monday again", "later"):
        chat = Chat(fence, refund, day)
        read = await chat.ask("a")
        assert (read.startswith("confirmed"), read.count(NOTHING_NEW)) == (True, 1)
        times.add(re.search(r"done at (\d{4}-\d\d-\d\d \d\d:\d\d) UTC", read)[1])
        await asyncio.sleep(7200)
    assert len(times) == 1
    assert await chat.ask("b", number=2) == "confirmed"
    assert (await refund(7, 1), refunds) == ("confirmed", [(7, 1), (7, 2)])


@scene
async def test_a_replay_after_a_crash_reads_what_the_first_try_would_have(shop):
    fence = await shop.open(refund := refunding([]))
    for _ in range(2):
        assert await Chat(fence, refund, "first").ask("a") == "confirmed"
    for _ in range(2):
        assert (await Chat(fence, refund, "second").ask("a")).count(NOTHING_NEW) == 1


@scene
async def test_of_two_equal_calls_in_one_reply_one_gets_the_note(shop):
    fence = await shop.open(refund := refunding([], takes_s=1))
    read = await Chat(fence, refund, "chat").ask("a", "b")
    assert (read.count("confirmed"), read.count(NOTHING_NEW)) == (2, 1)


@scene
async def test_the_first_answer_after_in_progress_is_no_repeat(shop):
    refunds = []
    fence = await shop.open(refund := refunding(refunds, takes_s=8, timeout=2, max_timeout=5))
    chat = Chat(fence, refund, "chat")
    assert "not known yet" in await chat.ask("a")
    assert await chat.ask("b") == "confirmed"
    assert NOTHING_NEW in await chat.ask("c")
    assert refunds == [(7, 1)]


@scene
async def test_a_loop_with_steps_finds_the_note_in_missed(shop):
    fence = await shop.open(refund := refunding([]))
    bookmark = None
    for step, is_repeat in ((1, False), (1, False), (2, True)):
        assert await shop.ask(fence, refund, 7, 1, step=step) == "confirmed"
        missed = await fence.missed("trip", bookmark=bookmark)
        bookmark = missed.bookmark
        assert (NOTHING_NEW in missed.text) == is_repeat


@scene
async def test_a_call_in_doubt_is_not_sent_again_and_the_model_is_not_invited_to(shop):
    sent = []

    @fenced_irreversible(key="order", timeout=2, settle=1)
    async def refund(order: int, number: int) -> str:
        sent.append(order)
        raise TimeoutError

    chat = Chat(await shop.open(refund), refund, "chat")
    for tool_call_id in "abcd":
        assert "Do not repeat this request" in await chat.ask(tool_call_id)
        await asyncio.sleep(60)
    assert sent == [7]
