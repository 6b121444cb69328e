"""Per-call subscriptions to the processor's decisions, which are routed by record key (the encoded call id)."""

import asyncio
from collections import deque
from types import TracebackType

from epochfence.errors import ClusterError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.wire.routing import key_of

_MAX_BUFFERED = 10_000


class WatchRegistry:
    """All watches of one connection. Use it only in the event loop's thread."""

    def __init__(self) -> None:
        self._watches_by_key: dict[bytes, list[CallWatch]] = {}
        self._failure: Exception | None = None

    def watch(self, call_id: str) -> "CallWatch":
        watch = CallWatch(self, key_of(call_id))
        self._watches_by_key.setdefault(watch.key, []).append(watch)
        if self._failure is not None:
            watch.fail(self._failure)
        return watch

    def is_watched(self, key: bytes | None) -> bool:
        return key in self._watches_by_key

    def deliver(self, key: bytes | None, decision: CommittedDecision) -> None:
        for watch in self._watches_by_key.get(key or b"", ()):
            watch.take(decision)

    def fail(self, error: Exception) -> None:
        """Fail all current and future watches with this error."""
        self._failure = self._failure or error
        for watches in self._watches_by_key.values():
            for watch in watches:
                watch.fail(error)

    def remove(self, watch: "CallWatch") -> None:
        watches = self._watches_by_key.get(watch.key, [])
        if watch in watches:
            watches.remove(watch)
        if not watches:
            self._watches_by_key.pop(watch.key, None)


class CallWatch:
    """A subscription to one call's committed decisions. As a context manager, it unsubscribes on exit."""

    def __init__(self, watches: WatchRegistry, key: bytes) -> None:
        self.key = key
        self._registry = watches
        self._buffer: deque[CommittedDecision] = deque()
        self._failure: Exception | None = None
        self._waiters: list[asyncio.Future[None]] = []
        """Bare futures, because an asyncio.Event would cost about 5% of a call's time."""

    def __enter__(self) -> "CallWatch":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._registry.remove(self)

    @property
    def would_wait(self) -> bool:
        return not self._buffer and self._failure is None

    async def next(self) -> CommittedDecision:
        """Wait for the next decision. A failed watch raises its error once the buffer is empty."""
        while not self._buffer:
            if self._failure is not None:
                raise self._failure
            waiter = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            try:
                await waiter
            finally:
                self._waiters.remove(waiter)
        return self._buffer.popleft()

    def take(self, decision: CommittedDecision) -> None:
        if len(self._buffer) >= _MAX_BUFFERED:
            self.fail(ClusterError(f"more than {_MAX_BUFFERED:,} decisions about one call are buffered and unread"))
        if self._failure is None:  # after an error a decision may be missing
            self._buffer.append(decision)
            self._wake()

    def fail(self, error: Exception) -> None:
        """Make `next` raise this error after the buffered decisions."""
        self._failure = self._failure or error
        self._wake()

    def _wake(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
