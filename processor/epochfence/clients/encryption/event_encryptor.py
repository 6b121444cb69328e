"""Encrypt for a producer of another Kafka client, which has no connection and cannot await."""

import os
import threading
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

from epochfence.clients.connections.opening import connect
from epochfence.clients.encryption.detection import get_encryption
from epochfence.clients.encryption.records import needs_key
from epochfence.protocol.events import Event
from epochfence.settings import Settings, load_settings
from epochfence.system.event_loops import LoopThread

if TYPE_CHECKING:
    from epochfence.clients.encryption.connection import EncryptedConnection


class EventEncryptor:
    """Encrypts events for a producer of the application's own. Without a keyring, it returns them as they are.

    The log says which key a tenant or a call has. So the first event with values opens a connection, in a thread that
    ends with the program. It blocks, and is safe in several threads.
    """

    def __init__(self, settings: Settings | None = None) -> None:
        self._settings = settings
        self._lock = threading.Lock()
        self._resources = AsyncExitStack()
        self._opened: tuple[LoopThread, EncryptedConnection, int] | None = None

    def __call__(self, event: Event) -> Event:
        """Raises TenantErasedError, KeyringError, and the errors of `connect`."""
        self._settings = settings = self._settings or load_settings()
        if settings.keyring is None or not needs_key(event):
            return event
        with self._lock:
            if self._opened is None or self._opened[2] != os.getpid():  # a forked child has lost the thread
                thread = LoopThread("epochfence-keyring")
                try:
                    self._opened = thread, thread.run(self._connect(settings)), os.getpid()
                except BaseException:
                    thread.close()
                    raise
            thread, connection, _ = self._opened
        return thread.run(connection.encrypt_for_producer(event))

    async def _connect(self, settings: Settings) -> "EncryptedConnection":
        connection = get_encryption(await self._resources.enter_async_context(connect(settings)))
        assert connection is not None
        return connection
