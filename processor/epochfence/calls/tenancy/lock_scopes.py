"""Refuse agents on one log whose locks would not exclude each other.

The shop's agent has tenants, and locks `plan` for Acme under a name that contains "acme". A back office without tenants
locks the same page as `plan`. Neither waits for the other, so one's undo erases the other's write.

So an agent states in the log how it locks data that is not `shared`, and the later of two that differ is refused. It
renews its statement daily while it takes locks. That of an agent that was retired lapses after a week.
"""

from collections.abc import Mapping

from epochfence.calls.call_log import CallLog
from epochfence.calls.ledgers.tenants import LockScope, LockScopes, lock_scopes
from epochfence.errors import UsageError

RENEWAL_MS = 24 * 3600 * 1000
_LIFETIME_MS = 7 * RENEWAL_MS


async def declare_lock_scope(call_log: CallLog, agent: str, scope: LockScope | None) -> None:
    """Raises UsageError. `scope` is None if all the agent's resources are `shared`."""
    ledger = call_log.ledger(lock_scopes())
    head = await ledger.fetch_head()
    while True:
        newest = await ledger.read_newest_record(head)
        stored = {} if newest is None else newest.entry.by_agent
        updated, rival = update_lock_scopes(stored, agent, scope, head.now_ms)
        if updated == stored:
            break
        head = await ledger.append(LockScopes(updated), expect=head.count, keep_ms=_LIFETIME_MS)
        if head.accepted:
            break
    if rival is not None:
        raise UsageError(_describe_mix(rival, has_tenants=scope is LockScope.TENANT))


def update_lock_scopes(
    stored: Mapping[str, tuple[LockScope, int]], agent: str, scope: LockScope | None, now_ms: int
) -> tuple[dict[str, tuple[LockScope, int]], str | None]:
    """Return the new statements, and the agent because of which this one is refused, if any.

    A refused agent withdraws its old statement. Otherwise two agents could never add tenants together.
    """
    valid = {name: (kind, at_ms) for name, (kind, at_ms) in stored.items() if now_ms - at_ms < _LIFETIME_MS}
    own = valid.pop(agent, None)
    if scope is None:
        return valid, None
    rival = min((name for name, (kind, _) in valid.items() if kind is not scope), default=None)
    if rival is None:
        is_current = own is not None and own[0] is scope and now_ms - own[1] < RENEWAL_MS
        valid[agent] = own if own is not None and is_current else (scope, now_ms)
    return valid, rival


def _describe_mix(rival: str, *, has_tenants: bool) -> str:
    other = f"the agent {rival.removesuffix('/')!r}" if rival else "the agent without a name"
    with_tenants, without = ("this one", other) if has_tenants else (other, "this one")
    return (
        f"two agents on this log would not share their locks, so one's undo could erase the other's write: "
        f"{with_tenants} locks per tenant, and {without} has no tenants. If the latter changes the tenants' data, give "
        "it tenant=FUNCTION too. Otherwise add shared=True to each of its tools that has a resource=. Start the "
        "changed agent first. An agent counts until a week after its last start or lock"
    )
