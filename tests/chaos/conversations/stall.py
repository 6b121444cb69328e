"""One backend stalls under 1,000 concurrent conversations of a `ToolLoop`, on a log in a file.

1. Some conversations ship a parcel. Then the warehouse stops answering, and they roll back.
2. All others ask for a parcel, most of them through a plain tool. They fill its threads and its slots for undos.
3. While those hang, every conversation pays at the bank, and each fourth rolls its payment back. All must succeed.
4. The warehouse works off its backlog. Both backends must end with what the callers were told, and need no operator.
"""

import argparse
import asyncio
import logging
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path
from uuid import uuid4

from epochfence.agents import Fence, fenced
from epochfence.agents.loop import ToolLoop
from epochfence.clients import connect
from epochfence.clients.operator import Operator
from epochfence.system import threads
from tests.support.logs.file_log import address, end_processors

_PATIENCE_S = 400


class Backend:
    """Rows without idempotency keys. A stalled request lands when the stall ends."""

    def __init__(self):
        self.rows = Counter()
        self.hung = []
        self._is_up = threading.Event()
        self._is_up_for_tasks = asyncio.Event()
        self.resume()

    def stall(self):
        self._is_up.clear()
        self._is_up_for_tasks.clear()

    def resume(self):
        self._is_up.set()
        self._is_up_for_tasks.set()

    def tools(self, name, **options):
        def add(order: int) -> str:
            if not self._is_up.is_set():
                self.hung.append(order)
            self._is_up.wait()
            self.rows[order] += 1
            return "done"

        def remove(undo):
            self._is_up.wait()
            self.rows[undo.args["order"]] = 0

        async def add_async(order: int) -> str:
            await self._is_up_for_tasks.wait()
            return add(order)

        async def remove_async(undo):
            await self._is_up_for_tasks.wait()
            remove(undo)

        pairs = {name: (add, remove), f"{name}_async": (add_async, remove_async)}
        return {
            name: fenced(undo=undo, name=name, settle=1, deferred=True, **options)(tool)
            for name, (tool, undo) in pairs.items()
        }


class Stall:
    def __init__(self, conversations, timeout_s):
        self._orders = range(conversations)
        self._warehouse, self._bank = Backend(), Backend()
        self._tools = self._warehouse.tools("ship", timeout=timeout_s) | self._bank.tools("pay", timeout=_PATIENCE_S)
        self._believed = {"ship": Counter(), "pay": Counter()}
        self.told = Counter()

    async def _call(self, kind, order):
        name = f"{kind}_async" if order % 3 == 0 else kind
        loop = ToolLoop(self._fence, f"{kind} {order}", [{"role": "user", "content": kind}], self._tools, turn=uuid4())
        text = await loop.call(name, {"order": order}, response_id="r", tool_call_id="a")
        self._believed[kind][order] += text == "done"
        self.told[name, next(word for word in ("overloaded", "not done", "done", text) if word in text)] += 1
        return text

    async def _roll_back(self, kind, order):
        report = await self._fence.rollback(f"{kind} {order}")
        assert not report.not_undone, str(report)
        self._believed[kind][order] = 0

    async def _pay(self, order):
        assert await self._call("pay", order) == "done"
        if order % 4 == 0:
            await self._roll_back("pay", order)
            assert not self._bank.rows[order]

    async def run(self, log):
        early = self._orders[: len(self._orders) // 10]
        late = self._orders[len(early) :]
        async with (
            Fence.open(self._tools.values(), connection=log, name=None, tenant=None) as self._fence,
            asyncio.timeout(_PATIENCE_S),
        ):
            await asyncio.gather(*(self._call("ship", order) for order in early))
            self._warehouse.stall()
            try:
                rollbacks = asyncio.gather(*(self._roll_back("ship", order) for order in early))
                shipments = asyncio.gather(*(self._call("ship", order) for order in late))
                await _until(lambda: len(self._warehouse.hung) >= threads.MAX_THREADS_PER_TOOL)
                await _until(lambda: self.told["ship", "not done"])
                began_s = time.monotonic()
                await asyncio.gather(*map(self._pay, self._orders))
                print(f"payments and their rollbacks during the stall: {time.monotonic() - began_s:.1f} s")
                await shipments
                assert len(self._warehouse.hung) == threads.MAX_THREADS_PER_TOOL
            finally:
                self._warehouse.resume()
            await rollbacks
            await _until(lambda: all(order in self._warehouse.rows for order in self._warehouse.hung))
            await _until(lambda: self._warehouse.rows == self._believed["ship"])
            assert await self._call("ship", -1) == "done"
        assert self._warehouse.rows == self._believed["ship"]
        assert self._bank.rows == self._believed["pay"]
        async with connect(log) as connection:
            assert await Operator(connection, "on call").standing() == []


async def _until(condition):
    while not condition():
        await asyncio.sleep(0.05)


def play(folder, conversations, timeout_s):
    """Returns how often each tool's callers were told what. Raises AssertionError and TimeoutError."""
    stall = Stall(conversations, timeout_s)
    try:
        asyncio.run(stall.run(address(folder)))
    finally:
        end_processors(folder / "agent.epochfence")
    return stall.told


def main():
    argparse.ArgumentParser(description=__doc__).parse_args()
    logging.disable()
    with tempfile.TemporaryDirectory() as folder:
        for (tool, outcome), count in sorted(play(Path(folder), 1_000, timeout_s=10).items()):
            print(f"{tool:<12}{outcome:<12}{count:>5}")
    print("both backends hold what the callers were told")


if __name__ == "__main__":
    sys.exit(main())
