"""Calls on one resource run one after another, in all processes.

1. A call waits until the newest claim of each of its resources is over. It holds nothing while it waits. If
   several processes wait, they queue (`resource_queue`).
2. It opens, and appends its claim with the count that it has seen. If another call was first, it ends without an
   effect, and waits again.
3. It reads the old state, and writes it into its `start` ledger. Only then the tool starts.
4. An undo claims the resources again. It is refused if another call has had an effect since, or if an outer call
   on the resource keeps its effect, because its tool may have written after its inner call. It first waits for
   a later call that is being undone. `rollback.wait_limits` shows why these waits end.
5. An operator may close a call while its undo runs. That undo holds the resources until its lease ends.

A claim names the claim `below` it: the newest one whose effect may stand. So step 4 reads no list of claims.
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
"""After a process has met another one at a resource, its calls take tickets for this time."""


class BusyError(EpochfenceError):
    """An earlier call was not over within the time that a call may wait. The waiting call was not opened."""

    def __init__(self, earlier: str | None) -> None:
        named = "" if earlier is None else f" ({earlier})"
        super().__init__(f"an earlier call on the same resource{named} is not over yet")


class Free(NamedTuple):
    """A resource that was free when its ledger had `entries` entries. `top`: the newest claim that may stand."""

    name: str
    entries: int
    top: CallRef | None


class _LaterEffect(NamedTuple):
    """A change that an undo must not overwrite. `call` is None if the claims cannot be followed to it."""

    call: CallRef | None


class Resources:
    """The resources of a log, for the calls of one process."""

    def __init__(self, calls: CallLog) -> None:
        self._calls = calls
        self._queues: dict[tuple[str, str], OrderedDict[asyncio.Event, None]] = {}
        self._succeeded: BoundedDict[tuple[str, int], None] = BoundedDict(_REMEMBERED)
        self._waiter = new_id()[:12]
        """The name of this process in its tickets."""
        self._contended_until_s: OrderedDict[str, float] = OrderedDict()
        self._queue_watches: dict[str, Watch] = {}
        """For the resources that calls of this process wait for. They show the tickets of other processes."""

    def note_success(self, state: Committed) -> None:
        """Remember that a call has succeeded, so that the next call on its resource need not ask the log about it."""
        self._succeeded[state.call_id, state.incarnation] = None

    # ---- the queue in this process ----------------------------------------------------------------------------------

    def join_queue(self, place: tuple[str, str]) -> asyncio.Event:
        """Enter the queue `place`. The returned event is set once the earlier calls of this process have left it."""
        is_first = asyncio.Event()
        queue = self._queues.setdefault(place, OrderedDict())
        if not queue:
            is_first.set()
        queue[is_first] = None
        return is_first

    def leave_queue(self, place: tuple[str, str], is_first: asyncio.Event) -> None:
        """Let the next call of this process go on, or forget the queue if it is empty."""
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

    # ---- the queue of all processes ---------------------------------------------------------------------------------

    def note_contention(self, name: str) -> None:
        """Another process wants the resource too."""
        self._contended_until_s[name] = asyncio.get_running_loop().time() + _CONTENDED_S
        self._contended_until_s.move_to_end(name)
        if len(self._contended_until_s) > _REMEMBERED:
            self._contended_until_s.popitem(last=False)

    def update_contention(self, name: str) -> bool:
        """Look for tickets, and return whether a call must take one. Call this from the front of the local queue."""
        if name not in self._queue_watches:
            self._queue_watches[name] = watch_queue(self._calls, name).__enter__()
        with suppress(EpochfenceError):  # the next request reports it
            while (committed := next_now(self._queue_watches[name])) is not None:
                if is_ticket_of_another(committed, self._waiter):
                    self.note_contention(name)
        return asyncio.get_running_loop().time() < self._contended_until_s.get(name, -math.inf)

    def ticket(self, name: str, is_running: Callable[[str], bool]) -> Ticket:
        """A ticket that has not joined its queue yet."""
        return Ticket(self._calls, name, self._waiter, is_running)

    # ---- the ledger -------------------------------------------------------------------------------------------------

    async def free(self, name: str, own: Collection[str], until_s: float | None) -> Free | None:
        """Wait until only the calls `own` hold the resource. Raises BusyError at `until_s`.

        If `until_s` is None, this does not wait, and returns None for a resource that is held.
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
                    top = claim.undoes or holder
            if has_waited:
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
        """Raises BusyError if `until_s` comes first."""
        pauses = pauses_s()
        while await self._is_undo_running(claim):
            left_s = until_s - asyncio.get_running_loop().time()
            if left_s <= 0:
                raise BusyError(claim.call.call_id)
            await asyncio.sleep(min(next(pauses), left_s))

    async def _has_left(self, state: Standing | None, free_at_ms: float) -> bool:
        """Whether a call holds its resources no longer.

        A call that needs an operator holds them only while its requests can land, or while its undo is retried.
        """
        if is_over(state):
            return True
        if not isinstance(state, Escalated | Compensated):  # the second has a late result, which may need an operator
            return False
        return self._calls.now_ms() >= free_at_ms or await self._calls.refusal(state) is not None

    async def _until_left(self, call_id: str, free_at_ms: float, until_s: float) -> None:
        """Wait until a call has left its resource, or until `free_at_ms` if that is still to come.

        Raises BusyError if `until_s` comes first.
        """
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
        """Claim the resources for an open call. Returns its positions, or None if another call was first."""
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
        """Append a claim to a resource's ledger. Returns False if another claim has come since it was seen free."""
        claims = self._calls.ledger(ledgers.resource(free.name))
        entered = await claims.append(claim, expect=free.entries, keep_ms=keep_ms)
        return entered is not None and entered.accepted

    # ---- for an undo ------------------------------------------------------------------------------------------------

    async def claim_again(
        self, undo: CallRef, call: CallRef, positions: Mapping[str, ClaimPosition], keep_ms: int
    ) -> None:
        """Take the resources of `call` for the open call `undo`. Raises PersonNeeded if one was changed since."""
        while True:
            free = [await self._unchanged(name, undo, call, positions[name]) for name in sorted(positions)]
            for resource in free:
                if not await self._enter(resource, Claim(undo, positions[resource.name], undoes=call), keep_ms):
                    break
            else:
                return

    async def _unchanged(self, name: str, undo: CallRef, call: CallRef, position: ClaimPosition) -> Free:
        """Wait until a resource is free for an undo. Raises PersonNeeded if a later call has or may have changed it."""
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
        """If the undo of a success has been opened, wait until it is over or escalated."""
        async with aclosing(self._calls.states(undo_id(call.call_id))) as states:
            async for state in states:
                if not isinstance(state, Permit | Compensating):
                    return

    async def until_outer_calls_end(self, call: CallRef, exempt: Collection[str]) -> None:
        """Wait for the running outer calls that share a resource with `call`. Its undo could overwrite their writes.

        `exempt`: the calls whose tools ask for the undo, and those that go with it.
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
        """The resources of a call and of its outer calls."""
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
        return await self._calls.ledger(ledgers.inner(lineage)).is_closed()

    async def _has_outer_effect(self, position: ClaimPosition, going: Collection[str]) -> bool:
        """Whether an outer call on the resource has succeeded or is kept, and is not being rolled back."""
        for outer in position.under:
            state = await self._calls.state(outer.call_id)
            if isinstance(state, Kept):
                return True
            if isinstance(state, Committed) and outer.call_id not in going and not await self._has_undo_begun(outer):
                return True
        return False

    async def is_changed_since(self, call: CallRef, going: Collection[str]) -> bool:
        """Whether an undo of the call would be refused, after the calls `going` are undone. It waits for nothing."""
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
        """The newest change that a call after `call` may have made to the resource. A forgotten call counts as one.

        This follows the claims down from `top`, the newest one, until it meets `call` or the claim `below` it. The
        calls `going` are about to be undone, so they do not count.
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
        """The place of a call among the claims of each of its resources, by their names.

        Empty if it has not started.
        """
        start = await self._calls.ledger(ledgers.start(call)).read_newest()
        if start is None:
            return {}
        return start.claims


