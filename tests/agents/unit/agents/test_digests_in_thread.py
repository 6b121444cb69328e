"""The slow digest of a secret argument leaves the event loop, and stays the same."""

import asyncio
import hashlib
import threading

import pytest
from pydantic import BaseModel, SecretStr

from epochfence import Fence, fenced
from epochfence.agents.loop import ToolLoop
from epochfence.testing import MemoryCluster
from tests.support.tool_defaults import fenced_with_defaults


class Card(BaseModel):
    number: SecretStr


@pytest.fixture
def threads(monkeypatch):
    """The thread of each digest."""
    threads, scrypt = [], hashlib.scrypt

    def watched(*arguments, **options):
        threads.append(threading.current_thread())
        return scrypt(*arguments, **options)

    monkeypatch.setattr(hashlib, "scrypt", watched)
    return threads


def test_the_event_loop_computes_no_digest_and_calls_still_differ_by_their_secrets(threads):
    charged = []

    @fenced(undo=None, key=None, unlogged="card")
    async def charge(card: str) -> None:
        charged.append(card)

    async def scene():
        async with Fence.open([charge], connection=MemoryCluster().connect(), tenant=None) as fence:
            for _ in range(2):
                with fence.step("order", step=1, tool_call_id="a"):
                    await charge("4242")
                    await charge("5555")
            loop = ToolLoop(fence, "chat", [{"role": "user", "content": "pay"}], [charge], turn="m1")
            await loop.restore()
            await loop.call("charge", '{"card": "6011"}', response_id="r", tool_call_id="a")

    asyncio.run(scene())
    assert charged == ["4242", "5555", "6011"]
    assert len(threads) == 5
    assert threading.current_thread() not in threads


@pytest.mark.parametrize("options", [{}, {"key": "card"}, {"resource": lambda args: "account"}])
def test_neither_does_it_for_a_nested_secret_a_key_or_a_tool_with_a_resource(threads, options):
    charged = []

    @fenced_with_defaults(undo=None, **options)
    async def charge(card: Card) -> None:
        charged.append(card.number.get_secret_value())

    async def scene():
        async with Fence.open([charge], connection=MemoryCluster().connect(), tenant=None) as fence:
            for _ in range(2):
                with fence.step("order", step=1, tool_call_id="a"):
                    await charge(Card(number="4242"))
                    await charge(Card(number="5555"))

    asyncio.run(scene())
    assert charged == ["4242", "5555"]
    assert threads
    assert threading.current_thread() not in threads


def test_no_call_on_a_resource_overtakes_one_that_waits_for_its_digest():
    done = []

    @fenced(undo=None, key=None, resource=lambda args: "account")
    async def pay(number: int, card: Card | None) -> None:
        done.append(number)

    async def scene():
        async with Fence.open([pay], connection=MemoryCluster().connect(), tenant=None) as fence:
            with fence.step("order", step=1, tool_call_id="a"):
                await asyncio.gather(*map(pay, range(6), [Card(number="4242"), None] * 3))

    asyncio.run(scene())
    assert done == list(range(6))
