"""Runs of one chat that overlap on two replicas, in virtual time. Each integration must pass each of `CASES`."""

import asyncio
from functools import partial

import pytest

from epochfence.agents import SupersededError
from epochfence.agents.take_back import take_back_tool
from epochfence.errors import UsageError
from epochfence.testing.adapter_scenes import Ask
from tests.support.frameworks.conversation import Seats, books
from tests.support.frameworks.slow_agents import Loop, Model
from tests.support.logs.shop import scene

HELP = Ask("helper", {"request": "A seat"}, "call_help")


def exclusive(turn="m1", after=None):
    return {"turn": turn, "after": after, "exclusive": True}


def plain(turn="m1", after=None):
    return {"turn": turn, "after": after}


class Chat:
    """The older run is on the replica `fence`, and the newer one on `other`."""

    @classmethod
    async def open(cls, shop, integration=None, **options):
        chat = cls()
        chat.shop = shop
        chat.integration = integration or Loop()
        chat.seats = Seats()
        chat.book = chat.seats.booking(**options)
        chat.fence = await shop.open(chat.book)
        chat.other = await shop.open(chat.book)
        return chat

    async def start(self, model, ids=None, tools=None, **options):
        """Returns the run's task after one second."""
        run = self.integration.run(self.fence, tools or [self.book], model, ids or plain(), **options)
        task = asyncio.create_task(run)
        await asyncio.sleep(1)
        return task

    async def send(self, model, ids=None, **options):
        await self.integration.run(self.other, [self.book], model, ids or plain(), **options)

    async def roll_back(self, after_turn=None):
        return await self.other.rollback(self.integration.conversation, after_turn=after_turn)


async def expect_superseded(run):
    with pytest.raises(SupersededError):
        await run


async def resend(chat, *, old_s, new_s=0, tool_s=0, seats=(1,), **options):
    asks = [books(seat, wait=tool_s) for seat in seats]
    old, new = Model(*asks, thinks_s=old_s), Model(*asks, thinks_s=new_s)
    run = await chat.start(old, **options)
    await chat.send(new, **options)
    await expect_superseded(run)
    assert sorted(chat.seats.starts) == chat.seats.taken == list(seats)
    assert new.requests[-1].count("is yours") == len(seats)
    assert "superseded" not in old.requests[-1]

    later = Model()
    await chat.send(later, plain("m2", "m1"), **options)
    assert "book" not in later.requests[-1]


async def resend_twice_on_one_replica(chat):
    await chat.send(Model(books(1)))
    second = await chat.start(Model(books(1), thinks_s=3))
    await (await chat.start(Model(books(1))))
    await expect_superseded(second)
    assert chat.seats.starts == [1]


async def submit_a_retry_twice(chat):
    """Both runs restore the booking at the same time."""
    await chat.send(Model(books(1)))
    models = [Model(books(1), thinks_s=1) for _ in range(2)]
    endings = await asyncio.gather(*map(chat.send, models), return_exceptions=True)
    assert sorted(isinstance(ending, SupersededError) for ending in endings) == [False, True]
    assert "is yours" in models[endings.index(None)].requests[-1]
    assert chat.seats.starts == [1]


async def write_again(chat, *, after):
    """A second message, or a second tab, while the first message's tool runs."""
    run = await chat.start(Model(books(1, wait=2)), exclusive())
    await chat.send(Model(books(1)), exclusive("m2", after))
    await expect_superseded(run)
    assert chat.seats.starts == chat.seats.taken == [1]


async def edit(chat, *, old_s, tool_s=0):
    await chat.send(Model(books(1)))
    run = await chat.start(Model(books(2, wait=tool_s), thinks_s=old_s), plain("m2", "m1"))
    await chat.roll_back("m1")
    await expect_superseded(run)
    await chat.send(Model(books(3)), plain("m3", "m1"))
    assert chat.seats.taken == [1, 3]


async def take_back_after_an_edit(chat, *, is_edited):
    await chat.send(Model(books(1)))
    model = Model(Ask("take_back", {"number": 1}, "call_back"), thinks_s=2)
    run = await chat.start(model, plain("m2", "m1"), [take_back_tool(chat.fence)])
    if is_edited:
        await chat.roll_back("m1")
    await (expect_superseded(run) if is_edited else run)
    assert chat.seats.taken == ([1] if is_edited else [])


