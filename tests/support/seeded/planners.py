"""What a run's planners mean to do, and how they go about it: after a crash they do it again with the same ids."""

import asyncio

from epochfence.clients.function_runner import NoEffect, ToolRun
from epochfence.clients.outcomes import Permit, PermitOrOutcome, Unknown
from epochfence.clients.planner import GATEWAY, Planner, Terms
from epochfence.errors import EpochfenceError
from epochfence.protocol.vocabulary import Orphans, Policy
from tests.support.seeded.auditor import Auditor
from tests.support.seeded.backend import Plan, World
from tests.support.seeded.chance import Chance
from tests.support.seeded.cluster import SeededCluster

WAYS = ("call", "open", "run", "step by step", "cancel", "cancel at once")
_OWN = ("run", "step by step")
_PAUSE_S = 2.0


def draw_plans(chance: Chance) -> list[Plan]:
    """The calls of a run.

    A planner that dies leaves what it ran itself unanswered, so those calls need a resource that remembers tokens.
    """
    dice = chance.dice
    plans = []
    count, last_begins_s = (dice.randint(10, 30), 30) if chance.is_long else (dice.randint(1, 5), 8)
    for number in range(count):
        way = dice.choice(WAYS)
        policy = dice.choice((Policy.COMPENSATE, Policy.REPLAY))
        orphans = Orphans.REPORT if way in _OWN else dice.choice((Orphans.REPORT, Orphans.COMPENSATE))
        tool = "once" if way in _OWN else dice.choice(("once", "idempotent"))
        terms = Terms(policy, orphans, dice.randint(2, 8))
        key = f"key-{number}" if policy is Policy.REPLAY or dice.random() < 0.5 else ""
        timeout_ms, begins_s = dice.randint(200, 8_000), dice.uniform(0, last_begins_s)
        plans.append(Plan(f"call-{number}", key, way, tool, terms, timeout_ms, begins_s))
    return plans


class Person:
    """A planner's process. `ended` outlives it: what it has an outcome of it does not ask again."""

    def __init__(
        self, name: str, cluster: SeededCluster, world: World, auditor: Auditor, plans: list[Plan], ended: set[str]
    ) -> None:
        self._name, self._cluster, self._world, self._auditor = name, cluster, world, auditor
        self._plans, self._ended = plans, ended
        self._chance = cluster.chance

    async def run(self) -> None:
        """One life of it."""
        async with self._cluster.connect() as connection:
            planner = Planner(connection, self._name)
            left = [plan for plan in self._plans if plan.call_id not in self._ended]
            await asyncio.gather(*(self._see_through(planner, plan) for plan in left))
            await asyncio.Event().wait()

    async def _see_through(self, planner: Planner, plan: Plan) -> None:
        await asyncio.sleep(max(0.0, plan.begins_s - asyncio.get_running_loop().time()))
        while True:
            try:
                answer = await self._go_about(planner, plan)
            except EpochfenceError as error:
                self._chance.problem(f"{plan.call_id}: its planner met {type(error).__name__}: {error}")
                return
            self._auditor.told(answer)
            self._chance.note(f"{plan.call_id}: {self._name} is told {type(answer).__name__}")
            self._chance.counts[f"told: {type(answer).__name__}"] += 1
            if not isinstance(answer, Unknown | Permit):
                break
            await asyncio.sleep(self._chance.delay_s(_PAUSE_S))
        self._ended.add(plan.call_id)

    async def _go_about(self, planner: Planner, plan: Plan) -> PermitOrOutcome:
        match plan.way:
            case "open":
                answer = await self._open(planner, plan, GATEWAY)
                return await planner.wait(answer) if isinstance(answer, Permit) else answer
            case "run":
                return await self._run(planner, plan)
            case "step by step":
                return await self._step_by_step(planner, plan)
            case "cancel" | "cancel at once":
                longest_s = 0.02 if plan.way == "cancel at once" else 2 * plan.timeout_ms / 1000
                cancelling = asyncio.ensure_future(self._cancel(planner, plan, self._chance.dice.uniform(0, longest_s)))
                answer = await self._call(planner, plan)
                await cancelling
                return answer
            case _:
                return await self._call(planner, plan)

    async def _run(self, planner: Planner, plan: Plan) -> PermitOrOutcome:
        """A request may be cancelled at any moment; then it is made again."""
        running = asyncio.ensure_future(
            planner.run(
                self._world.tool,
                b"arguments",
                tool=plan.tool,
                call_id=plan.call_id,
                timeout_ms=plan.timeout_ms,
                idempotency_key=plan.key,
                terms=plan.terms,
            )
        )
        if self._chance.strikes("a request is cancelled", 0.3, plan.call_id):
            await asyncio.wait([running], timeout=self._chance.delay_s(0.1))
            running.cancel()
            await asyncio.wait([running])
        return Unknown(plan.call_id, "the request was cancelled") if running.cancelled() else await running

    async def _call(self, planner: Planner, plan: Plan) -> PermitOrOutcome:
        return await planner.call(
            plan.tool,
            b"arguments",
            call_id=plan.call_id,
            timeout_ms=plan.timeout_ms,
            idempotency_key=plan.key,
            terms=plan.terms,
        )

    async def _open(self, planner: Planner, plan: Plan, runner: str) -> PermitOrOutcome:
        return await planner.open(
            plan.tool,
            b"arguments",
            call_id=plan.call_id,
            timeout_ms=plan.timeout_ms,
            idempotency_key=plan.key,
            runner=runner,
            terms=plan.terms,
        )

    async def _cancel(self, planner: Planner, plan: Plan, after_s: float) -> None:
        await asyncio.sleep(after_s)
        self._auditor.told(await planner.cancel(plan.call_id))

    async def _step_by_step(self, planner: Planner, plan: Plan) -> PermitOrOutcome:
        """It runs the tool itself, once, and says what it knows. What stands open already is only fenced."""
        permit = await self._open(planner, plan, self._name)
        if not isinstance(permit, Permit):
            return permit
        if not permit.opened_here:
            return await self._fence(planner, permit)
        run = ToolRun(
            permit.call_id,
            plan.tool,
            b"arguments",
            permit.token,
            permit.idempotency_key,
            permit.execution_id,
            permit.deadline_s,
            1,
        )
        try:
            async with asyncio.timeout_at(permit.deadline_s):
                return await planner.complete(permit, await self._world.tool(run))
        except NoEffect:
            return await planner.fail(permit)
        except TimeoutError:
            return await self._fence(planner, permit)
        except EpochfenceError:
            raise
        except Exception:  # noqa: BLE001 - a tool may raise anything
            return await planner.give_up(permit)

    async def _fence(self, planner: Planner, permit: Permit) -> PermitOrOutcome:
        """With REPLAY it will not run the next epoch: it waits for the end of that."""
        answer = await planner.timeout(permit)
        return await planner.wait(answer) if isinstance(answer, Permit) else answer
