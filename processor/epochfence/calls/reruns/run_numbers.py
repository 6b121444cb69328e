"""Number the *runs* of a call: its successive executions, each under a call_id of its own.

A call may run again if it left no effect, or if it has a deduplication key and was undone. For example, the booking
"order-42" times out and is undone (run 0, whose id is the `first_id`). The next request for "order-42" opens run 1.
"""

from collections.abc import Callable
from functools import partial

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect
from epochfence.clients import call_ids
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import NewestRun

KEY_RETENTION_MS = 400 * 24 * 3600 * 1000


def build_run_id(first_id: str, number: int) -> str:
    return call_ids.for_business_key("again", first_id, str(number)) if number else first_id


async def find_run_with_effect(call_log: CallLog, run_id: Callable[[int], str], number: int = 0) -> CallState | None:
    """Return the state of the first run, from `number` on, that may have had an effect, or None."""
    while has_no_effect(state := await call_log.fetch_state(run_id(number))):
        number += 1
    return state


async def has_run_with_effect(call_log: CallLog, first_id: str) -> bool:
    return await find_run_with_effect(call_log, partial(build_run_id, first_id)) is not None


async def fetch_newest_run(call_log: CallLog, first_id: str) -> int:
    """Return a key's newest run number. No earlier run has an effect."""
    newest = await call_log.ledger(ledgers.key_runs(first_id)).fetch_newest_entry()
    return 0 if newest is None else newest.number


async def advance_newest_run(call_log: CallLog, first_id: str, number: int) -> int:
    """Raise a key's stored run number to at least `number`, and return the resulting value.

    Calls expire from the log. Once an undone run 0 has expired, its id looks unused, so a request would overlook run 1
    and send run 0's idempotency key to the backend again. The number is therefore kept in a ledger, an append-only list
    in the log with its own retention.
    """
    ledger = call_log.ledger(ledgers.key_runs(first_id))
    while True:
        head = await ledger.fetch_head(keep_ms=KEY_RETENTION_MS)
        newest = await ledger.read_newest_record(head)
        if newest is not None and newest.entry.number >= number:
            return newest.entry.number
        response = await ledger.append(NewestRun(number), expect=head.count, keep_ms=KEY_RETENTION_MS)
        # The append is a compare-and-set. If another writer was first, read its number.
        if response.accepted:
            return number