async def _free_at_ms(holder: CallRef, claims: TypedLedger[Claim], head: LedgerHead) -> float:
    """The time at which a call without an undo leaves the resource if it is escalated. Infinite for any other call.

    Only the call's first claim says so. Those of its inner calls and of its compensation may have followed.
    """
    async for numbered in claims.newest_first(head):
        claim = numbered.entry
        if claim.call == holder and claim.undoes != holder:
            return math.inf if claim.free_after_ms is None else numbered.at_ms + claim.free_after_ms
    return math.inf


class ResourceWait:
    """The wait of one call for its resources. Call `leave` when the call has claimed them or has ended."""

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
        # A call outside may wait for the outer call. So inner calls must not queue behind it.
        self._group = next((run.call_id for run in around if run.resources), "")
        self._joined: dict[tuple[str, str], asyncio.Event] = {}

    async def join(self, place: tuple[str, str], until_s: float | None) -> bool:
        """Wait until the call is first in a queue of this process. Raises BusyError at `until_s`.

        If `until_s` is None, this only returns whether it is first. It stays in the queue, so no call overtakes it.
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
        """Wait until each resource of the call is free, and return them. Raises BusyError at `until_s`.

        If `until_s` is None, this does not wait, and returns None if a resource is held.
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
        """Wait for one resource. The call takes a ticket only if the resource is held, or has been contended."""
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
        """Let the next call go on."""
        while self._tickets:
            _, ticket = self._tickets.popitem()
            self._spawn(ticket.leave())
        while self._joined:
            self._resources.leave_queue(*self._joined.popitem())
