"""Keep an undo from deleting a record that was there before its call.

`create_file("plan.md")` fails with "already exists". Unless the tool declares that a refusal, the call is in doubt, and
an undo that deletes by name would remove the older file. So the process that sees the error sets a flag in the log, and
whichever process is to run the undo escalates the call instead. The flag is an empty ledger, and is set by closing it.
"""

from functools import partial

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog
from epochfence.calls.ledgers import UNDO_KEEP_MS
from epochfence.calls.run_state import ToolExecution
from epochfence.clients.round_trip import retry
from epochfence.wire.call_names import CallRef

UNDO_REFUSAL_REASON = 'the tool was told "already exists", so its undo could delete an older record'


async def record_conflict(call_log: CallLog, execution: ToolExecution) -> None:
    """Call this before the attempt's outcome is reported, since that can start the undo."""
    execution.has_met_older_record = True
    await retry(partial(call_log.ledger(ledgers.older_record(execution.ref)).close, keep_ms=UNDO_KEEP_MS))


async def has_conflict(call_log: CallLog, call_ref: CallRef) -> bool:
    return await call_log.ledger(ledgers.older_record(call_ref)).is_closed()
