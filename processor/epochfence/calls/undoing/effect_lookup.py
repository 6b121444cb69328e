"""Search the backend for the effect of an aborted call, such as a booking whose response never arrived.

The tool's `lookup` function returns the lost result, or None if it finds nothing yet. It raises NoEffect if the call
definitely failed. `Effect` describes the call to `lookup` and to the undo, and has the result as `answer`.
"""

from contextlib import suppress
from dataclasses import replace

from epochfence.calls.call_log import CallLog
from epochfence.calls.finishing.lookup_runner import compute_backoff_ms
from epochfence.calls.tools import Effect, Tool
from epochfence.clients.function_runner import NoEffect
from epochfence.protocol.conventions.attempts import Attempts
from epochfence.system.asyncio_compat import timeout


class EffectLookup:
    def __init__(self, call_log: CallLog, tool: Tool) -> None:
        self._call_log = call_log
        self._tool = tool
        self._poll_count = 0
        self.is_effect_found = False
        self.next_poll_ms: int | None = 0  # None: no further poll is scheduled

    async def poll(self, effect: Effect) -> None:
        """Check whether the effect has appeared. Errors are ignored, because the final undo looks again."""
        assert self._tool.lookup is not None
        reports_no_effect = False
        with suppress(Exception):
            try:
                async with timeout(self._tool.timeout_ms / 1000):
                    self.is_effect_found = await self._tool.lookup(replace(effect, is_last=False)) is not None
            except NoEffect:
                reports_no_effect = True
        self._poll_count += 1
        backoff_ms = compute_backoff_ms(self._tool, self._poll_count)
        self.next_poll_ms = None if reports_no_effect else self._call_log.now_ms() + backoff_ms

    async def fill_in_result(self, effect: Effect, tool_attempts: Attempts | None) -> Effect:
        """Return `effect` with the result that `lookup` finds. Raises NoEffect if the call definitely failed."""
        if effect.answer is not None or self._tool.lookup is None:
            return effect
        try:
            result = await self._tool.lookup(effect)
        except NoEffect:
            if tool_attempts is None or tool_attempts.started_count == 1:
                raise
            return effect  # a refused retry says nothing about the first attempt
        except Exception:
            if self._tool.undo is None:
                raise
            return effect  # the undo can run without the result
        self.next_poll_ms = self._call_log.now_ms() + compute_backoff_ms(self._tool, 0) if result is None else None
        return replace(effect, answer=result)
