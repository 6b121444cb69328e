"""The scenario of `tenants` on an encrypted log. The keyring has outages, and in most seeds one customer is erased.

- The others' judges must pass as before, and a client that meets an outage sends its request again.
- No stored byte has a customer's values.
- No tool starts for the erased customer afterwards, nothing is done twice, and its log has no readable call.
- Unless the erasure abandons calls, none of its calls is open then.
"""

import asyncio
import random
from contextlib import suppress

from epochfence.agents import FenceAwayError
from epochfence.clients.encryption.data_key import KeyState
from epochfence.conventions.arguments import parse_tenant
from epochfence.conventions.encrypted import ERASED, describe_unreadable
from epochfence.errors import ClusterError, TenantErasedError, UsageError
from epochfence.operations.erasing import cancel_erasure, erase_tenant
from tests.support.black_box.defaults.judge import find_faults
from tests.support.black_box.fleet import run_scenario
from tests.support.black_box.tenants.play import TENANTS, Customer, TenantsScenario
from tests.support.keyrings import MemoryKeyring, list_stored_bytes, with_keyring
from tests.support.replicas.machines import outside

_VALUES = (b'"cents"', b'"title"', b'"for"', b"bad gateway", b"WELCOME", b"edit after", b"seat 0", b"seat 1")


def play_keyring(seed):
    return run_scenario(KeyringScenario(seed), seed)


class _Customer(Customer):
    async def _on_replica(self, slot, work, cancel_after_s=None):
        """As a task queue does, try again after an outage, and stop for good once the customer is erased."""
        errors = []

        async def catch(replica):
            try:
                await work(replica)
            except (FenceAwayError, TenantErasedError) as error:
                errors.append(error)

        has_ended = await super()._on_replica(slot, catch, cancel_after_s)
        for error in errors:
            self._note(f"a request gets {error!r}")
            if isinstance(error, TenantErasedError) and self._tenant != self._fleet.leaver:
                self._fault("refused as erased", str(error))
            if isinstance(error, FenceAwayError) and not self._fleet.outages:
                self._fault("away without an outage", str(error))
            await asyncio.sleep(10)
        if self._tenant == self._fleet.leaver and self._fleet.erased_s is not None:
            await self._fleet.never.wait()
        return has_ended and not errors

    async def work(self):
        working = outside(super().work())
        ends = [working, self._fleet.erasing] if self._tenant == self._fleet.leaver else [working]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if not working.done() and self._fleet.erased_s is not None:
            await asyncio.sleep(120)  # for its requests in flight to meet the erasure
            working.cancel()
        else:
            await working

    async def _choose_conversation(self, name, replica):
        self.conversations[name] = f"{self._tenant}/{name}"

    async def _intrude(self, chance):
        """`tenants` tries the doors between customers."""

    def judge(self, *, has_former_calls):
        if self._tenant != self._fleet.leaver or self._fleet.erased_s is None:
            return super().judge(has_former_calls=has_former_calls)
        for fault in find_faults(self.shop, [], {}, set()):
            self._fault(*fault)
        for effect in self.shop.effects:
            if effect.sent_s > self._fleet.erased_s and not self._fleet.abandons:
                self._fault("a tool ran after the erasure", str(effect))
        return None


class KeyringScenario(TenantsScenario):
    customer_class = _Customer

    def __init__(self, seed):
        super().__init__(seed)
        chance = random.Random(f"keyring {seed}")
        self.keyring = MemoryKeyring()
        self.outages = [(chance.choice([0, 1, 20, 90]), chance.choice([2, 8, 40])) for _ in range(chance.randrange(3))]
        self.leaver = chance.choice([None, *TENANTS])
        self.abandons = chance.random() < 0.5
        self._cancels = chance.random() < 0.3
        self._erase_after_s = chance.choice([0.3, 2, 10, 45, 120])
        self.erased_s = None
        self.erasing = None
        self.never = asyncio.Event()
        """The erased customer's tasks wait here. On a future of its own, one could be collected while pending."""
        self._is_adopted = self._former != "none" and chance.random() < 0.5
        for tenant, one in self.customers.items():
            one.plan.is_calm &= not self.outages and tenant != self.leaver

    def _connect(self, opening, *, is_former=False):
        return opening if is_former and self._is_adopted else with_keyring(opening, self.keyring)

    def _start_faults(self):
        self.erasing = outside(self._erase())
        self._tasks += [self.erasing, outside(self._have_outages())]

    async def _have_outages(self):
        for pause_s, down_s in self.outages:
            await asyncio.sleep(pause_s)
            self._note(f"the keyring is down for {down_s} s")
            self.keyring.is_down = True
            await asyncio.sleep(down_s)
            self.keyring.is_down = False

    async def _erase(self):
        if self.leaver is None:
            return
        await asyncio.sleep(self._erase_after_s)
        async with with_keyring(self._cluster.connect(), self.keyring) as connection:
            for _ in range(4):
                with suppress(ClusterError, UsageError):  # an outage, or the customer has made no call yet
                    erasure = await erase_tenant(connection, self.leaver, by="test", apply=True, abandon=self.abandons)
                    self._note(str(erasure))
                    if erasure.is_erased:
                        self.erased_s = asyncio.get_running_loop().time()
                        return
                    if self._cancels:
                        break
                await asyncio.sleep(30)
            while True:
                with suppress(ClusterError):
                    try:
                        await cancel_erasure(connection, self.leaver, by="test")
                    except TenantErasedError:  # an outage came between the log's entry and the keyring
                        await erase_tenant(connection, self.leaver, by="test", apply=True)
                        self.erased_s = asyncio.get_running_loop().time()
                    except UsageError:
                        pass
                    return
                await asyncio.sleep(10)

    async def _judge_log(self):
        await self.erasing
        if not self._is_adopted:
            stored = b"\0".join(list_stored_bytes(self._cluster))
            for value in filter(stored.__contains__, _VALUES):
                self._fault("plain in the log", value.decode())
        if self.erased_s is None:
            return
        if self.keyring.find(self.leaver).state is not KeyState.ERASED:
            self._fault("the key survives", self.leaver)
        async with with_keyring(self._cluster.connect(), self.keyring) as connection:
            for committed in self._cluster.decisions():
                dispatch = committed.decision.dispatch
                if dispatch and parse_tenant(dispatch.arguments) == self.leaver and "rollback" not in dispatch.tool:
                    arguments = (await connection.decrypt(committed)).decision.dispatch.arguments
                    if describe_unreadable(arguments) != ERASED:
                        self._fault("readable after the erasure", committed.decision.call_id)
