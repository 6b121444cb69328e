"""Chats whose turns fail after a tool call, and what the model must read afterwards."""

import asyncio

import pytest
from openai import InternalServerError

from epochfence.agents import fenced
from epochfence.protocol.events import Result
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks.conversation import Seats
from tests.support.providers.mock import ProviderDownError

FIRST_TURNS = ["late lost", "rerun lost", "undone lost", "late saved"]


class FailsAtItsReply(Script):
    def reply(self, answers, texts):
        reply = super().reply(answers, texts)
        if reply == "done":
            raise ProviderDownError
        return reply


def slow_down_the_conversation(fence):
    """A call's first run then misses its start. Returns a set that collects the runs with a result."""
    connection = fence._bridge.runtime.log.connection
    append = connection.append
    runs = set()

    async def acknowledge_late(event):
        if isinstance(event, Result):
            runs.add(event.call_id)
        position = await append(event)
        await asyncio.sleep(3 if "conversation/" in event.call_id else 0)
        return position

    connection.append = acknowledge_late
    return runs


class Chat:
    """Turn n books seat n as `call_0`, and fails before its reply. Words such as "late lost" name its other faults."""

    def __init__(self, shop, driver, answer):
        self.shop, self.driver, self.seats = shop, driver, Seats()

        @fenced(undo=self.seats.free, timeout=5)
        async def book(seat: int, wait: float = 0) -> str:
            """Book a seat."""
            await self.seats.take(seat, wait, fails=False)
            return answer.format(seat)

        self.book = book

    async def play(self, *turns):
        await self.ask()
        for seat, faults in enumerate(turns, start=1):
            saved = await self.driver.save()
            fence = await self.shop.open(self.book)
            if "rerun" in faults:
                slow_down_the_conversation(fence)
            call = Ask("book", {"seat": seat, "wait": 9 if "late" in faults else 0}, "call_0")
            with pytest.raises((ProviderDownError, InternalServerError)):
                await self.driver.turn(fence, {"book": self.book}, FailsAtItsReply(call))
            await asyncio.sleep(30)
            if "undone" in faults:
                await self.roll_back()
            if "lost" in faults:
                await self.driver.load(saved)

    async def ask(self):
        model = Script()
        await self.driver.turn(await self.shop.open(self.book), {"book": self.book}, model)
        return model

    async def roll_back(self):
        await (await self.shop.open(self.book)).rollback(self.driver.conversation)


async def check_each_booking_is_read_once(shop, driver, first, second):
    chat = Chat(shop, driver, "seat {} is yours")
    await chat.play(first, second)
    model = await chat.ask()
    assert 2 in chat.seats.taken
    assert [model.times_read(f"seat {seat} is yours") for seat in (1, 2)] == [chat.seats.taken.count(1), 1]
