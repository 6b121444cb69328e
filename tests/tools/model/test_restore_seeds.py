"""Take a point at any moment, let the old world run on, restore, and judge the backend by what callers heard."""

import asyncio
import random
import re
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import count

import pytest

from epochfence.agents import Fence, NotDone, fenced_create, fenced_idempotent, fenced_irreversible, fenced_overwrite
from epochfence.audit.summaries import read_summaries
from epochfence.calls.recovery.restored_calls import STATE_LOST
from epochfence.clients import Committed, Compensator, MemoryJournal, Planner, Terms, ToolGateway
from epochfence.clients.connections.interface import ConnectionClosedError
from epochfence.clients.operator import Operator
from epochfence.errors import EpochfenceError
from epochfence.stories.causes import cause_key
from epochfence.testing import MemoryCluster, run
from epochfence.wire.codec import build_event_decoders
from tests.support.logs.restored_cluster import restore, take_point

FENCED = ("create", "mail", "found", "idempotent", "overwrite")
KINDS = (*FENCED, "transaction", "rollback", "gateway", "replay")
FAST = {"timeout": 3, "settle": 4, "key": "order"}


class Backend:
    """It outlives the log. An order's name begins with its kind."""

    def __init__(self, chance):
        self.chance = chance
        self.stock = Counter()
        self.used_keys = set()
        self.is_healthy = False

    def apply(self, order):
        if order.startswith(("idempotent", "replay")) and order in self.used_keys:
            return
        self.used_keys.add(order)
        self.stock[order] += 1

    async def write(self, order):
        fault = "" if self.is_healthy else self.chance.choice(["", "", "", "slow", "lost answer", "lost request"])
        if fault != "lost request":
            asyncio.get_running_loop().call_later(self.chance.uniform(0, 0.5), self.apply, order)
        await asyncio.sleep(5 if fault == "slow" else self.chance.uniform(0.6, 2))
        if fault.startswith("lost"):
            raise ConnectionError("reset")
        return "done"

    async def remove(self, order):
        await asyncio.sleep(0.3)
        if self.stock.pop(order, 0):
            self.used_keys.discard(order)

    def build_tools(self):
        async def undo(call):
            await self.remove(call.args["order"])

        async def lookup(call):
            return "done" if self.stock[call.args["order"]] else None

        async def read(args):
            return self.stock[args["order"]]

        decorators = {
            "create": fenced_create(undo=undo, name="create", **FAST),
            "mail": fenced_irreversible(name="mail", **FAST),
            "found": fenced_create(undo=undo, lookup=lookup, in_doubt="finish", name="found", **FAST),
            "idempotent": fenced_idempotent(undo=undo, name="idempotent", **FAST),
            "overwrite": fenced_overwrite(
                undo=undo,
                before=read,
                after=lambda call: 1,
                resource=lambda args: args["order"],
                name="overwrite",
                **FAST,
            ),
        }

        def build(decorator):
            async def write(order: str) -> str:
                return await self.write(order)

            return decorator(write)

        return {kind: build(decorator) for kind, decorator in decorators.items()}


class Clients:
    """An agent, a planner, a gateway and a compensator on one log."""

    def __init__(self, backend, cluster):
        self.backend, self.cluster = backend, cluster
        self.tools = backend.build_tools()

    @asynccontextmanager
    async def start(self):
        async def write(tool_run):
            return await self.backend.write(tool_run.call_id)

        async def undo(undo_run):
            await self.backend.remove(undo_run.call_id)

        async with AsyncExitStack() as stack:
            enter = stack.enter_async_context
            self.connection = connection = await enter(self.cluster.connect())
            self.fence = await enter(Fence.open(self.tools.values(), connection=connection, tenant=None))
            await enter(Compensator(connection, {"write": undo}, journal=MemoryJournal()))
            await enter(ToolGateway(connection, {"write": write}, journal=MemoryJournal()))
            self.planner = await enter(Planner(connection, "shop"))
            yield self

    async def order(self, order):
        """Return whether the caller hears that its effects stand."""
        kind = order.partition("-")[0]
        if kind in ("gateway", "replay"):
            terms = Terms("REPLAY", max_epochs=3) if kind == "replay" else Terms()
            options = {"call_id": order, "idempotency_key": order, "timeout_ms": 3_000, "terms": terms}
            return isinstance(await self.planner.call("write", **options), Committed)
        with suppress(NotDone):
            if kind == "transaction":
                async with self.fence.transaction(order, timeout=10):
                    for part in list_parts(order):
                        await self.tools["create"](part)
                return True
            for step, part in enumerate(list_parts(order)):
                with self.fence.step(order, step=step, tool_call_id="a"):
                    await self.tools.get(kind, self.tools["create"])(part)
            if kind != "rollback":
                return True
        if kind == "rollback":
            await self.fence.rollback(order)
        return False


