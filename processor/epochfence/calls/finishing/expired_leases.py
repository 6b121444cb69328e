"""Find a call that only a repeat can finish, because the process that ran it has died.

`pay` is idempotent, its process dies, and the user resends the message. The new run waits for the lost call, but does
not count as its caller: a retry needs the model's request, since the log does not hold all arguments. If the run waited
for the outcome, that would be an escalation. So it waits only for the attempt's lease, and then tells the model that
the call is under way and safe to repeat.
"""

import asyncio

from epochfence.calls.attempts.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.attempts.attempt_state import lease_end_ms
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.request import Services
from epochfence.clients.outcomes import Permit, UnderWay
from epochfence.conventions.endings import uses_forward_recovery
from epochfence.conventions.relations import KEY_LABEL


async def wait_for_expired_lease(services: Services, call_id: str) -> UnderWay | None:
    """Return the state to report if the lease expires while the call is open. None for any other call or ending.

    The call must have a key, because only then does a repeat join it whatever happens in between.
    """
    call_log = services.call_log
    state = await call_log.fetch_state(call_id)
    if not isinstance(state, Permit):
        return None
    call = await call_log.fetch_tool_call(call_id, state.incarnation)
    tool = services.open_calls.tools.get(call.tool)
    if tool is None or not tool.idempotent or KEY_LABEL not in call.labels or not uses_forward_recovery(call.labels):
        return None
    timeout_ms, _ = tool.timeouts_of(call.timeout_ms)
    ledger = AttemptLedger(call_log, to_call_ref(state), initial_attempts(services.get_opened_ms(call_id), timeout_ms))
    while isinstance(state, Permit) and not services.open_calls.is_awaited(call_id):
        attempts = (await ledger.read()).attempts
        is_attempt_running = attempts.lease_until_ms > 0 and attempts.outcome is None
        if not is_attempt_running or not tool.has_attempt_after(attempts.started_count):
            return None
        remaining_ms = lease_end_ms(attempts) - call_log.now_ms()
        if remaining_ms <= 0:
            return UnderWay(call_id, state.incarnation, state.epoch, reason="deadline")
        until_s = asyncio.get_running_loop().time() + (remaining_ms + 1) / 1000
        state = await call_log.wait_for_state(call_id, lambda latest: not isinstance(latest, Permit), until_s)
    return None
