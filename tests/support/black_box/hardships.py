"""Conditions that a seed may add to its scenario. They have their own draws, so they leave the rest of a plan alone."""

import asyncio
import random
from contextlib import nullcontext
from unittest import mock

from epochfence.system.bounded_dict import BoundedDict
from epochfence.testing import MemoryCluster

LATE_UNDOS = "late-undos"
"""An undo's request times out, and lands after its retry has succeeded."""
LATE_LEASES = "late-leases"
"""The log answers an undo's requests for its lease seconds late."""
LATE_LOG = "late-log"
"""A partition decides nothing for seconds, or a replica gets all answers seconds late."""
ACCEPTED = "accepted"
"""A success is answered before its effect, as with a 202."""
SMALL_CACHES = "small-caches"
"""Every BoundedDict holds one to three entries, and many calls hang."""
OUTAGE = "outage"
"""Undos fail for OUTAGE_S, and meanwhile an operator resolves the escalated calls in bulk."""
OUTAGE_S = 100
SUPERSEDED = "superseded"
"""A run goes on after a newer one has taken its conversation."""
HARDSHIPS = (LATE_UNDOS, LATE_LEASES, LATE_LOG, ACCEPTED, SMALL_CACHES, OUTAGE, SUPERSEDED)


def draw_hardships(seed):
    chance = random.Random(f"hardships {seed}")
    likelihood = chance.choice([0, 0.3])
    return {hardship for hardship in HARDSHIPS if chance.random() < likelihood}


def limit_caches(plan):
    if SMALL_CACHES not in plan.hardships:
        return nullcontext()
    create = BoundedDict.__init__
    size = random.Random(f"caches {plan.seed}").choice([1, 1, 2, 3])
    return mock.patch.object(BoundedDict, "__init__", lambda cache, max_entries: create(cache, min(max_entries, size)))


def _asks_for_undo_lease(event):
    return event.call_id.startswith("~ledger/undos/") and b"runs_until_ms" in (event.arguments or b"")


class LateCluster(MemoryCluster):
    """A delay begins at a request and not at a time, because a call's requests take only milliseconds."""

    def __init__(self, plan, trace):
        super().__init__(2)
        self._hardships = plan.hardships
        self._chance = random.Random(f"log {plan.seed}")
        self._trace = trace
        self._stalled = set()

    def append(self, event):
        position = super().append(event)
        partition = self._partitions[position.partition]
        if partition not in self._stalled and (stall_s := self._draw_delay_s()):
            self._trace(f"partition {position.partition} stalls for {stall_s} s at {event.call_id}")
            self._stalled.add(partition)
            asyncio.get_running_loop().call_later(stall_s, self._resume, partition)
        return position

    def _resume(self, partition):
        self._stalled.remove(partition)
        self._decide(partition)

    def _decide(self, partition):
        if partition not in self._stalled:
            super()._decide(partition)

    def _draw_delay_s(self):
        is_late = LATE_LOG in self._hardships and self._chance.random() < 0.04
        return self._chance.choice([1, 2.5, 5, 8]) if is_late else 0

    def delay_answers(self, connection):
        """Let the connection learn late of decisions that the log has made at once."""
        append = connection.append

        async def append_slowly(event):
            position = await append(event)
            is_late_lease = LATE_LEASES in self._hardships and _asks_for_undo_lease(event)
            if delay_s := self._chance.choice([0, 1, 2.5, 2.5, 2.5]) if is_late_lease else self._draw_delay_s():
                self._trace(f"the answer for {event.call_id} is {delay_s} s late")
                await asyncio.sleep(delay_s)
            return position

        connection.append = append_slowly
