"""A conversation belongs to the first tenant that uses it, which writes an `Owner` entry into its ledger.

An entry is trusted for an hour, and a tenant that comes back later writes another. That keeps the newest one near the
end of the ledger. It also keeps the archiver, which waits for an idle day, from removing it under a running agent.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.ledgers.tenants import Owner, conversation_owners
from epochfence.clients.ledgers import LedgerHead
from epochfence.errors import OtherTenantError
from epochfence.system.bounded_dict import BoundedDict

NAME_FORMER_TENANT = "add former_tenant= to Fence.open: a tenant, or a function that returns this conversation's"
_TRUST_MS = 3_600_000
_MAX_CACHED = 10_000


class _KnownOwner(NamedTuple):
    tenant: str
    written_ms: int


class ConversationOwners:
    """`find_former_owner` tells whose conversation it is, if it has entries of this agent but no owner."""

    def __init__(
        self, call_log: CallLog, agent: str, find_former_owner: Callable[[str], Awaitable[str | None]]
    ) -> None:
        self._call_log = call_log
        self._agent = agent
        self._find_former_owner = find_former_owner
        self._cache = BoundedDict[str, _KnownOwner](_MAX_CACHED)
        self._locks = WeakValueDictionary[str, asyncio.Lock]()

    async def claim(self, conversation: str, tenant: str) -> None:
        """Raise OtherTenantError unless the conversation is new, or the tenant's own."""
        async with self._locks.setdefault(conversation, asyncio.Lock()):  # parallel calls keep their order
            known = self._cache.get(conversation)
            if known is None or known.tenant != tenant or not self._is_trusted(known):
                self._cache[conversation] = await self._claim_in_log(conversation, tenant)

    async def find(self, conversation: str) -> str | None:
        """Return the tenant that has claimed the conversation. It may be given by its label."""
        if (known := self._cache.get(conversation)) is not None:
            return known.tenant
        head = await self._call_log.ledger(conversation_owners(conversation)).fetch_head()
        owner = await read_owner(self._call_log, self._agent, conversation, head)
        return None if owner is None else owner.entry.tenant

    def _is_trusted(self, known: _KnownOwner) -> bool:
        return self._call_log.now_ms() - known.written_ms < _TRUST_MS

    async def _claim_in_log(self, conversation: str, tenant: str) -> _KnownOwner:
        ledger = self._call_log.ledger(conversation_owners(conversation))
        expected_count = 0
        while True:
            head = await ledger.append(Owner(tenant, self._agent), expect=expected_count)
            if head.accepted:
                return _KnownOwner(tenant, head.now_ms)
            known = await self._find_owner(conversation, head)
            if known is not None and known.tenant != tenant:
                raise OtherTenantError(
                    "no tool has run, because another tenant has a conversation or a transaction with this name. "
                    'Write f"{tenant}/{name}", which also keeps them apart in your framework\'s store'
                )
            if known is not None and (self._is_trusted(known) or head.closed):
                return known
            expected_count = head.count

    async def _find_owner(self, conversation: str, head: LedgerHead) -> _KnownOwner | None:
        owner = await read_owner(self._call_log, self._agent, conversation, head)
        if owner is not None:
            return _KnownOwner(owner.entry.tenant, owner.at_ms)
        records = await self._call_log.ledger(ledgers.conversation(conversation)).read_records(head)
        if not head.closed and not any(record.entry.agent == self._agent for record in records):
            return None
        former_owner = await self._find_former_owner(conversation)
        if former_owner is None:
            raise OtherTenantError(
                f"nothing was done, because this conversation began before the agent had tenants: {NAME_FORMER_TENANT}"
            )
        return _KnownOwner(former_owner, written_ms=0)


async def read_owner(call_log: CallLog, agent: str, conversation: str, head: LedgerHead) -> LedgerRecord[Owner] | None:
    """Return the agent's newest `Owner` entry, up to `head`."""
    records: Any = call_log.ledger(conversation_owners(conversation)).iter_newest_first(head)
    async with aclosing(records):
        return await anext((record async for record in records if record.entry.agent == agent), None)
