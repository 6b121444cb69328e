"""Track which business keys may have had an effect, for longer than the log retains their calls.

Suppose the payment with the key `order-42` succeeds, expires from the log, and is requested again. The new call sends
the same idempotency key (UUID), so undoing it could refund the original payment. It is escalated instead.

- Each use is written to a ledger (an append-only list in the log) before the tool starts, so a crash cannot hide it.
- An undo needs no entry: the key advances to its next *run*, which has a new call_id and UUID.
- If the backend refuses the repeated call, the key also advances, but the original effect still exists. The next run
  therefore inherits the UUID, so that the backend can still deduplicate it.
"""

from contextlib import suppress

from epochfence.calls.call_log import CallLog
from epochfence.errors import ClusterError
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, KeyUse

log = Logger()

RETENTION_MS = 30 * 24 * 3600 * 1000
UNDO_REFUSAL_REASON = "an expired call had the same key and UUID, and the undo could remove its effect"


async def record_start(call_log: CallLog, call_ref: CallRef) -> bool:
    """Record that the tool is about to start. Return whether an expired call with this id may have an effect."""
    ledger = call_log.ledger(ledgers.key_use(call_ref.call_id))
    key_use = KeyUse(call_ref.incarnation)  # the incarnation tells apart calls that share an id
    head = await ledger.append(key_use, expect=0, keep_ms=RETENTION_MS)
    if head is None or head.accepted:  # the log has no ledgers, or this is the first entry
        return False
    newest = await ledger.read_newest_record(head)
    if newest is not None and newest.entry.is_used_by_other_call(call_ref):
        # Keep pointing at the expired call; the append only renews the retention.
        key_use = newest.entry
        _warn_of_reuse(call_ref)
    await ledger.append(key_use, keep_ms=RETENTION_MS)
    return key_use.is_used_by_other_call(call_ref)


async def warn_if_reused(call_log: CallLog, call_ref: CallRef) -> None:
    """Warn a request that joins this call if the backend or lookup may return an expired call's result."""
    if await has_earlier_effect(call_log, call_ref):
        _warn_of_reuse(call_ref)


def _warn_of_reuse(call_ref: CallRef) -> None:
    log.warning(
        "a call repeats an expired key, with the same UUID. Its backend may drop the request or repeat the effect",
        call_id=call_ref.call_id,
        what_to_do="if the effect may recur, put its period into the key. Otherwise raise retention_ms",
    )


async def record_no_effect(call_log: CallLog, call_ref: CallRef) -> None:
    """Withdraw the call's entry, best effort. At worst, a later undo is escalated unnecessarily."""
    ledger = call_log.ledger(ledgers.key_use(call_ref.call_id))
    with suppress(ClusterError):
        newest = await ledger.read_newest_record(await ledger.fetch_head())
        if newest is not None and newest.entry.incarnation == call_ref.incarnation:
            await ledger.append(KeyUse(incarnation=None), expect=newest.number, keep_ms=RETENTION_MS)


async def has_earlier_effect(call_log: CallLog, call_ref: CallRef) -> bool:
    """Return whether an expired call with the same id may have an effect."""
    key_use = await call_log.ledger(ledgers.key_use(call_ref.call_id)).fetch_newest_entry()
    return key_use is not None and key_use.is_used_by_other_call(call_ref)


async def forward_idempotency_key(call_log: CallLog, refused_ref: CallRef, next_id: str) -> None:
    """Pass a refused run's idempotency key to the next run, if an expired call may have an effect under it."""
    key_use = await call_log.ledger(ledgers.key_use(refused_ref.call_id)).fetch_newest_entry()
    if key_use is not None and key_use.is_used_by_other_call(refused_ref):
        inherited = KeyUse(incarnation=None, inherited_key=key_use.inherited_key or refused_ref.call_id)
        await call_log.ledger(ledgers.key_use(next_id)).append(inherited, expect=0, keep_ms=RETENTION_MS)


async def fetch_inherited_key(call_log: CallLog, call_id: str) -> str | None:
    key_use = await call_log.ledger(ledgers.key_use(call_id)).fetch_newest_entry()
    return None if key_use is None else key_use.inherited_key
