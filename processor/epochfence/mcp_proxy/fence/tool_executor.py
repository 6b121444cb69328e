"""The callback through which the call runtime runs a logged MCP tool call.

A call with `in_doubt = "undo"` simply waits for the server. Any other call is meant to complete (*forward recovery*),
but the proxy may stop waiting for it some time after its client cancels. The runtime is then told that the outcome is
unknown, and a response that still arrives is logged in the background.
"""

import asyncio
from collections.abc import Callable

from epochfence.calls.finishing.remote_attempt import report_late_outcome
from epochfence.calls.run_state import ExecutionContext
from epochfence.calls.runtime import CallRuntime
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall, ToolError
from epochfence.system.tasks import RunningTasks, wait_for_first


class ToolExecutor:
    """`on_tool_done` is invoked for each call that reached the server, once the server has responded or exited."""

    def __init__(
        self, runtime: CallRuntime, body_store: BodyStore, on_tool_done: Callable[[ProxiedCall], None]
    ) -> None:
        self._runtime = runtime
        self._body_store = body_store
        self._on_tool_done = on_tool_done
        self._late_outcome_tasks = RunningTasks()

    async def execute(self, call: ProxiedCall, context: ExecutionContext) -> bytes:
        """Run the tool, and return its result encoded for the log."""
        if call.tool_config.in_doubt == "undo":
            return await self._run_tool(call, context)
        tool_task = asyncio.create_task(self._run_tool(call, context))
        await wait_for_first(tool_task, call.server_wait_done)
        if tool_task.done() or call.has_tool_finished:
            return await tool_task
        # The wait ended although the tool has not, which happens only after a cancellation.
        return await self._handle_cancellation(context, tool_task)

    async def _handle_cancellation(self, context: ExecutionContext, tool_task: asyncio.Task[bytes]) -> bytes:
        is_switched_to_undo = not context.run.tool.finishes  # the log is too old for forward recovery
        if is_switched_to_undo:
            self._runtime.give_up(context.call_id)
            return await tool_task
        self._late_outcome_tasks.spawn(report_late_outcome(self._runtime.log, context.run, tool_task))
        raise ToolError  # tells the runtime that the outcome is unknown

    async def _run_tool(self, call: ProxiedCall, context: ExecutionContext) -> bytes:
        """Call the server, and link the files of oversized arguments or results to the call, to expire with it."""
        try:
            await self._body_store.add_references(context.call_id, *call.bodies)
            result = await call.execute(self._body_store, context)
            await self._body_store.add_references(context.call_id, result)
            return result
        finally:
            if call.is_sent:
                self._on_tool_done(call)