async def supersede_a_sub_agent(chat, *, old_s, tool_s=0, is_hand_written=False):
    outer, inner = Model(HELP), Model(books(1, wait=tool_s), thinks_s=old_s)
    make_helper = partial(Loop.make_helper, chat.integration) if is_hand_written else chat.integration.make_helper
    run = await chat.start(outer, tools=[make_helper(chat.fence, [chat.book], inner)])
    await chat.send(Model())
    await expect_superseded(run)
    assert chat.seats.starts == ([1] if tool_s else [])
    assert (len(outer.requests), len(inner.requests)) == (1, 1)


async def use_a_sub_agent(chat):
    helper = chat.integration.make_helper(chat.fence, [chat.book], Model(books(1)))
    await (await chat.start(Model(HELP, books(2)), tools=[helper, chat.book]))
    assert chat.seats.taken == [1, 2]


async def overlap_with_a_plain_run(chat, *, is_older_exclusive):
    run = await chat.start(Model(books(1), thinks_s=2), exclusive() | {"exclusive": is_older_exclusive})
    await chat.send(Model(books(2)), exclusive("m2") | {"exclusive": not is_older_exclusive})
    await run
    assert chat.seats.taken == [1, 2]


async def overlap_in_two_turns(chat):
    run = await chat.start(Model(books(1), thinks_s=2))
    await chat.send(Model(books(2)), plain("m2"))
    await run
    assert chat.seats.taken == [1, 2]


async def resend_with_other_options(chat, *, old, new):
    run = await chat.start(Model(books(1), thinks_s=2), old)
    await chat.send(Model(books(1)), new)
    await expect_superseded(run)
    assert chat.seats.starts == [1]


async def roll_back_everything(chat, **options):
    """The user deletes the chat while the model thinks about its first call."""
    run = await chat.start(Model(books(1), thinks_s=2), **options)
    await chat.other.rollback(chat.integration.conversation)
    await expect_superseded(run)
    assert not chat.seats.starts


async def roll_back_in_a_tool(chat, *, ids, **options):
    async def helper(request: str) -> str:
        """Start over."""
        await chat.fence.rollback(chat.integration.conversation, **options)
        return await chat.book(2)

    await chat.send(Model(books(1)))
    model = Model(HELP)
    model.ignores_bookings = True
    await (await chat.start(model, ids, [helper]))
    assert (chat.seats.taken, len(model.requests)) == ([2], 2)


async def decide_in_a_removed_turn(chat, *, is_approved):
    decide = await chat.integration.ask_for_approval(chat.fence, chat.book, Model(books(1)), plain())
    await chat.roll_back()
    await chat.send(Model(books(2)), plain("m2"))
    await expect_superseded(decide(is_approved))
    assert chat.seats.starts == [2]


async def resend_during_an_approved_call(chat):
    decide = await chat.integration.ask_for_approval(chat.fence, chat.book, Model(books(1, wait=2)), plain())
    run = asyncio.create_task(decide(True))
    await asyncio.sleep(1)
    await chat.send(Model(books(1)))
    await expect_superseded(run)
    assert chat.seats.starts == chat.seats.taken == [1]


async def approve_again_after_the_next_turn(chat):
    """A front end sends an old approval again: github.com/microsoft/agent-framework/issues/6851"""
    decide = await chat.integration.ask_for_approval(chat.fence, chat.book, Model(books(1)), plain())
    next_turn = await decide(True)
    await next_turn(plain("m2", "m1"))
    await decide(True)
    assert chat.seats.starts == chat.seats.taken == [1]


async def refuse_a_run_without_a_turn(chat, **options):
    model = Model(books(1))
    with pytest.raises(UsageError, match=r"needs `turn`.*Write .*MESSAGE_ID"):
        await chat.integration.run(chat.fence, [chat.book], model, {}, **options)
    assert not model.requests
    await chat.integration.run(chat.fence, [chat.book], model, {}, restore="nothing", **options)
    assert chat.seats.starts == [1]


async def refuse_an_approval_without_a_turn(chat):
    ids = plain()
    decide = await chat.integration.ask_for_approval(chat.fence, chat.book, Model(books(1)), ids)
    ids.clear()
    with pytest.raises(UsageError, match="needs `turn`"):
        await decide(True)
    assert not chat.seats.starts


async def count_requests_to_the_log(chat):
    counts = []
    for turn, is_exclusive in enumerate([False, False, True, True]):
        before = len(chat.shop.cluster.decisions(ledgers=True))
        ids = exclusive(turn, turn - 1 if turn else None) | {"exclusive": is_exclusive}
        helper = chat.integration.make_helper(chat.fence, [chat.book], Model(books(3)))
        await (await chat.start(Model(books(1), books(2), HELP), ids, [chat.book, helper]))
        counts.append(len(chat.shop.cluster.decisions(ledgers=True)) - before)
    assert len(chat.seats.taken) == 12
    assert counts[1] == counts[2] == counts[3]


