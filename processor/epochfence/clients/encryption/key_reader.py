"""Keys for readers that have no connection and cannot await: audits, and the adapters for other Kafka clients."""

import os
import threading
from contextlib import suppress
from functools import cache

from epochfence.clients.encryption.data_key import DataKey
from epochfence.clients.encryption.key_cache import KeyCache
from epochfence.clients.encryption.opening import open_keyring
from epochfence.clients.encryption.records import get_no_key
from epochfence.errors import KeyringError
from epochfence.settings import Settings, load_settings

_lock = threading.Lock()


class KeyReader:
    """A `GetKey` that blocks, and is safe in several threads. It opens the keyring at the first encrypted value.

    `settings` default to those of epochfence.toml and the environment. Without a keyring, nothing is decrypted.
    """

    def __init__(self, settings: Settings | None = None) -> None:
        self._settings = settings
        self._cache: KeyCache | None = None
        self._is_open = False

    def __call__(self, key_id: str) -> DataKey:
        """Raises KeyringError if the keyring is down, and this process has never had the key."""
        if not self._is_open:
            self._open()
        return get_no_key(key_id) if self._cache is None else self._cache.read_for_old_call(key_id)

    def find(self, tenant: str) -> DataKey | None:
        """Return a tenant's key, or None if there is none or no keyring."""
        if not self._is_open:
            self._open()
        stored = None if self._cache is None else self._cache.keyring.find(tenant)
        return None if stored is None else self(stored.id)

    def _open(self) -> None:
        settings = self._settings or load_settings()
        if settings.keyring is not None:
            with _lock:
                self._cache = _get_shared_cache(settings.keyring, settings.key_wrapper, os.getpid())
        self._is_open = True

    def count_changes(self) -> int:
        """Return a number that changes with each erasure. What was decrypted before a change must then be dropped."""
        if not self._is_open:
            self._open()
        if self._cache is None:
            return 0
        if not self._cache.is_confirmed:
            with suppress(KeyringError):
                self._cache.confirm()
        return 0 if self._cache.revision is None else self._cache.revision.change_count


@cache
def _get_shared_cache(location: str, wrapper_name: str | None, pid: int) -> KeyCache:
    """The console opens the log for each page, and must not ask a KMS each time. A forked child gets its own."""
    return KeyCache(open_keyring(location, wrapper_name))
