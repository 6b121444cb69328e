"""The queue of the replicas that wait for one resource. Without it, all would open their calls each time it is free.

1. The first waiting call of a process takes a ticket in the ledger `queue`.
2. It watches that ledger, which costs no request, until the earlier tickets have left.
3. It claims the resource as any call does, and leaves the queue when it has ended.

Only the claims keep calls apart, so a call may safely go out of turn. It does if the resource is free and the queue
stands still, because the process in front of it may have died.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from epochfence.calls.call_log import CallLog, read
from epochfence.clients.connections.interface import Watch
from epochfence.clients.ledgers import LedgerHead, name_in_log
from epochfence.clients.planner_call import next_until
from epochfence.errors import EpochfenceError, LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions import fleet
from epochfence.protocol.conventions.fleet import QueueEntry, QueueJoined, QueueLeft
from epochfence.protocol.ledgers import PREFIX, ledger_answer

_PATIENCE_S = 1.0
"""A queue may stand still this long for each ticket in front. So waiters behind a dead one do not all go at once."""
_MAX_PATIENCE_S = 5.0
_MAX_ENTRIES_BACK = 512


class TicketsAhead:
    """The tickets that still wait in front of `ticket`. It takes the ledger's entries in any order."""

    def __init__(self, ticket: int) -> None:
        self._ticket = ticket
        self._joined: dict[int, str] = {}
        self._left: set[int] = set()
        self.served = 0
        """The newest ticket that has had its turn."""

    def take(self, number: int, entry: QueueEntry) -> None:
        """Add the entry with this number."""
        if isinstance(entry, QueueJoined):
            if number < self._ticket:
                self._joined[number] = entry.call_id
        elif entry.had_turn:
            self.served = max(self.served, entry.ticket)
        else:
            self._left.add(entry.ticket)

    @property
    def call_ids(self) -> list[str]:
        """The calls of the tickets, from the front of the queue."""
        waiting = sorted(self._joined.keys() - self._left)
        return [self._joined[ticket] for ticket in waiting if ticket > self.served]


def watch_queue(calls: CallLog, resource: str) -> Watch:
    """Watch the decisions about the queue of a resource."""
    return calls.connection.watch(PREFIX + name_in_log(fleet.queue(resource).name))


def _entry_in(committed: CommittedDecision) -> tuple[int, QueueEntry | None]:
    """The entry that a decision about a queue has added, if any, behind its number."""
    answer = ledger_answer(committed.decision)
    if answer is None:
        return 0, None
    return answer.ledger.entries, fleet.queue("").parse(read(answer.body))


def is_ticket_of_another(committed: CommittedDecision, waiter: str) -> bool:
    """Whether a decision about a queue gives a ticket to another process than `waiter`."""
    _, entry = _entry_in(committed)
    return isinstance(entry, QueueJoined) and entry.waiter != waiter


class Ticket:
    """The place of one call in the queue of a resource. `is_running` says whether a call is known to run."""

    def __init__(self, calls: CallLog, resource: str, waiter: str, is_running: Callable[[str], bool]) -> None:
        self._calls = calls
        self._resource = resource
        self._waiter = waiter
        self._is_running = is_running
        self._ledger = calls.ledger(fleet.queue(resource))
        self._number: int | None = None
        self._had_turn = False
        self.has_waited = False
        """Whether another ticket was in front."""

    async def wait(self, call_id: str, until_free: Callable[[], Awaitable[object]], until_s: float) -> None:
        """Take steps 1 and 2. It also returns at `until_s`. `until_free` waits until no call holds the resource."""
        with watch_queue(self._calls, self._resource) as watch:
            head = await self._ledger.append(QueueJoined(call_id, self._waiter))
            if head is None or not head.accepted:
                return
            self._number = head.count
            ahead = await self._read_ahead(head)
            self.has_waited = bool(ahead.call_ids)
            is_free = False
            while ahead.call_ids:
                if asyncio.get_running_loop().time() >= until_s:
                    return
                if await self._wait_for_move(ahead, watch, until_s) or any(map(self._is_running, ahead.call_ids)):
                    is_free = False
                elif is_free:
                    break
                else:
                    await until_free()
                    is_free = True
            self._had_turn = True

    async def _read_ahead(self, head: LedgerHead) -> TicketsAhead:
        ahead = TicketsAhead(head.count)
        with suppress(LogError):  # an archive has taken the older entries
            async for numbered in self._ledger.newest_first(head):
                ahead.take(numbered.number, numbered.entry)
                if numbered.number - 1 <= max(ahead.served, head.count - _MAX_ENTRIES_BACK):
                    break
        return ahead

    async def _wait_for_move(self, ahead: TicketsAhead, watch: Watch, until_s: float) -> bool:
        """Wait until a ticket in front has left. Returns False if the patience ends first."""
        waiting = len(ahead.call_ids)
        patience_s = min(waiting * _PATIENCE_S, _MAX_PATIENCE_S)
        until_s = min(until_s, asyncio.get_running_loop().time() + patience_s)
        while committed := await next_until(watch, until_s):
            number, entry = _entry_in(committed)
            if entry is not None:
                ahead.take(number, entry)
            if len(ahead.call_ids) < waiting:
                return True
        return False

    async def leave(self) -> None:
        """Let the next ticket go on. If the log does not answer, that one goes on when its patience ends."""
        if self._number is not None:
            with suppress(EpochfenceError):
                await self._ledger.append(QueueLeft(self._number, self._had_turn))
