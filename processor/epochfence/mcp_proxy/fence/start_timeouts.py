"""Rejects an MCP tool call that could not be sent to its server in time, and tells the model why.

A second `write_file("a.txt")` waits until the first has ended, and every call waits for the log. Nothing else limits
those waits. `handler_task` is the asyncio task that is trying to start the call.
"""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass

from epochfence.calls.advice.texts import RETRY_WHEN_FREE
from epochfence.calls.recovery.open_calls import hash_target
from epochfence.calls.runtime import Calls
from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.fence import resources
from epochfence.mcp_proxy.fence.call_replies import describe_not_started
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.fence.finishing_call import RunToCompletionCall
from epochfence.mcp_proxy.fence.tool_registry import ToolRegistry
from epochfence.system.tasks import RunningTasks, timeout

_BLOCKER_QUERY_TIMEOUT_S = 2.0


@dataclass(frozen=True)
class StartTimeouts:
    tools: ToolRegistry
    tasks: RunningTasks
    in_flight: Collection[ProxiedCall]
    get_runtime: Callable[[], Calls]
    get_server_name: Callable[[], str]
    get_not_ready_reason: Callable[[], str | None]  # returns None while the log is available

    def schedule(self, call: ProxiedCall, handler_task: asyncio.Task[None]) -> None:
        """Reject the call unless it is sent within `timeout_s`."""

        def on_timeout() -> None:
            if not call.is_sent and call.needs_reply:
                self.tasks.spawn(self._reject_if_blocked(call, handler_task))

        timer = asyncio.get_running_loop().call_later(call.tool_config.timeout_s, on_timeout)
        handler_task.add_done_callback(lambda _: timer.cancel())

    async def _reject_if_blocked(self, call: ProxiedCall, handler_task: asyncio.Task[None]) -> None:
        if self._deserves_more_time(call):
            self.schedule(call, handler_task)
            return
        reason = await self._explain_delay(call)
        if not call.is_sent:
            call.send_reply(describe_not_started(call, reason, RETRY_WHEN_FREE))
            handler_task.cancel()

    def _deserves_more_time(self, call: ProxiedCall) -> bool:
        """A call that is meant to complete however long it takes may also wait for other slow calls."""
        if call.is_waiting_for_original:
            return True
        if not isinstance(call, RunToCompletionCall):
            return False
        # A blocker whose own client is still waiting for it is presumed to be slow, not hung.
        return any(blocker.needs_reply for blocker in self._find_running_conflicts(call))

    def _find_running_conflicts(self, call: ProxiedCall) -> list[ProxiedCall]:
        return [other for other in self.in_flight if other.is_sent and other.conflicts_with(call)]

    async def _explain_delay(self, call: ProxiedCall) -> str:
        if (reason := self.get_not_ready_reason()) is not None:
            return f"the fence cannot be reached: {reason}"
        if call.is_reading_old_state:  # with the tool that `before` names, for the undo
            return f"{call.tool_config.before} did not answer in time"
        runtime_call = call.runtime_call
        is_queued_or_open = runtime_call is not None and (runtime_call.is_waiting or runtime_call.call_id)
        if not is_queued_or_open:
            return "the log is slow"
        try:
            async with timeout(_BLOCKER_QUERY_TIMEOUT_S):
                return await resources.explain_blocker(self.get_runtime(), await self._find_possible_blockers(call))
        except (TimeoutError, EpochfenceError):
            return resources.UNKNOWN_BLOCKER

    async def _find_possible_blockers(self, call: ProxiedCall) -> list[str]:
        """Return the ids of calls that share this call's deduplication key, resources (locks) or undo request."""
        conflicts = self._find_running_conflicts(call)
        call_ids = [other.execution.call_id for other in conflicts if other.execution is not None]
        if call.runtime_call is not None and call.runtime_call.call_id is not None:
            call_ids.append(call.runtime_call.call_id)  # an earlier call with the same key has this id too
        call_ids += await resources.fetch_last_lock_holders(self.get_runtime(), call.resources)
        tool = self.tools.by_name[f"{self.get_server_name()}/{call.name}"]
        # The runtime indexes unfinished calls by *target*: the digest of the undo request or else of the call itself.
        for target in [*call.undo_digests, tool.target(call.logged_arguments)]:
            if target is not None:
                call_ids += self.get_runtime().unfinished.targets.find_possible_blockers(hash_target(tool, target))
        return call_ids
