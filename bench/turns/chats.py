"""Chats whose model and tool answer at once. Each turn checks that its tools ran once and nothing was restored."""

import json
import uuid
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Literal

from epochfence.agents import Fence, fenced
from epochfence.agents.loop import ToolLoop

Kept = Literal["full", "window", "texts"]
"""What the application stores: all messages, those of the last two turns, or only requests and final replies."""

_WINDOW_TURNS = 2
_runs: Counter[str] = Counter()


async def book(seat: str) -> str:
    """Book a seat."""
    _runs[seat] += 1
    return "booked"


fenced_book = fenced(undo=lambda undo: None, timeout=120)(book)


def new_id() -> str:
    return uuid.uuid4().hex


def check_turn(seats: list[str], added_messages: int) -> None:
    """`added_messages` counts those after the user's request."""
    if any(_runs.pop(seat, 0) != 1 for seat in seats):
        raise SystemExit("the tool did not run exactly once for each call")
    if added_messages != (len(seats) + 2 if seats else 1):
        raise SystemExit("a call was restored, though the history lacked nothing")


def reply_with_calls(seats: list[str]) -> dict[str, Any]:
    functions = {seat: {"name": "book", "arguments": json.dumps({"seat": seat})} for seat in seats}
    calls = [{"id": seat, "type": "function", "function": function} for seat, function in functions.items()]
    return {"role": "assistant", "tool_calls": calls}


async def answer_call(loop: ToolLoop | None, seat: str, response_id: str) -> dict[str, Any]:
    if loop is None:
        text = await book(seat)
    else:
        text = await loop.call("book", {"seat": seat}, response_id=response_id, tool_call_id=seat)
    return {"role": "tool", "tool_call_id": seat, "content": text}


@dataclass
class LoopChat:
    """A hand-written loop. Without a fence, it is the unfenced program."""

    fence: Fence | None
    kept: Kept = "full"
    conversation: str = field(default_factory=new_id)
    turns: list[list[dict[str, Any]]] = field(default_factory=list)
    after: str | None = None

    def begin(self, turn: str) -> tuple[ToolLoop | None, list[dict[str, Any]]]:
        """The loop and the messages for a new request."""
        messages = [message for stored in self.turns for message in stored]
        messages.append({"role": "user", "content": f"request {turn}"})
        if self.fence is None:
            return None, messages
        return ToolLoop(self.fence, self.conversation, messages, [fenced_book], turn=turn, after=self.after), messages

    async def turn(self, calls: int) -> None:
        """A turn in which the model asks for so many calls in one reply."""
        turn = new_id()
        seats = [new_id() for _ in range(calls)]
        loop, messages = self.begin(turn)
        before = len(messages)
        if loop is not None:
            await loop.restore()
        if seats:
            messages.append(reply_with_calls(seats))
            for seat in seats:
                messages.append(await answer_call(loop, seat, turn))
            if loop is not None:
                await loop.restore()
        messages.append({"role": "assistant", "content": f"reply {turn}"})
        if loop is not None:
            await loop.end_turn()
        check_turn(seats, len(messages) - before)
        self._store(turn, messages[before - 1 :])

    def _store(self, turn: str, messages: list[dict[str, Any]]) -> None:
        self.after = turn
        self.turns.append([messages[0], messages[-1]] if self.kept == "texts" else messages)
        if self.kept == "window":
            del self.turns[:-_WINDOW_TURNS]
