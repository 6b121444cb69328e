"""Conversations with accidents at random places, through a real client. A seed is a whole conversation.

The mock judges each request by the providers' rules. This module judges the roles of texts, and the model's picture.
"""

import asyncio
import os
import random
import re
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from itertools import count
from typing import Any

from epochfence.agents import Fence, fenced
from epochfence.agents.history.rules import FILLER_REPLY, NOTE_HEADER
from epochfence.agents.take_back import take_back_tool
from epochfence.calls import UnknownConversationError
from epochfence.testing import MemoryCluster, run
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.providers.mock import Provider, ProviderDownError

SEEDS = int(os.environ.get("EPOCHFENCE_TEST_PROVIDER_SEEDS", "1"))
"""The number of conversations for each client."""

MARK = "STRANGER"
"""In each argument and each answer of the tool."""

_ACCIDENTS = ["none", "none", "cancel", "cancel", "provider down", "provider down", "history lost", "crash"]
_BETWEEN = ["none", "restart", "restart", "rollback", "rollback", "trim"]
_SECONDS = [1, 1, 2, 3, 15, 45, None]
"""The time of a tool. 15 is late, 45 is later than the caller waits, and None is an answer that is lost."""
_CALL = r"seat=(\d+)[^)]*\) "


class Replies(Script):
    """A reply may be several calls, or an error."""

    def __init__(self, replies: Sequence[Any]) -> None:
        super().__init__(*replies)

    def reply(self, answers: Sequence[str], texts: Sequence[str]) -> Any:
        reply = super().reply(answers, texts)
        if isinstance(reply, Exception):
            self._remaining_calls = iter([reply])  # a client may try again
            raise reply
        return reply


