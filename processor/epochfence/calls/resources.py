"""A lock across processes for the data that a tool call changes.

Call A sets a price from 10 to 20 and times out. If call B sets it to 30 before A's undo restores 10, B's write is lost.
So both name a *resource*, such as `price/42`, and B waits until A has *settled*: neither its tool nor its undo has work
left.

Each resource has an append-only list in the log (a *ledger*) of claims. The newest claim is the lock. There is no
unlock entry: waiters watch the state of the claimant. For each call with resources, the call runtime runs:

1. `ResourceWait.wait_for_all`, which queues behind other waiters and then calls `Resources.wait_until_free`.
2. `Resources.claim`, which appends a claim with a compare-and-set on the entry count. A call that loses this race ends
   without effect and waits again. The winner saves the prior state, and only then starts its tool.

A tool may call another tool on the same resource. The lock then has several *holders*: the claimant and its parents.
An undo claims the lock too. Each claim links to the last writer before it, which resource_conflicts.py needs for that.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Coroutine, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final, NamedTuple

from epochfence.calls import undo_refusals
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect, is_settled
from epochfence.calls.resource_queue import Ticket, is_foreign_ticket, watch_queue
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.typed_ledger import TypedLedger
from epochfence.clients.cluster_retries import retry_delays_s
from epochfence.clients.connections.interface import Watch
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Compensated, Escalated
from epochfence.clients.planner_call import poll_decision
from epochfence.clients.round_trip import new_id
from epochfence.errors import EpochfenceError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, Claim, ClaimPosition
from epochfence.system.asyncio_compat import timeout_at
from epochfence.system.bounded_dict import BoundedDict

QueueKey = tuple[str, str]
"""Names an in-process queue: (resource name, id of the nearest parent with resources or "").

