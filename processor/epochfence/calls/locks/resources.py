"""A lock across processes for the data that a tool call changes.

Call A sets a price from 10 to 20 and times out. If call B sets it to 30 before A's undo restores 10, B's write is lost.
So both name a *resource*, such as `price/42`, and B waits until A has *settled*: neither its tool nor its undo has work
left.

Each resource has a ledger (an append-only list in the log) of *claims*, the newest of which is the lock. Its holders
are the claimant and any of its parent calls that have the same resource. There is no unlock: a claim stops blocking
when its holders have settled. B's caller takes these steps:

1. `ResourceWait.wait_for_all`, first with NO_WAIT and, if a resource is busy, again with a deadline.
2. Open call B in the log. This precedes the claim, so that waiters can always query a holder's state.
3. `Resources.claim`, a compare-and-set against what step 1 saw, and then run the tool. If another call claimed first,
   B fails without running its tool, which frees whatever it did claim. The caller returns to step 1 with a new call.
4. `Resources.record_success` if B succeeded, and `ResourceWait.leave_queues` in any case.

An undo locks the resource too, but skips the queues: it calls `wait_until_free` and then `append_claim`, with
`claim.undoes` set. The claimant is A itself if A was aborted, or a separate call if A's success is being rolled back.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Coroutine, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from epochfence.calls import ledgers, undo_refusals
from epochfence.calls.call_log import CallLog, TypedLedger
from epochfence.calls.call_states import CallState, has_no_effect, is_settled
from epochfence.calls.ledgers import Claim, ClaimPosition
from epochfence.calls.locks.resource_queue import Ticket, is_foreign_ticket, watch_queue
from epochfence.calls.recovery import undos_in_flight
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.start_limit import max_lost_ms
from epochfence.clients.connections.interface import Watch
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Compensated, Escalated
from epochfence.clients.planner_call import poll_decision
from epochfence.clients.round_trip import new_id
from epochfence.errors import EpochfenceError
from epochfence.logger import Logger
from epochfence.system.bounded_dict import BoundedDict
from epochfence.system.tasks import timeout_at
from epochfence.wire.call_names import CallRef

_CACHE_SIZE = 10_000
_QueueKey = tuple[str, str]
"""(resource name, scope). The scope is the id of the waiters' nearest parent that holds a lock, or "" if none does."""

_CONTENTION_WINDOW_S = 5.0
"""How long calls keep using the cross-process queue after contention was last seen."""
log = Logger()

NO_WAIT: Final = None
"""Pass as `deadline_s` for a non-blocking check."""


class BusyError(EpochfenceError):
    """The wait for an earlier call timed out. The waiting call was not opened."""

    def __init__(self, earlier: str | None) -> None:
        # A model reads the message, and an id holds another user's conversation or key.
        super().__init__("an earlier call on the same resource is not over yet")
        if earlier is not None:
            log.warning("a call did not run, because an earlier call is not over", call_id=earlier)


class FreeResource(NamedTuple):
    """A resource that was free when its ledger had `entry_count` entries."""

    name: str
    entry_count: int
    last_writer: CallRef | None
    """The newest claimant whose effect may still exist. Each claim links to it, so an undo can find later writes."""