async def retry_an_unsent_first_message(chat):
    for _ in range(2):
        report = await chat.roll_back()
        assert (report.undone, report.not_undone) == ([], [])
    await chat.send(Model(books(1)))
    assert chat.seats.taken == [1]


async def decide_on_an_approval(chat, *decisions, ids, tool_s=0):
    model = Model(books(1, wait=tool_s))
    decide = await chat.integration.ask_for_approval(chat.fence, chat.book, model, ids)
    runs = []
    for is_approved in decisions:
        runs.append(asyncio.create_task(decide(is_approved)))
        await asyncio.sleep(1)
    await asyncio.gather(*runs, return_exceptions=True)
    next_turn = await runs[-1]
    await next_turn(ids | {"turn": "m2", "after": "m1"})
    booked = int(any(decisions))
    assert chat.seats.starts == chat.seats.taken == [1] * booked
    assert {request.count("is yours") for request in model.requests[1:]} == {booked}, model.requests


def _decide(*decisions, **options):
    return lambda chat: decide_on_an_approval(chat, *decisions, **options)


CASES = {
    # github.com/OpenHands/OpenHands/issues/9595
    "resend while the model thinks": partial(resend, old_s=2),
    "resend while both models think": partial(resend, old_s=2, new_s=2),
    "resend while the tool runs": partial(resend, old_s=0, tool_s=2),
    "resend during the final reply": partial(resend, old_s=0.7),
    "resend before parallel calls": partial(resend, old_s=2, seats=(1, 2)),
    "resend of a stream": partial(resend, old_s=2, streams=True),
    "resend during the streamed reply": partial(resend, old_s=0.7, streams=True),
    "resend without restoring": partial(resend, old_s=2, restore="nothing"),
    "resend twice on one replica": resend_twice_on_one_replica,
    "a retry is submitted twice": submit_a_retry_twice,
    "second message": partial(write_again, after="m1"),
    "second tab": partial(write_again, after=None),
    "edit while the model thinks": partial(edit, old_s=2),
    "edit while the tool runs": partial(edit, old_s=0, tool_s=2),
    "edit before a take_back": partial(take_back_after_an_edit, is_edited=True),
    "take_back without an edit": partial(take_back_after_an_edit, is_edited=False),
    "a sub-agent thinks": partial(supersede_a_sub_agent, old_s=2),
    "a sub-agent's tool runs": partial(supersede_a_sub_agent, old_s=0, tool_s=2),
    "a tool hides its sub-agent's error": partial(supersede_a_sub_agent, old_s=2, is_hand_written=True),
    "a sub-agent supersedes nothing": use_a_sub_agent,
    "a plain run supersedes nothing": partial(overlap_with_a_plain_run, is_older_exclusive=True),
    "a plain run is not superseded": partial(overlap_with_a_plain_run, is_older_exclusive=False),
    "different turns overlap": overlap_in_two_turns,
    "an exclusive resend of a plain run": partial(resend_with_other_options, old=plain(), new=exclusive()),
    "a plain resend of an exclusive run": partial(resend_with_other_options, old=exclusive(), new=plain()),
    "resend without after": partial(resend_with_other_options, old={"turn": "m1"}, new={"turn": "m1"}),
    "a rollback of everything": roll_back_everything,
    "a rollback of a stream": partial(roll_back_everything, streams=True),
    "a tool rolls back everything": partial(roll_back_in_a_tool, ids=plain("m2", "m1")),
    "a tool rolls back all turns": partial(roll_back_in_a_tool, ids=exclusive("m2", "m1"), after_turn=None),
    "approve a removed turn": partial(decide_in_a_removed_turn, is_approved=True),
    "deny in a removed turn": partial(decide_in_a_removed_turn, is_approved=False),
    "resend during an approved call": resend_during_an_approved_call,
    "approve again after the next turn": approve_again_after_the_next_turn,
    "a run without a turn": refuse_a_run_without_a_turn,
    "a stream without a turn": partial(refuse_a_run_without_a_turn, streams=True),
    "an approval without a turn": refuse_an_approval_without_a_turn,
    "no extra round trip": count_requests_to_the_log,
    "retry of an unsent first message": retry_an_unsent_first_message,
    "deny": _decide(False, ids=plain()),
    "approve twice": _decide(True, True, ids=plain(), tool_s=2),
    "late deny": _decide(True, False, ids=plain()),
    "late deny while the tool runs": _decide(True, False, ids=plain(), tool_s=2),
}


def play(case, integration):
    @scene
    async def played(shop):
        await CASES[case](await Chat.open(shop, integration))

    played()
