"""Takes the steps of a plan on two replicas. If its process crashes, any step but a transaction is repeated."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

from epochfence.agents import Fence, NotDone
from epochfence.calls import UnknownConversationError
from epochfence.clients.attention import with_all_clear
from epochfence.testing import MemoryCluster
from tests.support.black_box.bystanders.choices import Choices
from tests.support.black_box.bystanders.history import DONE, NOT_DONE, UNDER_WAY, Call, History, TakenStep
from tests.support.black_box.bystanders.judge import Judge
from tests.support.black_box.bystanders.network import Network, now_s
from tests.support.black_box.bystanders.plan import Plan
from tests.support.black_box.bystanders.store import OUTSIDER, BackendError, Store
from tests.support.black_box.bystanders.tools import build_tool, is_success
from tests.support.black_box.fleet import FleetScenario, run_scenario
from tests.support.replicas.machines import outside

_PATIENCE_S = 10_000
_REST_S = 600
_TRANSACTION_TIMEOUT_S = 400


class _BlockError(Exception):
    """Ends a transaction's block."""


def play_bystanders(seed, *, let_in=()):
    """The finished scenario, with its `faults` and its `trace`. `let_in` has the limits to draw all the same."""
    return run_scenario(Bystanders(Plan(seed, let_in)), seed)


class Bystanders(FleetScenario):
    async def run(self):
        asyncio.get_running_loop().set_exception_handler(lambda _, said: self._fault("error", repr(said)))
        self.store = Store(self.plan, now_s, self._note)
        self.network = Network(self.plan, self.store, self._note)
        self.history = History(self.plan, self.store)
        self._choices = Choices(self.plan, self.store, self.history)
        self._turns = defaultdict(asyncio.Lock)
        self._cluster = MemoryCluster(1)
        try:
            async with self._cluster.connect(), asyncio.timeout(_PATIENCE_S):
                self._tasks += [outside(self._supervise(slot)) for slot in range(2)]
                await self._take_steps()
                await asyncio.sleep(_REST_S)
                judge = Judge(self.plan, self.store, self.history, set(self.alerts.values()), self.network.cancelled)
                self.faults += judge.find_faults()
        except TimeoutError:
            self._fault("hang", "a caller still waits")
        finally:
            self._end()

    async def _live(self, slot, machine):
        tools = {
            action: build_tool(tool, self.plan, machine, self.network, self.history, self._note)
            for action, tool in self.plan.tools.items()
        }
        options = {
            "on_attention": with_all_clear(self._open_alert, self._close_alert),
            "wait_timeout_ms": self.plan.wait_timeout_s * 1000,
        }
        async with (
            machine.connect(self._cluster) as connection,
            Fence.open(tools.values(), connection=connection, tenant=None, **options) as fence,
        ):
            self._replicas[slot] = SimpleNamespace(machine=machine, fence=fence, tools=tools)
            await asyncio.Future()

    async def _take_steps(self):
        async with asyncio.TaskGroup() as group:
            for step in self.plan.steps:
                await asyncio.sleep(step.pause_s)
                task = group.create_task(self._take_step(step))
                if not step.overlaps:
                    await task

    async def _take_step(self, step):
        async with self._turns[step.conversation]:
            if step.kind == "outsider":
                await self._write_outside(step)
            elif step.kind == "call":
                await self._make_call(step)
            elif step.kind == "transaction":
                await self._on_replica(step.replica, partial(self._fail_transaction, step))
            else:
                await self._request_undo(step)

    async def _deliver(self, step, work):
        while not await self._on_replica(step.replica, work):
            await asyncio.sleep(1)

    async def _write_outside(self, step):
        await self.network.drain(lambda queued: self.plan.is_calm or set(queued.cells) & set(step.request.cells))
        if (taken := self._choices.choose_outside_write(step)) is not None:
            self.history.workload.append(taken)
            with suppress(BackendError):
                self.store.apply(taken.request, OUTSIDER)

    async def _choose_call(self, step, *, is_in_transaction=False):
        await self.network.drain(lambda _: self.plan.is_calm)
        taken = self._choices.choose_call(step)
        self.history.workload.append(taken)
        call = Call(step, self.plan.tools[step.request.action], taken.request, taken.note_origin, is_in_transaction)
        self.history.calls[call.request.text] = call
        return call

    async def _make_call(self, step):
        call = await self._choose_call(step)
        for number in range(1 + step.repeats):
            await self._deliver(step, partial(self._call_in_step, call, number))

    async def _call_in_step(self, call, number, replica):
        with replica.fence.step(call.step.conversation, step=f"{call.request.text}.{number}", tool_call_id="a"):
            await self._call(call, replica)

    async def _call(self, call, replica):
        action, text, path, team, names = call.request
        self._note(f"{call.step.conversation} calls {call.request} on {replica.machine.name}")
        try:
            answer = await replica.tools[action](text, path, team, list(names))
        except NotDone as error:
            answer = error
        self._note(f"{text} gets {answer!r}")
        call.last_active_s = now_s()
        if isinstance(answer, NotDone):
            call.told = UNDER_WAY if answer.is_under_way else NOT_DONE
            if answer.outcome is not None:
                self.history.note_run(text, answer.outcome.call_id)
            return
        call.told = DONE
        if not is_success(answer):
            self._fault("an error passed as a success", f"{text}: {answer}")

    async def _fail_transaction(self, step, replica):
        name = step.calls[0].request.text
        calls = []
        try:
            with replica.fence.step(step.conversation, step=name, tool_call_id="a"):
                async with replica.fence.transaction(name, timeout=_TRANSACTION_TIMEOUT_S):
                    for inner in step.calls:
                        calls.append(await self._choose_call(inner, is_in_transaction=True))
                        await self._call(calls[-1], replica)
                    self.history.note_undo_request(TakenStep(step, undone=tuple(calls), meets_queue=True), now_s())
                    raise _BlockError
        except _BlockError as error:
            outcome = error.__notes__[0]
        self._note(f"{step.conversation} reads: {outcome}")
        if "are being undone" in outcome:
            self.history.abandoned_waits.append(now_s())
        if "have been undone" in outcome:
            self.history.note_report([call.ids[-1] for call in calls if call.ids], len(self.store.journal))

    async def _request_undo(self, step):
        taken = self._choices.choose_undo(step)
        if taken is None or not taken.meets_queue:
            await self.network.drain(lambda _: self.plan.is_calm)
        self._choices.pending_undos = [one for one in self._choices.pending_undos if one is not step]
        if taken is None:
            return
        self.history.note_undo_request(taken, now_s())
        await self._deliver(step, partial(self._undo, taken))

    async def _undo(self, taken, replica):
        step = taken.step
        self._note(f"{step.conversation} asks for the {step.kind} of {[call.request.text for call in taken.undone]}")
        try:
            async with asyncio.timeout(step.patience_s):
                if step.kind == "undo":
                    report = await replica.fence.undo(taken.undone[0].ids[-1])
                else:
                    report = await replica.fence.rollback(step.conversation)
        except TimeoutError:
            self._note(f"{step.conversation} stops waiting")
            self.history.abandoned_waits.append(now_s())
            return
        except UnknownConversationError:  # none of its calls has got its resource
            return
        self._note(f"{step.conversation} gets {report}")
        self.history.note_report([undone.call_id for undone in report.undone], len(self.store.journal))
