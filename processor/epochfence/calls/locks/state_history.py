"""What the log knows of the states that a call has left in its resources. `agents/recheck.py` compares them.

An undo must tell its call's write from a later edit outside the fence. So a call's result carries the digest of the
state *after* the tool. But undos change that state too, and a record with a version never returns to an earlier one:

    call A writes version 2       its result has the digest of version 2
    call B writes version 3
    B's undo writes version 4     and appends "version 2 has become version 4" to the ledgers of B and of A
    A's undo finds version 4      which its ledger traces back to its own write
"""

import asyncio
from collections.abc import Collection
from functools import partial
from typing import NamedTuple

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, parse_json_object
from epochfence.calls.ledgers import UNDO_KEEP_MS, StartEntry, StateChange
from epochfence.clients.outcomes import Committed
from epochfence.clients.round_trip import retry
from epochfence.conventions.arguments import AFTER_KEY
from epochfence.wire.call_names import CallRef


def get_after(result: bytes | None) -> str | None:
    """Return the digest of the state after the tool, or None if the call has no result or was not meant to read it."""
    after = parse_json_object(result).get(AFTER_KEY)
    return after if isinstance(after, str) else None


def add_after(result: bytes, after: str) -> bytes:
    """`result` is a JSON object with at least one key. It is not parsed, because it may be large."""
    return result.removesuffix(b"}") + f',"{AFTER_KEY}":"{after}"}}'.encode()


class LoggedStateHistory(NamedTuple):
    """A `StateHistory`. It waits out an outage of the log, which would otherwise count as a failure of the undo."""

    call_log: CallLog
    call: CallRef
    previous_writers: Collection[CallRef]
    outer_calls: Collection[CallRef]

    @classmethod
    def of(cls, call_log: CallLog, call: CallRef, start: StartEntry) -> "LoggedStateHistory":
        positions = start.claims.values()
        previous_writers = {position.previous for position in positions if position.previous is not None}
        outer_calls = {outer for position in positions for outer in position.ancestors}
        return cls(call_log, call, sorted(previous_writers), sorted(outer_calls))

    @property
    def has_outer_calls(self) -> bool:
        return bool(self.outer_calls)

    async def fetch_outer_results(self) -> list[bytes | None]:
        states = [await retry(partial(self.call_log.fetch_state, outer.call_id)) for outer in self.outer_calls]
        return [state.payload if isinstance(state, Committed) else None for state in states]

    async def fetch_outer_arguments(self) -> list[bytes | None]:
        return [(await retry(partial(self.call_log.fetch_tool_call, *outer))).arguments for outer in self.outer_calls]

    async def fetch_own_changes(self) -> list[StateChange]:
        return await self._fetch_changes_of(self.call)

    async def fetch_changes(self) -> list[StateChange]:
        return [change for call in (self.call, *self.outer_calls) for change in await self._fetch_changes_of(call)]

    async def _fetch_changes_of(self, call: CallRef) -> list[StateChange]:
        records = await retry(self.call_log.ledger(ledgers.state_changes(call)).fetch_records)
        return [record.entry for record in records]

    async def record_for_call(self, change: StateChange) -> None:
        await self._append(change, [self.call])

    async def record_for_previous_writers(self, change: StateChange) -> None:
        await self._append(change, self.previous_writers)

    async def record_for_outer_calls(self, change: StateChange) -> None:
        await self._append(change, self.outer_calls)

    async def _append(self, change: StateChange, calls: Collection[CallRef]) -> None:
        appends = [self.call_log.ledger(ledgers.state_changes(call)).append for call in calls]
        await asyncio.gather(*(retry(partial(append, change, keep_ms=UNDO_KEEP_MS)) for append in appends))
