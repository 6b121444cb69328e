"""A backend that is slow, loses requests and answers, and refuses. Each request lands within timeout + settle."""

import asyncio
import random
from collections import defaultdict

import httpx

from tests.support.black_box.hardships import ACCEPTED, LATE_UNDOS, OUTAGE, OUTAGE_S
from tests.support.black_box.plan import SETTLE_S, TIMEOUT_S
from tests.support.replicas.machines import outside

_FAULTS = ["slow", "slow", "request lost", "answer lost", "answer lost", "lands late", "lands late", 422, 429]


def _status_error(status, method="POST"):
    request = httpx.Request(method, "http://127.0.0.1/records")
    response = httpx.Response(status, request=request, headers={"Retry-After": "2"} if status == 429 else {})
    return httpx.HTTPStatusError(f"{status} {response.reason_phrase}", request=request, response=response)


class Backend:
    """A record is a dict with `job`, `call`, `key`, and the call_ids of its `inner` calls. It is the tool's answer."""

    def __init__(self, plan, trace):
        self._plan = plan
        self._chance = random.Random(f"backend {plan.seed}")
        self._trace = trace
        self._keys_in_use = set()
        self._accepted = defaultdict(list)
        self.rows = defaultdict(list)

    @property
    def records(self):
        return [record for row in self.rows.values() for record in row]

    async def create(self, row, record, *, honours_key, lands_by_s, reads_back):
        chance = self._chance
        fate = chance.choice(_FAULTS) if chance.random() < self._plan.fault_rate else "healthy"
        if asyncio.get_running_loop().time() < self._plan.hangs_until_s and chance.random() < 0.8:
            fate = "hangs"
        if fate == "healthy" and ACCEPTED in self._plan.hardships:
            fate = "accepted"
        if honours_key and record["key"] in self._keys_in_use and chance.random() < 0.6:
            fate = 409
        self._trace(f"request of {record['call']} (job {record['job']}): {fate}")
        if isinstance(fate, int):
            await asyncio.sleep(chance.choice([0, 0, 1, TIMEOUT_S + 1]))
            raise _status_error(fate)
        left_s = lands_by_s - asyncio.get_running_loop().time()
        if fate == "accepted":
            delay_s = min(chance.choice([1, SETTLE_S - 0.01]), left_s)
            self._accepted[row].append(outside(self._land(row, record, honours_key, delay_s)))
            return (honours_key and await self.find(record["key"])) or record
        if fate != "request lost":
            delay_s = chance.choice([0, 0.5, 2])
            if fate in ("slow", "lands late"):
                delay_s = left_s * chance.choice([1, chance.random()])
            landing = outside(self._land(row, record, honours_key, min(delay_s, left_s)))
        if fate == "slow":
            await asyncio.sleep(chance.choice([TIMEOUT_S + 1, TIMEOUT_S + SETTLE_S + 5, 40]))
        if fate == "hangs":
            await asyncio.sleep(40)
        if fate in ("healthy", "slow", "hangs"):
            landed = await landing
            if reads_back and chance.random() < 0.5:
                raise _status_error(404, "GET")
            return landed
        await asyncio.sleep(chance.choice([0, 1, TIMEOUT_S - 0.5, TIMEOUT_S + 2]))
        raise httpx.ReadTimeout("no answer")

    async def _land(self, row, record, honours_key, delay_s):
        self._keys_in_use.add(record["key"])
        await asyncio.sleep(delay_s)
        self._keys_in_use.discard(record["key"])
        if honours_key and (earlier := await self.find(record["key"])):
            return earlier
        self.rows[row].append(record)
        self._trace(f"{record['call']} lands in {row}")
        return record

    async def find(self, key):
        return next((record for record in self.records if record["key"] == key), None)

    async def search(self, key):
        if self._plan.returns_errors and self._chance.random() < self._plan.fault_rate / 2:
            raise _status_error(self._chance.choice([429, 503]), "GET")
        return await self.find(key)

    def has(self, call_id):
        return any(record["call"] == call_id for record in self.records)

    async def read(self, row):
        """Wait for the row's accepted jobs, as `before` must: a success frees its resource at once."""
        for job in self._accepted[row]:
            await job
        return list(self.rows[row])

    async def stall(self):
        await asyncio.sleep(self._chance.choice([0, 2, TIMEOUT_S]))

    async def undo(self, row, selector, before, lands_by_s):
        """Write the old row back, or without one delete the records that have the items of `selector`."""
        chance = self._chance
        is_down = OUTAGE in self._plan.hardships and asyncio.get_running_loop().time() < OUTAGE_S
        if is_down or chance.random() < self._plan.fault_rate / 5:
            raise httpx.ConnectError("Connection refused")
        # They end, because a few in a row at the longest backoff would outlast the scenario.
        may_be_late = LATE_UNDOS in self._plan.hardships and asyncio.get_running_loop().time() < 2 * OUTAGE_S
        if may_be_late and chance.random() < 0.35:
            delay_s = (lands_by_s - asyncio.get_running_loop().time()) * chance.choice([1, 1, chance.random()])
            self._trace(f"undo of {selector} will land in {delay_s:.2f} s")
            asyncio.get_running_loop().call_later(delay_s, self._land_undo, row, selector, before)
            await asyncio.sleep(chance.choice([0, 1, TIMEOUT_S - 0.5]))
            raise httpx.ReadTimeout("timed out")
        self._land_undo(row, selector, before)

    def _land_undo(self, row, selector, before):
        if before is None:
            before = [record for record in self.rows[row] if not selector.items() <= record.items()]
        self.rows[row] = list(before)
        self._trace(f"undo of {selector} leaves {[record['call'] for record in before]}")
