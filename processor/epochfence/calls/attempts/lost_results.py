"""Save a call whose result was lost from being undone, by finding the result in the backend.

A booking may exist although its result never arrived. The tool's `lookup`, a user function, searches the backend for
it. If it finds the booking before the call's deadline, the call succeeds. If it raises NoEffect, the backend certainly
did nothing. There are two independent uses:

- `execute_with_lookup`: this process runs the tool, which raises, say after a connection reset.
- `complete_by_lookup`: a repeated request finds the call already running in another process. Nobody knows whether that
  process is alive, so `SingleAttempt.join` polls in the background while it waits for the call to end.

The lookup also receives the old value of the data that the tool changes, so that it can tell whether it has changed.
"""

import asyncio
from contextlib import suppress

from epochfence.calls.attempts.attempt_ledger import AttemptLedger
from epochfence.calls.attempts.lookup import build_lookup_argument, poll_lookup
from epochfence.calls.attempts.takeover import try_rule_out_second_attempt
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.large_results import replace_if_oversized
from epochfence.calls.request import Request
from epochfence.calls.run_state import ExecutionContext, ExecutionEvent
from epochfence.clients.attempt_verdict import classify_attempt, may_appear_later
from epochfence.clients.function_runner import NoEffect, ToolRun
from epochfence.clients.outcomes import Permit
from epochfence.errors import EpochfenceError
from epochfence.protocol.conventions import ledgers


async def execute_with_lookup(request: Request, context: ExecutionContext, old_value: bytes | None) -> bytes:
    """Run the tool. If it raises, poll `lookup` for the result, and re-raise if none is found.

    Every error needs a lookup, except NoEffect on the first attempt. On a retry, NoEffect proves nothing about the
    earlier attempts. There is no lookup once the call is late: aborted, or past its deadline.
    """
    execution = context.run
    is_retry = context.attempt > 1
    try:
        return await request.execute(context)
    except Exception as error:
        verdict = classify_attempt(error, is_declared_no_effect=isinstance(error, NoEffect), earlier_in_doubt=is_retry)
        if not verdict.needs_lookup or request.tool.lookup is None or execution.is_late:
            raise
        execution.apply(ExecutionEvent.RESULT_LOST)  # from phase RUNNING to LOOKING_UP
        # After a timeout or on a retry, a request may still be in flight, so an empty lookup is repeated. After a
        # definite rejection of the first attempt, one is enough, unless it is a 404 from a read that may lag.
        result = await poll_lookup(
            request.tool,
            build_lookup_argument(context, old_value, request),
            deadline_s=execution.deadline_s,
            may_appear_later=may_appear_later(error, earlier_in_doubt=is_retry),
            should_continue=lambda: not execution.is_late,
        )
        if result is None:
            raise
        return result


async def complete_by_lookup(
    call_log: CallLog, request: Request, open_state: Permit, shared_attempts: AttemptLedger | None
) -> None:
    """Complete another process's open call with what `lookup` finds before the deadline. Ignore log errors.

    If the tool is idempotent, any waiting process may start a second attempt once the first seems dead. They agree on
    that through `shared_attempts`, a record in the log. It is None if the call cannot have a second attempt.
    """
    with suppress(EpochfenceError):
        tool_call = await call_log.fetch_tool_call(open_state.call_id, open_state.incarnation)
        start = await call_log.ledger(ledgers.tool_start(to_call_ref(open_state))).fetch_newest_entry()
        remaining_ms = tool_call.occurred_at_ms + request.tool.timeout_ms - call_log.now_ms()
        if remaining_ms <= 0:
            return
        deadline_s = asyncio.get_running_loop().time() + remaining_ms / 1000
        first_attempt = ToolRun(
            tool_call.call_id,
            tool_call.tool,
            tool_call.arguments,
            open_state.token,
            open_state.idempotency_key,
            execution_id="",  # known only to the other process
            deadline_s=deadline_s,
            attempt=1,
        )
        effect = build_lookup_argument(first_attempt, None if start is None else start.before, request)
        try:
            result = await poll_lookup(
                request.tool, effect, deadline_s=deadline_s, may_appear_later=True, should_continue=lambda: True
            )
        except NoEffect as no_effect:
            # Failing the call promises that it has no effect, so first forbid a second attempt. If one has already
            # started, it may yet succeed: leave the call open for it.
            if await try_rule_out_second_attempt(shared_attempts):
                await call_log.planner.fail(open_state, no_effect.payload)
            return
        if result is not None:
            await call_log.planner.complete(open_state, await replace_if_oversized(call_log, request.tool, result))
