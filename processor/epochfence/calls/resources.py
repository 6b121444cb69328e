"""Serialize calls on the same resource (a lock key such as `seat/12`) across all processes.

Each resource has a ledger (an append-only list in the log) of *claims*. The newest claim is the lock.

1. A call waits, holding nothing, until the newest claimant of each of its resources has settled. Competing processes
   queue (see `resource_queue`).
2. It opens and appends its claim with a compare-and-set on the entry count. If it loses the race, it ends without
   effect and waits again.
3. It stores the prior state in its `start` ledger. Only then does the tool start.
4. An undo claims the resources again. It is refused (`PersonNeeded`) if it could overwrite a later call's effect, or
   that of a parent call on the same resource, which may have written after its nested call. If the later call is being
   undone, it waits for that first; `rollback.wait_limits` explains why this cannot deadlock.
5. If an operator closes a call during its undo, the undo holds the resources until its lease expires.

Each claim links to the previous claim that may still have an effect, so step 4 follows links instead of scanning the
ledger. For example, if A and then B set a price, B links to A, and A can be undone only after B.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, NamedTuple

from epochfence.calls.call_log import CallLog, Standing, TypedLedger, is_absent, is_over, ref_of
from epochfence.calls.resource_queue import Ticket, is_ticket_of_another, watch_queue
from epochfence.calls.run_state import Run
from epochfence.calls.tools import PersonNeeded
from epochfence.clients.cluster_retries import pauses_s
from epochfence.clients.connections.interface import Watch
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled, Committed, Compensated, Compensating, Escalated, Kept, Permit
from epochfence.clients.planner_call import next_now
from epochfence.clients.round_trip import new_id
from epochfence.errors import EpochfenceError, LogError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, Claim, ClaimPosition
from epochfence.protocol.conventions.relations import CLAIMS, LINEAGE, OUTER, undo_id
from epochfence.system.asyncio_compat import timeout_at
from epochfence.system.bounded_dict import BoundedDict

CHANGED_SINCE = "a later call has changed the resource"
OUTER_STAYS = "its outer call has the same resource, and the effect of that call stays"
_REMEMBERED = 10_000
_CONTENDED_S = 5.0
"""How long calls keep using the cross-process queue after contention was last seen."""


class BusyError(EpochfenceError):
    """The wait for an earlier call timed out. The waiting call was not opened."""

    def __init__(self, earlier: str | None) -> None:
        named = "" if earlier is None else f" ({earlier})"
        super().__init__(f"an earlier call on the same resource{named} is not over yet")


class Free(NamedTuple):
    """A resource that was free when its ledger had `entry_count` entries."""

    name: str
    entries: int
    top: CallRef | None
    """The newest claimant whose effect may still exist."""


class _LaterEffect(NamedTuple):
    """A change that an undo must not overwrite. `call` is None if the chain of claims is broken."""

    call: CallRef | None


class Resources:
    """Waits for and claims resources on behalf of one process's calls and undos."""

    def __init__(self, calls: CallLog) -> None:
        self._calls = calls
        self._queues: dict[tuple[str, str], OrderedDict[asyncio.Event, None]] = {}
        self._succeeded: BoundedDict[tuple[str, int], None] = BoundedDict(_REMEMBERED)
        self._waiter = new_id()[:12]
        """Identifies this process in cross-process queues."""
        self._contended_until_s: OrderedDict[str, float] = OrderedDict()
        self._queue_watches: dict[str, Watch] = {}
        """Subscriptions that reveal other processes' tickets for the resources that local calls wait for."""

    def note_success(self, state: Committed) -> None:
        """Cache a success, saving the next call on the resource a state query."""
        self._succeeded[state.call_id, state.incarnation] = None

    # ---- in-process queue --------------------------------------------------------------------------------------------

    def join_queue(self, place: tuple[str, str]) -> asyncio.Event:
        """Join the queue for (resource name, group). Return an event that is set on reaching the front."""
        is_first = asyncio.Event()
        queue = self._queues.setdefault(place, OrderedDict())
        if not queue:
            is_first.set()
        queue[is_first] = None
        return is_first

    def leave_queue(self, place: tuple[str, str], is_first: asyncio.Event) -> None:
        """Wake the next local waiter, or delete the queue if it is empty."""
        queue = self._queues[place]
        del queue[is_first]
        if queue:
            next(iter(queue)).set()
            return
        del self._queues[place]
        name, group = place
        if not group and name in self._queue_watches:
            self.update_contention(name)
            self._queue_watches.pop(name).__exit__(None, None, None)

    # ---- cross-process queue -----------------------------------------------------------------------------------------

    def note_contention(self, name: str) -> None:
        self._contended_until_s[name] = asyncio.get_running_loop().time() + _CONTENDED_S
        self._contended_until_s.move_to_end(name)
        if len(self._contended_until_s) > _REMEMBERED:
            self._contended_until_s.popitem(last=False)

    def update_contention(self, name: str) -> bool:
        """Poll for other processes' tickets and return whether the resource is contended.

        Call this only from the front of the local queue.
        """
        if name not in self._queue_watches:
            self._queue_watches[name] = watch_queue(self._calls, name).__enter__()
        # The next log request will raise the error.
        with suppress(EpochfenceError):
            while (committed := next_now(self._queue_watches[name])) is not None:
                if is_ticket_of_another(committed, self._waiter):
                    self.note_contention(name)
        return asyncio.get_running_loop().time() < self._contended_until_s.get(name, -math.inf)

    def ticket(self, name: str, is_running: Callable[[str], bool]) -> Ticket:
        return Ticket(self._calls, name, self._waiter, is_running)

    # ---- claims ------------------------------------------------------------------------------------------------------

    async def free(self, name: str, own: Collection[str], until_s: float | None) -> Free | None:
        """Wait until no call outside `exempt_ids` holds the resource. Raise BusyError at the deadline.

        Without a deadline, return None instead of waiting.
        """
        claims = self._calls.ledger(ledgers.resource(name))
        while True:
            head = await claims.require_head("resource=")
            newest = await claims.newest(head)
            if newest is None:
                return Free(name, head.count, None)
            claim = newest.entry
            has_waited = False
            top = claim.position.below
            # The resource is held by the newest claimant and by those of its parents that claimed it too.
            for holder in (claim.call, *claim.position.under):
                state = None
                if holder.call_id not in own and holder not in self._succeeded:
                    state = await self._calls.state(holder.call_id)
                    free_at_ms = 0 if is_over(state) else await _free_at_ms(holder, claims, head)
                    if not await self._has_left(state, free_at_ms):
                        if until_s is None:
                            return None
                        await self._until_left(holder.call_id, free_at_ms, until_s)
                        has_waited = True
                if holder is claim.call and not is_absent(state):
                    # If the claimant is an undo that has not succeeded, the original call's effect remains.
                    top = claim.undoes or holder
            if has_waited:
                # Another call may have claimed the resource during the wait.
                continue
            if claim.call.call_id in own or not await self._is_undo_running(claim):
                return Free(name, head.count, top)
            if until_s is None:
                return None
            await self._until_lease_ends(claim, until_s)

    async def _is_undo_running(self, claim: Claim) -> bool:
        if claim.undoes is None:
            return False
        lease = await self._calls.ledger(ledgers.undos(claim.call)).read_newest()
        return lease is not None and self._calls.now_ms() < lease.runs_until_ms

    async def _until_lease_ends(self, claim: Claim, until_s: float) -> None:
        pauses = pauses_s()
        while await self._is_undo_running(claim):
            left_s = until_s - asyncio.get_running_loop().time()
            if left_s <= 0:
                raise BusyError(claim.call.call_id)
            await asyncio.sleep(min(next(pauses), left_s))

    async def _has_left(self, state: Standing | None, free_at_ms: float) -> bool:
        """Return whether a call has released its resources.

        An escalated call holds them only while its requests can still land or its undo is being retried.
        """
        if is_over(state):
            return True
        # Here `Compensated` is unsettled: it got a late result, which may need an operator too.
        if not isinstance(state, Escalated | Compensated):
            return False
        return self._calls.now_ms() >= free_at_ms or await self._calls.refusal(state) is not None

    async def _until_left(self, call_id: str, free_at_ms: float, until_s: float) -> None:
        """Wait until the call releases the resource or a future `expiry_ms` passes. Raise BusyError at the deadline."""
        loop = asyncio.get_running_loop()
        free_in_s = (free_at_ms - self._calls.now_ms()) / 1000
        look_until_s = min(until_s, loop.time() + free_in_s + 0.01) if free_in_s > 0 else until_s
        async with aclosing(self._calls.states(call_id, look_until_s)) as states:
            async for state in states:
                if await self._has_left(state, free_at_ms):
                    return
        if look_until_s == until_s:
            raise BusyError(call_id)

    async def claim(self, run: Run, free: Sequence[Free]) -> dict[str, ClaimPosition] | None:
        """Claim the resources for an open call. Return its claim positions, or None if it lost a race."""
        around = [] if run.outer is None else run.outer.chain
        free_after_ms = None
        if run.tool.undo is None:
            free_after_ms = run.tool.quiet_ms
        positions = {}
        for resource in free:
            under = (CallRef(outer.call_id, outer.incarnation) for outer in around if resource.name in outer.resources)
            position = positions[resource.name] = ClaimPosition(resource.top, tuple(under))
            claim = Claim(CallRef(run.call_id, run.incarnation), position, free_after_ms=free_after_ms)
            if not await self._enter(resource, claim, run.tool.quiet_ms):
                self.note_contention(resource.name)
                return None
        return positions

    async def _enter(self, free: Free, claim: Claim, keep_ms: int) -> bool:
        """Append the claim, or return False if the resource was claimed since it was seen free."""
        claims = self._calls.ledger(ledgers.resource(free.name))
        entered = await claims.append(claim, expect=free.entries, keep_ms=keep_ms)
        return entered is not None and entered.accepted

    # ---- undo conflicts ----------------------------------------------------------------------------------------------

    async def claim_again(
        self, undo: CallRef, call: CallRef, positions: Mapping[str, ClaimPosition], keep_ms: int
    ) -> None:
        """Claim the resources of `call` for its undo. Raise PersonNeeded if one has changed since."""
        while True:
            free = [await self._unchanged(name, undo, call, positions[name]) for name in sorted(positions)]
            for resource in free:
                if not await self._enter(resource, Claim(undo, positions[resource.name], undoes=call), keep_ms):
                    break
            else:
                return

    async def _unchanged(self, name: str, undo: CallRef, call: CallRef, position: ClaimPosition) -> Free:
        """Wait until the resource is free for an undo. Raise PersonNeeded if a later call may have changed it."""
        own = {undo.call_id, call.call_id, *(outer.call_id for outer in position.under)}
        awaited: list[CallRef] = []
        while True:
            free = await self.free(name, own, math.inf)
            assert free is not None
            if not free.entries:
                raise PersonNeeded("the log has forgotten the later calls on the resource")
            later = await self._later_effect(name, free.top, call, position.below, ())
            if later is None:
                break
            if later.call is None or later.call in awaited:
                raise PersonNeeded(CHANGED_SINCE)
            awaited.append(later.call)
            await self._until_undo_ends(later.call)
        if await self._has_outer_effect(position, ()):
            raise PersonNeeded(OUTER_STAYS)
        return free

    async def _until_undo_ends(self, call: CallRef) -> None:
        """If the call is being rolled back, wait until its undo completes or is escalated."""
        async with aclosing(self._calls.states(undo_id(call.call_id))) as states:
            async for state in states:
                if not isinstance(state, Permit | Compensating):
                    return

    async def until_outer_calls_end(self, call: CallRef, exempt: Collection[str]) -> None:
        """Wait for running parents that share a resource with `call`, since its undo could overwrite their writes.

        `exempt_ids` are the parents that requested this rollback or are part of it.
        """
        positions = await self.positions_of(call)
        for outer in sorted({outer for position in positions.values() for outer in position.under}):
            if outer.call_id in exempt:
                continue
            async with aclosing(self._calls.states(outer.call_id)) as states:
                async for state in states:
                    if not isinstance(state, Permit | Compensating) or await self._has_undo_begun(outer):
                        break

    async def held_around(self, call: CallRef) -> set[str]:
        """Return the resource names claimed by the call and its ancestors."""
        names: set[str] = set()
        seen = set()
        with suppress(LogError):  # an archived call holds nothing
            while call not in seen:
                seen.add(call)
                labels = (await self._calls.tool_call(*call)).labels
                if CLAIMS in labels:
                    names.update(await self.positions_of(call))
                outer = await self._calls.state(labels[OUTER]) if OUTER in labels else None
                if outer is None or isinstance(outer, Cancelled):
                    break
                call = ref_of(outer)
        return names

    async def _has_undo_begun(self, call: CallRef) -> bool:
        lineage = (await self._calls.tool_call(*call)).labels.get(LINEAGE, str(call))
        # An undo starts by closing the call's ledger of nested calls.
        return await self._calls.ledger(ledgers.inner(lineage)).is_closed()

    async def _has_outer_effect(self, position: ClaimPosition, going: Collection[str]) -> bool:
        """Return whether a parent on the resource succeeded or was kept, and is not being rolled back."""
        for outer in position.under:
            state = await self._calls.state(outer.call_id)
            if isinstance(state, Kept):
                return True
            if isinstance(state, Committed) and outer.call_id not in going and not await self._has_undo_begun(outer):
                return True
        return False

    async def is_changed_since(self, call: CallRef, going: Collection[str]) -> bool:
        """Return, without waiting, whether the call's undo would be refused even after undoing `rollback_ids`."""
        for name, position in (await self.positions_of(call)).items():
            claim = await self._calls.ledger(ledgers.resource(name)).read_newest()
            top = None
            if claim is not None:
                top = claim.undoes or claim.call
            is_within = claim is not None and call in claim.position.under
            if not is_within and await self._later_effect(name, top, call, position.below, going) is not None:
                return True
            if await self._has_outer_effect(position, going):
                return True
        return False

    async def _later_effect(
        self, name: str, top: CallRef | None, call: CallRef, below: CallRef | None, going: Collection[str]
    ) -> _LaterEffect | None:
        """Return the newest change that a later call may have made, or None. Expired calls count as changes.

        Follow the claim links back from `last_writer` to `call` or its `previous_writer`, ignoring `rollback_ids`,
        which are about to be undone.
        """
        while top not in (call, below):
            if top is None or (top.call_id not in going and await self._calls.has_effect(top.call_id) is not False):
                return _LaterEffect(top)
            position = (await self.positions_of(top)).get(name)
            if position is None:
                return _LaterEffect(None)
            top = position.below
        return None

    async def positions_of(self, call: CallRef) -> Mapping[str, ClaimPosition]:
        """Return the call's claim positions by resource name. Empty if its tool has not started."""
        start = await self._calls.ledger(ledgers.start(call)).read_newest()
        if start is None:
            return {}
        return start.claims


