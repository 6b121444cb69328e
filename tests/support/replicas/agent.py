"""One replica of an agent: a real Fence around its own copies of the tools."""

from contextlib import asynccontextmanager

from epochfence.agents import Fence, fenced
from tests.support.replicas.shop import SETTLE_S, TIMEOUT_S, SoldOutError

_COMMON = {"timeout": TIMEOUT_S, "settle": SETTLE_S, "no_effect": SoldOutError}


class Agent:
    """Each tool adds an item to a row of the shop, and returns its effects. No undo looks at an answer."""

    def __init__(self, machine, shop):
        async def add(row, item):
            return [(item, await machine.request(f"shop: add {item}", lambda: shop.add(row, item)))]

        async def read(args):
            return await machine.request(f"shop: read {args['row']}", lambda: shop.read(args["row"]))

        async def put_back(undo):
            row = undo.args["row"]
            await machine.request(f"shop: undo {row}", lambda: shop.write(row, undo.before or []))

        @fenced(undo=put_back, **_COMMON)
        async def book(row: str, item: str) -> list[tuple[str, int]]:
            return await add(row, item)

        @fenced(undo=put_back, key=lambda args: args["row"], **_COMMON)
        async def pay(row: str, item: str) -> list[tuple[str, int]]:
            return await add(row, item)

        @fenced(undo=put_back, resource=lambda args: args["row"], before=read, **_COMMON)
        async def change(row: str, item: str) -> list[tuple[str, int]]:
            return await add(row, item)

        @fenced(undo=put_back, **_COMMON)
        async def bundle(row: str, item: str) -> list[tuple[str, int]]:
            return await change("order", "part 1") + await change("order", "part 2") + await add(row, item)

        self._machine = machine
        self._tools = {tool.__name__: tool for tool in (book, pay, change, bundle)}

    @asynccontextmanager
    async def open(self, cluster):
        async with (
            self._machine.connect(cluster) as connection,
            Fence.open(self._tools.values(), connection=connection) as self.fence,
        ):
            yield self

    async def call(self, conversation, step, tool, row, item):
        with self.fence.step(conversation, step=step, tool_call_id="t"):
            return await self._tools[tool](row, item)
