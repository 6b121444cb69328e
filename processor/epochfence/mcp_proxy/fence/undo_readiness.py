"""Decides whether this daemon can undo an aborted MCP tool call yet. The call runtime polls `poll_undo_readiness`.

An undo, such as `delete_issue` for a timed-out `create_issue`, needs the credentials of the account that made the call.
They may be unavailable until its client reconnects or its user signs in, and nobody would notice that wait. So after 15
minutes each poll raises NotCompensated, which counts as a failed undo attempt. Enough failures *escalate* the call to
an operator, after which polling continues quietly.
"""

import asyncio

from epochfence.calls import Effect
from epochfence.calls.runtime import CallRuntime
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients import NotCompensated
from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence.undo_plan import CallValues
from epochfence.mcp_proxy.fence.undo_sessions import NoClientError
from epochfence.mcp_proxy.fence.undo_tool_calls import RESPONSE_TIMEOUT_S, McpUndoer
from epochfence.mcp_proxy.transport.session import ServerGoneError, SignInNeededError
from epochfence.system.asyncio_compat import timeout

_ESCALATE_AFTER_MS = 900_000


async def poll_undo_readiness(
    undoer: McpUndoer, runtime: CallRuntime, server: ServerConfig, effect: Effect, open_call_id: str
) -> bool:
    """Return whether the undo of `effect` can be sent now, or raise NotCompensated to report a failed attempt.

    `open_call_id` is normally `effect.call_id`. But a successful call is already closed, so its rollback is logged as a
    second call, and this is that call's id.
    """
    values = undoer.load_values(effect)
    call = runtime.unfinished.calls[open_call_id]
    now_ms = runtime.log.now_ms()
    is_from_other_daemon = values.get("by") != undoer.daemon_name
    if is_from_other_daemon and not _may_take_over(call, now_ms):
        return False
    undoer.require_same_backend(server, values)
    should_escalate = not call.is_escalated and now_ms >= (call.aborted_at_ms or now_ms) + _ESCALATE_AFTER_MS
    problem = await _check_credentials(undoer, effect, values)
    if problem is not None and should_escalate:
        raise NotCompensated(problem)
    return problem is None


def _may_take_over(call: UnfinishedCall, now_ms: int) -> bool:
    """The daemon that made a call goes first, for at least half an hour: the data may be local to its machine."""
    return now_ms >= (call.opened_at_ms or call.aborted_at_ms or 0) + call.timeout_in_log_ms


async def _check_credentials(undoer: McpUndoer, effect: Effect, values: CallValues) -> str | None:
    """Return why the undo must wait for credentials, or None if it need not."""
    waiting = undoer.waiting.get(effect.call_id)
    if waiting is not None and asyncio.get_running_loop().time() < waiting.retry_at_s:
        # Backing off after a rejected token. This must count too: some servers pass the test below without a token.
        return waiting.reason
    try:
        if not undoer.needs_no_undo(effect, values):
            session = await undoer.get_session(effect, values)
            if waiting is not None and waiting.needs_sign_in:
                async with timeout(RESPONSE_TIMEOUT_S):
                    await session.send_proxy_request("tools/list", {})  # tests the token
    except (NoClientError, SignInNeededError) as error:
        undoer.record_waiting(effect, error)
        return str(error)
    except (EpochfenceError, ServerGoneError, TimeoutError):
        pass  # the undo will hit the same error and report it
    return None
