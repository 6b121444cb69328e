"""A process's copies of the keys, and how long it may trust them.

A copy is *confirmed* for LEASE_S after the keyring was last seen unchanged. One query confirms all copies. A new call
needs a confirmed key, so an erasure only has to wait for that long. What is already in the log may be read and answered
with an older copy while the keyring is down.

The `get_*` methods do no I/O. The others block, and are safe in several threads.
"""

import math
import threading
import time
from collections.abc import Callable

from epochfence.clients.encryption.data_key import DataKey, KeyState
from epochfence.clients.encryption.keyring import Keyring, Revision, StoredKey
from epochfence.errors import KeyringError

LEASE_S = 5.0


class KeyCache:
    def __init__(self, keyring: Keyring, clock: Callable[[], float] = time.monotonic) -> None:
        self.keyring = keyring
        self._clock = clock
        self._known: dict[str, DataKey] = {}
        """The last copy of each key, by id."""
        self._current: dict[str, DataKey] = {}
        """Those that were read since the keyring last changed."""
        self._erased_ids: set[str] = set()
        """An older copy of the keyring must not bring these back."""
        self.revision: Revision | None = None
        self._lease_until_s = -math.inf
        self._outage_until_s = -math.inf
        self._lock = threading.Lock()

    @property
    def is_confirmed(self) -> bool:
        return self._clock() < self._lease_until_s

    def get_known(self, key_id: str) -> DataKey | None:
        return self._known.get(key_id)

    def get_confirmed(self, key_id: str) -> DataKey | None:
        return self._current.get(key_id) if self._clock() < self._lease_until_s else None

    def get_for_old_call(self, key_id: str) -> DataKey | None:
        key = self.get_confirmed(key_id)
        return self._known.get(key_id) if key is None and self._clock() < self._outage_until_s else key

    def record_outage(self) -> None:
        """For a while, old calls use the known keys without asking."""
        self._outage_until_s = self._clock() + LEASE_S

    def mark_erased(self, key_id: str, tenant: str) -> DataKey:
        self._erased_ids.add(key_id)
        key = self._known[key_id] = self._current[key_id] = DataKey(key_id, tenant, KeyState.ERASED)
        return key

    def confirm(self) -> None:
        """Renew the lease. If a key has changed its state, all are read again when they are next needed."""
        with self._lock:
            started_s = self._clock()
            revision = self.keyring.fetch_revision()
            is_unchanged = self.revision is not None and revision.only_adds_to(self.revision)
            # A lost key is looked for again, because somebody may be restoring it.
            copies = self._current.copy().items() if is_unchanged else ()
            if not is_unchanged or any(key.state is KeyState.LOST for _, key in copies):
                self._current = {key_id: key for key_id, key in copies if key.state is not KeyState.LOST}
            self.revision = revision
            self._lease_until_s = started_s + LEASE_S

    def read(self, key_id: str) -> DataKey:
        """Return the confirmed key, which may be erased or lost. Raises KeyringError."""
        if not self.is_confirmed:
            self.confirm()
        current = self._current  # taken first, so that a row from before a change cannot land in the newer dict
        key = current.get(key_id)
        if key is None:
            key = self._to_key(key_id, self.keyring.find_by_id(key_id))
            if key_id in self._erased_ids:
                return self.mark_erased(key_id, key.tenant)
            self._known[key_id] = current[key_id] = key
        return key

    def read_for_old_call(self, key_id: str) -> DataKey:
        """Like `read`, but a known key serves during an outage."""
        try:
            return self.get_for_old_call(key_id) or self.read(key_id)
        except KeyringError:
            self.record_outage()
            if key_id not in self._known:
                raise
            return self._known[key_id]

    def _to_key(self, key_id: str, stored: StoredKey | None) -> DataKey:
        known = self._known.get(key_id) or DataKey(key_id, "", KeyState.LOST)
        if stored is None:
            return DataKey(key_id, known.tenant, KeyState.LOST, known.secret)
        if stored.secret is None or key_id in self._erased_ids:
            self._erased_ids.add(key_id)
            return DataKey(key_id, stored.tenant, KeyState.ERASED)
        return DataKey(key_id, stored.tenant, stored.state, known.secret or self.keyring.read_secret(stored))
