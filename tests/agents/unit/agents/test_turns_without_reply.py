"""The calls of a turn without a stored reply reach the model and a rollback's report, and use up no limit."""

import json

import pytest
from langchain.agents.middleware import ModelCallLimitMiddleware, ToolCallLimitMiddleware
from langchain_core.messages import convert_to_messages
from pydantic_ai import UsageLimits

from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.loop import ToolLoop
from epochfence.testing.adapter_scenes import Script
from tests.support.frameworks import on_langchain, on_pydantic_ai
from tests.support.frameworks.conversation import Seats, books
from tests.support.logs.shop import scene

USER, REPLY, EMPTY = (
    {"role": role, "content": text} for role, text in [("user", "hi"), ("assistant", "ok"), ("assistant", "")]
)


async def take_turn(fence, book, history, turn, after, *, seat=None, ends=True):
    """Return what the model reads in its first request."""
    messages = [*history, USER]
    loop = ToolLoop(fence, "trip", messages, {"book": book}, turn=turn, after=after)
    await loop.restore()
    read = json.dumps(messages)
    if seat:
        call = {"id": turn, "type": "function", "function": {"name": "book", "arguments": json.dumps({"seat": seat})}}
        answer = await loop.call("book", {"seat": seat}, response_id=turn, tool_call_id=turn)
        messages += [
            {"role": "assistant", "tool_calls": [call]},
            {"role": "tool", "tool_call_id": turn, "content": answer},
        ]
        await loop.restore()
    if ends:
        messages.append(REPLY)
        await loop.end_turn()
    return read


@pytest.mark.parametrize(
    ("history", "after", "restored"),
    [
        ([USER, REPLY, USER, REPLY], "m2", []),
        ([], "m2", []),
        ([USER, REPLY, USER], "m2", [2]),
        ([USER, REPLY, USER, EMPTY], "m2", [2]),
        ([USER, USER], "m2", [1, 2]),
        ([USER, REPLY, USER], "m1", [2]),
    ],
)
@scene
async def test_after_hides_only_the_calls_of_turns_that_have_a_reply(shop, history, after, restored):
    fence = await shop.open(book := Seats().booking())
    await take_turn(fence, book, [], "m1", None, seat=1)
    await take_turn(fence, book, [USER, REPLY], "m2", "m1", seat=2)
    read = await take_turn(fence, book, history, "m3", after)
    assert [seat for seat in (1, 2) if f"seat {seat} is yours" in read] == restored


@scene
async def test_langchain_sees_that_the_reply_is_missing(shop):
    fence = await shop.open(book := Seats().booking())
    await take_turn(fence, book, [], "m1", None, seat=1)
    agent = on_langchain.agent_with(fence, {"book": book}, script := Script())
    config = {"configurable": {"thread_id": "trip", "turn": "m2", "after": "m1"}}
    await agent.ainvoke({"messages": convert_to_messages([USER, USER])}, config)
    assert script.times_read("seat 1 is yours") == 1


@pytest.mark.parametrize("is_resent", [False, True])
@scene
async def test_an_edit_undoes_or_names_the_call_of_a_turn_that_may_have_been_resent(shop, is_resent):
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    await take_turn(fence, book, [], "m1", None, seat=1, ends=False)
    await take_turn(fence, book, [USER, REPLY], "m2", None, seat=2)
    if is_resent:
        await take_turn(fence, book, [USER, REPLY], "m1", "m2", ends=False)
    report = await fence.rollback("trip", after_turn="m2")
    assert (seats.taken, len(report.not_undone)) == (([2], 0) if is_resent else ([1, 2], 1))
    for call in report.not_undone:
        await fence.undo(call.call_id)
    assert (seats.taken, (await fence.rollback("trip", after_turn="m2")).not_undone) == ([2], [])


@pytest.mark.parametrize(
    "limit",
    [
        ToolCallLimitMiddleware(run_limit=1),
        ToolCallLimitMiddleware(tool_name="book", thread_limit=1),
        ModelCallLimitMiddleware(run_limit=2),
    ],
)
@pytest.mark.parametrize("order", [1, -1])
@scene
async def test_a_restored_call_uses_up_no_limit_of_langchain(shop, limit, order):
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    await take_turn(fence, book, [], "m1", None, seat=1, ends=False)
    middleware = [FenceMiddleware(fence), limit][::order]
    agent = on_langchain.agent_with(fence, {"book": book}, Script(books(2), books(3)), middleware=middleware)
    await agent.ainvoke({"messages": ["hi"]}, {"configurable": {"thread_id": "trip", "turn": "m2", "after": None}})
    assert seats.taken == ([1, 2, 3] if isinstance(limit, ModelCallLimitMiddleware) else [1, 2])


@scene
async def test_a_restored_call_uses_up_no_limit_of_pydantic_ai(shop):
    seats = Seats()
    fence = await shop.open(book := seats.booking())
    await take_turn(fence, book, [], "m1", None, seat=1, ends=False)
    agent = on_pydantic_ai.agent_with(fence, {"book": book}, script := Script(books(2)))
    ids = {"turn": "m2", "after": None}
    await agent.run("hi", conversation_id="trip", metadata=ids, usage_limits=UsageLimits(tool_calls_limit=1))
    assert (seats.taken, script.times_read("seat 1 is yours")) == ([1, 2], 1)
