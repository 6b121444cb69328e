"""Search the backend for the result of a timed-out payment, using the `lookup` function that the tool's author wrote.

The payment can still appear up to `settle_ms` after its timeout, so the search is repeated with a backoff.
`rules.next_step` decides from `with_lookup_times` when one is due, and `schedule_at` restarts the backoff.
"""

from dataclasses import replace

from epochfence.calls.call_log import CallLog
from epochfence.calls.finishing.rules import RecoveryInputs
from epochfence.calls.tools import Effect, Tool
from epochfence.clients.compensator import NoAnswer
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.tool_errors.messages import locate_error
from epochfence.logger import Logger
from epochfence.system.asyncio_compat import timeout
from epochfence.system.backoff import backoff_delay

log = Logger()

_INITIAL_BACKOFF_MS = 100
_MAX_BACKOFF_MS = 5_000
_MIN_LOOKUPS = 10
"""The backoff is capped so that this many lookups fit into `timeout_ms + settle_ms`."""
_MIN_LOOKUP_TIMEOUT_MS = 30_000


def compute_backoff_ms(tool: Tool, retry_count: int) -> int:
    max_backoff_ms = min((tool.timeout_ms + tool.settle_ms) // _MIN_LOOKUPS, _MAX_BACKOFF_MS)
    return backoff_delay(retry_count, _INITIAL_BACKOFF_MS, max(max_backoff_ms, _INITIAL_BACKOFF_MS))


class LookupRunner:
    def __init__(self, call_log: CallLog, tool: Tool) -> None:
        self._call_log = call_log
        self._tool = tool
        self._count = 0
        self._next_lookup_ms = 0
        self._last_lookup_ms = 0
        self._last_empty_lookup_ms = 0

    def schedule_at(self, at_ms: int) -> None:
        self._next_lookup_ms = at_ms
        self._count = 0

    def with_lookup_times(self, inputs: RecoveryInputs) -> RecoveryInputs:
        return replace(
            inputs,
            next_lookup_ms=self._next_lookup_ms,
            last_lookup_ms=self._last_lookup_ms,
            last_empty_lookup_ms=self._last_empty_lookup_ms,
        )

    async def run(self, query: Effect, attempt_count: int) -> bytes | None:
        """Return the call's result, or None if it is not found yet. Errors from `lookup` propagate.

        `lookup` raises NoEffect if the payment was declined. That becomes None if an idempotent tool was retried, as an
        earlier attempt may have succeeded. Other tools rule that out before a retry.
        """
        assert self._tool.lookup is not None
        self._last_lookup_ms = self._call_log.now_ms()
        try:
            async with timeout(max(self._tool.timeout_ms, _MIN_LOOKUP_TIMEOUT_MS) / 1000):
                result = await self._tool.lookup(query)
        except NoEffect:
            if attempt_count == 1 or not self._tool.idempotent:
                raise
            result = None
        except NoAnswer:  # not a failure: our wrapper skipped the user's function, as it is no longer needed
            raise
        except Exception as error:
            location = locate_error(error)
            log.warning("a lookup has failed", call_id=query.call_id, error=type(error).__name__, **location)
            raise
        finally:
            self._next_lookup_ms = self._call_log.now_ms() + compute_backoff_ms(self._tool, self._count)
            self._count += 1
        if result is None:
            self._last_empty_lookup_ms = self._last_lookup_ms
        return result