`conflict_wait.py` borrows these queues, under keys of its own, for calls that exclude each other by their arguments.
"""

NO_WAIT: Final = None
"""Pass as `deadline_s` for a non-blocking check."""
_CACHE_SIZE = 10_000
_CONTENTION_WINDOW_S = 5.0
"""How long calls keep using the cross-process queue after contention was last seen."""


class BusyError(EpochfenceError):
    """The wait for an earlier call timed out. The waiting call was not opened."""

    def __init__(self, earlier: str | None) -> None:
        suffix = "" if earlier is None else f" ({earlier})"
        super().__init__(f"an earlier call on the same resource{suffix} is not over yet")


class FreeResource(NamedTuple):
    """A resource that was free when its ledger had `entry_count` entries."""

    name: str
    entry_count: int
    last_writer: CallRef | None
    """The newest claimant whose effect may still exist."""


class _HolderCheck(NamedTuple):
    was_held: bool
    last_writer: CallRef | None


class Resources:
    """Shared by one process's calls and undos."""

    def __init__(self, call_log: CallLog) -> None:
        self._call_log = call_log
        self._queues: dict[QueueKey, OrderedDict[asyncio.Event, None]] = {}
        self._succeeded: BoundedDict[tuple[str, int], None] = BoundedDict(_CACHE_SIZE)
        self._waiter_id = new_id()[:12]
        self._contended_until_s: OrderedDict[str, float] = OrderedDict()
        self._queue_watches: dict[str, Watch] = {}
        """Subscriptions that reveal other processes' tickets for the resources that local calls wait for."""

    def record_success(self, state: Committed) -> None:
        """Cache a success, saving the next call on the resource a state query."""
        self._succeeded[state.call_id, state.incarnation] = None

    # ---- in-process queue --------------------------------------------------------------------------------------------

    def join_queue(self, queue_key: QueueKey) -> asyncio.Event:
        """Join a local queue. Return an event that is set on reaching the front."""
        is_first = asyncio.Event()
        queue = self._queues.setdefault(queue_key, OrderedDict())
        if not queue:
            is_first.set()
        queue[is_first] = None
        return is_first

    def leave_queue(self, queue_key: QueueKey, is_first: asyncio.Event) -> None:
        queue = self._queues[queue_key]
        del queue[is_first]
        if queue:
            next(iter(queue)).set()
            return
        del self._queues[queue_key]
        name, holding_parent_id = queue_key
        if not holding_parent_id and name in self._queue_watches:
            self.update_contention(name)
            self._queue_watches.pop(name).__exit__(None, None, None)

    # ---- cross-process queue -----------------------------------------------------------------------------------------
    # The compare-and-set alone is safe, but all waiters would race whenever the resource becomes free. So they take
    # tickets and go in order. A ticket costs log writes, so a call takes none if the resource is free and uncontended.

    def record_contention(self, name: str) -> None:
        self._contended_until_s[name] = asyncio.get_running_loop().time() + _CONTENTION_WINDOW_S
        self._contended_until_s.move_to_end(name)
        if len(self._contended_until_s) > _CACHE_SIZE:
            self._contended_until_s.popitem(last=False)

    def update_contention(self, name: str) -> bool:
        """Poll for other processes' tickets, and return whether there is contention. Only the first waiter may call."""
        if name not in self._queue_watches:
            self._queue_watches[name] = watch_queue(self._call_log, name).__enter__()
        # Contention is only a hint. If the log has failed, the next request to it raises the error.
        with suppress(EpochfenceError):
            while (committed := poll_decision(self._queue_watches[name])) is not None:
                if is_foreign_ticket(committed, self._waiter_id):
                    self.record_contention(name)
        return asyncio.get_running_loop().time() < self._contended_until_s.get(name, -math.inf)

    def create_ticket(self, name: str, is_running: Callable[[str], bool]) -> Ticket:
        return Ticket(self._call_log, name, self._waiter_id, is_running)

    # ---- claims ------------------------------------------------------------------------------------------------------

    async def wait_until_free(
        self, name: str, exempt_ids: Collection[str], deadline_s: float | None
    ) -> FreeResource | None:
        """Wait until nobody but `exempt_ids` holds the resource.

        Raise BusyError at the deadline. With NO_WAIT, return None instead of waiting.
        """
        claims = self._call_log.ledger(ledgers.resource_claims(name))
        while True:  # another call may claim the resource during any wait, so only a pass without one counts
            head = await claims.require_head(feature="resource=")
            newest = await claims.read_newest_record(head)
            if newest is None:
                return FreeResource(name, head.count, last_writer=None)
            claim = newest.entry
            was_held, last_writer = await self._wait_for_holders(claim, claims, head, exempt_ids, deadline_s)
            if not was_held:
                if claim.call.call_id in exempt_ids or not await self._is_undo_running(claim):
                    return FreeResource(name, head.count, last_writer)
                if deadline_s is not NO_WAIT:
                    await self._wait_for_undo_lease(claim, deadline_s)
            if deadline_s is NO_WAIT:
                return None

    async def _wait_for_holders(
        self,
        claim: Claim,
        claims: TypedLedger[Claim],
        head: LedgerHead,
        exempt_ids: Collection[str],
        deadline_s: float | None,
    ) -> _HolderCheck:
        """Wait for each holder that has not released the lock. With NO_WAIT, only find out whether there is one."""
        was_held = False
        last_writer: CallRef | None = get_writer(claim)
        for holder in (claim.call, *claim.position.ancestors):
            if holder.call_id in exempt_ids or holder in self._succeeded:
                continue
            state = await self._call_log.fetch_state(holder.call_id)
            if holder is claim.call and has_no_effect(state):
                last_writer = claim.position.previous  # the claimant failed or was undone
            if is_settled(state):
                continue
            expiry_ms = await _read_claim_expiry_ms(holder, claims, head)
            if not await self._has_released(state, expiry_ms):
                was_held = True
                if deadline_s is NO_WAIT:
                    break
                await self._wait_for_release(holder.call_id, expiry_ms, deadline_s)
        return _HolderCheck(was_held, last_writer)

    async def _is_undo_running(self, claim: Claim) -> bool:
        """Whether the claimant is an undo on which some process still has a lease.

        The call's state does not show this: an operator can close a call while its undo function is still writing.
        """
        if claim.undoes is None:
            return False
        lease = await self._call_log.ledger(ledgers.undo_leases(claim.call)).fetch_newest_entry()
        return lease is not None and self._call_log.now_ms() < lease.lease_until_ms

    async def _wait_for_undo_lease(self, claim: Claim, deadline_s: float) -> None:
        delays = retry_delays_s()
        while await self._is_undo_running(claim):
            remaining_s = deadline_s - asyncio.get_running_loop().time()
            if remaining_s <= 0:
                raise BusyError(claim.call.call_id)
            await asyncio.sleep(min(next(delays), remaining_s))

    async def _has_released(self, state: CallState | None, expiry_ms: float) -> bool:
        """Whether a claimant in this state has released its resources.

        A call that waits for an operator (`Escalated`) may not settle for days, so it releases them once it can no
        longer write: its claim has expired (`_read_claim_expiry_ms`), or its undo was refused and is not being retried.
        The same goes for an undone call (`Compensated`) that a late result has made unsettled again.
        """
        if is_settled(state):
            return True
        if not isinstance(state, Escalated | Compensated):
            return False
        return (
            self._call_log.now_ms() >= expiry_ms or await undo_refusals.fetch_reason(self._call_log, state) is not None
        )

    async def _wait_for_release(self, call_id: str, expiry_ms: float, deadline_s: float) -> None:
        """Wait until the call releases the resource or a future `expiry_ms` passes. Raise BusyError at the deadline."""
        loop = asyncio.get_running_loop()
        expires_in_s = (expiry_ms - self._call_log.now_ms()) / 1000
        watch_deadline_s = min(deadline_s, loop.time() + expires_in_s + 0.01) if expires_in_s > 0 else deadline_s
        async with aclosing(self._call_log.watch_states(call_id, watch_deadline_s)) as states:
            async for state in states:
                if await self._has_released(state, expiry_ms):
                    return
        if watch_deadline_s == deadline_s:
            raise BusyError(call_id)

    async def claim(
        self, run: ToolExecution, resources_to_lock: Sequence[FreeResource]
    ) -> dict[str, ClaimPosition] | None:
        """Claim the resources. Return the call's position in each one's linked list of writers, or None if it lost."""
        ancestors = [] if run.parent is None else run.parent.chain
        # After `effect_window_ms`, only an undo could write later.
        free_after_ms = run.tool.effect_window_ms if run.tool.undo is None else None
        positions = {}
        for resource in resources_to_lock:
            parent_holders = (parent.ref for parent in ancestors if resource.name in parent.resources)
            position = positions[resource.name] = ClaimPosition(resource.last_writer, tuple(parent_holders))
            claim = Claim(run.ref, position, free_after_ms=free_after_ms)
            if not await self.append_claim(resource, claim, run.tool.effect_window_ms):
                self.record_contention(resource.name)
                return None
        return positions

    async def append_claim(self, resource: FreeResource, claim: Claim, keep_ms: int) -> bool:
        """Append the claim, or return False if the resource was claimed since it was seen free."""
        claims = self._call_log.ledger(ledgers.resource_claims(resource.name))
        response = await claims.append(claim, expect=resource.entry_count, keep_ms=keep_ms)
        return response is not None and response.accepted