class _Conversation:
    def __init__(self, driver: Any, provider: Provider, seed: int) -> None:
        self.driver, self.provider, self.chance = driver, provider, random.Random(seed)
        self.seats: set[int] = set()
        self.numbers = count(1)
        self.cancels_at: int | None = None
        self.trimmed: set[int] = set()
        """The seats that were booked before the newest trim."""

        self.seconds: dict[int, int | None] = {}
        self.saved: Any = None
        """The history that outlives this turn's accident."""
        self.accident = "none"
        self.judged = 0
        """The number of requests whose roles were judged."""
        options = {"undo": lambda undo: self.seats.discard(undo.args["seat"]), "timeout": 10, "settle": 0}

        @fenced(**options)
        async def book(seat: int, name: str) -> str:
            """Book a seat."""
            return await self.take(seat)

        @fenced(**options, in_doubt="finish", max_timeout=30, lookup=lambda call: self.answer_for(call.args["seat"]))
        async def order(seat: int, name: str) -> str:
            """Order a seat."""
            return await self.take(seat)

        self.tools = {"book": book, "order": order}

    async def take(self, seat: int) -> str | None:
        if seat == self.cancels_at:
            if self.accident == "crash":
                self.saved = await self.driver.save()
            self.running.cancel()
        await asyncio.sleep(self.seconds[seat] or 1)
        self.seats.add(seat)
        if self.seconds[seat] is None:
            raise ConnectionResetError(MARK)
        return self.answer_for(seat)

    def answer_for(self, seat: int) -> str | None:
        return f"seat {seat} is yours, {MARK}" if seat in self.seats else None

    async def talk(self, turns: int) -> None:
        cluster = MemoryCluster()
        async with AsyncExitStack() as process:
            self.fence = await process.enter_async_context(
                Fence.open(self.tools.values(), connection=cluster.connect(), tenant=None)
            )
            accident = await self.turn("none")
            for _ in range(turns):
                between = self.chance.choice(_BETWEEN)
                if between == "restart" or accident == "crash":
                    await process.aclose()
                    opening = Fence.open(self.tools.values(), connection=cluster.connect(), tenant=None)
                    self.fence = await process.enter_async_context(opening)
                elif between == "rollback":
                    with suppress(UnknownConversationError):
                        await self.fence.rollback(self.driver.conversation)
                elif between == "trim" and accident == "none":
                    await self.driver.trim()
                    self.trimmed = set(range(next(self.numbers)))
                accident = await self.turn(self.chance.choice(_ACCIDENTS))
            await asyncio.sleep(120)
            await self.turn("none", is_last=True)
        assert cluster.prove().holds

    def booking(self) -> Ask:
        seat = next(self.numbers)
        self.seconds[seat] = self.chance.choice(_SECONDS)
        return Ask(self.chance.choice(list(self.tools)), {"seat": seat, "name": MARK}, "")

    async def turn(self, accident: str, *, is_last: bool = False) -> str:
        """Sometimes the conversation is handed to an agent that has none of the fenced tools."""
        chance, driver = self.chance, self.driver
        self.accident = accident
        books = not is_last and chance.random() < 0.85
        tools = {"take_back": take_back_tool(self.fence)}
        if books or is_last:
            tools |= self.tools
        replies: list[Any] = []
        if books:
            replies = [[self.booking() for _ in range(chance.randint(1, 2))] for _ in range(chance.randint(0, 2))]
        bookings = [ask for reply in replies for ask in reply]
        if books and chance.random() < 0.2:
            bookings.append(self.booking())
            tools["helper"] = driver.sub_agent(self.fence, self.tools, Script(bookings[-1]))
            replies.append(Ask("helper", {"request": "a seat"}, ""))
        if not is_last and chance.random() < 0.3:
            replies.insert(chance.randint(0, len(replies)), Ask("take_back", {"number": chance.randint(1, 8)}, ""))
        if hasattr(driver, "handoff") and chance.random() < 0.3:
            replies.insert(chance.randint(0, len(replies)), driver.handoff)
        if accident == "provider down":
            replies.insert(chance.randint(0, len(replies)), ProviderDownError())
        self.cancels_at = None
        if accident in ("cancel", "crash") and bookings:
            self.cancels_at = chance.choice(bookings).arguments["seat"]

        self.saved = await driver.save() if accident == "history lost" else None
        driver.streams = chance.random() < 0.5
        driver.says = f"request {next(self.numbers)}."
        self.running = asyncio.create_task(driver.turn(self.fence, tools, Replies(replies)))
        (error,) = await asyncio.gather(self.running, return_exceptions=True)
        if error is not None and accident not in ("cancel", "crash", "provider down"):
            raise error
        await self.judge_the_roles()
        if self.saved is not None:
            await driver.load(self.saved)
        await asyncio.sleep(chance.choice([0, 60]))
        if accident == "none":
            self.judge_the_picture(is_last=is_last)
        if driver.trims_each_turn:
            self.trimmed = set(self.seconds)
        return accident

    async def judge_the_roles(self) -> None:
        """ADK itself quotes the calls that it has run for another agent. No text that the fence adds is exempt."""
        quoted = await self.driver.quoted() if hasattr(self.driver, "quoted") else []
        requests = self.provider.requests[self.judged :]
        self.judged += len(requests)
        for history in requests:
            texts = "\n".join(said.text for said in history if said.role != "tool")
            for text in quoted:
                texts = texts.replace(text, "", 1)
            assert MARK not in texts, history
            assert not [said for said in history if said.role == "model" and NOTE_HEADER in said.text]
        assert not [
            text for text in self.driver.streamed if NOTE_HEADER in text or FILLER_REPLY in text or MARK in text
        ]

    def judge_the_picture(self, *, is_last: bool) -> None:
        """The model has read the request, each of its seats once, and the end of each seat that is gone."""
        history = self.provider.requests[-1]
        assert [said for said in history if said.role == "user" and self.driver.says in said.text]
        whole = "\n".join(said.text for said in history)
        answered = [int(seat) for seat in re.findall(r"seat (\d+) is yours", whole)]
        assert len(answered) == len(set(answered)), f"an answer stands twice in {history}"
        lines = [line for line in whole.splitlines() if re.search(r"\(call \w+\)$", line)]
        assert len(lines) == len(set(lines)), f"a note stands twice in {history}"
        taken_back = {int(seat) for seat in re.findall(_CALL + "was done and then taken back", whole)}
        assert set(answered) - taken_back <= self.seats, f"a seat is gone, and the model does not know: {history}"
        noted = {int(seat) for seat in re.findall(_CALL + r"(?:was done\.|was still under way, and is done)", whole)}
        helped = sum(call.name == "helper" for said in history for call in said.calls)
        helped += whole.count("called tool `helper`")
        unknown = self.seats - self.trimmed - noted - set(answered)
        if not is_last:  # a slow call may end after the model's newest request
            unknown -= {seat for seat, seconds in self.seconds.items() if seconds is None or seconds > 10}
        assert len(unknown) <= helped, f"the model does not know the seats {unknown}: {history}"


def talk_at_random(driver_of: Callable[[str], Any], provider: Provider, seed: int, turns: int = 10) -> None:
    """Raises AssertionError if a request breaks a rule of the fence."""
    run(_Conversation(driver_of("trip-7"), provider, seed).talk(turns))
