"""The keys of one connection, for use in its event loop. The keyring has the secrets, and the log says which are its.

There are two ways to a key:

- By tenant, to begin something. The first time, this asks the log's `KeyLedger`, which takes the right to write
  `tool-calls`. Not on connecting, or a program could not start during an outage.
- By the id in a header, to read or answer what is there. This asks only the keyring, so it suits gateways too.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, TypeVar

from epochfence.clients.connections.interface import Connection, ConnectionClosedError
from epochfence.clients.encryption.data_key import COMMON, DataKey, KeyState
from epochfence.clients.encryption.key_cache import KeyCache
from epochfence.clients.encryption.key_ledger import KeyEntry, KeyLedger
from epochfence.clients.encryption.keyring import Keyring
from epochfence.clients.encryption.records import GetKey
from epochfence.errors import KeyringError, MissingKeyError, TenantErasedError
from epochfence.system.tasks import cancel_and_wait
from epochfence.system.threads import run_in_thread

Value = TypeVar("Value")
RunBlocking = Callable[[Callable[[], Any]], Awaitable[Any]]

_TIMEOUT_S = 10.0
_KNOWN_KEY_TIMEOUT_S = 1.0
"""How long an old call waits for the keyring, if this process has a copy of its key."""
_MAX_THREADS = 4
"""A keyring that hangs must leave threads for the log."""


class _KeyNeededError(Exception):
    """Interrupts a function that cannot await. Its argument is the key's id."""


