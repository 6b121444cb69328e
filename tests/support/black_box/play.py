"""Runs the plan of a seed. The conversations stand outside of the replicas, as a queue and a database would."""

import asyncio
import random
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import partial

from epochfence.agents import Fence, NotDone
from epochfence.calls import UnknownConversationError
from epochfence.clients.attention import with_all_clear
from tests.support.black_box import stale_views
from tests.support.black_box.backend import Backend
from tests.support.black_box.fleet import FleetScenario, run_scenario
from tests.support.black_box.hardships import ACCEPTED, OUTAGE, SUPERSEDED, LateCluster, limit_caches
from tests.support.black_box.history import DONE, History
from tests.support.black_box.judge import Judge
from tests.support.black_box.plan import Plan, Turn
from tests.support.black_box.replica import Replica
from tests.support.black_box.reused_ids import ReusedIds
from tests.support.replicas.machines import outside
from tests.support.replicas.on_call import OnCall
from tests.support.replicas.small_pools import small_pools

_PATIENCE_S = 2_000
_REST_S = 300
_MOST_FUTILE_TRIES = 8
"""Each delivery of each turn may meet a shared inner call once."""


class AbortError(Exception):
    """Ends a transaction."""


def play(seed, *, has_operator=False, kind=None, hardships=None):
    """The finished scenario, with its `faults` and its `trace`. The same for the same seed."""
    plan = Plan(seed, has_operator=has_operator, hardships=hardships)
    with small_pools(plan.slots), limit_caches(plan):
        return run_scenario((kind or Scenario)(plan), seed)


def play_reused_ids(seed):
    """As `play`, for the seed's second scenario."""
    return run_scenario(ReusedIds(seed), seed)


