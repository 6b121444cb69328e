"""Calls on one resource run one after another, in all processes.

1. A call waits until the newest claim of each of its resources is over. It holds nothing while it waits.
2. It opens, and appends its claim with the count that it has seen. If another call was first, it ends without an
   effect, and waits again.
3. It reads the old state, and writes it into its `start` ledger. Only then the tool starts.
4. An undo claims the resources again. It is refused if another call has had an effect since.

A claim names the claim `below` it: the newest one whose effect may stand. So step 4 reads no list of claims.
"""

import asyncio
import math
from collections import Counter, OrderedDict
from collections.abc import Collection, Sequence
from contextlib import aclosing
from typing import Any, NamedTuple

from epochfence.calls.call_log import CallLog, Standing, is_absent, is_over
from epochfence.calls.runs import Run
from epochfence.calls.tools import PersonNeeded
from epochfence.clients.asyncio_compat import timeout_at
from epochfence.clients.outcomes import Committed, Escalated
from epochfence.errors import EpochfenceError

CHANGED_SINCE = "a later call has changed the resource"
_REMEMBERED = 10_000

Claimant = list[Any] | None
"""[call_id, incarnation] of a claim, or None for the state before all claims."""


class BusyError(EpochfenceError):
    """An earlier call was not over within the time that a call may wait. The waiting call was not opened."""

    def __init__(self, earlier: str | None) -> None:
        named = "" if earlier is None else f" ({earlier})"
        super().__init__(f"an earlier call on the same resource{named} is not over yet")


class Free(NamedTuple):
    """A resource that was free when its ledger had `entries` entries. `top`: the newest claim that may stand."""

    name: str
    entries: int
    top: Claimant


