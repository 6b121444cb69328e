"""Run a plan of `defaults` for each customer, on common replicas."""

import asyncio
import random
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from itertools import count

from epochfence.agents import Fence, KeyConflictError, NotDone
from epochfence.agents.loop import ToolLoop
from epochfence.clients.attention import with_all_clear
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from tests.support.black_box.defaults.judge import find_faults, name_operation
from tests.support.black_box.defaults.plan import Plan
from tests.support.black_box.defaults.play import PATIENCE_S, REST_S, DefaultsScenario, Replica
from tests.support.black_box.defaults.shop import RefusedError, Shop, declare_tools
from tests.support.black_box.fleet import FleetScenario, run_scenario
from tests.support.black_box.tenants.theatre import Theatre
from tests.support.replicas.machines import outside

TENANTS = ("acme", "birch", "cedar")
_REFUSALS = (NotDone, RefusedError, KeyConflictError)

customer = ContextVar("customer")


async def _find_former_tenant(chat):
    return chat.partition("/")[0]


_FORMER_TENANTS = {"none": None, "unknown": None, "name": "acme", "function": _find_former_tenant}


def play_tenants(seed):
    return run_scenario(TenantsScenario(seed), seed)


class TenantsScenario(FleetScenario):
    customer_class = None
    """A subclass of `Customer`, if any."""

    def __init__(self, seed):
        super().__init__(Plan(f"fleet {seed}"))
        self.chance = random.Random(f"tenants {seed}")
        self._former = self.chance.choice(["none", "none", "unknown", "name", "function"])
        self.theatre = Theatre(self.plan, self._note, self._fault)
        self.visitors = count()
        create = self.customer_class or Customer
        self.customers = {tenant: create(self, tenant, Plan(f"{tenant} {seed}")) for tenant in TENANTS}

    async def run(self):
        asyncio.get_running_loop().set_exception_handler(lambda _, context: self._fault("error", repr(context)))
        self._cluster = MemoryCluster()
        try:
            async with self._cluster.connect(), asyncio.timeout(PATIENCE_S):
                if self._former != "none":
                    await self._work_before_tenants()
                self._tasks += [outside(self._supervise(slot)) for slot in range(2)]
                self._start_faults()
                await asyncio.gather(*(one.work() for one in self.customers.values()))
                await asyncio.sleep(REST_S)
                await self._judge_log()
                for one in self.customers.values():
                    one.judge(has_former_calls=self._former != "none")
                if len(self.theatre.list_redeemers()) > 1:
                    self._fault("doubled", "the coupon")
        except TimeoutError:
            self._fault("hang", "a chat or a task still waits")
        finally:
            self._end()

    def _connect(self, opening, *, is_former=False):
        return opening

    def _start_faults(self):
        """For faults beyond the plan's."""

    async def _judge_log(self):
        """For what the shops cannot show."""

    async def _work_before_tenants(self):
        self._note(f"the former tenant is: {self._former}")
        tools = declare_tools(lambda _: self.customers["acme"].shop)
        connection = self._connect(self._cluster.connect(), is_former=True)
        async with Fence.open(tools.values(), connection=connection, tenant=None) as fence:
            with fence.step("acme/old", step=1, tool_call_id="a"), suppress(*_REFUSALS):
                await tools["pay"](invoice=0, cents=1200)
                await tools["send_receipt"](order=7, number=0, text="hi")

    def _get_shop(self, tenant):
        if customer.get(tenant) != tenant:
            self._fault("acts as another tenant", f"{customer.get()} for {tenant}")
        return self.customers[tenant].shop

    async def _live(self, slot, machine):
        customer.set(TENANTS[slot])  # as when a worker opens its fence in its first task
        tools = declare_tools(self._get_shop) | self.theatre.declare_tools()
        options = {"tenant": customer.get, "former_tenant": _FORMER_TENANTS[self._former]}
        on_attention = with_all_clear(self._open_alert, self._close_alert)
        async with (
            self._connect(machine.connect(self._cluster)) as connection,
            Fence.open(tools.values(), connection=connection, on_attention=on_attention, **options) as fence,
        ):
            self._replicas[slot] = Replica(machine, fence, tools)
            await asyncio.Future()

    async def _open_alert(self, story):
        await super()._open_alert(story)
        if story.tenant is None and story.conversation != "acme/old":
            self._fault("an alert without a tenant", story.call_id)
        if story.tool not in ("take_seat", "redeem", "transaction"):
            await self.customers[story.tenant or "acme"]._open_alert(story)

    async def _close_alert(self, story):
        await super()._close_alert(story)
        await self.customers[story.tenant or "acme"]._close_alert(story)