@dataclass(slots=True)
class _LockSnapshot:
    """One reading of a resource's ledger."""

    name: str
    ledger: TypedLedger[Claim]
    head: LedgerHead
    claim: Claim | None
    claimant_left_no_effect: bool = False
    """Set by `_check_holder` if the claimant failed or was undone. It then does not count as the last writer."""

    def get_holders(self, exempt_ids: Collection[str]) -> list[CallRef]:
        holders = () if self.claim is None else (self.claim.call, *self.claim.position.ancestors)
        return [holder for holder in holders if holder.call_id not in exempt_ids]

    def get_undo(self, exempt_ids: Collection[str]) -> CallRef | None:
        """Return the claimant, if it claimed the resource for an undo."""
        if self.claim is None or self.claim.undoes is None or self.claim.call.call_id in exempt_ids:
            return None
        return self.claim.call

    def to_free_resource(self) -> FreeResource:
        last_writer = None
        if self.claim is not None:
            last_writer = self.claim.position.previous if self.claimant_left_no_effect else get_writer(self.claim)
        return FreeResource(self.name, self.head.count, last_writer)

    async def read_expiry_ms(self, holder: CallRef) -> float:
        """Return when the holder can no longer write. That is never (infinity) if its tool has an undo."""
        async for record in self.ledger.iter_newest_first(self.head):
            claim = record.entry
            is_original_claim = claim.call == holder and claim.undoes != holder  # not for its own undo
            if is_original_claim:
                return math.inf if claim.free_after_ms is None else record.at_ms + claim.free_after_ms
        return math.inf


class Resources:
    """Shared by one process's calls and undos."""

    def __init__(self, call_log: CallLog) -> None:
        self._call_log = call_log
        self._succeeded: BoundedDict[tuple[str, int], None] = BoundedDict(_CACHE_SIZE)
        self.queues = _WaitQueues(call_log)

    def record_success(self, state: Committed) -> None:
        """Cache a success, saving the next call on the resource a state query."""
        self._succeeded[state.call_id, state.incarnation] = None

    async def fetch_if_free(self, name: str, exempt_ids: Collection[str]) -> FreeResource | None:
        """Return the resource if nobody but `exempt_ids` holds it now."""
        lock = await self._read_lock(name)
        for holder in lock.get_holders(exempt_ids):
            if await self._check_holder(lock, holder) is not None:
                return None
        undo = lock.get_undo(exempt_ids)
        return None if undo is not None and await self._is_undo_in_flight(undo) else lock.to_free_resource()

    async def wait_until_free(self, name: str, exempt_ids: Collection[str], deadline_s: float) -> FreeResource:
        """Wait until nobody but `exempt_ids` holds the resource. Raise BusyError at the deadline."""
        while True:
            lock = await self._read_lock(name)
            has_waited = False
            for holder in lock.get_holders(exempt_ids):
                if (expiry_ms := await self._check_holder(lock, holder)) is not None:
                    await self._wait_for_release(holder.call_id, expiry_ms, deadline_s)
                    has_waited = True
            if has_waited:
                continue  # another call may have claimed the resource meanwhile
            undo = lock.get_undo(exempt_ids)
            if undo is None or not await self._is_undo_in_flight(undo):
                return lock.to_free_resource()
            if not await undos_in_flight.wait_until_landed(self._call_log, undo, deadline_s):
                raise BusyError(undo.call_id)

    async def _read_lock(self, name: str) -> _LockSnapshot:
        ledger = self._call_log.ledger(ledgers.resource_claims(name))
        head = await ledger.fetch_head()
        newest = await ledger.read_newest_record(head)
        return _LockSnapshot(name, ledger, head, None if newest is None else newest.entry)

    async def _check_holder(self, lock: _LockSnapshot, holder: CallRef) -> float | None:
        """Return when the holder's claim expires, or None if it is released. Sets `lock.claimant_left_no_effect`."""
        if holder in self._succeeded:
            return None
        state = await self._call_log.fetch_state(holder.call_id)
        if lock.claim is not None and holder is lock.claim.call:
            lock.claimant_left_no_effect = has_no_effect(state)
        if is_settled(state):
            return None
        expiry_ms = await lock.read_expiry_ms(holder)
        return None if await self._has_released(state, expiry_ms) else expiry_ms

    async def _has_released(self, state: CallState | None, expiry_ms: float) -> bool:
        """Whether a holder in this state has released its resources.

        A call that waits for an operator (`Escalated`) may not settle for days, so it releases them once it can no
        longer write: `expiry_ms` has passed, or its undo has reported a permanent failure (a refusal).
        The same goes for an undone call (`Compensated`) that a late result has made unsettled again.
        """
        if is_settled(state):
            return True
        if not isinstance(state, Escalated | Compensated):
            return False
        has_expired = self._call_log.now_ms() >= expiry_ms
        return has_expired or await undo_refusals.fetch_reason(self._call_log, state) is not None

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

    async def _is_undo_in_flight(self, undo: CallRef) -> bool:
        """The call's state does not show this: an operator can close a call while its undo's request is on its way."""
        return await undos_in_flight.fetch_remaining_s(self._call_log, undo) > 0

    async def claim(
        self, execution: ToolExecution, resources_to_lock: Sequence[FreeResource]
    ) -> dict[str, ClaimPosition] | None:
        """Claim the resources. Return each one's previous writer and co-holders, or None if another call was first."""
        ancestors = [] if execution.parent is None else execution.parent.chain
        # The tool's requests take effect within `quiet_ms` of its start. Only an undo could write later.
        quiet_ms = execution.max_start_delay_ms + max_lost_ms(execution.tool.timeout_ms) + execution.tool.quiet_ms
        free_after_ms = quiet_ms if execution.tool.undo is None else None
        positions = {}
        for resource in resources_to_lock:
            parent_holders = (parent.ref for parent in ancestors if resource.name in parent.resources)
            position = positions[resource.name] = ClaimPosition(resource.last_writer, tuple(parent_holders))
            claim = Claim(execution.ref, position, free_after_ms=free_after_ms)
            if not await self.append_claim(resource, claim, execution.tool.quiet_ms):
                self.queues.record_contention(resource.name)
                return None
        return positions

    async def append_claim(self, resource: FreeResource, claim: Claim, keep_ms: int) -> bool:
        """Append the claim, or return False if the resource was claimed since it was seen free."""
        claims = self._call_log.ledger(ledgers.resource_claims(resource.name))
        response = await claims.append(claim, expect=resource.entry_count, keep_ms=keep_ms)
        return response.accepted


