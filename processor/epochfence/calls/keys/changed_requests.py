"""Give a stable call_id to a *changed* request: one whose tool call id already belongs to a different request.

The id cannot be derived from the request's digests. Those depend on `digest_keys`, and the validated arguments may
differ in each attempt. So the first attempt lists its id in a ledger, where the later ones find it.
"""

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog
from epochfence.calls.keys.equality import DigestKeyMissingError, Equality, RequestHasher
from epochfence.clients import call_ids


async def assign_changed_id(
    call_log: CallLog,
    taken_id: str,
    tool: str,
    hasher: RequestHasher,
    preferred_id: str,
    *,
    former_hasher: RequestHasher | None = None,
    tenant: str | None = None,
) -> str:
    """Return the id of an equal changed request, or else list a new one. Raises DigestKeyMissingError.

    `former_hasher` hashes the request with its excluded fields, as older entries do, if that differs.
    """
    hashers = [hasher] if former_hasher is None else [hasher, former_hasher]
    ledger = call_log.ledger(ledgers.changed_calls(taken_id, tool, tenant))
    call_id = preferred_id
    count = 0
    while True:
        head = await ledger.append(ledgers.ChangedCall(call_id, hasher.stored), expect=count)
        if head.accepted or head.closed:
            return call_id
        records = await ledger.read_records(head)
        id_by_equality = {
            each.compare(record.entry.request): record.entry.call_id for record in reversed(records) for each in hashers
        }
        if Equality.EQUAL in id_by_equality:
            return id_by_equality[Equality.EQUAL]
        if Equality.KEY_MISSING in id_by_equality:
            raise DigestKeyMissingError(id_by_equality[Equality.KEY_MISSING])
        count = head.count
        if any(record.entry.call_id == call_id for record in records):
            call_id = call_ids.for_business_key("changed", taken_id, tool, str(count))
