"""Track which deduplication keys may have had an effect, for longer than the log retains their calls.

A payment has the deduplication key `order-42`. That key yields a fixed series of call_ids, say A, B, C, and a request
moves on to the next when a call has failed or been undone. The call_id is also the idempotency key, which the backend
receives in the form of a UUID.

Suppose A succeeds, expires from the log, and is requested again. The new call is A too, and differs only in its
`incarnation`, the log offset at which it opened. It must not start: it could pay twice, or the backend could answer
"paid" for another amount. To detect this, each call_id has a ledger (an append-only list in the log), whose newest
entry counts:

    entry                                          meaning                            a new call with this id
    KeyUse(incarnation=7)                          that call may have had an effect   is refused
    KeyUse(incarnation=None)                       it turned out to have none         starts
    KeyUse(incarnation=None, is_freed=True)        someone has freed the key          moves on to B, and a new UUID
    KeyUse(incarnation=None, inherited_key="A")    an older release's run after A     is refused

The functions are called in this order:

1. `try_record_start`, before the tool starts, so that a crash cannot hide the use.
2. If the call fails: `record_no_effect`. A completed undo needs no entry, since later requests use B.
   If an operator resolves it as undone: `record_resolved`, in each replica that reads the decision.
3. Before a request shares the call or moves on to B, and before an undo: `has_earlier_effect`, which forbids each.
"""

from contextlib import suppress

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import has_no_effect
from epochfence.errors import ClusterError, LogError, UsageError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, KeyUse
from epochfence.protocol.conventions.relations import get_undo_target, is_undo, parse_undo_order
from epochfence.protocol.conventions.resolutions import Closer, parse_resolution
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import EventType
from epochfence.stories.progress import ends_call

RETENTION_MS = 30 * 24 * 3600 * 1000
UNDO_REFUSAL_REASON = "an expired call had the same key and UUID, and the undo could remove its effect"

_FREED = KeyUse(incarnation=None, is_freed=True)


async def try_record_start(
    call_log: CallLog, call_ref: CallRef, requester: str | None = None, tenant: str | None = None
) -> bool:
    """Record that the tool is about to start for `requester`. Return False if an expired call has used this id."""
    ledger = call_log.ledger(ledgers.key_use(call_ref.call_id))
    key_use = KeyUse(call_ref.incarnation, requester=requester, tenant=tenant)
    append_result = await ledger.append(key_use, expect=0, keep_ms=RETENTION_MS)
    if append_result.accepted:  # this is the first entry
        return True
    newest = await ledger.read_newest_record(append_result)
    if newest is not None and (newest.entry.is_freed or newest.entry.is_used_by_other_call(call_ref)):
        await ledger.fetch_head(keep_ms=RETENTION_MS)  # a key that is still being requested is not forgotten
        return False
    if newest is not None and newest.entry.incarnation == call_ref.incarnation:
        key_use = newest.entry  # another attempt of the same call, which stays its first requester's
    await ledger.append(key_use, keep_ms=RETENTION_MS)
    return True


async def record_no_effect(call_log: CallLog, call_ref: CallRef) -> None:
    """Withdraw the call's entry, best effort. At worst, the key is refused unnecessarily once the call has expired."""
    with suppress(ClusterError):
        await _replace_own_entry(call_log, call_ref, KeyUse(incarnation=None))


def find_call_resolved_as_undone(decision: Decision) -> CallRef | None:
    """Return the call that this decision closes on an operator's word that it has no effect."""
    if decision.event is not EventType.COMPENSATION or decision.incarnation is None or not ends_call(decision):
        return None
    resolution = parse_resolution(decision)
    if resolution.closed_by is not Closer.PERSON or resolution.is_effect_kept:
        return None
    return CallRef(decision.call_id, decision.incarnation)


async def record_resolved(call_log: CallLog, resolved: CallRef) -> None:
    """Free the key, best effort, after an operator has closed a call or its undo call as having no effect."""
    with suppress(ClusterError, LogError):
        if is_undo(resolved.call_id):
            labels = (await call_log.fetch_tool_call(*resolved)).labels
            target_id, order = get_undo_target(resolved.call_id, labels), parse_undo_order(labels)
            if target_id is not None and order is not None:
                resolved = CallRef(target_id, order.incarnation)
        await _replace_own_entry(call_log, resolved, _FREED)


async def _replace_own_entry(call_log: CallLog, call_ref: CallRef, entry: KeyUse) -> None:
    ledger = call_log.ledger(ledgers.key_use(call_ref.call_id))
    newest = await ledger.read_newest_record(await ledger.fetch_head())
    if newest is not None and newest.entry.incarnation == call_ref.incarnation:
        await ledger.append(entry, expect=newest.number, keep_ms=RETENTION_MS)


async def free_expired_key(call_log: CallLog, call_id: str, tenant: str | None = None) -> None:
    """Let the key of an expired call run again, under a new UUID. Raises UsageError for any other call."""
    ledger = call_log.ledger(ledgers.key_use(call_id))
    newest = await ledger.read_newest_record(await ledger.fetch_head())
    if newest is None or newest.entry.tenant not in (None, tenant):
        raise UsageError(f"the log remembers no key for the call {call_id!r}. Pass the call_id of the KeyConflictError")
    state = await call_log.fetch_state(call_id)
    if state is not None and not has_no_effect(state):
        raise UsageError(f"the call {call_id!r} has not expired. To free its key, undo or resolve it")
    await ledger.append(_FREED, expect=newest.number, keep_ms=RETENTION_MS)


async def fetch_key_use(call_log: CallLog, call_id: str) -> KeyUse | None:
    return await call_log.ledger(ledgers.key_use(call_id)).fetch_newest_entry()


async def has_earlier_effect(call_log: CallLog, call_ref: CallRef) -> bool:
    """Return whether an expired call with the same id may have an effect."""
    key_use = await fetch_key_use(call_log, call_ref.call_id)
    return key_use is not None and key_use.is_used_by_other_call(call_ref)
