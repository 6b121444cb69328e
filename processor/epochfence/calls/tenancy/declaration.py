"""The log remembers that an agent has tenants, and who owns its former calls. A fence that disagrees is refused.

Both decide the id of a key. So a fence with other options would not find a payment in the log, and would pay again.
"""

from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Any

from epochfence.calls.call_log import CallLog
from epochfence.calls.labels import belongs_to_agent
from epochfence.calls.ledgers.tenants import Declaration, Tenancy, tenancy
from epochfence.clients.connections.interface import as_log_reader, get_stored_log, require_keyring_if_encrypted
from epochfence.clients.ledgers import LedgerHead, to_stored_name
from epochfence.errors import LogError, UsageError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import LEDGER_PREFIX, MAX_KEEP_MS, LedgerVerdict, parse_ledger_response
from epochfence.system.tasks import timeout

FormerTenant = str | Callable[[str | None], str | Awaitable[str | None] | None] | None
"""The owner of all former calls, or a function that gets a call's conversation, and returns its owner or None."""

_SEARCH_TIMEOUT_S = 10.0


def update_tenancy(stored: Tenancy, former: FormerTenant) -> Tenancy:
    """Return the entry for a fence with this `former_tenant`, which may be added once. Raises UsageError."""
    name = former if isinstance(former, str) else None
    declared = replace(stored, former_tenant=name, has_former_function=callable(former))
    if declared == stored or (stored.former_tenant is None and not stored.has_former_function):
        return declared
    line = "former_tenant=FUNCTION" if stored.has_former_function else f"former_tenant={stored.former_tenant!r}"
    raise UsageError(
        f"the log says who owns the calls that this agent made before it had tenants, and this fence disagrees. "
        f"Write Fence.open(…, {line}), as its other processes do"
    )


def to_declaration_id(agent: str) -> str:
    """Return the `call_id` of the decisions about the agent's entry. It has the prefix by which a reader filters."""
    return LEDGER_PREFIX + to_stored_name(tenancy(agent).name)


def is_new_entry(decision: Decision) -> bool:
    response = parse_ledger_response(decision)
    return response is not None and response.verdict is LedgerVerdict.APPENDED


async def require_no_tenants(call_log: CallLog, agent: str) -> None:
    """Raise UsageError if the log disagrees. A fence with a keyring also declares that."""
    ledger = call_log.ledger(tenancy(agent))
    head = await ledger.fetch_head()
    if not head.count and call_log.keys is not None:
        head = await ledger.append(Declaration(None, has_keyring=True), expect=0, keep_ms=MAX_KEEP_MS)
    if not head.count:
        return
    declared = await _read_declaration(call_log, agent, head)
    if declared is None or declared.tenancy is not None:
        raise UsageError(
            "this agent has tenants in the log, and a fence without them would repeat their calls and mix their "
            "conversations. Write Fence.open(…, tenant=FUNCTION), as its other processes do. Another program needs "
            "its own name="
        )


async def declare_tenants(call_log: CallLog, agent: str, former: FormerTenant) -> Tenancy:
    """Return the log's entry, after writing it if this fence is the first. Raises UsageError."""
    ledger = call_log.ledger(tenancy(agent))
    head = await ledger.fetch_head(keep_ms=MAX_KEEP_MS)
    while True:
        declared = await _read_declaration(call_log, agent, head)
        if declared is None or declared.tenancy is None:
            may_have_former_calls = await _may_have_calls(call_log, agent)
            own = update_tenancy(Tenancy(may_have_former_calls, keeps_names=isinstance(former, str)), former)
        else:
            own = update_tenancy(declared.tenancy, former)
        entry = Declaration(own, has_keyring=call_log.keys is not None)
        if entry == declared:
            return own
        head = await ledger.append(entry, expect=head.count, keep_ms=MAX_KEEP_MS)
        if head.accepted:
            return own


async def require_same_keyring(call_log: CallLog, agent: str) -> None:
    await _read_declaration(call_log, agent, await call_log.ledger(tenancy(agent)).fetch_head())


async def _read_declaration(call_log: CallLog, agent: str, head: LedgerHead) -> Declaration | None:
    """Raises UsageError if the agent has a keyring, and this process has none."""
    newest = await call_log.ledger(tenancy(agent)).read_newest_record(head)
    require_keyring_if_encrypted(call_log.connection, is_encrypted=newest is not None and newest.entry.has_keyring)
    return None if newest is None else newest.entry


async def _may_have_calls(call_log: CallLog, agent: str) -> bool:
    """False only if the whole log can be read quickly, and has no call of the agent."""
    last_seqs: dict[int, int] = {}
    batches: Any = get_stored_log(call_log.connection).read({})
    with suppress(LogError, TimeoutError):
        async with timeout(_SEARCH_TIMEOUT_S), aclosing(batches):
            if any((await as_log_reader(call_log.connection).archived_to()).values()):
                return True
            async for batch in batches:
                for logged in batch.decisions:
                    decision = logged.decision
                    follows_gap = decision.seq != last_seqs.get(logged.partition, 0) + 1
                    if follows_gap or (decision.tool and belongs_to_agent(decision.tool, agent)):
                        return True
                    last_seqs[logged.partition] = decision.seq
                if batch.caught_up:
                    return False
    return True
