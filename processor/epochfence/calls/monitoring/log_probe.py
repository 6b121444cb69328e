"""A read-only health probe that checks whether the log and any keyring are reachable, even between calls."""

import asyncio
import time
from collections.abc import Awaitable, Callable

from epochfence.clients.connections.interface import (
    Connection,
    LogConnection,
    get_outage_tracker,
    get_stored_log,
    require_write_access,
)
from epochfence.clients.encryption.detection import get_encryption
from epochfence.errors import EpochfenceError
from epochfence.protocol.events import Result
from epochfence.system.tasks import cancel_and_wait

_PROBE_INTERVAL_S = 2.0
_MAX_RESPONSE_S = 4.0
_STALE_AFTER_S = 10.0
_NO_RESPONSE_MESSAGE = "the log does not answer, or this process lags behind it"


class LogProbe:
    """Periodically catches up with a file or Kafka log. The properties are thread-safe.

    Other connections are not probed, because a periodic timer would hide deadlocks in virtual-time tests.
    """

    def __init__(self, connection: Connection, catch_up: Callable[[], Awaitable[None]]) -> None:
        self._connection = get_stored_log(connection)
        self._encryption = get_encryption(connection)
        self._catch_up = catch_up
        self._outage = get_outage_tracker(connection)
        self._caught_up_at_s = time.monotonic()

    @property
    def age_s(self) -> float:
        """Seconds since this process was last known to have read all decisions, or since the probe was created."""
        return time.monotonic() - self._caught_up_at_s if isinstance(self._connection, LogConnection) else 0.0

    @property
    def problem(self) -> str | None:
        """Why a call would currently fail to reach the log, or None."""
        reason = self._outage.reason
        if reason is None and self.age_s > _STALE_AFTER_S:
            return f"the log was last checked {self.age_s:.0f} s ago: the fence's event loop may be blocked"
        return reason

    async def run(self) -> None:
        """Probe until this is cancelled."""
        while isinstance(self._connection, LogConnection):
            await asyncio.sleep(_PROBE_INTERVAL_S)
            probe_task = asyncio.create_task(self._probe(self._connection))
            try:
                # A probe is never timed out: its request would stay in a thread, and the next would queue behind it.
                while not (await asyncio.wait([probe_task], timeout=_MAX_RESPONSE_S))[0]:
                    self._outage.record_failure(self, _NO_RESPONSE_MESSAGE)
            finally:
                await cancel_and_wait([probe_task])

    def close(self) -> None:
        """Clear this probe's status, because the connection may be shared and outlive it."""
        self._outage.discard(self)

    async def _probe(self, connection: LogConnection) -> None:
        started_s = time.monotonic()
        try:
            await self._catch_up()
            self._caught_up_at_s = started_s
            await require_write_access(self._connection, Result)  # to the topic of this event type
            connection.require_progress()
            if self._encryption is not None:
                await self._encryption.keys.load(tenant=None)
        except EpochfenceError as error:
            self._outage.record_failure(self, str(error))
        else:
            # A slow response is too stale to prove that the log is healthy now.
            if time.monotonic() - started_s < _MAX_RESPONSE_S:
                self._outage.record_success(self)
