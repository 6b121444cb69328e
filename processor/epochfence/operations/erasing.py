"""Erase a tenant, by destroying the key with which its calls are encrypted in the log and in all its copies.

1. The key becomes *closing*, and the erasure waits until no process can trust an older copy of it. From then on the
   tenant's new calls are refused.
2. If a call is still open or needs an operator, the erasure stops there, because its undo needs the key.
3. The log records the erasure, so that an older copy of the keyring cannot bring the tenant back.
4. The keyring destroys the key.

Each step may be repeated, so running it again completes an erasure that was interrupted.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from epochfence.clients.connections.interface import Connection, as_log_reader, find_partition
from epochfence.clients.encryption.data_key import COMMON, KeyState
from epochfence.clients.encryption.detection import get_encryption
from epochfence.clients.encryption.key_cache import LEASE_S
from epochfence.clients.encryption.key_ledger import KeyEntry
from epochfence.clients.encryption.keys import Keys
from epochfence.conventions.arguments import is_valid_tenant, parse_tenant
from epochfence.errors import LogError, MissingKeyError, TenantErasedError, UsageError, require_text
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.stories import State, state_of_record

_TABLE_LAG_S = 2.0
"""For a call that was admitted at the lease's end to be decided, and to reach the table."""


@dataclass(frozen=True)
class Erasure:
    """How far the erasure of a tenant has got."""

    tenant: str
    state: str
    """"active", "closing" while new calls are refused and the key still exists, or "erased"."""
    open_calls: dict[str, State]
    """The tenant's calls that are running, are being undone, or need an operator, by call id."""
    has_plain_history: bool
    """Whether the log was in use before its keyring. Its older calls stay readable, as do all keys and resources."""

    @property
    def is_erased(self) -> bool:
        """Whether the key is destroyed."""
        return self.state == KeyState.ERASED


async def erase_tenant(
    connection: Connection, tenant: str, *, by: str, apply: bool = False, abandon: bool = False
) -> Erasure:
    """Make a tenant's values unreadable for good, and refuse its calls from then on. It takes about seven seconds.

    - `by`: who asks for it. The log records that.
    - `apply`: without it, nothing changes, and the result shows what stands in the way.
    - `abandon`: also erase if calls are open. Their undos cannot run any more, and are escalated.

    Check `is_erased`. If calls are open, the tenant stays "closing": end them and call this again, or `cancel_erasure`.
    Raises UsageError if there is no keyring or the tenant has no key, and ClusterError in an outage.

    Example:

        import asyncio
        from epochfence.clients import Planner, connect
        from epochfence.operations.erasing import erase_tenant
        from epochfence.settings import load_settings

        async def main():
            async with connect(load_settings(keyring="keyring")) as connection, Planner(connection) as planner:
                await planner.run(lambda run: "seat 12", {"@tenant": "acme"}, tool="reserve")
                erasure = await erase_tenant(connection, "acme", by="support")  # a dry run
            assert erasure.state == "active" and not erasure.open_calls

        asyncio.run(main())
    """
    keys = _require_keys(connection, tenant, by)
    key_id, state = await _fetch_key(keys, tenant)
    if apply and state is not KeyState.ERASED:
        await _record(keys, tenant, KeyEntry(key_id, KeyState.CLOSING, by=by))
        await asyncio.sleep(LEASE_S + _TABLE_LAG_S)
    open_calls = await _fetch_open_calls(connection, tenant)
    if apply:
        _, state = await _fetch_key(keys, tenant)  # somebody may have cancelled it meanwhile
        if state is KeyState.ERASED or (state is KeyState.CLOSING and (abandon or not open_calls)):
            await _record(keys, tenant, KeyEntry(key_id, KeyState.ERASED, by=by, abandoned_calls=len(open_calls)))
            state = KeyState.ERASED
    return Erasure(tenant, state.value, open_calls, has_plain_history=not keys.hides_names)


async def cancel_erasure(connection: Connection, tenant: str, *, by: str) -> None:
    """Let a tenant that is "closing" make calls again. Raises TenantErasedError if it is too late."""
    keys = _require_keys(connection, tenant, by)
    key_id, state = await _fetch_key(keys, tenant)
    if state is KeyState.CLOSING:
        await _record(keys, tenant, KeyEntry(key_id, KeyState.ACTIVE, by=by))
        _, state = await _fetch_key(keys, tenant)
    if state is KeyState.ERASED:
        raise TenantErasedError(f"the tenant {tenant!r} is erased, and that cannot be cancelled")


def _require_keys(connection: Connection, tenant: str, by: str) -> Keys:
    require_text(by=by)
    if not is_valid_tenant(tenant):
        raise UsageError("name the tenant as the function `tenant=` returns it. Calls without one cannot be erased")
    encryption = get_encryption(connection)
    if encryption is None:
        raise UsageError("only what a keyring has encrypted can be erased: set `keyring` or EPOCHFENCE_KEYRING")
    return encryption.keys


async def _fetch_key(keys: Keys, tenant: str) -> tuple[str, KeyState]:
    """Return the key's id and state. It creates none, so that a mistyped name is an error."""
    if await keys.ledger.fetch(COMMON) is None:
        raise UsageError("this log has never been used with a keyring, so nothing in it can be erased")
    await keys.load(COMMON)
    entry = await keys.ledger.fetch(tenant)
    stored = await keys.run(partial(keys.keyring.find, tenant))
    if entry is not None and entry.state is KeyState.ERASED and (stored is None or stored.id == entry.key):
        return entry.key, KeyState.ERASED
    if stored is None and entry is None:
        raise UsageError(f"the tenant {tenant!r} has no key. `epochfence keyring list` shows those that have one")
    if stored is None or (entry is not None and entry.key != stored.id):
        raise MissingKeyError(
            f"the keyring {keys.keyring.name} lacks the key of {tenant!r}, so a newer copy of it would keep that key. "
            "Restore the newest one"
        )
    return stored.id, stored.state


async def _record(keys: Keys, tenant: str, entry: KeyEntry) -> None:
    """The log comes first, so that no change is off the record. Its entry of an erasure stays the newest."""
    if await keys.ledger.append_unless_erased(tenant, entry) or entry.state is KeyState.ERASED:
        await keys.run(partial(keys.keyring.set_state, entry.key, entry.state))


async def _fetch_open_calls(connection: Connection, tenant: str) -> dict[str, State]:
    def may_need_key(record: CallRecord) -> bool:
        is_open = record.status in (Status.INFLIGHT, Status.COMPENSATING) or record.may_stand
        return is_open and (record.arguments is None or parse_tenant(record.arguments) == tenant)

    open_calls = {}
    for record in await as_log_reader(connection).calls(may_need_key):
        arguments = record.arguments
        if arguments is None and record.incarnation is not None:
            with suppress(LogError):
                partition = find_partition(connection, record.call_id)
                arguments = (await connection.tool_call(partition, record.incarnation)).arguments
        if parse_tenant(arguments) == tenant:
            open_calls[record.call_id] = state_of_record(record)
    return dict(sorted(open_calls.items()))
