"""Blocks of calls, the requests that take them back, and the real replicas that run both.

A block is a list of (kind, name, inner block). The name of a keyed call is its key. The kind `failing` is a
transaction whose block raises at its end.
"""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple
from unittest import mock

from epochfence.agents import Fence, fenced, this_call
from epochfence.agents.scope.call_sites import CURRENT_SCOPE
from epochfence.calls.call_log import CallLog
from epochfence.calls.rollback.operator_rollback import OperatorRollback
from epochfence.testing import MemoryCluster
from tests.support.replicas.holds.model import Model
from tests.support.replicas.machines import Machine


def transaction(name, *inner):
    return "transaction", name, inner


def plain(name, *inner):
    return "plain", name, inner


VISA = "keyed", "visa", ()
KIT = "keyed", "kit", (plain("part"), VISA)

BLOCKS = {
    "bare": [VISA],
    "held": [transaction("t", VISA, plain("seat"))],
    "nested": [transaction("t", transaction("u", VISA), VISA)],
    "kit": [KIT],
    "held-kit": [plain("tour", KIT)],
    "siblings": [VISA, transaction("t", KIT)],
}
"""The blocks with which a run begins."""
_ALL_BLOCKS = BLOCKS | {"failing": [("failing", "f", (transaction("u", KIT), VISA))]}


class _BlockFailsError(Exception):
    pass


class Request(NamedTuple):
    """`rollback` a conversation, after a call or whole; `undo` a call; or `book` a block in a new conversation."""

    do: str
    what: str = ""
    call: int | None = None
    """The call's number, in the order in which the calls have started."""

    def __str__(self):
        return " ".join(str(part) for part in self if part not in ("", None))

    def on(self, model, conversation="c"):
        """Let a model do it. Returns the calls that were asked for."""
        call = None if self.call is None else model.calls[self.call]
        if self.do == "book":
            return model.make(_ALL_BLOCKS[self.what], conversation)
        return model.undo(call) if self.do == "undo" else model.roll_back(self.what, call)


def model_of(first, second):
    """The model after the conversation `a` has made the first block, and `b` the second."""
    model = Model()
    model.make(BLOCKS[first], "a")
    model.make(BLOCKS[second], "b")
    return model


def effects_of(model):
    return Counter(call.name for call in model.calls if not call.is_gone and call.kind != "transaction")


class _WatchedLog(CallLog):
    """Puts a spy around each ledger that it hands out."""

    def __init__(self, connection):
        super().__init__(connection, "operator", 30_000)
        self._spies = []

    def ledger(self, definition):
        self._spies.append(mock.Mock(wraps=super().ledger(definition)))
        return self._spies[-1]

    @property
    def has_written(self):
        return any(spy.append.called or spy.close.called for spy in self._spies)


class World:
    """A log, and a shop whose effects are named by the call_ids that made them."""

    def __init__(self):
        self.cluster = MemoryCluster(2)
        self.shop = {}
        self.started, self.undone = [], []

    @property
    def effects(self):
        return Counter(self.shop.values())

    @property
    def unfinished(self):
        return [record.call_id for record in self.cluster.records() if not record.closed]

    async def preview(self, request):
        """The state of each call in the lines of `epochfence undo`, and whether the preview has written anything."""
        call_id = None if request.call is None else self.started[request.call]
        async with self.cluster.connect() as connection:
            asked = OperatorRollback(log := _WatchedLog(connection))
            if request.do == "undo":
                await asked.select_call(call_id)
            else:
                await asked.select_conversation(request.what, call_id, None)
            return {line.call_id: line.state for line in await asked.preview()}, log.has_written


class Replica:
    """A real fence on a machine that can stand still."""

    def __init__(self, world, name):
        self._world, self.machine = world, Machine(name)

        async def remove(call_id):
            world.undone.append(call_id)
            world.shop.pop(call_id, None)

        async def add(call_id, name):
            world.shop[call_id] = name

        async def undo(undo):
            await self.machine.request("shop: undo", lambda: remove(undo.run.call_id))

        async def work(name: str, inner: list) -> list[str]:
            world.started.append(call_id := this_call().call_id)
            relied_on = await self._make(inner)
            await self.machine.request("shop: add", lambda: add(call_id, name))
            return [*relied_on, call_id]

        common = {"undo": undo, "timeout": 20, "settle": 0}
        self._tools = {
            "plain": fenced(name="plain", **common)(work),
            "keyed": fenced(name="keyed", key=lambda args: args["name"], share_result=True, **common)(work),
        }

    @asynccontextmanager
    async def _open(self):
        async with (
            self.machine.connect(self._world.cluster) as connection,
            Fence.open(self._tools.values(), connection=connection, tenant=None) as self.fence,
        ):
            yield

    async def start(self, until):
        opened = asyncio.get_running_loop().create_future()

        async def live():
            async with self._open():
                opened.set_result(None)
                await until.wait()

        living = self.machine.start(live())
        await asyncio.wait([opened, living], return_when=asyncio.FIRST_COMPLETED)
        return self if opened.done() else living.result()

    async def _make(self, block):
        """Returns the call_ids of the effects that the answers name."""
        relied_on = []
        for kind, name, inner in block:
            if kind == "transaction":
                relied_on += await self._transaction(name, inner)
            elif kind == "failing":
                with suppress(_BlockFailsError):
                    await self._transaction(name, inner, fails=True)
            else:
                relied_on += await self._tools[kind](name, [list(call) for call in inner])
        return relied_on

    async def _transaction(self, name, block, fails=False):
        async with self.fence.transaction(name, timeout=20):
            self._world.started.append(CURRENT_SCOPE.get().parent_execution.call_id)
            relied_on = await self._make(block)
            if fails:
                raise _BlockFailsError
        return relied_on

    def do(self, request, conversation="c"):
        """Start a request on this replica's machine."""
        return self.machine.start(self._do(request, conversation))

    async def _do(self, request, conversation):
        call_id = None if request.call is None else self._world.started[request.call]
        if request.do == "undo":
            return await self.fence.undo(call_id)
        if request.do == "rollback":
            return await self.fence.rollback(request.what, after=call_id)
        with self.fence.step(conversation, step=1, tool_call_id="t"):
            return await self._make(_ALL_BLOCKS[request.what])
