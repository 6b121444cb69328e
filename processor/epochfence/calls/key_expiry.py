"""Warn once if the log retains calls for under a week, since a key prevents duplicates only for that long."""

from contextlib import suppress

from epochfence.clients.connections.interface import Connection, KnowsRetention
from epochfence.errors import EpochfenceError
from epochfence.logger import Logger
from epochfence.system.asyncio_compat import timeout

log = Logger()

_RETENTION_QUERY_TIMEOUT_S = 3.0
_WEEK_MS = 7 * 24 * 3600 * 1000


class KeyExpiryWarning:
    def __init__(self) -> None:
        self._has_warned = False

    async def fetch_and_check(self, connection: Connection) -> None:
        if isinstance(connection, KnowsRetention):
            with suppress(EpochfenceError, TimeoutError):
                async with timeout(_RETENTION_QUERY_TIMEOUT_S):
                    self.check(await connection.retention_ms())

    def check(self, retention_ms: int | None) -> None:
        if not self._has_warned and retention_ms is not None and retention_ms < _WEEK_MS:
            self._has_warned = True
            log.warning(
                "the log forgets a key after this many hours. Its tool then runs again, with the same idempotency key",
                hours=round(retention_ms / 3_600_000, 3),
                what_to_do="set the processor's retention_ms to the longest time after which a key may be repeated",
            )
