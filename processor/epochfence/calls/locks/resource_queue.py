"""A cross-process ticket queue for one resource, which prevents a thundering herd each time it becomes free.

1. The first waiting call of each process appends to the resource's queue ledger (an append-only list in the log). The
   entry's position is its ticket number.
2. It watches the ledger, without polling, until all earlier tickets have left.
3. It claims the resource as usual, and leaves the queue when it has ended.

The queue is advisory: mutual exclusion comes from the claims in `resources.py`. A call jumps the queue if the resource
is free and the queue has stalled, since the process ahead may have died.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from epochfence.calls.call_log import CallLog, parse_json_object
from epochfence.calls.ledgers import replica_coordination
from epochfence.calls.ledgers.replica_coordination import QueueEntry, QueueJoined, QueueLeft
from epochfence.clients.connections.interface import Watch
from epochfence.clients.ledgers import LedgerHead, to_stored_name
from epochfence.clients.planner_call import wait_for_decision
from epochfence.errors import EpochfenceError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.ledgers import LEDGER_PREFIX, parse_ledger_response

_STALL_TIMEOUT_PER_TICKET_S = 1.0
"""Multiplied by the number of tickets ahead, so that waiters behind a dead process do not all jump at once."""
_MAX_STALL_TIMEOUT_S = 5.0
_MAX_LOOKBACK_ENTRIES = 512


class TicketsAhead:
    """Tracks the tickets still waiting ahead of `ticket`. Entries may be applied in any order."""

    def __init__(self, ticket: int) -> None:
        self._ticket = ticket
        self._call_id_by_ticket: dict[int, str] = {}
        self._withdrawn: set[int] = set()
        self.last_served = 0

    def apply(self, number: int, entry: QueueEntry) -> None:
        if isinstance(entry, QueueJoined):
            if number < self._ticket:
                self._call_id_by_ticket[number] = entry.call_id
        elif entry.had_turn:
            self.last_served = max(self.last_served, entry.ticket)
        else:
            self._withdrawn.add(entry.ticket)

    @property
    def call_ids(self) -> list[str]:
        """The waiting calls, in queue order."""
        waiting = sorted(self._call_id_by_ticket.keys() - self._withdrawn)
        return [self._call_id_by_ticket[ticket] for ticket in waiting if ticket > self.last_served]


def watch_queue(call_log: CallLog, resource: str) -> Watch:
    return call_log.connection.watch(LEDGER_PREFIX + to_stored_name(replica_coordination.queue_ledger(resource).name))


def _parse_queue_entry(committed: CommittedDecision) -> tuple[int, QueueEntry | None]:
    """Return (position, entry) for the append in this decision. The entry is None if nothing was appended."""
    response = parse_ledger_response(committed.decision)
    if response is None:
        return 0, None
    return response.state.entry_count, replica_coordination.queue_ledger("").parse(parse_json_object(response.body))


def is_foreign_ticket(committed: CommittedDecision, waiter_id: str) -> bool:
    _, entry = _parse_queue_entry(committed)
    return isinstance(entry, QueueJoined) and entry.process_id != waiter_id


class Ticket:
    """One call's position in a resource's queue. `is_running` tests whether a call_id is known to be running."""

    def __init__(self, call_log: CallLog, resource: str, waiter_id: str, is_running: Callable[[str], bool]) -> None:
        self._call_log = call_log
        self._resource = resource
        self._waiter_id = waiter_id
        self._is_running = is_running
        self._ledger = call_log.ledger(replica_coordination.queue_ledger(resource))
        self._number: int | None = None
        self._had_turn = False
        self.has_waited = False  # behind another ticket

    async def wait(self, call_id: str, wait_until_free: Callable[[], Awaitable[object]], deadline_s: float) -> None:
        """Join the queue and wait for a turn or the deadline. `wait_until_free` blocks while the resource is held."""
        with watch_queue(self._call_log, self._resource) as watch:
            head = await self._ledger.append(QueueJoined(call_id, self._waiter_id))
            if not head.accepted:
                return
            self._number = head.count
            ahead = await self._read_tickets_ahead(head)
            self.has_waited = bool(ahead.call_ids)
            is_free = False
            while ahead.call_ids:
                if asyncio.get_running_loop().time() >= deadline_s:
                    return
                has_advanced = await self._wait_for_progress(ahead, watch, deadline_s)
                if has_advanced or any(map(self._is_running, ahead.call_ids)):
                    is_free = False
                elif is_free:
                    break  # the queue stayed stalled after the resource became free, so jump it
                else:
                    await wait_until_free()
                    is_free = True
            self._had_turn = True

    async def _read_tickets_ahead(self, head: LedgerHead) -> TicketsAhead:
        ahead = TicketsAhead(head.count)
        with suppress(LogError):  # older entries may have been archived
            async for record in self._ledger.iter_newest_first(head):
                ahead.apply(record.number, record.entry)
                if record.number - 1 <= max(ahead.last_served, head.count - _MAX_LOOKBACK_ENTRIES):
                    break
        return ahead

    async def _wait_for_progress(self, ahead: TicketsAhead, watch: Watch, deadline_s: float) -> bool:
        """Wait for a ticket ahead to leave. Return False on timeout."""
        initial_count = len(ahead.call_ids)
        stall_timeout_s = min(initial_count * _STALL_TIMEOUT_PER_TICKET_S, _MAX_STALL_TIMEOUT_S)
        deadline_s = min(deadline_s, asyncio.get_running_loop().time() + stall_timeout_s)
        while committed := await wait_for_decision(watch, deadline_s):
            number, entry = _parse_queue_entry(committed)
            if entry is not None:
                ahead.apply(number, entry)
            if len(ahead.call_ids) < initial_count:
                return True
        return False

    async def leave(self) -> None:
        """Leave the queue, best effort. If the write fails, the next ticket proceeds after its stall timeout."""
        if self._number is not None:
            with suppress(EpochfenceError):
                await self._ledger.append(QueueLeft(self._number, self._had_turn))
