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
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, KeyUse

log = Log()

KEEP_MS = 30 * 24 * 3600 * 1000
WHY_NOT_UNDONE = "an expired call had the same key and UUID, and the undo could remove its effect"


async def record_start(calls: CallLog, call: CallRef) -> bool:
    """Record that the tool is about to start. Return whether an expired call with this id may have an effect."""
    ledger = calls.ledger(ledgers.key_use(call.call_id))
    use = KeyUse(call.incarnation)
    head = await ledger.append(use, expect=0, keep_ms=KEEP_MS)
    if head is None or head.accepted:
        return False
    newest = await ledger.newest(head)
    if newest is not None and newest.entry.is_other_than(call):
        # Keep pointing at the expired call; the append only renews the retention.
        use = newest.entry
        _warn_of_repeat(call)
    await ledger.append(use, keep_ms=KEEP_MS)
    return use.is_other_than(call)


async def warn_if_repeat(calls: CallLog, call: CallRef) -> None:
    """Warn a request that joins this call if the backend or lookup may return an expired call's result."""
    if await has_earlier_effect(calls, call):
        _warn_of_repeat(call)


def _warn_of_repeat(call: CallRef) -> None:
    log.warning(
        "a call repeats an expired key, with the same UUID. Its backend may drop the request or repeat the effect",
        call_id=call.call_id,
        what_to_do="if the effect may recur, put its period into the key. Otherwise raise retention_ms",
    )


async def record_no_effect(calls: CallLog, call: CallRef) -> None:
    """Withdraw the call's entry, best effort. At worst, a later undo is escalated unnecessarily."""
    ledger = calls.ledger(ledgers.key_use(call.call_id))
    with suppress(ClusterError):
        newest = await ledger.newest(await ledger.head())
        if newest is not None and newest.entry.incarnation == call.incarnation:
            await ledger.append(KeyUse(None), expect=newest.number, keep_ms=KEEP_MS)


async def has_earlier_effect(calls: CallLog, call: CallRef) -> bool:
    """Return whether an expired call with the same id may have an effect."""
    use = await calls.ledger(ledgers.key_use(call.call_id)).read_newest()
    return use is not None and use.is_other_than(call)


async def pass_on(calls: CallLog, refused: CallRef, next_id: str) -> None:
    """Pass a refused run's idempotency key to the next run, if an expired call may have an effect under it."""
    use = await calls.ledger(ledgers.key_use(refused.call_id)).read_newest()
    if use is not None and use.is_other_than(refused):
        inherited = KeyUse(None, use.inherited_key or refused.call_id)
        await calls.ledger(ledgers.key_use(next_id)).append(inherited, expect=0, keep_ms=KEEP_MS)


async def inherited_key(calls: CallLog, call_id: str) -> str | None:
    use = await calls.ledger(ledgers.key_use(call_id)).read_newest()
    return None if use is None else use.inherited_key
