"""An HTTP backend in virtual time that refuses, delays and loses requests by a plan."""

import asyncio

import httpx
import pytest

from epochfence.agents import this_call
from tests.support.logs.http_errors import raise_status
from tests.support.tool_defaults import fenced_with_defaults

LONG_S = 1_000
both_modes = pytest.mark.parametrize("in_doubt", ["undo", "finish"])
BY_KEY = {"in_doubt": "finish", "idempotent": True}


def now():
    return asyncio.get_running_loop().time()


class Backend:
    """Each request takes the next plan: `write`, a time to wait, a status, (status, Retry-After), or an error."""

    def __init__(self, *plans):
        self.plans, self.rows, self.sent, self.undos = list(plans), {}, [], []

    def tool(self, **options):
        @fenced_with_defaults(**{"undo": self.remove, "timeout": 10, "settle": 10} | options)
        async def book(seat: int) -> str:
            self.sent.append(now())
            for step in self.plans.pop(0) if self.plans else ["write"]:
                match step:
                    case "write":
                        self.rows[this_call().uuid] = seat
                    case float():
                        await asyncio.sleep(step)
                    case int():
                        raise_status(step, "the date is in the past")
                    case (status, seconds):
                        raise_status(status, retry_after=seconds)
                    case _:
                        raise step
            return "booked"

        return book

    async def remove(self, undo):
        self.undos.append(now())
        self.rows.pop(undo.uuid, None)

    async def find(self, call):
        return "booked" if call.uuid in self.rows else None


async def play(shop, tool, **options):
    """What the caller gets, and after how many seconds."""
    fence = await shop.open(tool, **options)
    began = now()
    try:
        heard = await shop.ask(fence, tool, 12)
    except httpx.HTTPError as error:
        heard = error
    took = now() - began
    await asyncio.sleep(LONG_S)
    return heard, took
