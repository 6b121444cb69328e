"""The agent of the section `turn`. Its argument is JSON with the parameters of `measure`, and it prints JSON."""

import asyncio
import json
import statistics
import sys
import time
from collections import defaultdict
from typing import Any

from bench.turns.chats import LoopChat, fenced_book, new_id
from bench.turns.langchain_chat import LangChainChat
from bench.turns.latency import CALL, CHAT_TURNS, UNFENCED, WITH_IDS
from epochfence.agents import Fence
from epochfence.settings import load_settings

_PROGRAMS = {"`ToolLoop`": LoopChat, "LangChain": LangChainChat}
_LONG_CHAT_SAMPLES = 11


def _variants(program: Any, fence: Fence) -> dict[str, Any]:
    return {UNFENCED: program(None), WITH_IDS: program(fence)}


async def time_chats(fence: Fence, chats: int) -> dict[str, list[list[float]]]:
    """For each row, the seconds of its turns without a call, and of those with one."""
    took_s: dict[str, list[list[float]]] = defaultdict(lambda: [[], []])
    for _ in range(chats):
        for name, program in _PROGRAMS.items():
            for variant, chat in _variants(program, fence).items():
                for calls in (1, 0) * (CHAT_TURNS // 2):
                    began_s = time.perf_counter()
                    await chat.turn(calls)
                    took_s[f"{name}, {variant}"][calls].append(time.perf_counter() - began_s)
        conversation = new_id()
        for step in range(CHAT_TURNS // 2):
            began_s = time.perf_counter()
            with fence.step(conversation, step=step, tool_call_id="call_0"):
                await fenced_book(new_id())
            took_s[CALL][1].append(time.perf_counter() - began_s)
    return took_s


async def _median_cpu_s(chats: dict[str, LangChainChat], turns: int) -> dict[str, float]:
    cpu_s = defaultdict(list)
    for _ in range(turns):
        for variant, chat in chats.items():
            began_s = time.process_time()
            await chat.turn(1)
            cpu_s[variant].append(time.process_time() - began_s)
    return {variant: statistics.median(own) for variant, own in cpu_s.items()}


async def cpu_of_long_chats(fence: Fence, earlier_calls: int) -> dict[str, dict[str, float]]:
    """The CPU seconds of a LangChain turn after so many turns with one call each, by where the history is kept."""
    chats = _variants(LangChainChat, fence)
    await _median_cpu_s(chats, earlier_calls)
    without = await _median_cpu_s(chats, _LONG_CHAT_SAMPLES)
    for chat in chats.values():
        await chat.add_checkpointer()
    return {"no checkpointer": without, "`InMemorySaver`": await _median_cpu_s(chats, _LONG_CHAT_SAMPLES)}


async def measure(connection: dict[str, Any], chats: int, earlier_calls: int) -> dict[str, Any]:
    async with Fence.open([fenced_book], connection=load_settings(**connection), name=None) as fence:
        await time_chats(fence, chats // 10)
        took_s = await time_chats(fence, chats)
        return {"took_s": took_s, "cpu_s": await cpu_of_long_chats(fence, earlier_calls) if earlier_calls else {}}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(measure(**json.loads(sys.argv[1])))))
