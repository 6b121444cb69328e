"""Conversations with faults, a backend without idempotency keys, and an operator who resolves the escalations.

Each order has a number, which decides its kind. The backend and the callers' knowledge take one byte for each order,
allocated at the start, so the workload's own memory does not grow.
"""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from epochfence.agents import Fence, NotDone, Undo, this_call
from epochfence.clients.attention import with_all_clear
from epochfence.clients.connections.interface import Connection
from epochfence.clients.operator import NothingToResolveError, Operator
from epochfence.stories import Story
from tests.support.tool_defaults import fenced_with_defaults

KINDS = {
    "plain": 900,
    "key": 10,
    "resource": 10,
    "finish": 20,
    "refusal": 10,
    "lost answer": 10,
    "lost request": 10,
    "late success": 5,
    "hang": 5,
    "finish by lookup": 5,
    "cancelled caller": 3,
    "inner call": 3,
    "transaction": 2,
    "failed transaction": 2,
    "undo fails once": 2,
    "undo fails until escalated": 1,
    "operator undoes": 1,
    "operator keeps": 1,
}
"""The orders of each kind in a thousand."""
CYCLE = random.Random(0).sample(list(KINDS), counts=list(KINDS.values()), k=sum(KINDS.values()))
_ORDERS_IN_A_CONVERSATION = 10
ROLLBACK_EVERY = 101
MISSED_EVERY = 23
_SHORT_S = 2
_HEALTHY_S = 60


class RefusedError(Exception):
    """The backend has rejected the request."""


def kind_of(order: int) -> str:
    return CYCLE[order % len(CYCLE)]


def _call_id(order: int) -> str:
    """The id of an order's call in its conversation."""
    return f"step/chat-{order // _ORDERS_IN_A_CONVERSATION}/{order}/a/0"


