"""What the kinds of scenario share: virtual time, and two replicas that crash and restart as the plan says."""

import asyncio
import logging
import random
import warnings
from types import SimpleNamespace
from unittest import mock

from tests.support.replicas.machines import Machine, MachinesLoop, RightsOfEachMachine, outside
from tests.support.simulation import isolated_runner


def run_scenario(scenario, seed):
    """Run it in virtual time, with the seed's ids and jitter, and return it."""
    random.seed(seed)  # for the jitter of backoffs
    logging.disable(logging.CRITICAL)
    try:
        with (
            warnings.catch_warnings(action="ignore"),
            # A minted id holds the time, and decides whether its call is in a partition that stalls.
            mock.patch("epochfence.clients.call_ids.time", SimpleNamespace(time_ns=lambda: 0)),
            isolated_runner(MachinesLoop, random.Random(seed), RightsOfEachMachine()) as runner,
        ):
            runner.run(scenario.run())
    finally:
        logging.disable(logging.NOTSET)
    return scenario


class FleetScenario:
    """A subclass has `_live(slot, machine)`, which opens a fence and puts its replica into `_replicas`."""

    def __init__(self, plan):
        self.plan = plan
        self.faults = []
        self.trace = []
        self.alerts = {}
        """The call_id of each open alert -> the call that it is about."""
        self._is_over = False
        self._machines = []
        self._replicas = [None, None]
        self._tasks = []

    def _note(self, line):
        if not self._is_over:
            self.trace.append(f"{asyncio.get_running_loop().time():.3f} {line}")

    def _fault(self, kind, detail):
        if not self._is_over:
            self.faults.append((kind, detail))

    def _end(self):
        """Let the crashed processes go on, so that they can end."""
        self._is_over = True
        for machine in self._machines:
            machine.stop_before(None, None)
            machine.go_on()

    async def _supervise(self, slot):
        for crash in [*self.plan.crashes[slot], None]:
            machine = Machine(f"replica {slot}", crash and crash.before_request)
            self._machines.append(machine)
            self._tasks.append(machine.start(self._live(slot, machine)))
            if crash is None:
                return
            if crash.after_s is not None:
                await asyncio.sleep(crash.after_s)
                machine.stand_still()
            await machine.stopped.wait()
            self._note(f"replica {slot} crashes")
            await asyncio.sleep(crash.down_s)

    async def _open_alert(self, story):
        self._note(f"alert for {story.call_id}: {story.cause}")
        self.alerts[story.call_id] = story.undoes or story.call_id

    async def _close_alert(self, story):
        self._note(f"all-clear for {story.call_id}")
        self.alerts.pop(story.call_id, None)

    async def _on_replica(self, slot, work, cancel_after_s=None):
        """Run `work(replica)`, on the other replica if this one is down. Returns False if it was cut off."""
        while (replica := self._replicas[slot]) is None or replica.machine.stopped.is_set():
            slot = 1 - slot
            await asyncio.sleep(0.25)
        task = replica.machine.start(work(replica))
        either = [task, outside(replica.machine.stopped.wait())]
        self._tasks += either
        ended, _ = await asyncio.wait(either, timeout=cancel_after_s, return_when=asyncio.FIRST_COMPLETED)
        if not ended:
            self._note(f"a turn on replica {slot} is cancelled")
            task.cancel()
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if not task.done() or task.cancelled():
            return False
        if task.exception() is not None:
            self._fault("error", repr(task.exception()))
        return True
