"""The world that tools act on, and the tools and compensators: what they do is the seed's, what they promise is kept.

A call's terms say which promises its world can give (docs/protocol.md). REPORT: the resource remembers the highest
token, so that an effect may land long after its process is dead. COMPENSATE: it remembers nothing, so an effect lands
within the function or never, and a function that never ends has none.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass

from epochfence.clients.compensator import CompensationRun, NotCompensated
from epochfence.clients.function_runner import NoEffect, ToolRun
from epochfence.clients.planner import Terms
from epochfence.clients.token import FenceToken
from epochfence.protocol.vocabulary import Action, Orphans
from tests.support.seeded.auditor import Auditor
from tests.support.seeded.chance import Chance


@dataclass(frozen=True, slots=True)
class Plan:
    """A call that a planner means to make. `way`: how it goes about it."""

    call_id: str
    key: str
    way: str
    tool: str
    terms: Terms
    timeout_ms: int
    begins_s: float

    @property
    def final(self) -> bool:
        """Whether the resource remembers the highest token."""
        return self.terms.orphans is Orphans.REPORT


class FencedOffError(Exception):
    """The resource has seen a higher token."""


class World:
    """Effects by the call's own key; setting one twice is setting it once."""

    def __init__(self, chance: Chance, auditor: Auditor, plans: list[Plan]) -> None:
        self.plans = {plan.call_id: plan for plan in plans}
        self.effects: set[str] = set()
        self.at_work = 0
        """Functions and requests that can still have an effect."""
        self._chance, self._auditor = chance, auditor
        self._highest: dict[str, FenceToken] = {}
        self._starts: Counter[tuple[str, FenceToken]] = Counter()

    def has(self, plan: Plan) -> bool:
        """Whether the call's effect is there."""
        return plan.call_id in self.effects

    # ---- a tool ---------------------------------------------------------------------------------------------------

    async def tool(self, run: ToolRun) -> bytes:
        """Run by a gateway or a planner."""
        plan, dice = self.plans[run.call_id], self._chance.dice
        self._auditor.acts(run.call_id, Action.CALL, run.token)
        self._starts[run.call_id, run.token] += 1
        if self._starts[run.call_id, run.token] > 1 and plan.tool != "idempotent":
            self._chance.problem(f"{run.call_id} is started twice under {run.token}")
        fate = dice.choice(("in time", "in time", "late", "never", "raises before", "raises after", "no effect"))
        if fate == "no effect" and plan.tool == "idempotent":
            fate = "in time"  # another execution under the token may have had one
        self._chance.counts[f"tool: {fate}"] += 1
        self._chance.note(f"{run.call_id} runs under {run.token}: {fate}")
        if fate == "never":
            if plan.final and dice.random() < 0.5:
                self._send(plan, run.token, dice.uniform(0, 20))
            await asyncio.Event().wait()
        self.at_work += 1
        try:
            return await self._work(plan, run.token, fate)
        finally:
            self.at_work -= 1

    async def _work(self, plan: Plan, token: FenceToken, fate: str) -> bytes:
        timeout_s, dice = plan.timeout_ms / 1000, self._chance.dice
        takes_s = timeout_s * (dice.uniform(1, 3) if fate == "late" else dice.uniform(0.01, 0.4))
        before_s = takes_s * dice.random()
        if fate in ("raises before", "no effect"):
            await asyncio.sleep(takes_s)
            raise NoEffect("sold out") if fate == "no effect" else OSError("no connection")
        if plan.final and dice.random() < 0.5:
            landed = self._send(plan, token, before_s)
            await asyncio.sleep(before_s)
            await landed
        else:
            await asyncio.sleep(before_s)
            self._land(plan, token)
        await asyncio.sleep(takes_s - before_s)
        if fate == "raises after":
            raise OSError("the connection broke")
        return f"done under {token.epoch}".encode()

    def _send(self, plan: Plan, token: FenceToken, after_s: float) -> "asyncio.Future[None]":
        """A request is on its way: it lands, whoever sent it may be dead."""
        landed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.at_work += 1

        def land() -> None:
            self.at_work -= 1
            try:
                self._land(plan, token)
                if not landed.done():
                    landed.set_result(None)
            except FencedOffError as error:
                if not landed.done():
                    landed.set_exception(error)
                    landed.exception()  # it may be that nobody waits

        asyncio.get_running_loop().call_later(after_s, land)
        return landed

    def _land(self, plan: Plan, token: FenceToken) -> None:
        self._pass_guard(plan, token)
        self.effects.add(plan.call_id)
        self._chance.note(f"{plan.call_id}: its effect landed under {token}")

    def _pass_guard(self, plan: Plan, token: FenceToken) -> None:
        if not plan.final:
            return
        if token < self._highest.get(plan.call_id, token):
            self._chance.counts["refused by the resource"] += 1
            raise FencedOffError(f"{token} is fenced off")
        self._highest[plan.call_id] = token

    # ---- a compensator --------------------------------------------------------------------------------------------

    async def undo(self, run: CompensationRun) -> None:
        """Run by a compensator."""
        plan = self.plans[run.call_id]
        self._auditor.acts(run.call_id, Action.COMPENSATE, run.token)
        await asyncio.sleep(self._chance.delay_s(0.05))
        if self._chance.strikes("compensator fails", 0.1, run.call_id):
            raise NotCompensated("not now")
        if self._chance.strikes("compensator raises", 0.05, run.call_id):
            raise OSError("no connection")
        self._pass_guard(plan, run.token)
        self.effects.discard(plan.call_id)
        self._chance.note(f"{plan.call_id}: its effect is absent, says {run.token}")
        if self._chance.strikes("compensator raises, and had undone it", 0.05, run.call_id):
            raise OSError("the connection broke")
        await asyncio.sleep(self._chance.delay_s(0.05))
