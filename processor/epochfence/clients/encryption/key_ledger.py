"""What the log records of each key, in the ledger `key/~keyring/<tenant>`. Its newest entry counts.

Suppose a keyring is restored from a backup that is older than a tenant. It would make that tenant a new key, under
which the ids of its payments are different, so each would be made again. The entry prevents that. It also keeps a
tenant erased if the keyring is from before the erasure.
"""

import json
from contextlib import aclosing
from typing import Any, NamedTuple

from epochfence.clients.connections.interface import Connection, as_log_reader
from epochfence.clients.encryption.data_key import KeyState
from epochfence.clients.ledgers import LedgerHead, Ledgers
from epochfence.conventions.encrypted import KEY_LEDGER_PREFIX
from epochfence.errors import KeyringError, LogError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import MAX_KEEP_MS, parse_ledger_response
from epochfence.wire.call_names import KEY_PREFIX

_DECLARATION_PREFIXES = tuple(f"{KEY_PREFIX}~{kind}" for kind in ("keyring/", "tenants/", "locks", "journal/"))


class KeyEntry(NamedTuple):
    key: str
    state: KeyState = KeyState.ACTIVE
    hides_names: bool = False
    """For the common key: whether the log was new, so that ids have digests in place of keys and resources."""
    by: str = ""
    """Who has changed the state."""
    abandoned_calls: int = 0

    def to_body(self) -> bytes:
        return json.dumps({name: value for name, value in self._asdict().items() if value}).encode()

    @classmethod
    def from_body(cls, body: bytes) -> "KeyEntry":
        try:
            fields = {name: value for name, value in json.loads(body).items() if name in cls._fields}
            return cls(**{**fields, "state": KeyState(fields["state"])})
        except (ValueError, KeyError, TypeError, AttributeError):
            raise KeyringError("the log's record of a key is damaged, or from a newer release") from None


class KeyLedger:
    """`log` is the connection beneath the encryption. Every method raises ClusterError, and none LogError."""

    def __init__(self, log: Connection) -> None:
        self._log = log
        self._ledgers = Ledgers(log, "keyring")

    async def fetch(self, tenant: str) -> KeyEntry | None:
        return await self._read_newest(await self._ledgers.head(KEY_LEDGER_PREFIX + tenant))

    async def _read_newest(self, head: LedgerHead) -> KeyEntry | None:
        try:
            entries = await self._ledgers.entries(head, head.count - 1)
        except LogError as error:  # callers would take it for an expired call
            raise KeyringError(f"the log's record of a key in the keyring cannot be read: {error}") from None
        return KeyEntry.from_body(entries[0].body) if entries else None

    async def append_first(self, tenant: str, entry: KeyEntry) -> bool:
        return (await self._append(tenant, entry, expect=0)).accepted

    async def append_unless_erased(self, tenant: str, entry: KeyEntry) -> bool:
        count = 0
        while not (head := await self._append(tenant, entry, count)).accepted:
            newest = await self._read_newest(head)
            if head.closed or (newest is not None and newest.state is KeyState.ERASED):
                return False
            count = head.count
        return True

    async def _append(self, tenant: str, entry: KeyEntry, expect: int) -> LedgerHead:
        return await self._ledgers.append(
            KEY_LEDGER_PREFIX + tenant, entry.to_body(), expect=expect, keep_ms=MAX_KEEP_MS
        )

    async def is_log_unused(self) -> bool:
        """Whether the log provably never had a call. The search ends at the first sign of one."""
        if any((await as_log_reader(self._log).archived_to()).values()):
            return False
        last_seqs: dict[int, int] = {}
        batches: Any = self._log.read({})
        try:
            async with aclosing(batches):
                async for batch in batches:
                    for decision, partition, _, _ in batch.decisions:
                        if decision.seq != last_seqs.get(partition, 0) + 1 or _shows_use(decision):
                            return False
                        last_seqs[partition] = decision.seq
                    if batch.caught_up:
                        break
        except LogError:  # retention has deleted its start
            return False
        return True


def _shows_use(decision: Decision) -> bool:
    response = parse_ledger_response(decision)
    if response is None:
        return decision.status is not None
    return response.state.incarnation is not None and not response.name.startswith(_DECLARATION_PREFIXES)
