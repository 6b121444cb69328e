"""Search the backend for a call's lost result, with the `lookup` function that the tool's author wrote.

A booking may exist although its response never arrived. `look_up` is the only place that calls `lookup`:

    who asks                        through                    time limit                  Refused after a retry
    an attempt, or a joiner         `poll_lookup`              the end of the polling      ends the polling
    forward recovery                `RecoveryLookups`          `timeout`, at least 30 s    is Absent, if idempotent
    an undo, between its stages     `undoing/stage_runner.py`  `timeout`                   ends the polling
    an undo, just before it runs    `undoing/stage_runner.py`  that of the undo            is ignored
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

from epochfence.calls.call_log import CallLog
from epochfence.calls.request import Request
from epochfence.calls.run_state import ExecutionContext
from epochfence.calls.tools import Effect, Tool
from epochfence.clients.compensator import CompensationRun, NoAnswer
from epochfence.clients.function_runner import NoEffect, ToolRun
from epochfence.clients.round_trip import retry_delays_s
from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.messages import locate_error
from epochfence.errors import UsageError
from epochfence.logger import Logger
from epochfence.system.backoff import backoff_delay
from epochfence.system.tasks import timeout, timeout_at

log = Logger()

_MAX_POLL_DELAY_S = 1.0
_INITIAL_BACKOFF_MS = 100
_MAX_BACKOFF_MS = 5_000
_MIN_LOOKUPS = 10
"""The backoff is capped so that this many lookups fit into `timeout_ms + settle_ms`."""
_MIN_RECOVERY_TIMEOUT_MS = 30_000


@dataclass(frozen=True, slots=True)
class Found:
    result: bytes


@dataclass(frozen=True, slots=True)
class Absent:
    """Nothing was found. A request that is still in flight may yet take effect."""


@dataclass(frozen=True, slots=True)
class Refused:
    """The backend has refused the call, so it has no effect and cannot have one later."""

    error: NoEffect


@dataclass(frozen=True, slots=True)
class LookupFailed:
    """Nothing was learned. NoAnswer means that the lookup was skipped, because it is no longer wanted."""

    error: Exception


LookupOutcome = Found | Absent | Refused | LookupFailed


async def look_up(tool: Tool, effect: Effect, *, timeout_ms: int | None = None, warns: bool = True) -> LookupOutcome:
    """Call the tool's `lookup` once. With `warns`, a failure is logged."""
    assert tool.lookup is not None
    try:
        async with timeout(None if timeout_ms is None else timeout_ms / 1000):
            result = await tool.lookup(effect)
    except NoEffect as refusal:
        return Refused(refusal)
    except Exception as error:  # noqa: BLE001 - the user's function
        if warns and not isinstance(error, NoAnswer):
            location = locate_error(error)
            log.warning("a lookup has failed", call_id=effect.call_id, error=type(error).__name__, **location)
        return LookupFailed(error)
    return Absent() if result is None else Found(result)


class Polling(NamedTuple):
    """How long to repeat a lookup. It always stops at `deadline_s`, or when `should_continue` returns False.

    With `may_appear_later`, an empty lookup is repeated for the tool's settle time, during which the request can still
    land. Otherwise one empty lookup or permanent error is final. Other errors are retried, even beyond the settle time.
    """

    deadline_s: float
    may_appear_later: bool
    should_continue: Callable[[], bool]


async def poll_lookup(tool: Tool, effect: Effect, polling: Polling) -> Found | Refused | None:
    """Return None if the polling ends without a definite answer."""
    loop = asyncio.get_running_loop()
    delays = retry_delays_s()
    settle_deadline_s = loop.time() + (tool.settle_ms / 1000 if polling.may_appear_later else 0)
    with suppress(TimeoutError):
        async with timeout_at(polling.deadline_s):
            while True:
                has_settled = loop.time() >= settle_deadline_s
                match await look_up(tool, effect):
                    case Found() | Refused() as answer:
                        return answer
                    case Absent() if has_settled:
                        return None
                    case LookupFailed(NoAnswer()):
                        return None
                    case LookupFailed(error) if not polling.may_appear_later and _is_permanent(error):
                        return None
                # Sleep at most a tenth of the tool's timeout, so that short timeouts still get several polls.
                await asyncio.sleep(min(next(delays), _MAX_POLL_DELAY_S, tool.timeout_ms / 10_000))
                if not polling.should_continue():
                    return None
    return None


def _is_permanent(error: Exception) -> bool:
    return isinstance(error, UsageError) or classify(error).is_refused


def compute_backoff_ms(tool: Tool, retry_count: int) -> int:
    max_backoff_ms = min((tool.timeout_ms + tool.settle_ms) // _MIN_LOOKUPS, _MAX_BACKOFF_MS)
    return backoff_delay(retry_count, _INITIAL_BACKOFF_MS, max(max_backoff_ms, _INITIAL_BACKOFF_MS))


class RecoveryLookups:
    """Spaces the lookups of forward recovery by a backoff. `finishing.rules` decides from the times when one is due."""

    def __init__(self, call_log: CallLog, tool: Tool) -> None:
        self._call_log = call_log
        self._tool = tool
        self._count = 0
        self.next_ms = 0
        self.last_ms = 0
        self.last_empty_ms = 0

    def schedule_at(self, at_ms: int) -> None:
        """Restart the backoff."""
        self.next_ms = at_ms
        self._count = 0

    async def run(self, effect: Effect, attempt_count: int) -> LookupOutcome:
        tool = self._tool
        self.last_ms = self._call_log.now_ms()
        try:
            outcome = await look_up(tool, effect, timeout_ms=max(tool.timeout_ms, _MIN_RECOVERY_TIMEOUT_MS))
        finally:  # even if the caller stops waiting
            self.next_ms = self._call_log.now_ms() + compute_backoff_ms(tool, self._count)
            self._count += 1
        if isinstance(outcome, Refused) and attempt_count > 1 and tool.idempotent:
            outcome = Absent()  # an earlier attempt may have succeeded. Other tools rule that out before a retry
        if isinstance(outcome, Absent):
            self.last_empty_ms = self.last_ms
        return outcome


def build_lookup_argument(call: ToolRun, before: bytes | None, request: Request) -> Effect:
    """Build the argument of `lookup`. `before` is the state of the call's data before the tool started."""
    key = call.idempotency_key
    arguments = call.arguments or b""
    # Undo functions get an `Effect` too, so it has fields for the undo (`run`, `is_last`). These are placeholders.
    run = CompensationRun(
        call.call_id,
        call.tool,
        arguments,
        evidence=None,
        token=call.token,
        idempotency_key=key,
        call_idempotency_key=key,
        execution_id="",
        deadline_s=call.deadline_s,
        attempt=1,
    )
    effect = Effect(
        call.call_id,
        arguments,
        key,
        answer=None,
        before=before,
        labels=request.labels,
        is_last=False,
        run=run,
        tenant=request.tenant,
    )
    if isinstance(call, ExecutionContext):
        return replace(effect, check_last=call.run.raise_if_too_late)
    return effect
