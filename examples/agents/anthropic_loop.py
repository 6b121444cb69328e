"""A hand-written tool loop on Anthropic's SDK. It needs ANTHROPIC_API_KEY.

Run it: python examples/agents/anthropic_loop.py trip-7 m1 "Seat 12, please"
"""

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

from anthropic import AsyncAnthropic

from epochfence.agents import Fence, Undo, fenced_create, this_call
from epochfence.agents.loop import ToolLoop

BOOKINGS = Path("bookings")
"""The backend: one file for each booking, named by the call that made it."""


def cancel(undo: Undo) -> None:
    """Remove the call's booking, if it has made one."""
    (BOOKINGS / undo.uuid).unlink(missing_ok=True)


@fenced_create(undo=cancel, timeout=10)
def book(seat: int) -> str:
    """Book a seat."""
    BOOKINGS.mkdir(exist_ok=True)
    (BOOKINGS / this_call().uuid).write_text(str(seat))
    return f"seat {seat} is yours"


TOOLS = {"book": book}
SEAT = {"type": "object", "properties": {"seat": {"type": "integer"}}, "required": ["seat"]}
SCHEMAS: list[Any] = [{"name": "book", "description": "Book a seat.", "input_schema": SEAT}]


async def run_turn(client: AsyncAnthropic, loop: ToolLoop, messages: list[Any]) -> str:
    """Answer the user's newest message, and append the turn to `messages`."""
    while True:
        await loop.restore()
        reply = await client.messages.create(model="claude-opus-5-5", max_tokens=2048, messages=messages, tools=SCHEMAS)
        messages.append({"role": "assistant", "content": [block.to_dict() for block in reply.content]})
        if reply.stop_reason != "tool_use":  # a call that max_tokens has cut off must not run
            return "".join(block.text for block in reply.content if block.type == "text")
        results = []
        for block in reply.content:
            if block.type == "tool_use":
                text = await loop.call(block.name, block.input, response_id=reply.id, tool_call_id=block.id)
                results.append({"type": "tool_result", "tool_use_id": block.id, "content": text})
        messages.append({"role": "user", "content": results})


async def main(conversation: str, turn: str, request: str) -> None:
    """`turn` is the id of the user's message. After a crash, send it again with the same id."""
    stored = Path(f"{conversation}.json")
    after, messages = json.loads(stored.read_text()) if stored.exists() else (None, [])
    messages.append({"role": "user", "content": request})
    async with AsyncAnthropic() as client, Fence.open([book], name="shop") as fence:
        loop = ToolLoop(fence, conversation, messages, TOOLS, api="anthropic", turn=turn, after=after)
        reply = await run_turn(client, loop, messages)
        stored.write_text(json.dumps([turn, messages]))
        await loop.end_turn()
        print(reply)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
