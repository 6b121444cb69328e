"""Reports that are early, late, repeated or stale, from replicas that crash. The backend must end with one mail.

A reporter says what it sees at the backend. So an early no is true when it is sent, and false a little later.
"""

import asyncio
import random
from contextlib import AsyncExitStack, suppress

import pytest

from epochfence import Fence, NotDone, fenced, fenced_idempotent, fenced_irreversible, this_call
from epochfence.agents import ContradictionError, TooEarlyError
from epochfence.clients.operator import Operator
from epochfence.testing import MemoryCluster, run

KINDS = [
    (fenced_irreversible, {}),
    (fenced_irreversible, {"max_attempts": 1}),
    (fenced_idempotent, {}),
    (fenced_idempotent, {"unattended": True}),
    (fenced, {"undo": None}),
]


class World:
    def __init__(self, seed):
        self.chance = random.Random(seed)
        self.cluster = MemoryCluster()
        self.decorator, self.options = self.chance.choice(KINDS)
        self.faults = [self.chance.choice(["dropped", "lost", "lands late", "slow"]) for _ in range(2)]
        self.sent, self.mails, self.accepted = [], [], {}

    def deliver(self, uuid):
        if self.decorator is not fenced_idempotent or uuid not in self.mails:
            self.mails.append(uuid)

    async def open(self, stack):
        @self.decorator(key="order", timeout=10, settle=5, **self.options)
        async def send(order: int) -> str:
            self.sent.append(uuid := this_call().uuid)
            fault = self.faults.pop() if self.faults else None
            if fault == "lands late":
                asyncio.get_running_loop().call_later(self.chance.uniform(0, 14.5), self.deliver, uuid)
            elif fault != "dropped":
                self.deliver(uuid)
            if fault == "slow":
                await asyncio.sleep(self.chance.uniform(0, 25))
            elif fault is not None:
                raise ConnectionResetError
            return "sent"

        connection = await stack.enter_async_context(self.cluster.connect())
        fence = Fence.open([send], connection=connection, tenant=None, close_timeout=1)
        return connection, await stack.enter_async_context(fence), send

    async def report(self, fence, uuid):
        happened = uuid in self.mails
        with suppress(TooEarlyError):
            await fence.resolve(uuid, happened=happened, by="witness", **({"result": "sent"} if happened else {}))
            assert self.accepted.setdefault(uuid, happened) == happened

    async def contradict(self, fence, uuid):
        with pytest.raises((ContradictionError, TooEarlyError)):
            await fence.resolve(uuid, happened=not self.accepted[uuid], by="a stale page")

    async def act(self, fence, send):
        if not self.sent or self.chance.random() < 0.4:
            with suppress(NotDone):
                await send(7)
        elif (uuid := self.chance.choice(self.sent)) in self.accepted and self.chance.random() < 0.4:
            await self.contradict(fence, uuid)
        else:
            await self.report(fence, uuid)

    async def act_and_crash(self):
        """Cut a replica off from the log at one of its first writes."""
        acting = asyncio.Event()

        async def live():
            async with AsyncExitStack() as stack:
                connection, fence, send = await self.open(stack)
                append, remaining = connection.append, [self.chance.randrange(1, 20)]

                async def append_or_die(event):
                    remaining[0] -= 1
                    if remaining[0] < 0:
                        acting.set()
                        await asyncio.Event().wait()
                    return await append(event)

                connection.append = append_or_die
                try:
                    await self.act(fence, send)
                finally:
                    acting.set()

        life = asyncio.create_task(live())
        await acting.wait()
        while not life.done():
            life.cancel()
            await asyncio.sleep(0.5)
        if not life.cancelled():
            life.result()

    async def play(self):
        async with AsyncExitStack() as stack:
            replicas = [(await self.open(stack))[1:] for _ in range(2)]
            tasks = []
            for _ in range(8):
                is_crash = self.chance.random() < 0.25
                action = self.act_and_crash() if is_crash else self.act(*self.chance.choice(replicas))
                tasks.append(asyncio.create_task(action))
                await asyncio.sleep(self.chance.choice([0, 0.001, 1, 6, 20]))
            await asyncio.gather(*tasks)
            fence, send = replicas[0]
            self.faults.clear()
            await asyncio.sleep(120)
            for uuid in dict.fromkeys([*self.sent, *(call.uuid for call in await fence.in_doubt())]):
                await self.report(fence, uuid)
            assert await send(7) == "sent"
            await asyncio.sleep(120)
            assert len(self.mails) == 1
            assert await Operator(await stack.enter_async_context(self.cluster.connect()), "ada").standing() == []
        assert self.cluster.prove().holds


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(200))
def test_true_reports_neither_double_nor_lose_an_effect(seed):
    async def play():
        await World(seed).play()

    run(play())