class Customer(DefaultsScenario):
    def __init__(self, fleet, tenant, plan):
        super().__init__(plan)
        self._fleet = fleet
        self._tenant = tenant
        self._others = [other for other in TENANTS if other != tenant]
        self._replicas, self._tasks = fleet._replicas, fleet._tasks
        plan.chats, plan.tasks = {"a": plan.chats["a"][:2]}, plan.tasks[:1]  # three whole plans would be slow
        plan.is_calm &= not any(fleet.plan.crashes)
        self.shop = Shop(plan, self._note, mark=tenant)
        self.conversations = {}

    def _note(self, line):
        self._fleet._note(f"{self._tenant}: {line}")
        if any(other in line for other in self._others):
            self._fault("leak", line)

    def _fault(self, kind, detail):
        self._fleet._fault(kind, f"{self._tenant}: {detail}")

    async def _on_replica(self, slot, work, cancel_after_s=None):
        async def work_as_tenant(replica):
            customer.set(self._tenant)
            await work(replica)

        return await super()._on_replica(slot, work_as_tenant, cancel_after_s)

    def _get_conversation(self, name):
        return self.conversations[name]

    async def work(self):
        chance = self._fleet.chance
        for name in (*self.plan.chats, *(task.id for task in self.plan.tasks)):
            await self._until_done(chance.randrange(2), partial(self._choose_conversation, name))
        chats, tasks = map(self._chat, self.plan.chats), map(self._retry_task, self.plan.tasks)
        await asyncio.gather(*chats, *tasks, self._visit_theatre(chance), self._intrude(chance))

    async def _choose_conversation(self, name, replica):
        """Use the plain name, or else what the refusal advises."""
        for conversation in (name, f"{self._tenant}/{name}"):
            with suppress(UsageError):
                await replica.fence.calls_of(conversation)
                self.conversations[name] = conversation
                return

    def judge(self, *, has_former_calls):
        faults = list(find_faults(self.shop, self.answers, self.removals, set(self.alerts.values())))
        if not (has_former_calls and self._tenant == "acme"):
            faults += self._find_needless_failures()
        if self.plan.is_calm and not has_former_calls:
            faults += self._find_foreign_conflicts()
        for fault in faults:
            self._fault(*fault)

    def _find_foreign_conflicts(self):
        """Alone and without a fault, a customer that asks for a payment or a mail gets one with that key."""
        done = {name_operation(effect.tool, effect.arguments) for effect in self.shop.effects}
        for answer in self.answers:
            is_keyed = answer.order.tool in ("pay", "send_receipt")
            if is_keyed and name_operation(*answer.order) not in done:
                yield "not done without a fault", str(answer)

    # ---- shared data ------------------------------------------------------------------------------------------------

    async def _visit_theatre(self, chance):
        for _ in range(chance.choice([0, 1, 1, 2])):
            await asyncio.sleep(chance.choice([0, 0.2, 3, 50]))
            take_seat = partial(self._take_seat, chance.randrange(2), next(self._fleet.visitors), chance.random() < 0.6)
            await self._on_replica(chance.randrange(2), take_seat)
            await self._until_done(chance.randrange(2), partial(self._redeem, next(self._fleet.visitors)))

    async def _take_seat(self, seat, visitor, regrets, replica):
        try:
            async with replica.fence.transaction(f"{self._tenant}/visit {visitor}"):
                await replica.tools["take_seat"](seat, visitor)
                await asyncio.sleep(1)
                if regrets:
                    raise RefusedError
        except _REFUSALS as error:
            self._note(f"visitor {visitor} gets {error!r} {getattr(error, '__notes__', '')}")

    async def _redeem(self, number, replica):
        try:
            with replica.fence.step(f"{self._tenant}/coupon", step=number, tool_call_id="a"):
                self._note(f"the coupon gives {await replica.tools['redeem']('WELCOME')}")
        except _REFUSALS as error:
            self._note(f"the coupon gives {error!r}")
        else:
            if self._tenant not in self._fleet.theatre.list_redeemers():
                self._fault("told done, but missing", "the coupon")

    # ---- another tenant's conversation ------------------------------------------------------------------------------

    async def _intrude(self, chance):
        await asyncio.sleep(chance.choice([2, 40, 200]))
        victim = self._fleet.customers[chance.choice(self._others)]
        if "a" in victim.conversations:
            await self._until_done(chance.randrange(2), partial(self._try_every_door, victim))

    async def _try_every_door(self, victim, replica):
        fence, chat = replica.fence, victim.conversations["a"]

        async def call():
            with fence.step(chat, step="intruder", tool_call_id="a"):
                await replica.tools["open_ticket"]("intruder")

        async def transaction():
            async with fence.transaction(chat):
                pass

        loop = ToolLoop(fence, chat, [{"role": "user", "content": "Hi"}], replica.tools, turn="a0", after=None)
        doors = [call, transaction, loop.restore, *(partial(use, chat) for use in (fence.calls_of, fence.missed))]
        doors += [partial(fence.rollback, chat), partial(fence.rollback, chat, after_turn=None)]
        owned_calls = [effect.call_id for effect in victim.shop.effects]
        doors += [partial(fence.undo, call_id) for call_id in owned_calls[:2]]
        for door in doors:
            try:
                await door()
            except UsageError as error:
                self._note(f"{error!s:.60}")
            else:
                self._fault("a door is open", repr(door))
