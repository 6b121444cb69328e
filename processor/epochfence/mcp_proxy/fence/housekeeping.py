"""A proxy daemon's chores for its open calls: publish their status, delete expired files, and know when it may exit.

A call is *open* until it has succeeded, failed or been undone. A successful call is rolled back by a second call, whose
id is `to_undo_id(call_id)`. `waiting_undos` holds the undos that lack credentials, by the id of the call to undo.
"""

import asyncio
import json
from contextlib import suppress
from pathlib import Path

from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.calls.runtime import Calls
from epochfence.errors import EpochfenceError
from epochfence.logger import Logger
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.outstanding_calls import OutstandingCall
from epochfence.mcp_proxy.fence.undo_tool_calls import WaitingUndo
from epochfence.system.files import replace_file
from epochfence.system.tasks import wait_for_event
from epochfence.wire.call_names import to_undo_id

log = Logger()

_CLEANUP_INTERVAL_S = 3_600
_UNDO_RETRY_WINDOW_MS = 900_000
"""How long a daemon without clients stays alive to retry a failing undo."""
_STATUS_INTERVAL_S = 0.5


class Housekeeper:
    def __init__(self, runtime: Calls, waiting_undos: dict[str, WaitingUndo]) -> None:
        self._runtime = runtime
        self._waiting_undos = waiting_undos

    def _is_call_or_undo_open(self, call_id: str) -> bool:
        return any(related_id in self._runtime.unfinished.calls for related_id in (call_id, to_undo_id(call_id)))

    async def run_body_cleanup(self, body_store: BodyStore) -> None:
        """Periodically delete the oversized arguments and results of calls that have expired from the log."""

        async def is_retained(call_id: str) -> bool:
            return await self._runtime.log.fetch_state(call_id) is not None

        while True:
            try:
                await body_store.delete_expired(self._is_call_or_undo_open, is_retained)
            except (EpochfenceError, OSError) as error:
                log.warning("the files of forgotten calls cannot be deleted at the moment", why=str(error))
            await asyncio.sleep(_CLEANUP_INTERVAL_S)

    async def write_status_until_stopped(self, path: Path, stopping: asyncio.Event) -> None:
        """Keep the file that `mcp status` reads up to date."""
        last_written = None
        while not stopping.is_set():
            rows = self._build_status_rows()
            for call_id in list(self._waiting_undos):
                if not self._is_call_or_undo_open(call_id):  # an operator has resolved it
                    del self._waiting_undos[call_id]
            if rows != last_written:
                with suppress(OSError):
                    replace_file(path, json.dumps(rows))
                    last_written = rows
            await wait_for_event(stopping, _STATUS_INTERVAL_S)

    def _build_status_rows(self) -> list[OutstandingCall]:
        """List open calls. New calls are omitted, so that fast ones cost no write."""
        wait_reason_by_id = {}
        for call_id, waiting in list(self._waiting_undos.items()):
            wait_reason_by_id[call_id] = wait_reason_by_id[to_undo_id(call_id)] = waiting.reason
        cutoff_ms = self._runtime.log.now_ms() - _STATUS_INTERVAL_S * 1000
        rows = []
        for call in self._runtime.unfinished.calls.values():
            if call.aborted_at_ms is not None or (call.opened_at_ms or 0) < cutoff_ms:
                since_ms = call.opened_at_ms or call.aborted_at_ms or 0
                wait_reason = wait_reason_by_id.get(call.call_id)
                rows.append(OutstandingCall(call.call_id, call.tool.name, since_ms, wait_reason))
        return rows

    def has_active_undo(self, call: UnfinishedCall) -> bool:
        """Whether the daemon must stay alive for this call's undo.

        An undo that waits for a sign-in counts, since this daemon retries it. One that waits for a client does not,
        since that client will start a new daemon. An escalated one counts only for `_UNDO_RETRY_WINDOW_MS`.
        """
        for call_id, undo in self._waiting_undos.items():
            if call.call_id in (call_id, to_undo_id(call_id)):
                return undo.needs_sign_in
        if call.aborted_at_ms is None:
            return False
        return not call.is_escalated or self._runtime.log.now_ms() < call.aborted_at_ms + _UNDO_RETRY_WINDOW_MS