class Keys:
    """`log` is the connection beneath the encryption. A simulation passes a `run_blocking` that needs no thread."""

    def __init__(self, keyring: Keyring, log: Connection, run_blocking: RunBlocking = run_in_thread) -> None:
        self.keyring = keyring
        self.ledger = KeyLedger(log)
        self._loop = asyncio.get_running_loop()
        self._cache = KeyCache(keyring, self._loop.time)
        self._run_blocking = run_blocking
        self._threads = asyncio.Semaphore(_MAX_THREADS)
        self._tasks: dict[tuple[str, str], asyncio.Task[Any]] = {}
        self._id_by_tenant: dict[str, str] = {}
        self.hides_names = False
        """Whether ids have digests in place of keys and resources. Known once any tenant's key is."""

    async def close(self) -> None:
        await cancel_and_wait(list(self._tasks.values()))

    async def run(self, function: Callable[[], Value]) -> Value:
        """Call a blocking function of the keyring."""
        async with self._threads:
            result: Value = await self._run_blocking(function)
            return result

    async def _share(
        self, name: tuple[str, str], start: Callable[[], Coroutine[Any, Any, Value]], timeout_s: float | None
    ) -> Value:
        """Let concurrent callers wait for one request, and go on in their order. It outlives a cancelled caller."""
        task = self._tasks.get(name)
        if task is None:
            task = self._tasks[name] = self._loop.create_task(start(), context=Context())
            task.add_done_callback(partial(self._forget_task, name))
        done, _ = await asyncio.wait([task], timeout=timeout_s)
        if not done:
            raise KeyringError(f"the keyring {self.keyring.name} does not answer")
        if task.cancelled():
            raise ConnectionClosedError
        result: Value = task.result()
        return result

    def _forget_task(self, name: tuple[str, str], task: "asyncio.Task[Any]") -> None:
        del self._tasks[name]
        if not task.cancelled():
            task.exception()  # its callers may have left

    async def _read(self, key_id: str, timeout_s: float = _TIMEOUT_S) -> DataKey:
        return await self._share(("id", key_id), partial(self.run, partial(self._cache.read, key_id)), timeout_s)

    # ---- by tenant ---------------------------------------------------------------------------------------------------

    def get_loaded(self, tenant: str | None) -> DataKey | None:
        """Return the last copy of a key that `load` has returned, however old. Thread-safe."""
        return self._cache.get_known(self._id_by_tenant.get(tenant or COMMON, ""))

    def get_name_hider(self) -> Callable[[str, str | None], str] | None:
        """Return `hide_name`, or None if the log was in use before its keyring. Call `load` first."""
        self.hide_name("", COMMON)  # raises if that is not known yet
        return self.hide_name if self.hides_names else None

    def is_ready(self, tenant: str | None) -> bool:
        """Whether names can be derived for the tenant without `load`. Thread-safe."""
        key = self.get_loaded(tenant)
        return key is not None and key.state is KeyState.ACTIVE

    def hide_name(self, name: str, tenant: str | None) -> str:
        """Return what stands for a name in an id. Call `load` first. Thread-safe."""
        key = self.get_loaded(tenant)
        if key is not None and key.state is KeyState.ERASED:
            raise build_erased_error(key)
        if key is None or key.secret is None:
            raise KeyringError(f"a key of the keyring {self.keyring.name} is not loaded")
        return key.hide_name(name) if self.hides_names else name

    async def load(self, tenant: str | None) -> DataKey:
        """Return the tenant's confirmed key, which is created at its first use, and may be closing or erased.

        Raises KeyringError, and ClusterError if the log does not respond.
        """
        tenant = tenant or COMMON
        key_id = self._id_by_tenant.get(tenant)
        if key_id is None:
            key_id = await self._share(("tenant", tenant), partial(self._register, tenant), timeout_s=None)
        key = self._cache.get_confirmed(key_id) or await self._read(key_id)
        if key.state is KeyState.LOST:
            raise MissingKeyError(
                f"the keyring {self.keyring.name} lacks key {key_id}, with which this log is encrypted. It is another "
                "keyring, or an older copy. Check the setting `keyring`, or restore its newest backup"
            )
        return key

    async def load_for_new_call(self, tenant: str | None) -> DataKey:
        """Like `load`, but raise TenantErasedError once an erasure has begun."""
        key = await self.load(tenant)
        if key.state is not KeyState.ACTIVE:
            raise build_erased_error(key)
        return key

    async def load_for_old_call(self, tenant: str | None) -> DataKey:
        """Like `load`, but a known key serves during an outage."""
        key_id = self._id_by_tenant.get(tenant or COMMON)
        return await (self.load(tenant) if key_id is None else self.load_by_id(key_id))

    async def require_not_erased(self, tenant: str | None) -> DataKey:
        """For what an erasure may be waiting for, such as a rollback."""
        key = await self.load_for_old_call(tenant)
        if key.state is KeyState.ERASED:
            raise build_erased_error(key)
        return key

    async def load_common(self) -> DataKey:
        """Return the common key, without asking the log if the keyring has one."""
        if COMMON not in self._id_by_tenant and (stored := await self._run_in_time(self.keyring.find, COMMON)):
            return await self.load_by_id(stored.id)
        return await self.load_for_old_call(COMMON)

    async def _register(self, tenant: str) -> str:
        if tenant != COMMON:
            await self.load(COMMON)  # proves that the keyring is this log's, before it gets a new key
        while (entry := await self.ledger.fetch(tenant)) is None:
            if tenant == COMMON:
                await self._run_in_time(lambda _: self.keyring.initialize(), tenant)
            stored = await self._run_in_time(self.keyring.find_or_create, tenant)
            state = KeyState.ERASED if stored.state is KeyState.ERASED else KeyState.ACTIVE
            entry = KeyEntry(stored.id, state, hides_names=tenant == COMMON and await self.ledger.is_log_unused())
            if await self.ledger.append_first(tenant, entry):
                break
        if entry.state is KeyState.ERASED:
            self._cache.mark_erased(entry.key, tenant)
        if tenant == COMMON:
            self.hides_names = entry.hides_names
        self._id_by_tenant[tenant] = entry.key
        return entry.key

    async def _run_in_time(self, function: Callable[[str], Value], tenant: str) -> Value:
        start = partial(self.run, partial(function, tenant))
        return await self._share((function.__name__, tenant), start, _TIMEOUT_S)

    # ---- by id -------------------------------------------------------------------------------------------------------

    async def load_by_id(self, key_id: str) -> DataKey:
        """Return a key, which may be erased or lost. Raises KeyringError only if this process has never had it."""
        if (key := self._cache.get_for_old_call(key_id)) is not None:
            return key
        known = self._cache.get_known(key_id)
        try:
            return await self._read(key_id, _TIMEOUT_S if known is None else _KNOWN_KEY_TIMEOUT_S)
        except KeyringError:
            self._cache.record_outage()
            if known is None:
                raise
            return known

    async def apply(
        self, transform: Callable[[Value, GetKey], Value], value: Value, *, may_be_old: bool = False
    ) -> Value:
        """Call a function of `records`, and load the keys that it asks for. With `may_be_old`, any copy serves."""
        loaded: dict[str, DataKey] = {}
        get_cached = self._cache.get_known if may_be_old else self._cache.get_for_old_call

        def get_key(key_id: str) -> DataKey:
            key = loaded.get(key_id) or get_cached(key_id)
            if key is None:
                raise _KeyNeededError(key_id)
            return key

        while True:
            try:
                return transform(value, get_key)
            except _KeyNeededError as needed:
                [key_id] = needed.args
            loaded[key_id] = await self.load_by_id(key_id)


def build_erased_error(key: DataKey) -> TenantErasedError:
    state = "is erased" if key.state is KeyState.ERASED else "is being erased"
    return TenantErasedError(f"nothing was done, because the tenant {key.tenant!r} {state}")
