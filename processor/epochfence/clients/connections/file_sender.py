"""The `Sender` of `clients/sender.py` for a log in a file. Callbacks run during `send`, `poll` and `flush`."""

import asyncio
import queue
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

from epochfence.clients.connections.file import FileConnection, encode_record
from epochfence.clients.connections.interface import Acknowledged, Appended
from epochfence.clients.encryption.plain_writers import refuse_plain_values
from epochfence.errors import ClusterError, EpochfenceError
from epochfence.protocol.events import Event
from epochfence.settings import Settings
from epochfence.system.event_loops import LoopThread

_MAX_IN_FLIGHT = 5_000
_POLL_TIMEOUT_S = 0.1


class FileSender:
    """Wraps a `FileConnection` that runs in a daemon thread. Raises the same errors as `connect`.

    A file log processes events in arrival order, so none has to be held back to preserve ordering.
    """

    def __init__(
        self,
        settings: Settings,
        path: Path,
        on_acknowledged: Callable[[Acknowledged], None],
        on_failed: Callable[[int, EpochfenceError], None],
    ) -> None:
        self._on_acknowledged = on_acknowledged
        self._on_failed = on_failed
        self._completed: queue.SimpleQueue[tuple[int, Future[Appended]]] = queue.SimpleQueue()
        self.in_flight = 0
        self._thread = LoopThread("epochfence-sender")  # never closed: it ends with the program
        self._connection = FileConnection(settings, path)
        self._thread.run(self._connection.__aenter__())
        self._lacks_keyring = settings.keyring is None and self._thread.run(self._connection.shows_encryption())

    def send(self, request_id: int, event: Event) -> None:
        """Send an event, blocking while 5,000 are in flight. `request_id` is passed back to the callback."""
        encode_record(event, self._connection.prefix)  # an invalid event raises here, before it counts as in flight
        if self._lacks_keyring:
            refuse_plain_values(event)
        while self.in_flight >= _MAX_IN_FLIGHT:
            self.poll(_POLL_TIMEOUT_S)
        self.in_flight += 1
        future = asyncio.run_coroutine_threadsafe(self._connection.append(event), self._thread.loop)
        future.add_done_callback(lambda done: self._completed.put((request_id, done)))
        self.poll(0)

    def poll(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for an append to complete, then run the callbacks of all completed appends."""
        deadline_s = time.monotonic() + timeout_s
        while self.in_flight:
            try:
                request_id, future = self._completed.get(timeout=max(0.0, deadline_s - time.monotonic()) or 1e-6)
            except queue.Empty:
                return
            deadline_s = 0.0  # drain the rest without waiting
            self.in_flight -= 1
            self._report(request_id, future)

    def _report(self, request_id: int, future: "Future[Appended]") -> None:
        error = future.exception()
        if error is None:
            self._on_acknowledged(Acknowledged(request_id, *future.result()))
        elif isinstance(error, EpochfenceError):
            self._on_failed(request_id, error)
        else:
            self._on_failed(request_id, ClusterError(str(error)))

    def flush(self) -> None:
        while self.in_flight:
            self.poll(_POLL_TIMEOUT_S)
