"""The agent of the section `wide`. It also runs with the last release, and takes its log from the environment.

Each line of its input names a kind of work and how often to do it. It answers with the CPU seconds that this took.
"""

import asyncio
import random
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice, repeat
from typing import Any

from bench.turns.chats import LoopChat, check_turn, fenced_book, new_id
from epochfence.agents import Fence, NotDone, fenced_create, fenced_irreversible

_LANES = 100
_CHAT_TURNS = 10
_FAILING_SHARE = 0.03
_TIMEOUT_S = 3


def _answer(text: str, fails: bool) -> dict[str, Any]:
    if fails:
        raise RuntimeError("the backend is down")
    return {"state": "accepted", "echo": text[:200]}


@fenced_create(undo=lambda undo: None, timeout=_TIMEOUT_S, settle=0)
async def create_ticket(customer: str, text: str, fails: bool) -> dict[str, Any]:
    return _answer(text, fails)


@fenced_create(undo=lambda undo: None, timeout=_TIMEOUT_S, settle=0, resource=lambda args: args["text"][:16])
async def add_item(customer: str, text: str, fails: bool) -> dict[str, Any]:
    return _answer(text, fails)


@fenced_irreversible(key=None, timeout=_TIMEOUT_S, settle=0)
async def send_mail(customer: str, text: str, fails: bool) -> dict[str, Any]:
    return _answer(text, fails)


async def fill(fence: Fence, calls: int) -> None:
    """Make seeded calls of three tools, with texts of up to 2 KB. A failed mail is escalated, the others are undone."""
    chats = iter(range(calls // _CHAT_TURNS))

    async def run_lane() -> None:
        for chat in chats:
            chance = random.Random(chat)
            for step in range(_CHAT_TURNS):
                (tool,) = chance.choices([create_ticket, add_item, send_mail], [7, 1, 2])
                text = chance.randbytes(int(2 ** chance.uniform(2, 10))).hex()
                with fence.step(f"chat-{chat}", step=step, tool_call_id=f"call_{step}"), suppress(NotDone):
                    await tool(f"customer-{chat}", text, chance.random() < _FAILING_SHARE)

    await asyncio.gather(*(run_lane() for _ in range(_LANES)))
    await asyncio.sleep(_TIMEOUT_S + 1)  # a call's last undo is due after its timeout


async def make_calls(fence: Fence, calls: int) -> None:
    conversation = new_id()
    for step in range(calls):
        seat = new_id()
        with fence.step(conversation, step=step, tool_call_id="call_0"):
            await fenced_book(seat)
        check_turn([seat], 3)


def iter_chats(program: Any, fence: Fence) -> Iterator[Any]:
    """Yield the chat of each next turn."""
    while True:
        yield from repeat(program(fence), _CHAT_TURNS)


def new_langchain_chat(fence: Fence) -> Any:
    from bench.turns.langchain_chat import LangChainChat  # slow to import

    return LangChainChat(fence)


async def serve() -> None:
    async with Fence.open([create_ticket, add_item, send_mail, fenced_book], name=None) as fence:
        chats = {"turn": iter_chats(LoopChat, fence), "langchain": iter_chats(new_langchain_chat, fence)}
        while line := await asyncio.to_thread(sys.stdin.readline):
            kind, count = line.split()
            began_s = time.process_time()
            if kind in chats:
                for chat in islice(chats[kind], int(count)):
                    await chat.turn(1)
            else:
                await {"fill": fill, "call": make_calls}[kind](fence, int(count))
            print(time.process_time() - began_s, flush=True)


if __name__ == "__main__":
    asyncio.run(serve())
