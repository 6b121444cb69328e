"""Refuse a log whose processor still applies rules 1 or 2 of the protocol.

Those rules have no ledgers, and the runtime cannot undo, lock or restore a call without them. The runtime checks when
it opens, and again before each tool starts: a rolling restart changes the rules one partition at a time.
"""

from contextlib import suppress

from epochfence.calls.call_log import CallLog
from epochfence.clients.connections.log_reader import as_log_reader
from epochfence.errors import EpochfenceError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.ledgers import MIN_LEDGER_RULES_VERSION
from epochfence.system.asyncio_compat import timeout

_READ_TIMEOUT_S = 3.0


async def require_current_rules(call_log: CallLog) -> None:
    """Raise LedgersUnavailableError, which names the upgrade step. A log that has current rules is only read."""
    if await _shows_old_rules(call_log):
        # The processor may have been upgraded since its last decision, and only a new one can tell.
        await call_log.ledger(ledgers.conversation(call_log.source)).fetch_head()


async def _shows_old_rules(call_log: CallLog) -> bool:
    """False also if the log cannot be read, because a runtime may open during an outage."""
    with suppress(EpochfenceError, TimeoutError):
        async with timeout(_READ_TIMEOUT_S):
            return await as_log_reader(call_log.connection).rules_version() < MIN_LEDGER_RULES_VERSION
    return False
