"""The way to the store: it loses and delays requests and answers, and queues writes. All land within `settle`."""

import asyncio
import random
from contextlib import suppress
from functools import partial

from tests.support.black_box.bystanders.limits import Limit
from tests.support.black_box.bystanders.plan import SHORT_SETTLE_S, TIMEOUT_S
from tests.support.black_box.bystanders.store import BackendError
from tests.support.black_box.bystanders.undos import run_undo
from tests.support.replicas.machines import outside

_SLACK_S = 0.3
"""A tool's timeout begins a few requests to the log before its `before` does."""
_ERRORS = {
    "409": (409, "Conflict"),
    "503": (503, "Service Unavailable"),
    "503 not found": (503, "upstream host not found"),
}


def now_s():
    return asyncio.get_running_loop().time()


class Network:
    def __init__(self, plan, store, trace):
        self._plan = plan
        self._store = store
        self._trace = trace
        self._chance = random.Random(f"network {plan.seed}")
        self._fates = {step.request.text: iter(step.fates) for step in plan.writes}
        self._undo_fates = {step.request.text: iter(step.undo_fates) for step in plan.writes}
        self._queue = {}
        """For each accepted write, by call_id: its request and its task."""
        self.cancelled = []
        """The texts of the queued requests that an undo has cancelled."""

    async def drain(self, is_awaited=lambda request: True):
        while tasks := [task for request, task in self._queue.values() if is_awaited(request) and not task.done()]:
            await asyncio.wait(tasks)

    async def _wait_for_earlier_writes(self, request):
        if request.resource is not None and self._plan.leaves_out(Limit.STALE_BEFORE):
            await self.drain(lambda queued: queued.resource == request.resource and queued.text != request.text)

    async def read(self, request):
        await self._wait_for_earlier_writes(request)
        return self._store.read(request)

    async def write(self, call, call_id, uuid):
        await self._wait_for_earlier_writes(call.request)
        fate = self._choose_fate(call)
        self._trace(f"request of {call_id}: {fate}")
        call.has_met_fault |= fate != "healthy"
        try:
            return await self._deliver(call, call_id, fate, partial(self._store.apply, call.request, call_id, uuid))
        except BackendError:
            call.has_met_fault = True
            raise
        finally:
            call.last_active_s = now_s()

    def _choose_fate(self, call):
        fate = next(self._fates[call.request.text], "healthy")
        name_exists = call.tool.undo == "delete_by_name" and self._store.read(call.request) is not None
        return "healthy" if name_exists and self._plan.leaves_out(Limit.NAME_WITHOUT_BEFORE) else fate

    async def _deliver(self, call, call_id, fate, land):
        chance = self._chance
        settle_s = self._plan.settle_s_of(call.tool)
        timeout_s = call.started_s + TIMEOUT_S - now_s()
        match fate:
            case "healthy" if call.tool.answers_early:
                delay_s = chance.choice([1.5, SHORT_SETTLE_S - _SLACK_S])
                self._queue[call_id] = call.request, outside(_land_after(delay_s, land))
                return None
            case "healthy":
                return land()
            case "503":
                raise BackendError(*_ERRORS[fate])
            case "503 after the write":
                land()
                raise BackendError(*_ERRORS["503"])
            case "late result":
                await asyncio.sleep(chance.choice([0, timeout_s + 1]))
                answer = land()
                await asyncio.sleep(timeout_s + chance.choice([1, 1, settle_s + 5]))
                call.late_result_s = now_s()
                return answer
            case "late request":
                latest_s = timeout_s + settle_s - _SLACK_S
                outside(_land_after(latest_s * chance.choice([1, chance.random()]), land))
            case "answer lost":
                with suppress(BackendError):
                    land()
        await asyncio.sleep(chance.choice([0, 1, TIMEOUT_S + 2]))
        raise TimeoutError("timed out")

    async def undo(self, call, undo):
        """Returns the last record that it has written, or None. Raises a 404 for a toolkit that has found nothing."""
        fate = next(self._undo_fates[call.request.text], "healthy")
        self._trace(f"undo of {undo.run.call_id}: {fate}")
        call.undo_runs += 1
        call.has_met_fault |= fate != "healthy"
        call.is_undo_failing = True
        if fate in _ERRORS:
            raise BackendError(*_ERRORS[fate])
        if fate == "slow":
            await asyncio.sleep(TIMEOUT_S - 2)
        if call.tool.cancels and undo.run.call_id in self._queue and self._queue[undo.run.call_id][1].cancel():
            self.cancelled.append(call.request.text)
        changes = []
        run_undo(call.tool.undo, undo, self._store, partial(self._send_undo, call, undo.run.call_id, fate, changes))
        call.is_undo_failing = False
        call.last_active_s = now_s()
        if call.tool.undo_returns and not changes:
            raise BackendError(404, "Not Found")
        return changes[-1] if changes else None

    def _send_undo(self, call, call_id, fate, changes, cell, value):
        land = partial(self._store.write, cell, value, call_id, is_undo=True)
        if fate == "late request":
            latest_s = TIMEOUT_S + self._plan.settle_s_of(call.tool) - _SLACK_S
            outside(_land_after(latest_s * self._chance.choice([1, self._chance.random()]), land))
        elif fate != "request lost":
            if value is not None or cell in self._store.cells:
                changes.append(value)
            land()
        if fate in ("request lost", "answer lost", "late request"):
            raise TimeoutError("timed out")


async def _land_after(delay_s, land):
    await asyncio.sleep(delay_s)
    land()