async def _free_at_ms(holder: CallRef, claims: TypedLedger[Claim], head: LedgerHead) -> float:
    """Return when the claim expires if its holder is escalated: infinity, unless the tool has no undo.

    Only the holder's original claim stores this, so skip later claims by its nested calls and compensation.
    """
    async for numbered in claims.newest_first(head):
        claim = numbered.entry
        if claim.call == holder and claim.undoes != holder:
            return math.inf if claim.free_after_ms is None else numbered.at_ms + claim.free_after_ms
    return math.inf


class ResourceWait:
    """One call's wait for its resources. Call `leave_queues` once it has claimed them or ended."""

    def __init__(
        self,
        resources: Resources,
        names: Collection[str],
        outer: Run | None,
        is_running: Callable[[str], bool],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._is_running = is_running
        self._spawn = spawn
        self._tickets: dict[str, Ticket] = {}
        self._resources = resources
        self._names = sorted(names)
        around = [] if outer is None else outer.chain
        self._own = {run.call_id for run in around}
        # Nested calls get a separate queue. Queuing behind a call that waits for their parent would deadlock.
        self._group = next((run.call_id for run in around if run.resources), "")
        self._joined: dict[tuple[str, str], asyncio.Event] = {}

    async def join(self, place: tuple[str, str], until_s: float | None) -> bool:
        """Wait to reach the front of a local queue. Raise BusyError at the deadline.

        Without a deadline, return whether the call is at the front. It keeps its position either way.
        """
        if place not in self._joined:
            self._joined[place] = self._resources.join_queue(place)
        is_first = self._joined[place]
        if until_s is not None:
            try:
                async with timeout_at(until_s):
                    await is_first.wait()
            except TimeoutError:
                raise BusyError(None) from None
        return is_first.is_set()

    async def take(self, call_id: str, until_s: float | None) -> list[Free] | None:
        """Wait until all the resources are free, and return them. Raise BusyError at the deadline.

        Without a deadline, return None instead of waiting.
        """
        for name in self._names:
            if not await self.join((name, self._group), until_s):
                return None
        free = []
        for name in self._names:
            resource = await self._free(name, call_id, until_s)
            if resource is None:
                return None
            free.append(resource)
        return free

    async def _free(self, name: str, call_id: str, until_s: float | None) -> Free | None:
        """Wait for one resource, joining the cross-process queue only if it is held or was recently contended."""
        until_free = partial(self._resources.free, name, self._own, until_s)
        if self._group or name in self._tickets:
            return await until_free()
        free = None
        if not self._resources.update_contention(name):
            free = await self._resources.free(name, self._own, None)
        if free is not None or until_s is None:
            return free
        ticket = self._tickets[name] = self._resources.ticket(name, self._is_running)
        await ticket.wait(call_id, until_free, until_s)
        if ticket.has_waited:
            self._resources.note_contention(name)
        return await until_free()

    def leave(self) -> None:
        while self._tickets:
            _, ticket = self._tickets.popitem()
            self._spawn(ticket.leave())
        while self._joined:
            self._resources.leave_queue(*self._joined.popitem())