def get_writer(claim: Claim) -> CallRef:
    """Return the call whose effect the claim stands for. Until an undo succeeds, that is the call which it undoes."""
    return claim.undoes or claim.call


class ResourceWait:
    """One call's wait for its resources. Call `leave_queues` once it has locked them or ended.

    It waits in the local queue, then in the ticket queue, and then for the lock itself, which it does not acquire.
    A nested call shares the locks of its parents. Deadlines use the event loop's clock. `is_call_running` takes the
    call_id of a ticket ahead, to tell a slow call from a dead process.
    """

    def __init__(
        self,
        resources: Resources,
        names: Collection[str],
        parent: ToolExecution | None,
        is_call_running: Callable[[str], bool],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._is_running = is_call_running
        self._spawn = spawn
        self._tickets: dict[str, Ticket] = {}
        self._resources = resources
        self._queues = resources.queues
        self._names = sorted(names)
        ancestors = [] if parent is None else parent.chain
        self._ancestor_ids = {ancestor.call_id for ancestor in ancestors}
        # Nested calls get a separate queue. Queuing behind a call that waits for their parent would deadlock.
        self._holding_parent_id = next((ancestor.call_id for ancestor in ancestors if ancestor.resources), "")
        self._joined_queues: dict[_QueueKey, asyncio.Event] = {}

    async def wait_for_local_turn(self, queue_key: _QueueKey, deadline_s: float | None) -> bool:
        """Wait to reach the front of a local queue. Raise BusyError at the deadline.

        With NO_WAIT, return whether the call is at the front. It keeps its position either way.
        `Admission` also uses this, with keys of its own, to order conflicting calls that have no resource.
        """
        if queue_key not in self._joined_queues:
            self._joined_queues[queue_key] = self._queues.join_queue(queue_key)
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
            if not await self.wait_for_local_turn((name, self._holding_parent_id), deadline_s):
                return None
        resources_to_lock = []
        for name in self._names:
            if deadline_s is NO_WAIT:
                resource = await self._check_resource(name)
            else:
                resource = await self._wait_for_resource(name, call_id, deadline_s)
            if resource is None:
                return None
            resources_to_lock.append(resource)
        return resources_to_lock

    def _can_skip_ticket_queue(self, name: str) -> bool:
        """Whether the call must not queue behind others because a parent holds a lock, or has queued already."""
        return bool(self._holding_parent_id) or name in self._tickets

    async def _check_resource(self, name: str) -> FreeResource | None:
        """Return the resource if it is free and taking it would not jump the queue."""
        if not self._can_skip_ticket_queue(name) and self._queues.poll_contention(name):
            return None
        return await self._resources.fetch_if_free(name, self._ancestor_ids)

    async def _wait_for_resource(self, name: str, call_id: str, deadline_s: float) -> FreeResource:
        wait_until_free = partial(self._resources.wait_until_free, name, self._ancestor_ids, deadline_s)
        if self._can_skip_ticket_queue(name):
            return await wait_until_free()
        if (resource := await self._check_resource(name)) is not None:
            return resource
        ticket = self._tickets[name] = self._queues.create_ticket(name, self._is_running)
        await ticket.wait(call_id, wait_until_free, deadline_s)
        if ticket.has_waited:
            self._queues.record_contention(name)
        return await wait_until_free()  # the ticket only orders the waiters, so the resource may still be held

    def leave_queues(self) -> None:
        while self._tickets:
            _, ticket = self._tickets.popitem()
            self._spawn(ticket.leave())
        while self._joined_queues:
            self._queues.leave_queue(*self._joined_queues.popitem())


class _WaitQueues:
    """Orders this process's waiters. The lock is safe without that, but all would race whenever it becomes free.

    Local calls form a FIFO queue, whose first takes a *ticket* in a cross-process queue in the log. A ticket costs log
    writes, so a call takes none for a resource that is free and uncontended.
    """

    def __init__(self, call_log: CallLog) -> None:
        self._call_log = call_log
        self._queues: dict[_QueueKey, OrderedDict[asyncio.Event, None]] = {}
        self._waiter_id = new_id()[:12]
        self._contended_until_s: BoundedDict[str, float] = BoundedDict(_CACHE_SIZE)
        self._queue_watches: dict[str, Watch] = {}
        """Subscriptions that reveal other processes' tickets for the resources that local calls wait for."""

    def join_queue(self, queue_key: _QueueKey) -> asyncio.Event:
        """Join a local queue. Return an event that is set on reaching the front."""
        is_first = asyncio.Event()
        queue = self._queues.setdefault(queue_key, OrderedDict())
        if not queue:
            is_first.set()
        queue[is_first] = None
        return is_first

    def leave_queue(self, queue_key: _QueueKey, is_first: asyncio.Event) -> None:
        queue = self._queues[queue_key]
        del queue[is_first]
        if queue:
            next(iter(queue)).set()
            return
        del self._queues[queue_key]
        name, scope = queue_key
        if not scope and name in self._queue_watches:
            self.poll_contention(name)  # drain the subscription before closing it
            self._queue_watches.pop(name).__exit__(None, None, None)

    def record_contention(self, name: str) -> None:
        self._contended_until_s[name] = asyncio.get_running_loop().time() + _CONTENTION_WINDOW_S

    def poll_contention(self, name: str) -> bool:
        """Poll for other processes' tickets, and return whether there is contention. Only the first waiter may call."""
        if name not in self._queue_watches:
            self._queue_watches[name] = watch_queue(self._call_log, name).__enter__()
        # Contention is only a hint. If the log has failed, the next request to it raises the error.
        with suppress(EpochfenceError):
            while (record := poll_decision(self._queue_watches[name])) is not None:
                if is_foreign_ticket(record, self._waiter_id):
                    self.record_contention(name)
        return asyncio.get_running_loop().time() < self._contended_until_s.get(name, -math.inf)

    def create_ticket(self, name: str, is_call_running: Callable[[str], bool]) -> Ticket:
        return Ticket(self._call_log, name, self._waiter_id, is_call_running)
