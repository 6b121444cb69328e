"""Send an idempotent call again without a caller, if its process has died and its tool has `unattended=True`.

An expired lease shows the death. The replica takes the next attempt by compare-and-set, like any retry. An attempt that
ends without a result releases its lease, so the call is then looked up, undone or escalated as usual.
"""

import asyncio
from functools import partial

from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.attempt_ledger import AttemptSnapshot
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.finishing.rules import RecoveryInputs
from epochfence.calls.landing import lands_until_ms
from epochfence.calls.tools import Effect
from epochfence.clients.round_trip import retry
from epochfence.logger import Logger
from epochfence.system.tasks import cancel_and_wait
from epochfence.wire.event_ids import ResultSource

log = Logger()

_MAX_ATTEMPTS = 8
"""Without `max_attempts`. It stops a call that kills every process that runs it."""


def is_due(call: OpenedCall, inputs: RecoveryInputs, opened_ms: int | None) -> bool:
    """Inner calls, locks and a restore need what only a caller has."""
    if call.tool.rerun is None or inputs.has_result or inputs.is_running_locally:
        return False
    if inputs.has_nested_calls or inputs.is_restored or call.locks_resources:
        return False
    has_died = 0 < attempt_state.lease_end_ms(inputs.attempts) <= inputs.now_ms
    is_uuid_known = opened_ms is not None and inputs.now_ms < opened_ms + attempt_state.KEY_LIFETIME_MS
    return has_died and is_uuid_known and inputs.attempts.started_count < (call.tool.max_attempts or _MAX_ATTEMPTS)


async def run_attempt(call: OpenedCall, snapshot: AttemptSnapshot, effect: Effect) -> None:
    """Log the result as a late one, which is then kept. Do nothing if another process has changed the attempts."""
    tool, now_ms = call.tool, call.call_log.latest_now_ms
    assert tool.rerun is not None
    deadline_ms = now_ms() + tool.timeout_ms
    started = attempt_state.start_attempt(snapshot.attempts, deadline_ms, tool.settle_ms)
    if not await call.ledger.compare_and_set(snapshot, started):
        return
    renewal = asyncio.create_task(_renew_lease(call))
    try:
        result = await tool.rerun(effect)
    except Exception as error:  # noqa: BLE001 - the function is the user's. Even a refusal leaves the first in doubt
        log.warning("an unattended attempt has failed", call_id=call.ref.call_id, error=type(error).__name__)
    else:
        await call.send_success(result, ResultSource.ANOTHER_TRY)
        return
    finally:
        await cancel_and_wait([renewal])
    until_ms = lands_until_ms(deadline_ms=deadline_ms, ended_ms=now_ms(), settle_ms=tool.settle_ms)
    await call.ledger.update(lambda state: attempt_state.end_attempt(state, started.started_count, until_ms))


async def _renew_lease(call: OpenedCall) -> None:
    while True:
        await asyncio.sleep(call.tool.timeout_ms / 2000)
        renew = partial(attempt_state.renew_lease, lease_until_ms=call.call_log.latest_now_ms() + call.tool.timeout_ms)
        await retry(partial(call.ledger.update, renew))