def get_writer(claim: Claim) -> CallRef:
    """Return the call whose effect the claim stands for. Until an undo succeeds, that is the call which it undoes."""
    return claim.undoes or claim.call


async def _read_claim_expiry_ms(holder: CallRef, claims: TypedLedger[Claim], head: LedgerHead) -> float:
    """Return when the claim expires if its holder is escalated: infinity, unless the tool has no undo.

    Only the holder's original claim stores this, so skip later claims by its nested calls and compensation.
    """
    async for record in claims.iter_newest_first(head):
        claim = record.entry
        if claim.call == holder and claim.undoes != holder:
            return math.inf if claim.free_after_ms is None else record.at_ms + claim.free_after_ms
    return math.inf


class ResourceWait:
    """One call's wait for its resources. Call `leave_queues` once it has claimed them or ended."""

    def __init__(
        self,
        resources: Resources,
        names: Collection[str],
        parent: ToolExecution | None,
        is_running: Callable[[str], bool],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._is_running = is_running
        self._spawn = spawn
        self._tickets: dict[str, Ticket] = {}
        self._resources = resources
        self._names = sorted(names)
        ancestors = [] if parent is None else parent.chain
        self._ancestor_ids = {run.call_id for run in ancestors}
        # Nested calls get a separate queue. Queuing behind a call that waits for their parent would deadlock.
        self._holding_parent_id = next((run.call_id for run in ancestors if run.resources), "")
        self._joined_queues: dict[QueueKey, asyncio.Event] = {}

    async def join(self, queue_key: QueueKey, deadline_s: float | None) -> bool:
        """Wait to reach the front of a local queue. Raise BusyError at the deadline.

        With NO_WAIT, return whether the call is at the front. It keeps its position either way.
        """
        if queue_key not in self._joined_queues:
            self._joined_queues[queue_key] = self._resources.join_queue(queue_key)
        is_first = self._joined_queues[queue_key]
        if deadline_s is not NO_WAIT:
            try:
                async with timeout_at(deadline_s):
                    await is_first.wait()
            except TimeoutError:
                raise BusyError(earlier=None) from None
        return is_first.is_set()

    async def wait_for_all(self, call_id: str, deadline_s: float | None) -> list[FreeResource] | None:
        """Return the resources once all are free. Raise BusyError at the deadline, or return None with NO_WAIT."""
        for name in self._names:
            if not await self.join((name, self._holding_parent_id), deadline_s):
                return None
        resources_to_lock = []
        for name in self._names:
            resource = await self._wait_for_resource(name, call_id, deadline_s)
            if resource is None:
                return None
            resources_to_lock.append(resource)
        return resources_to_lock

    async def _wait_for_resource(self, name: str, call_id: str, deadline_s: float | None) -> FreeResource | None:
        wait_until_free = partial(self._resources.wait_until_free, name, self._ancestor_ids, deadline_s)
        if self._holding_parent_id or name in self._tickets:
            return await wait_until_free()  # the call must not queue (see `__init__`), or has already had its turn
        resource = None
        if not self._resources.update_contention(name):
            resource = await self._resources.wait_until_free(name, self._ancestor_ids, NO_WAIT)
        if resource is not None or deadline_s is NO_WAIT:
            return resource
        ticket = self._tickets[name] = self._resources.create_ticket(name, self._is_running)
        await ticket.wait(call_id, wait_until_free, deadline_s)
        if ticket.has_waited:
            self._resources.record_contention(name)
        return await wait_until_free()

    def leave_queues(self) -> None:
        while self._tickets:
            _, ticket = self._tickets.popitem()
            self._spawn(ticket.leave())
        while self._joined_queues:
            self._resources.leave_queue(*self._joined_queues.popitem())