class Scenario(FleetScenario):
    def __init__(self, plan):
        super().__init__(plan)
        self._backend = Backend(plan, self._note)
        self._histories = [History(name, self._note) for name in plan.conversations]
        self._outers = defaultdict(set)
        self._undone_by_id = set()

    async def run(self):
        asyncio.get_running_loop().set_exception_handler(lambda _, said: self._fault("error", repr(said)))
        self.cluster = LateCluster(self.plan, self._note)
        self.on_call = OnCall(self.cluster, self._backend.has, self._note)
        try:
            async with self.cluster.connect():
                self._tasks = [outside(self._supervise(slot)) for slot in range(2)]
                if self.plan.has_operator:
                    self._tasks.append(asyncio.create_task(self._operate()))
                await asyncio.sleep(0.1)
                async with asyncio.timeout(_PATIENCE_S):
                    work = list(map(self._converse, self._histories))
                    if OUTAGE in self.plan.hardships:
                        work.append(
                            stale_views.resolve_in_bulk(self.plan.seed, self.cluster, self.on_call, self._fault)
                        )
                    await asyncio.gather(*work)
                    for _ in range(2):
                        await asyncio.sleep(_REST_S)
                        await asyncio.gather(*(self._catch_up(history, 0) for history in self._histories))
                    if SUPERSEDED in self.plan.hardships:
                        await self._on_replica(0, self._go_on_superseded)
                for history in self._histories:
                    history.held -= self._undone_by_id
                alerts = await self._escalated_calls()
                self.faults += self._judge(alerts)
                self.faults += [("started after it was resolved", start) for start in self.on_call.late_starts]
        except TimeoutError:
            self._fault("hang", "a conversation still waits")
        finally:
            self._end()

    def _judge(self, alerts):
        return Judge(self._backend.records, self._histories, alerts, self._outers).faults()

    async def _operate(self):
        chance = random.Random(f"operator {self.plan.seed}")
        for _ in range(5):
            await asyncio.sleep(chance.choice([3, 10, 20]) * chance.random())
            if call_ids := self.on_call.open_calls():
                await self.on_call.resolve(chance.choice(call_ids))
        await self.on_call.follow_up()

    # ---- replicas ---------------------------------------------------------------------------------------------------

    async def _live(self, slot, machine):
        replica = Replica(machine, self.plan, self._backend, self._outers, self.on_call)
        on_attention = with_all_clear(self._open_alert, self._close_alert)
        async with (
            machine.connect(self.cluster) as connection,
            Fence.open(replica.tools, connection=connection, on_attention=on_attention, tenant=None) as replica.fence,
        ):
            self.cluster.delay_answers(connection)
            self._replicas[slot] = replica
            await asyncio.Future()

    async def _escalated_calls(self):
        """The calls that an operator has resolved or must resolve, and the calls within them."""
        escalated = {*self.alerts.values(), *self.on_call.resolved}

        async def add_inner_calls(replica):
            calls = [call for name in self.plan.conversations for call in await replica.fence.calls_of(name)]
            while inner := {call.call_id for call in calls if call.outer in escalated} - escalated:
                escalated.update(inner)

        while escalated and not await self._on_replica(0, add_inner_calls):
            pass
        return escalated

    # ---- conversations ----------------------------------------------------------------------------------------------

    async def _converse(self, history):
        for number, turn in enumerate(self.plan.conversations[history.name]):
            await asyncio.sleep(turn.pause_s)
            may_repeat = await self._take_turn(history, str(number), turn)
            if turn.asks_again and turn.duplicate_after_s is None and may_repeat:
                await asyncio.sleep(turn.thinks_s)
                await self._take_turn(history, f"{number}r", Turn("step", 0, 1 - turn.replica, may_repeat), turn)

    async def _go_on_superseded(self, replica):
        older = await stale_views.begin_exclusive_run("a", "older", replica)
        if await outside(self._on_replica(1, partial(stale_views.begin_exclusive_run, "a", "newer"))):
            self.plan.jobs.append(job := self.plan.jobs[0])
            await stale_views.go_on(older, len(self.plan.jobs) - 1, job.tool, takes_back_first=self.plan.seed % 4 > 0)

    async def _take_turn(self, history, step, turn, earlier=None):
        """Returns the jobs that the model may ask for again. It asks without reading the news."""
        if earlier is None and turn.jobs:
            await self._catch_up(history, turn.replica)
        may_repeat = []
        work = partial(self._handle, history, step, turn, may_repeat)
        deliveries = [self._deliver(work, turn, 0)]
        if turn.duplicate_after_s is not None:
            duplicate = replace(turn, replica=1 - turn.replica, cancel_after_s=None)
            deliveries.append(self._deliver(work, duplicate, turn.duplicate_after_s))
        await asyncio.gather(*deliveries)
        return may_repeat

    async def _deliver(self, work, turn, after_s):
        await asyncio.sleep(after_s)
        is_done = await self._on_replica(turn.replica, work, turn.cancel_after_s)
        while not is_done and turn.is_redelivered:
            await asyncio.sleep(1)
            is_done = await self._on_replica(1 - turn.replica, work)

    async def _catch_up(self, history, slot):
        def is_known(tool_call_id, _):
            return tool_call_id in history.answered

        async def ask(replica):
            options = {} if self.plan.stores_each_outcome else {"is_known": is_known}
            history.read_missed(await replica.fence.missed(history.name, bookmark=history.bookmark, **options))

        while not await self._on_replica(slot, ask):
            pass

    async def _handle(self, history, step, turn, may_repeat, replica):
        """One delivery of a turn."""
        self._note(f"{history.name} begins turn {step} ({turn.kind} {turn.jobs}) on {replica.machine.name}")
        if not turn.jobs:
            if await self._roll_back(history, turn, replica.fence):
                may_repeat += self.plan.conversations[history.name][0].jobs
            return
        outcomes = {}
        with replica.fence.step(history.name, step=step, tool_call_id=f"t{step}", on_cancel=turn.on_cancel):
            if turn.kind == "step":
                await self._call_all(replica, history, turn.jobs, outcomes)
            else:
                with suppress(NotDone, AbortError):
                    async with replica.fence.transaction("saga", timeout=40):
                        await self._call_all(replica, history, turn.jobs, outcomes)
                        if turn.kind == "failing transaction":
                            raise AbortError
                    history.held.update(one["call"] for one in outcomes.values() if isinstance(one, dict))
        if max(replica.futile_tries.values(), default=0) > _MOST_FUTILE_TRIES:
            self._fault("retries against a dead inner call", replica.futile_tries.most_common(1)[0][0])
        history.answered.add(f"t{step}")
        for job, outcome in outcomes.items():
            if not self.plan.stores_each_outcome:
                history.read_outcome(outcome)
            if self.plan.is_calm and not isinstance(outcome, dict):
                self._fault("failed without a fault", f"job {job}: {outcome}")
            if isinstance(outcome, NotDone) and (outcome.is_under_way or self.plan.is_impatient):
                may_repeat.append(job)

    async def _call_all(self, replica, history, jobs, outcomes):
        async def call(job):
            try:
                outcomes[job] = await replica.call(job)
            except NotDone as error:
                outcomes[job] = error
            if self.plan.stores_each_outcome:
                history.read_outcome(outcomes[job])

        if self.plan.is_parallel:
            await asyncio.gather(*map(call, jobs))
            return
        for job in jobs:
            await call(job)

    async def _roll_back(self, history, turn, fence):
        """Returns whether every call is reported as undone."""
        done = [call_id for call_id, belief in history.beliefs.items() if belief == DONE]
        if turn.kind == "undo" and done:
            self._undone_by_id.add(done[0])
            report = await fence.undo(done[0])
        else:
            history.held.clear()
            try:
                report = await fence.rollback(history.name)
            except UnknownConversationError:
                return False
        self._note(f"{history.name} gets the report: {report}")
        standing = {record["call"] for record in self._backend.records}
        if ACCEPTED in self.plan.hardships:
            standing -= {undone.call_id for undone in getattr(report, "settling", ())}  # earlier releases lack it
        for undone in report.undone:
            if undone.call_id in standing and undone.call_id not in self.on_call.resolved:
                self._fault("reported undone, but stands", undone.call_id)
        return not report.not_undone
