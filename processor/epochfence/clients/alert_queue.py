"""A queue that delivers notifications about calls in the background, and retries each until it succeeds.

A notification is represented by the processor's decision that caused it. Each call has at most one, since a newer one
makes the older one obsolete. First attempts go before retries, so that failing deliveries cannot starve new ones.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from enum import Enum, auto
from itertools import islice

from epochfence.clients.round_trip import cancel_and_wait
from epochfence.log.committed_decision import CommittedDecision
from epochfence.system.backoff import backoff_delays
from epochfence.system.tasks import wait_for_event

_BATCH_SIZE = 16
_RETRY_FIRST_S = 1.0
_RETRY_MAX_S = 60.0


class AlertOutcome(Enum):
    DELIVERED = auto()
    UNNECESSARY = auto()
    RETRY = auto()


class AlertQueue:
    """`deliver` makes one attempt. `on_done` is called when an attempt takes its notification off the queue."""

    def __init__(
        self, deliver: Callable[[CommittedDecision], Awaitable[AlertOutcome]], on_done: Callable[[], None]
    ) -> None:
        self._deliver = deliver
        self._on_done = on_done
        self._pending_by_call_id: dict[str, CommittedDecision] = {}
        self._unattempted: set[str] = set()
        self._wake = asyncio.Event()
        self._batch_attempted = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def __iter__(self) -> Iterator[CommittedDecision]:
        return iter(self._pending_by_call_id.values())

    def put(self, committed: CommittedDecision) -> None:
        self._pending_by_call_id[committed.decision.call_id] = committed
        self._unattempted.add(committed.decision.call_id)

    def discard(self, call_id: str) -> None:
        self._pending_by_call_id.pop(call_id, None)
        self._unattempted.discard(call_id)

    def start(self) -> None:
        """Start delivering what `put` has added, cutting short any backoff."""
        if self._unattempted:
            self._wake.set()
            if self._task is None or self._task.done():
                self._task = asyncio.get_running_loop().create_task(self._deliver_pending())

    async def flush(self) -> None:
        while self._unattempted and self._task is not None and not self._task.done():
            self._batch_attempted.clear()
            await self._batch_attempted.wait()

    async def close(self) -> None:
        await cancel_and_wait([] if self._task is None else [self._task])

    async def _deliver_pending(self) -> None:
        delays_s = backoff_delays(_RETRY_FIRST_S, _RETRY_MAX_S)
        try:
            while self._pending_by_call_id:
                self._wake.clear()
                batch = list(islice(filter(self._is_eligible, self), _BATCH_SIZE))
                outcomes = await asyncio.gather(*map(self._attempt_delivery, batch))
                self._batch_attempted.set()
                if AlertOutcome.RETRY in outcomes and not self._unattempted:
                    await wait_for_event(self._wake, next(delays_s))
        finally:
            self._batch_attempted.set()

    def _is_eligible(self, committed: CommittedDecision) -> bool:
        return not self._unattempted or committed.decision.call_id in self._unattempted

    async def _attempt_delivery(self, committed: CommittedDecision) -> AlertOutcome:
        if not self._is_pending(committed):
            return AlertOutcome.UNNECESSARY
        outcome = await self._deliver(committed)
        if self._is_pending(committed):
            self.discard(committed.decision.call_id)
            if outcome is AlertOutcome.RETRY:
                self._pending_by_call_id[committed.decision.call_id] = committed  # now at the end of the queue
            else:
                self._on_done()
        return outcome

    def _is_pending(self, committed: CommittedDecision) -> bool:
        """`put` or `discard` can remove a notification during any await."""
        return self._pending_by_call_id.get(committed.decision.call_id) is committed