class Resources:
    """The resources of a log, for the calls of one process."""

    def __init__(self, calls: CallLog) -> None:
        self._calls = calls
        self._queues: dict[tuple[str, str], asyncio.Lock] = {}
        self._queued: Counter[tuple[str, str]] = Counter()
        self._succeeded: OrderedDict[tuple[str, int], None] = OrderedDict()

    def note_success(self, state: Committed) -> None:
        """Spare the next call on the resource a question about this one."""
        self._succeeded[state.call_id, state.incarnation] = None
        if len(self._succeeded) > _REMEMBERED:
            self._succeeded.popitem(last=False)

    # ---- the queue in this process ----------------------------------------------------------------------------------

    async def join_queue(self, place: tuple[str, str], until_s: float | None) -> bool:
        """Wait for the earlier calls of this process, so that they come first. `until_s` None: do not wait."""
        if until_s is None and self._queued[place]:
            return False
        self._queued[place] += 1
        try:
            async with timeout_at(until_s):
                await self._queues.setdefault(place, asyncio.Lock()).acquire()
        except BaseException as error:
            self._count_down(place)
            if isinstance(error, TimeoutError):
                raise BusyError(None) from None
            raise
        return True

    def leave_queue(self, place: tuple[str, str]) -> None:
        """Let the next call of this process go on."""
        self._queues[place].release()
        self._count_down(place)

    def _count_down(self, place: tuple[str, str]) -> None:
        self._queued[place] -= 1
        if not self._queued[place]:
            del self._queued[place], self._queues[place]

    # ---- the ledger -------------------------------------------------------------------------------------------------

    async def free(self, name: str, own: Collection[str], until_s: float | None) -> Free | None:
        """Wait until only the calls `own` hold the resource. Raises BusyError at `until_s`.

        If `until_s` is None, this does not wait, and returns None for a resource that is held.
        """
        while True:
            head = await self._calls.require_head(f"resource/{name}", "resource=")
            newest = await self._calls.newest(head)
            if newest is None:
                return Free(name, 0, None)
            claim, has_waited, top = newest.fields, False, newest.fields["below"]
            for holder in (claim["call"], *claim.get("under", ())):
                state = None
                if holder[0] not in own and tuple(holder) not in self._succeeded:
                    free_at_ms = newest.at_ms + claim.get("free_after_ms", math.inf)
                    state = await self._calls.state(holder[0])
                    if not self._has_left(state, free_at_ms):
                        if until_s is None:
                            return None
                        await self._until_left(holder[0], free_at_ms, until_s)
                        has_waited = True
                if holder is claim["call"] and not is_absent(state):
                    top = claim.get("undoes", holder)
            if not has_waited:
                return Free(name, head.count, top)

    def _has_left(self, state: Standing | None, free_at_ms: float) -> bool:
        """A call without an undo holds its resources only while its requests can land."""
        return is_over(state) or (isinstance(state, Escalated) and self._calls.now_ms() >= free_at_ms)

    async def _until_left(self, call_id: str, free_at_ms: float, until_s: float) -> None:
        loop = asyncio.get_running_loop()
        free_in_s = (free_at_ms - self._calls.now_ms()) / 1000
        look_until_s = min(until_s, loop.time() + free_in_s + 0.01) if free_in_s > 0 else until_s
        async with aclosing(self._calls.states(call_id, look_until_s)) as states:
            async for state in states:
                if self._has_left(state, free_at_ms):
                    return
        if look_until_s == until_s:
            raise BusyError(call_id)

    async def claim(self, run: Run, free: Sequence[Free]) -> dict[str, Any] | None:
        """Claim the resources for an open call. Returns the claims, or None if another call was first."""
        claims = {}
        for one in free:
            around = [] if run.outer is None else run.outer.chain
            under = [[outer.call_id, outer.incarnation] for outer in around if one.name in outer.resources]
            claims[one.name] = {"below": one.top} | ({"under": under} if under else {})
            claim: dict[str, Any] = {"call": [run.call_id, run.incarnation], **claims[one.name]}
            if run.tool.undo is None:
                claim["free_after_ms"] = run.tool.quiet_ms
            if not await self._enter(one, claim, run.tool.quiet_ms):
                return None
        return claims

    async def _enter(self, free: Free, claim: dict[str, Any], keep_ms: int) -> bool:
        entered = await self._calls.append(f"resource/{free.name}", claim, expect=free.entries, keep_ms=keep_ms)
        return entered is not None and entered.accepted

    # ---- for an undo ------------------------------------------------------------------------------------------------

    async def claim_again(self, undo: list[Any], call: list[Any], claims: dict[str, Any], keep_ms: int) -> None:
        """Take the resources of `call` for the open call `undo`. Raises PersonNeeded if one was changed since."""
        while True:
            free = [await self._unchanged(name, undo, call, claim) for name, claim in sorted(claims.items())]
            for one in free:
                claim = {"call": undo, "undoes": call, **claims[one.name]}
                if not await self._enter(one, claim, keep_ms):
                    break
            else:
                return

    async def _unchanged(self, name: str, undo: list[Any], call: list[Any], claim: dict[str, Any]) -> Free:
        own = {undo[0], call[0], *(outer[0] for outer in claim.get("under", ()))}
        free = await self.free(name, own, math.inf)
        assert free is not None
        if not free.entries:
            raise PersonNeeded("the log has forgotten the later calls on the resource")
        if await self._has_later_effect(name, free.top, call, claim["below"], ()):
            raise PersonNeeded(CHANGED_SINCE)
        return free

    async def is_changed_since(self, call: list[Any], going: Collection[str]) -> bool:
        """Whether an undo of the call would be refused, after the calls `going` are undone. It waits for nothing."""
        for name, claim in (await self._claims_of(call)).items():
            newest = await self._calls.newest(await self._calls.head(f"resource/{name}"))
            top = None if newest is None else newest.fields.get("undoes", newest.fields["call"])
            is_within = newest is not None and call in newest.fields.get("under", ())
            if not is_within and await self._has_later_effect(name, top, call, claim["below"], going):
                return True
        return False

    async def _has_later_effect(
        self, name: str, top: Claimant, call: list[Any], below: Claimant, going: Collection[str]
    ) -> bool:
        """Go down from the claim `top` to that of the call, or to the one below it. A forgotten call counts."""
        while top not in (call, below):
            if top is None or (top[0] not in going and await self._calls.has_effect(top[0]) is not False):
                return True
            claim = (await self._claims_of(top)).get(name)
            if claim is None:
                return True
            top = claim["below"]
        return False

    async def _claims_of(self, call: list[Any]) -> dict[str, Any]:
        start = await self._calls.newest(await self._calls.head(f"start/{call[0]}@{call[1]}"))
        return {} if start is None else dict(start.fields["claims"])


class Turn:
    """The wait of one call for its resources. Call `leave` when the call has claimed them or has ended."""

    def __init__(self, resources: Resources, names: Collection[str], outer: Run | None) -> None:
        self._resources, self._names = resources, sorted(names)
        around = [] if outer is None else outer.chain
        self._own = {run.call_id for run in around}
        # A call outside may wait for the outer call. So inner calls must not queue behind it.
        self._group = next((run.call_id for run in around if run.resources), "")
        self._joined: list[tuple[str, str]] = []

    async def join(self, place: tuple[str, str], until_s: float | None) -> bool:
        """See `Resources.join_queue`. A call that does not get its turn leaves all queues."""
        if place not in self._joined:
            if not await self._resources.join_queue(place, until_s):
                self.leave()
                return False
            self._joined.append(place)
        return True

    async def take(self, until_s: float | None) -> list[Free] | None:
        """See `Resources.free`."""
        for name in self._names:
            if not await self.join((name, self._group), until_s):
                return None
        free = []
        for name in self._names:
            one = await self._resources.free(name, self._own, until_s)
            if one is None:
                self.leave()
                return None
            free.append(one)
        return free

    def leave(self) -> None:
        """Let the next call of this process go on."""
        while self._joined:
            self._resources.leave_queue(self._joined.pop())
