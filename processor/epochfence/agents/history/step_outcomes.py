"""Track which results have reached an application that calls its tools itself, inside `with fence.step(...)`.

`fence.missed` uses this to decide which calls to report as lost. A returned result exists only in memory, where a crash
can still lose it. So it counts as delivered only:

1. for this process's next `fence.missed`, whose bookmark (a cursor that the application saves) then covers it;
2. for all processes, once the fence closes without an error and records the delivery in the log.
"""

from asyncio import CancelledError
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from epochfence.calls import Calls, Ended
from epochfence.calls.call_log import CallLog
from epochfence.calls.runtime import Started
from epochfence.clients.outcomes import Committed
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallReported
from epochfence.protocol.conventions.request_metadata import RequestView
from epochfence.system.bounded_dict import BoundedDict

_MAX_TRACKED = 10_000


class StepOutcomes:
    """Delivery state for one fence. Use it only on the fence's event loop."""

    def __init__(self) -> None:
        self._waiters_by_step: Counter[str] = Counter()
        self._cancelled_steps: dict[str, None] = BoundedDict(_MAX_TRACKED)
        self._returned: dict[tuple[str, str], Mapping[str, Any]] = BoundedDict(_MAX_TRACKED)
        """Request metadata of returned successes, by (conversation, call_id)."""
        self._was_missed_called = False
        self.stopped: dict[str, None] = BoundedDict(_MAX_TRACKED)
        """The site ids (see `CallSite.path`) of model tool calls whose latest caller was cancelled."""

    async def wait(self, runtime: Calls, started: Started) -> Ended:
        """Wait for a call, and track whether its caller receives a success or stops waiting."""
        request = started.call.request
        if request.conversation is None or not RequestView(request.note).is_step_call:  # `note` is its metadata
            return await self._wait_for_model_call(runtime, started)
        step = request.identity.step
        self._waiters_by_step[step] += 1
        try:
            call_result = await runtime.wait(started)
        except BaseException:
            self._cancelled_steps[step] = None
            raise
        finally:
            self._waiters_by_step[step] -= 1
            if not self._waiters_by_step[step]:
                del self._waiters_by_step[step]
        if isinstance(call_result.outcome, Committed):
            self._returned[request.conversation, call_result.outcome.call_id] = request.note
        return call_result

    async def _wait_for_model_call(self, runtime: Calls, started: Started) -> Ended:
        path = RequestView(started.call.request.note).path  # the enclosing model tool calls, outermost first
        if not path:
            return await runtime.wait(started)
        root_site_id = path[0].site_id
        self.stopped.pop(root_site_id, None)
        try:
            return await runtime.wait(started)
        except CancelledError:
            self.stopped[root_site_id] = None
            raise

    def is_lost(
        self, conversation: str, entry: RequestView, is_known: Callable[[str, str], bool] | None
    ) -> bool | None:
        """Return whether the application missed this ledger entry's outcome, or None while its caller is waiting.

        `is_known(tool_call_id, tool)` is the application's optional check for a result in its history.
        """
        step = entry.step
        if step in self._waiters_by_step:
            return None
        if is_known is not None and not is_known(*entry.step_tool_call):
            return True
        # `is_awaited`: the caller got no final outcome, so a later turn reports it anyway.
        if step is None or entry.is_awaited or (conversation, entry.call_id) in self._returned:
            return False
        return is_known is None or step in self._cancelled_steps  # a cancelled caller never got the real result

    def mark_bookmarked(self, conversation: str, call_ids: Iterable[str]) -> None:
        """Stop tracking calls that a bookmark returned to the application now covers."""
        self._was_missed_called = True
        for call_id in call_ids:
            self._returned.pop((conversation, call_id), None)

    def discard_returned(self) -> None:
        """Treat returned results as undelivered, because the application failed and may not have saved them."""
        self._returned.clear()

    async def record_deliveries(self, call_log: CallLog, agent: str) -> None:
        """Write the remaining deliveries to the log, unless the application never called `fence.missed`."""
        while self._was_missed_called and self._returned:
            (conversation, call_id), metadata = self._returned.popitem()
            await call_log.ledger(ledgers.conversation(conversation)).append(CallReported(call_id, agent, metadata))
