"""The slow digest of a secret argument leaves the event loop, and stays the same."""

import asyncio
import hashlib
import threading

from epochfence import Fence, fenced
from epochfence.agents.loop import ToolLoop
from epochfence.testing import MemoryCluster


def test_the_event_loop_computes_no_digest_and_calls_still_differ_by_their_secrets(monkeypatch):
    threads, charged, scrypt = [], [], hashlib.scrypt

    def watched(*arguments, **options):
        threads.append(threading.current_thread())
        return scrypt(*arguments, **options)

    @fenced(undo=None, unlogged="card")
    async def charge(card: str) -> None:
        charged.append(card)

    async def scene():
        async with Fence.open([charge], connection=MemoryCluster().connect()) as fence:
            for _ in range(2):
                with fence.step("order", step=1, tool_call_id="a"):
                    await charge("4242")
                    await charge("5555")
            loop = ToolLoop(fence, "chat", [{"role": "user", "content": "pay"}], [charge])
            await loop.restore()
            await loop.call("charge", '{"card": "6011"}', response_id="r", tool_call_id="a")

    monkeypatch.setattr(hashlib, "scrypt", watched)
    asyncio.run(scene())
    assert charged == ["4242", "5555", "6011"]
    assert len(threads) == 5
    assert threading.current_thread() not in threads
