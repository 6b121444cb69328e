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

The ledger is kept twice. The *recent* one is named by the call_id, lasts 30 idle days, and is all that 0.10.0 reads
and writes. The *lasting* one is named by a digest, and is kept for ten years, across archives. Either can refuse.

The functions are called in this order:

1. `try_record_start`, before the tool starts, so that a crash cannot hide the use.
2. If the call fails: `record_no_effect`. A completed undo needs no entry, since later requests use B.
   If an operator resolves it as undone: `record_resolved`, in each replica that reads the decision.
3. Before a request shares the call or moves on to B, and before an undo: `has_earlier_effect`, which forbids each.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, LedgerRecord, TypedLedger
from epochfence.calls.call_states import has_no_effect
from epochfence.calls.ledgers import KeyUse
from epochfence.clients.ledgers import LedgerHead
from epochfence.conventions.endings import Closer, parse_resolution
from epochfence.conventions.relations import parse_undo_order
from epochfence.errors import ClusterError, LogError, UsageError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import MAX_KEEP_MS
from epochfence.protocol.vocabulary import EventType
from epochfence.stories.progress import ends_call
from epochfence.wire.call_names import CallRef, get_undo_target, is_undo

RETENTION_MS = 30 * 24 * 3600 * 1000
UNDO_REFUSAL_REASON = "an expired call had the same key and UUID, and the undo could remove its effect"

_UNKNOWN_INCARNATION = -1
_FREED = KeyUse(incarnation=None, is_freed=True)


class _UseLedger(NamedTuple):
    ledger: TypedLedger[KeyUse]
    is_lasting: bool

    @property
    def keep_ms(self) -> int:
        return MAX_KEEP_MS if self.is_lasting else RETENTION_MS

    async def append(self, entry: KeyUse, expect: int | None = None) -> LedgerHead:
        if self.is_lasting:  # nothing in it may show a key
            incarnation = entry.incarnation if entry.inherited_key is None else _UNKNOWN_INCARNATION
            entry = replace(entry, incarnation=incarnation, inherited_key=None, requester=None)
        return await self.ledger.append(entry, expect=expect, keep_ms=self.keep_ms)

    async def fetch_newest(self) -> LedgerRecord[KeyUse] | None:
        return await self.ledger.read_newest_record(await self.ledger.fetch_head())

    async def record_or_find_obstacle(self, key_use: KeyUse, call_ref: CallRef) -> KeyUse | None:
        head = await self.append(key_use, expect=0)
        if head.accepted:  # this is the first entry
            return None
        newest = await self.ledger.read_newest_record(head)
        if newest is not None and (newest.entry.is_freed or newest.entry.is_used_by_other_call(call_ref)):
            await self.ledger.fetch_head(keep_ms=self.keep_ms)  # a key that is still being requested is not forgotten
            return newest.entry
        if newest is not None and newest.entry.incarnation == call_ref.incarnation:
            key_use = newest.entry  # another attempt of the same call, which stays its first requester's
        await self.append(key_use)
        return None

    async def replace_own_entry(self, call_ref: CallRef, entry: KeyUse) -> None:
        newest = await self.fetch_newest()
        if newest is not None and newest.entry.incarnation == call_ref.incarnation:
            await self.append(entry, expect=newest.number)


def _open_ledgers(call_log: CallLog, call_id: str) -> tuple[_UseLedger, _UseLedger]:
    recent = _UseLedger(call_log.ledger(ledgers.key_use(call_id)), is_lasting=False)
    return recent, _UseLedger(call_log.ledger(ledgers.spent_key(call_id)), is_lasting=True)


async def try_record_start(
    call_log: CallLog, call_ref: CallRef, requester: str | None = None, tenant: str | None = None
) -> bool:
    """Record that the tool is about to start for `requester`. Return False if an expired call has used this id."""
    key_use = KeyUse(call_ref.incarnation, requester=requester, tenant=tenant)
    recent, lasting = _open_ledgers(call_log, call_ref.call_id)
    in_recent, in_lasting = await asyncio.gather(
        recent.record_or_find_obstacle(key_use, call_ref), lasting.record_or_find_obstacle(key_use, call_ref)
    )
    # If only one has known the expired call, the other now names this call, which will not start.
    if in_recent is not None and in_lasting is None:
        await lasting.append(in_recent)
    elif in_lasting is not None and in_recent is None:
        await recent.append(in_lasting)
    return in_recent is None and in_lasting is None


async def record_next_run(call_log: CallLog, first_id: str, number: int) -> int:
    """Store for years that the key has reached at least this run. Return the stored number.

    Otherwise a first run that had no effect would one day start again, although the second has paid.
    """
    _, lasting = _open_ledgers(call_log, first_id)
    head = await lasting.ledger.fetch_head()
    while True:
        newest = await lasting.ledger.read_newest_record(head)
        if newest is not None and newest.entry.next_run >= number:
            return newest.entry.next_run
        head = await lasting.append(replace(_FREED, next_run=number), expect=head.count)
        if head.accepted:
            return number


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
    await asyncio.gather(*(one.replace_own_entry(call_ref, entry) for one in _open_ledgers(call_log, call_ref.call_id)))


async def free_expired_key(call_log: CallLog, call_id: str, tenant: str | None = None) -> None:
    """Let the key of an expired call run again, under a new UUID. Raises UsageError for any other call."""
    found = [(one, newest) for one in _open_ledgers(call_log, call_id) if (newest := await one.fetch_newest())]
    if not found or any(newest.entry.tenant not in (None, tenant) for _, newest in found):
        raise UsageError(f"the log remembers no key for the call {call_id!r}. Pass the call_id of the KeyConflictError")
    state = await call_log.fetch_state(call_id)
    if state is not None and not has_no_effect(state):
        raise UsageError(f"the call {call_id!r} has not expired. To free its key, undo or resolve it")
    for one, newest in found:
        await one.append(replace(_FREED, next_run=newest.entry.next_run), expect=newest.number)


async def fetch_key_use(call_log: CallLog, call_id: str) -> KeyUse | None:
    recent, lasting = _open_ledgers(call_log, call_id)
    return await recent.ledger.fetch_newest_entry() or await lasting.ledger.fetch_newest_entry()


async def fetch_lasting_use(call_log: CallLog, call_id: str) -> KeyUse | None:
    return await call_log.ledger(ledgers.spent_key(call_id)).fetch_newest_entry()


async def has_earlier_effect(call_log: CallLog, call_ref: CallRef) -> bool:
    """Return whether an expired call with the same id may have an effect."""
    uses = await asyncio.gather(*(one.ledger.fetch_newest_entry() for one in _open_ledgers(call_log, call_ref.call_id)))
    return any(key_use is not None and key_use.is_used_by_other_call(call_ref) for key_use in uses)
