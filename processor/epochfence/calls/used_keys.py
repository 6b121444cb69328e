"""Remembers that a key may have had an effect, for longer than the log remembers its call.

A repeat of an expired key is a new call with the first one's UUID. Its undo could remove the first effect, so it is
escalated instead. The ledger is written before the tool starts, so no crash can hide an effect. An undo needs no
entry, because it moves the key on to its next run, which has another UUID. A refusal of the repeat moves it on too,
but the first effect still stands. So that next run inherits the UUID, and the backend can still deduplicate it.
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
    """Record that the call's tool is about to start. Returns whether an expired call may have an effect."""
    ledger = calls.ledger(ledgers.key_use(call.call_id))
    use = KeyUse(call.incarnation)
    head = await ledger.append(use, expect=0, keep_ms=KEEP_MS)
    if head is None or head.accepted:
        return False
    newest = await ledger.newest(head)
    if newest is not None and newest.entry.is_other_than(call):
        use = newest.entry
        _warn_of_repeat(call)
    await ledger.append(use, keep_ms=KEEP_MS)
    return use.is_other_than(call)


async def warn_if_repeat(calls: CallLog, call: CallRef) -> None:
    """For a request that joins a call. Its answer may be the expired call's, from the backend or from a lookup."""
    if await has_earlier_effect(calls, call):
        _warn_of_repeat(call)


def _warn_of_repeat(call: CallRef) -> None:
    log.warning(
        "a call repeats an expired key, with the same UUID. Its backend may drop the request or repeat the effect",
        call_id=call.call_id,
        what_to_do="if the effect may recur, put its period into the key. Otherwise raise retention_ms",
    )


async def record_no_effect(calls: CallLog, call: CallRef) -> None:
    """Withdraw the call's entry. If this fails, a later undo is only escalated without need."""
    ledger = calls.ledger(ledgers.key_use(call.call_id))
    with suppress(ClusterError):
        newest = await ledger.newest(await ledger.head())
        if newest is not None and newest.entry.incarnation == call.incarnation:
            await ledger.append(KeyUse(None), expect=newest.number, keep_ms=KEEP_MS)


async def has_earlier_effect(calls: CallLog, call: CallRef) -> bool:
    """Whether an expired call with this call's id may have an effect."""
    use = await calls.ledger(ledgers.key_use(call.call_id)).read_newest()
    return use is not None and use.is_other_than(call)


async def pass_on(calls: CallLog, refused: CallRef, next_id: str) -> None:
    """Let the run after a refused one inherit the idempotency key, if an expired call may have an effect with it."""
    use = await calls.ledger(ledgers.key_use(refused.call_id)).read_newest()
    if use is not None and use.is_other_than(refused):
        inherited = KeyUse(None, use.inherited_key or refused.call_id)
        await calls.ledger(ledgers.key_use(next_id)).append(inherited, expect=0, keep_ms=KEEP_MS)


async def inherited_key(calls: CallLog, call_id: str) -> str | None:
    """The idempotency key that a later run has inherited, if any."""
    use = await calls.ledger(ledgers.key_use(call_id)).read_newest()
    return None if use is None else use.inherited_key
