"""Find whether a tenant's key was used before the agent had tenants, under an id that names none.

Say order 7 was paid then. For the tenant that now asks to pay an order 7:

    that call is          the request
    its own               continues under the old id, and so gets the old receipt
    another tenant's      runs under the tenant's own id
    of an unknown owner   is refused while the call may have an effect, or the log remembers its key
"""

import asyncio
from collections.abc import Awaitable, Callable
from enum import Enum, auto

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState
from epochfence.calls.keys import used_keys
from epochfence.calls.keys.identity import Key, build_run_id, fetch_newest_run
from epochfence.calls.keys.key_conflicts import KeyTakenError
from epochfence.calls.tenancy.owners import NAME_FORMER_TENANT
from epochfence.logger import Logger

log = Logger()

OwnerFinder = Callable[[CallState], Awaitable[str | None]]


class _Use(Enum):
    OWN = auto()
    NONE = auto()  # or another tenant's
    UNKNOWN = auto()


async def adopt_former_key(call_log: CallLog, key: Key, tenant: str, find_owner: OwnerFinder) -> None:
    """Point `key` at its former id, if the tenant has used that. Raises KeyTakenError."""
    uses = await asyncio.gather(*(_fetch_use(call_log, first_id, tenant, find_owner) for first_id in key.former_ids))
    if all(use is _Use.NONE for use in uses):
        return
    # Its own id may be in use, if the former call was known to be another tenant's until it expired.
    if await used_keys.fetch_key_use(call_log, key.first_id) is not None:
        return
    if _Use.OWN in uses:
        key.first_id = key.former_ids[uses.index(_Use.OWN)]
        return
    log.warning(
        "a call did not run, because a call from before the agent had tenants has its key",
        call_id=key.former_ids[uses.index(_Use.UNKNOWN)],
        what_to_do=f"{NAME_FORMER_TENANT}. If that call has expired, check the backend and call fence.free_key",
    )
    raise KeyTakenError(key.former_ids[uses.index(_Use.UNKNOWN)])


async def _fetch_use(call_log: CallLog, first_id: str, tenant: str, find_owner: OwnerFinder) -> _Use:
    number = await fetch_newest_run(call_log, first_id)
    call_id = build_run_id(first_id, number)
    state, key_use = await asyncio.gather(call_log.fetch_state(call_id), used_keys.fetch_key_use(call_log, call_id))
    if state is not None:
        owner = await find_owner(state)
        may_have_effect = owner is None and await call_log.may_have_effect(call_id) is not False
    elif key_use is not None:  # the call has expired
        owner = key_use.tenant
        may_have_effect = key_use.may_have_effect
    else:
        # The key is between two runs. Its owner keeps to the old id, or two replicas could choose different ones.
        previous = await call_log.fetch_state(build_run_id(first_id, number - 1)) if number else None
        owner = None if previous is None else await find_owner(previous)
        may_have_effect = False
    if owner is None and may_have_effect:
        return _Use.UNKNOWN
    return _Use.OWN if owner == tenant else _Use.NONE