class Workload:
    """`effects` counts each order's effects in the backend. `told` is 1 if its caller was last told that it stands."""

    def __init__(self, orders: int) -> None:
        self.effects = bytearray(b"\0") * (orders + _ORDERS_IN_A_CONVERSATION)
        self.told = self.effects.copy()
        self._was_alerted = self.effects.copy()
        self.counts: Counter[str] = Counter()
        self.started = 0
        """The number of orders whose conversations have begun."""
        self.is_stopped = False
        self._failing_undos: set[int] = set()
        self._running_late = 0
        self._make_tools()

    # ---- the backend ------------------------------------------------------------------------------------------------

    def _make_tools(self) -> None:
        async def write(order: int) -> str:
            return await self._write(order)

        async def write_by_inner_call(order: int) -> str:
            await self._plain(order)
            return this_call().call_id

        async def nothing(undo: Undo) -> None:
            """The outer call has no effect of its own."""

        async def read(args: dict[str, int]) -> int:
            return self.effects[args["order"]]

        async def look_up(undo: Undo) -> str | None:
            order = undo.args["order"]
            return _call_id(order) if self.effects[order] else None

        def tool(name: str, function: Callable[[int], Awaitable[str]] = write, **options: object) -> Callable:
            usual = {"undo": self._undo, "timeout": _HEALTHY_S, "settle": 1, "no_effect": RefusedError}
            return fenced_with_defaults(name=name, **usual | options)(function)

        self._plain = tool("plain")
        finishing = tool("finishing", in_doubt="finish", lookup=look_up)
        hasty = tool("hasty", timeout=_SHORT_S)
        final = tool("final", undo=None)
        self._tools = {
            "key": tool("keyed", key="order", share_result=True),
            "resource": tool("locking", resource=lambda args: f"row {args['order']}", before=read),
            "inner call": tool("outer", write_by_inner_call, undo=nothing),
            "finish": finishing,
            "finish by lookup": finishing,
            "late success": hasty,
            "hang": hasty,
            "operator undoes": final,
            "operator keeps": final,
        }

    async def _write(self, order: int) -> str:
        kind = kind_of(order)
        if kind == "refusal":
            raise RefusedError
        if kind == "lost request":
            raise ConnectionResetError
        if kind in ("hang", "late success", "cancelled caller"):
            await self._be_late(_SHORT_S + (3 if kind == "hang" else 0.5))
        if kind == "hang":
            raise TimeoutError
        self.effects[order] += 1
        if kind.startswith("undo fails"):
            self._failing_undos.add(order)
        if kind in ("lost answer", "finish by lookup") or kind.startswith(("undo fails", "operator")):
            raise ConnectionResetError
        return this_call().call_id

    async def _be_late(self, seconds: float) -> None:
        self._running_late += 1
        try:
            await asyncio.sleep(seconds)
        finally:
            self._running_late -= 1

    async def _undo(self, undo: Undo) -> None:
        order = undo.args["order"]
        if order in self._failing_undos:
            if kind_of(order) == "undo fails once":
                self._failing_undos.remove(order)
            self.counts["failed undos"] += 1
            raise ConnectionResetError
        self.counts["undos"] += 1
        self.effects[order] = 0

    # ---- the operator -----------------------------------------------------------------------------------------------

    async def _resolve(self, story: Story) -> None:
        self.counts["alerts"] += 1
        if not story.call_id.startswith("step/chat-"):
            return  # an overloaded machine has delayed an undo, and the agent retries by itself
        order = int(story.call_id.split("/")[2])
        kind = kind_of(order)
        if kind.startswith("operator") and self._was_alerted[order]:
            return  # every replica sends the alert
        self._was_alerted[order] = 1
        if kind == "operator keeps":
            self.told[order] = 1
            decisions = self._operator.keep(story.call_id)
        elif kind == "operator undoes":
            self.effects[order] = 0
            decisions = self._operator.no_effect(story.call_id)
        else:
            self._failing_undos.discard(order)  # the backend is fixed, and the agent retries by itself
            return
        with suppress(NothingToResolveError):  # an alert may come twice
            async for _ in decisions:
                pass

    async def _note_all_clear(self, story: Story) -> None:
        self.counts["all-clears"] += 1

    # ---- the agent --------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def open(self, connection: Connection, journal: str | None = None) -> AsyncIterator[Fence]:
        self._operator = Operator(connection, "operator", answer_timeout_ms=_HEALTHY_S * 1000)
        alerts = with_all_clear(self._resolve, self._note_all_clear)
        tools = {self._plain, *self._tools.values()}
        async with Fence.open(
            tools, connection=connection, journal=journal, on_attention=alerts, name=None, tenant=None
        ) as self._fence:
            yield self._fence

    async def run(self, until_order: int, at_once: int) -> None:
        """Run the conversations up to this order, and wait until no call has work left."""

        async def converse_in_turn() -> None:
            while self.started < until_order and not self.is_stopped:
                orders = range(self.started, self.started + _ORDERS_IN_A_CONVERSATION)
                self.started = orders.stop
                await self._converse(orders)

        await asyncio.gather(*(converse_in_turn() for _ in range(at_once)))
        idle_checks = 0
        while idle_checks < 3:  # a late answer is in no count while it is on its way to the log
            await asyncio.sleep(1)
            health = self._fence.health()
            is_busy = self._running_late or health.running_calls or health.pending_undos or health.escalated_calls
            idle_checks = 0 if is_busy else idle_checks + 1

    async def _converse(self, orders: range) -> None:
        number = orders.start // _ORDERS_IN_A_CONVERSATION
        conversation = f"chat-{number}"
        answered = {}
        for order in orders:
            try:
                with self._fence.step(conversation, step=order, tool_call_id="a"):
                    answered[await self._order(order)] = order
            except (NotDone, RefusedError, TimeoutError):
                self.counts["not done"] += 1
            else:
                self.counts["done"] += 1
                self.told[order] = 1
        if number % MISSED_EVERY == 0:
            await self._fence.missed(conversation)
        if number % ROLLBACK_EVERY == 0 and all(map(_can_be_rolled_back, orders)):
            self.counts["rollbacks"] += 1
            for undone in (await self._fence.rollback(conversation)).undone:
                if undone.call_id in answered:
                    self.told[answered[undone.call_id]] = 0

    async def _order(self, order: int) -> str:
        """Place an order, and return the id of its call."""
        kind = kind_of(order)
        tool = self._tools.get(kind, self._plain)
        if kind == "key":
            await tool(order)
            with self._fence.step(f"repeat-{order}", step=1, tool_call_id="a"):
                return await tool(order)
        if kind == "cancelled caller":
            with self._fence.step(f"cancelled-{order}", step=1, tool_call_id="a", on_cancel="undo"):
                return await asyncio.wait_for(tool(order), _SHORT_S / 2)
        if kind.endswith("transaction"):
            async with self._fence.transaction(f"order {order}"):
                call_id = await tool(order)
                if kind == "failed transaction":
                    raise RefusedError
            return call_id
        return await tool(order)

    def wrong_orders(self) -> list[int]:
        """The orders whose effects in the backend are not what their callers were told."""
        return [order for order, pair in enumerate(zip(self.effects, self.told, strict=True)) if pair[0] != pair[1]]


def _can_be_rolled_back(order: int) -> bool:
    """A rollback would wait for the operator, or for minutes of backoff."""
    return not kind_of(order).startswith(("operator", "undo fails until"))