def list_parts(order):
    return [f"{order}-a", f"{order}-b"] if order.startswith(("transaction", "rollback")) else [order]


class Disaster:
    def __init__(self, seed, directory):
        self.chance, self.directory = random.Random(seed), directory
        self.backend = Backend(self.chance)
        self.heard = {}
        self.seen = Counter()

    async def work(self, clients):
        async def order(name):
            with suppress(EpochfenceError):
                self.heard[name] = await clients.order(name)

        async with clients.start(), asyncio.TaskGroup() as orders:
            for number in count():
                orders.create_task(order(f"{self.chance.choice(KINDS)}-{number}"))
                await asyncio.sleep(self.chance.uniform(0, 0.3))

    async def lose_the_old_world(self):
        chance, old = self.chance, MemoryCluster(2)
        clients = Clients(self.backend, old)
        life = asyncio.create_task(self.work(clients))
        await asyncio.sleep(chance.uniform(0.1, 9))
        if chance.random() < 0.6:
            old.stop_processor()
            await asyncio.sleep(chance.uniform(0, 2))
        take_point(old, self.directory)
        self.decided_at_point = {(one.partition, one.decision.seq) for one in old.decisions()}
        self.owed = {record.call_id for record in old.records() if record.status == "COMPENSATING"}
        self.known = read_requests(old)
        old.start_processor()
        await asyncio.sleep(chance.choice([0, 1, 3, 12]))
        asyncio.get_running_loop().set_exception_handler(ignore_the_loss)
        clients.connection.close()
        while not life.done():
            life.cancel()
            await asyncio.wait([life], timeout=1)
        life.cancelled() or life.exception()
        await asyncio.sleep(0.5)  # the last requests land
        return old

    def is_known(self, order):
        """Whether the point has a request of this order. The others are the stated loss."""
        return any(f'"{order}"' in text or f"{order}-" in text or text.startswith(f"{order} ") for text in self.known)

    async def play(self):
        old = await self.lose_the_old_world()
        stock, at_loss = self.backend.stock, +self.backend.stock
        confirmed = [part for order, is_done in self.heard.items() if is_done for part in list_parts(order)]
        assert {at_loss[part] for part in confirmed} <= {1}
        self.backend.is_healthy = True
        new, escalated = restore(self.directory, old)
        self.assert_nothing_is_dispatched(new, escalated)
        old_epochs = {record.call_id: record.live_epoch for record in old.records() if record.tool == "write"}
        assert all(one.live_epoch > old_epochs.get(one.call_id, 0) for one in new.records() if one.call_id in escalated)

        async with Clients(self.backend, new).start() as clients:
            await asyncio.sleep(120)
            assert not stock - at_loss, "the restore has run a tool"
            assert [part for part in confirmed if stock[part] != 1] == []
            self.assert_owed_undos_have_run(new, escalated)

            # Callers repeat their requests, whatever they have heard.
            orders = [order for order in self.list_orders(at_loss) if self.is_known(order)]
            answers = await asyncio.gather(*map(clients.order, orders))
            await asyncio.sleep(120)
            assert max(stock.values(), default=0) <= 1
            assert [part for part in confirmed if stock[part] != 1] == []
            for order, is_done in zip(orders, answers, strict=True):
                assert not is_done or all(stock[part] for part in list_parts(order)), order

            await self.resolve(clients, escalated, confirmed)
        assert new.prove().holds

    def list_orders(self, at_loss):
        names = {*self.heard, *(part.removesuffix("-a").removesuffix("-b") for part in at_loss)}
        return sorted(name for name in names if not name.startswith("rollback"))

    def assert_nothing_is_dispatched(self, new, escalated):
        """A plain consumer acts on every dispatch that it has not seen yet."""
        for committed in new.decisions():
            decision = committed.decision
            if (committed.partition, decision.seq) not in self.decided_at_point and decision.dispatch is not None:
                assert decision.dispatch.runner in (None, "nobody")
                assert decision.call_id not in escalated or decision.call_id in self.owed
            if decision.is_lost_outcome:
                self.seen[f"escalated by {decision.event}"] += 1

    def assert_owed_undos_have_run(self, new, escalated):
        for summary in read_summaries(new, self.owed.difference(escalated)):
            assert summary.state != "being undone", summary.call_id
            self.seen["owed"] += summary.state == "undone"
        for request in self.known:
            if request.startswith("rollback/"):
                conversation = re.search(r"rollback-[0-9]+", request)[0]
                assert not any(self.backend.stock[part] for part in list_parts(conversation))
                self.seen["rolled back"] += 1
        for summary in read_summaries(new, escalated):
            if summary.tool.endswith("found") and summary.conversation.startswith("found"):
                assert summary.state == ("kept" if self.backend.stock[summary.conversation] else "undone")
                self.seen[f"looked up and {summary.state}"] += 1
            elif summary.state == "needs a person":
                assert cause_key(summary) == "restore"

    async def resolve(self, clients, escalated, confirmed):
        """The operator keeps what callers rely on, and has the rest undone."""
        operator, stock = Operator(clients.connection, "operator"), self.backend.stock
        unwanted = {}
        for summary in read_summaries(clients.cluster, escalated):
            order = summary.conversation or summary.call_id
            if summary.state != "needs a person":
                continue
            is_kept = list_parts(order)[0] in confirmed or not summary.has_undo
            resolution = operator.keep if is_kept else operator.compensate_again
            assert [response async for response in resolution(summary.call_id)]
            if not is_kept and not order.startswith("transaction"):
                unwanted[summary.call_id] = summary
        await asyncio.sleep(120)
        assert [part for part in confirmed if stock[part] != 1] == []
        for summary in read_summaries(clients.cluster, unwanted):
            order = summary.conversation or summary.call_id
            if summary.refusal != STATE_LOST:
                assert (summary.state, stock[order]) == ("undone", 0)
                self.seen["undone"] += 1


def ignore_the_loss(loop, context):
    if not isinstance(context.get("exception"), ConnectionClosedError):
        loop.default_exception_handler(context)


def read_requests(cluster):
    """The id and arguments of each call in the log, as text."""
    decode, topic = build_event_decoders(cluster.lookup)[0], cluster.facts.input_topics[0]
    records = (record for number in cluster.partitions for record in cluster.partition(number).topics[topic])
    calls = (decode(record.key, record.value) for record in records)
    return [f"{call.call_id} {(call.arguments or b'').decode()}" for call in calls if call.max_epochs]


def play(seed, directory):
    disaster = Disaster(seed, directory)
    run(disaster.play())
    return +disaster.seen


def test_the_first_seeds_reach_every_kind_of_case(tmp_path):
    seen = sum((play(seed, tmp_path / str(seed)) for seed in (10, 11)), Counter())
    assert seen.keys() >= {"escalated by TOOL_CALL", "escalated by TIMEOUT", "escalated by RESULT", "owed"}
    assert seen.keys() >= {"looked up and kept", "looked up and undone", "undone", "rolled back"}


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(12, 27))
def test_a_restore_repeats_nothing_and_removes_nothing(seed, tmp_path):
    play(seed, tmp_path / "point")
