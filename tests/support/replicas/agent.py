"""One replica of an agent: a real Fence around its own copies of the tools."""

from contextlib import asynccontextmanager, suppress

from epochfence.agents import Fence, NotDone, fenced, this_call
from epochfence.agents.loop import ToolLoop
from tests.support.replicas.shop import SETTLE_S, TIMEOUT_S, SoldOutError

_COMMON = {"timeout": TIMEOUT_S, "settle": SETTLE_S, "no_effect": SoldOutError}


class Agent:
    """Each tool adds an item to a row of the shop, and returns its effects. No undo looks at an answer."""

    def __init__(self, machine, shop, on_call):
        async def add(row, item, key=None):
            on_call.note_start("tool", this_call().call_id)
            shop.items_of_calls[this_call().call_id] = item
            return [(item, await machine.request(f"shop: add {item}", lambda: shop.add(row, item, key)))]

        async def read(args):
            return await machine.request(f"shop: read {args['row']}", lambda: shop.read(args["row"]))

        async def put_back(undo):
            on_call.note_start("undo", undo.run.call_id)
            row = undo.args["row"]
            await machine.request(f"shop: undo {row}", lambda: shop.write(row, undo.before or []))

        @fenced(undo=put_back, deferred=True, **_COMMON)
        async def book(row: str, item: str) -> list[tuple[str, int]]:
            return await add(row, item)

        @fenced(undo=put_back, key=lambda args: args["row"], share_result=True, deferred=True, **_COMMON)
        async def pay(row: str, item: str) -> list[tuple[str, int]]:
            return await add(row, item)

        @fenced(undo=put_back, resource=lambda args: args["row"], before=read, **_COMMON)
        async def change(row: str, item: str) -> list[tuple[str, int]]:
            return await add(row, item)

        @fenced(undo=put_back, deferred=True, **_COMMON)
        async def bundle(row: str, item: str) -> list[tuple[str, int]]:
            return await change("order", "part 1") + await change("order", "part 2") + await add(row, item)

        @fenced(
            undo=put_back, key=lambda args: args["row"], share_result=True, idempotent=True, deferred=True, **_COMMON
        )
        async def charge(row: str, item: str) -> list[tuple[str, int]]:
            return await add(row, item, this_call().idempotency_key)

        @fenced(undo=lambda undo: None, in_doubt="finish", idempotent=True, deferred=True, **_COMMON)
        async def order(row: str, item: str) -> list[tuple[str, int]]:
            return await book(row, item)

        @fenced(undo=put_back, resource=lambda args: args["row"], before=read, **_COMMON | {"timeout": 5 * TIMEOUT_S})
        async def wrap(row: str, item: str) -> list[tuple[str, int]]:
            made = []
            with suppress(NotDone):
                made = await change(row, "ribbon")
            return made + await add(row, item)

        @fenced(undo=put_back, in_doubt="finish", idempotent=True, deferred=True, **_COMMON)
        async def send(row: str, item: str) -> list[tuple[str, int]]:
            return await add(row, item, this_call().idempotency_key)

        self._machine = machine
        self._tools = {tool.__name__: tool for tool in (book, pay, change, bundle, charge, order, wrap, send)}

    @asynccontextmanager
    async def open(self, cluster):
        async with (
            self._machine.connect(cluster) as connection,
            Fence.open(self._tools.values(), connection=connection, tenant=None) as self.fence,
        ):
            yield self

    def open_loop(self, messages, turn):
        return ToolLoop(self.fence, "chat", messages, self._tools, turn=turn, exclusive=True)

    async def call(self, conversation, step, tool, row, item):
        with self.fence.step(conversation, step=step, tool_call_id="t"):
            return await self._tools[tool](row, item)
