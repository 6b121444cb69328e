"""Poll a tool's `lookup` to recover a lost result before the call is aborted.

The lookup is the user's function that searches the backend for a call's effect, such as a booking whose response was
lost in a connection reset.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from epochfence.calls.request import Request
from epochfence.calls.run_state import ExecutionContext
from epochfence.calls.tools import Effect, Tool
from epochfence.clients.cluster_retries import retry_delays_s
from epochfence.clients.compensator import CompensationRun, NoAnswer
from epochfence.clients.function_runner import NoEffect, ToolRun
from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.messages import locate_error
from epochfence.clients.tool_errors.table import ErrorKind
from epochfence.errors import UsageError
from epochfence.logger import Logger
from epochfence.system.asyncio_compat import timeout_at

log = Logger()

_MAX_POLL_DELAY_S = 1.0


async def poll_lookup(
    tool: Tool, effect: Effect, *, deadline_s: float, may_appear_later: bool, should_continue: Callable[[], bool]
) -> bytes | None:
    """Return the result, or None if none was found. Propagate NoEffect: the backend refused the call.

    With `may_appear_later`, keep polling for the tool's settle time, during which the request can still land. Otherwise
    one empty response or permanent error is final. Other errors are retried, even beyond the settle time. Polling
    always stops at the deadline or when `should_continue` returns False.
    """
    assert tool.lookup is not None
    loop = asyncio.get_running_loop()
    delays = retry_delays_s()
    settle_deadline_s = loop.time() + (tool.settle_ms / 1000 if may_appear_later else 0)
    with suppress(TimeoutError):
        async with timeout_at(deadline_s):
            while True:
                is_last_poll = loop.time() >= settle_deadline_s
                try:
                    result = await tool.lookup(effect)
                    if result is not None or is_last_poll:
                        return result
                except NoEffect:
                    raise
                except NoAnswer:  # the lookup is no longer wanted
                    return None
                except Exception as error:  # noqa: BLE001 - the user's function
                    location = locate_error(error)
                    log.warning("a lookup has failed", call_id=effect.call_id, error=type(error).__name__, **location)
                    if not may_appear_later and _is_permanent(error):
                        return None
                # Sleep at most a tenth of the tool's timeout, so that short timeouts still get several polls.
                await asyncio.sleep(min(next(delays), _MAX_POLL_DELAY_S, tool.timeout_ms / 10_000))
                if not should_continue():
                    return None
    return None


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


def _is_permanent(error: Exception) -> bool:
    return isinstance(error, UsageError) or classify(error).kind is ErrorKind.REFUSED
