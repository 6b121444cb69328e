"""Recover an agent's open tool calls, including those of replicas that have died.

A central processor logs a *decision* for each event of a call. In each replica, a `Compensator` reads the decisions,
runs the undos that they order, and calls the hooks of `CallRecovery`. Say a replica dies during `book`:

1. `apply` has put the call into every replica's table of open calls.
2. A surviving replica's `CallSweeper` finds it overdue, adopts it and times it out. The processor orders its undo.
3. If the undo fails, `backoff_ms` paces the retries.
4. After several failures, the processor *escalates* the call to an operator, and stops ordering undos. The backend may
   only be down, so the replicas keep retrying on their own, unless the undo has *refused*: said that no retry can help.

The hooks run in this order: `apply` for each decision, `on_caught_up` after each batch once at the end of the log, and
`on_start` before the first undo. Shutdown calls `before_stopping`, `on_stopping` and `close`.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from epochfence.calls.call_log import CallLog
from epochfence.calls.keys import used_keys
from epochfence.calls.labels import belongs_to_agent
from epochfence.calls.recovery.open_calls import OpenCalls
from epochfence.calls.recovery.restored_calls import RestoredCalls
from epochfence.calls.recovery.sweeper import CallSweeper
from epochfence.calls.recovery.undos_in_flight import RecentUndos
from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.calls.tenancy.tenants import Tenants
from epochfence.calls.undoing import early_close
from epochfence.calls.undoing.later_calls import LaterCallFinder
from epochfence.calls.undoing.rules import retry_delay_ms
from epochfence.calls.undoing.shutdown import SHUTDOWN_GRACE_MS, UndoShutdown
from epochfence.clients.attention import AttentionFunction
from epochfence.clients.compensator import Compensator
from epochfence.clients.journal.interfaces import CompensatorJournal
from epochfence.clients.open_dispatches import OpenDispatch, RecoveryPolicy
from epochfence.clients.round_trip import retry
from epochfence.errors import ClusterError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Logger
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import EventType, Verdict
from epochfence.stories.progress import is_transient_undo_failure, is_uneventful
from epochfence.system.tasks import inherit_abandonment, timeout

log = Logger()

_UNDO_CONCURRENCY = 100_000
"""High because most undos are idle, waiting for a slow request to take effect or for nested undos."""


class CallRecovery(RecoveryPolicy):
    """The recovery policy of one replica. It is active inside `async with self.compensator`."""

    positions_suffix = " 4"
    """Makes the key of the saved read positions "<name> 4". Those that 0.2.0 saved would skip escalated undos."""
    refuses_unreadable_calls = True
    has_dependent_undos = True
    """A call's undo waits for those of its nested calls, so new undos must still start during shutdown."""

    def __init__(
        self,
        call_log: CallLog,
        open_calls: OpenCalls,
        journal: CompensatorJournal,
        on_attention: AttentionFunction | None,
        agent: str,
        tenants: Tenants,
    ) -> None:
        self.compensator = Compensator(
            call_log.connection,
            handlers={},  # registered later, tool by tool
            journal=journal,
            name=call_log.source,
            concurrency=_UNDO_CONCURRENCY,
            is_ours=open_calls.is_local,  # the replica that made or adopted a call tries its undo first
            on_attention=on_attention,
            policy=self,
            settle_ms=None,  # each undo waits for its own tool's `settle`
            grace_ms=SHUTDOWN_GRACE_MS,
        )
        self.call_log = call_log
        self.open_calls = open_calls
        # An undo asks this whether it would also remove a later call's effect. Here it is only kept current.
        self.later_calls = LaterCallFinder(call_log, open_calls, self.compensator, self.wait_until_current)
        self.recent_undos = RecentUndos(call_log, open_calls, lambda: self.compensator.has_skipped)
        self._agent = agent
        self._tenants = tenants
        self.observers: list[Callable[[Decision], None]] = []
        """They get each decision but the uneventful ones."""
        self._sweeper = CallSweeper(call_log, open_calls, self.compensator)
        self._restored_calls: RestoredCalls | None = None  # only in a log that was restored from a backup
        self.shutdown = UndoShutdown(call_log, open_calls)
        self.caught_up = asyncio.Event()

    def spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a background task that shutdown waits for."""
        task = self.compensator.spawn(work)
        inherit_abandonment(task)  # if a forced shutdown is killing the current task, kill this one too
        return task

    async def wait_until_current(self) -> None:
        """Wait until the open calls reflect every decision committed so far. Raise ClusterError on timeout."""
        try:
            async with timeout(self.call_log.answer_timeout_ms / 1000):
                await retry(self.compensator.until_current)
                if self._restored_calls is not None:
                    await self._restored_calls.wait_until_loaded()
        except TimeoutError:
            within = f"within {self.call_log.answer_timeout_ms:,} ms"
            message = f"the log could not be read to its end {within}: it is unavailable, or this replica lags"
            raise ClusterError(message) from None

    def remaining_backoff_ms(self, call: UnfinishedCall) -> int:
        delay_ms = retry_delay_ms(call, timeout_ms=call.timeout_in_log_ms)
        return max(0, min(delay_ms, call.last_failed_at_ms + delay_ms - self.call_log.connection.now_ms()))

    # ---- hooks: reading decisions ------------------------------------------------------------------------------------

    def tool_prefix(self) -> str:
        """Return the prefix of this agent's tool names. The reader may skip decisions about other tools."""
        return self._agent if all(name.startswith(self._agent) for name in self.open_calls.tools) else ""

    def apply(self, committed: CommittedDecision) -> None:
        decision = committed.decision
        if not is_uneventful(decision):
            for observe in self.observers:
                observe(decision)
        if decision.call_id == self._tenants.declaration_id:
            self._tenants.apply_declaration(decision)
        self.later_calls.apply(committed)
        self.recent_undos.apply(committed)
        is_undo_outcome = decision.event is EventType.COMPENSATION
        if is_undo_outcome:
            self._follow_up_undo(committed)  # first, because `open_calls` drops a call that has ended
        call = self.open_calls.apply(committed)
        if call is not None and decision.is_lost_outcome:
            self._add_restored(call)
        if call is not None and call.is_undo_refused and is_transient_undo_failure(decision):
            call.is_undo_refused = False  # only the latest attempt counts, as it does for whoever waits for this undo
        if call is not None and is_undo_outcome and decision.verdict is Verdict.ESCALATE:
            self._retry_or_drop_escalated(call)
        if self.open_calls.adopted_ids and decision.call_id not in self.open_calls.calls:
            self.open_calls.adopted_ids.discard(decision.call_id)  # adopted in step 2, and now finished

    def _follow_up_undo(self, committed: CommittedDecision) -> None:
        """Repeat an undo that has closed its call too soon, and free the key of a call that an operator has undone."""
        decision = committed.decision
        if (repair := early_close.plan_repair(self.call_log, self.open_calls, committed)) is not None:
            self.spawn(repair)
        if decision.tool in self.open_calls.tools and (resolved := used_keys.find_call_resolved_as_undone(decision)):
            self.spawn(used_keys.record_resolved(self.call_log, resolved))

    def _add_restored(self, call: UnfinishedCall) -> None:
        call.restore_read_at_ms = self.call_log.now_ms()
        self._restored_calls = self._restored_calls or RestoredCalls(self.call_log, self.open_calls, self.spawn)
        self._restored_calls.add(call)

    def on_caught_up(self) -> None:
        self.later_calls.first_caught_up_ms = self.later_calls.first_caught_up_ms or self.call_log.now_ms()
        if self._restored_calls is not None:
            self._restored_calls.start_loading()
        self.caught_up.set()
        self._sweeper.ensure_running()

    def hold_back_positions(self, positions: Mapping[int, int]) -> Mapping[int, int]:
        """Hold back the saved positions, so that a restart reads each open call from its first decision."""
        safe_positions = dict(positions)
        for partition, offset in (call.first_position for call in self.open_calls):
            safe_positions[partition] = min(offset, safe_positions.get(partition, offset))
        return safe_positions

    # ---- hooks: retrying undos ---------------------------------------------------------------------------------------

    def _retry_or_drop_escalated(self, call: UnfinishedCall) -> None:
        if call.needs_extra_epoch:
            return  # the sweeper will request a new undo for it
        # Without an undo function, a `lookup` in the backend may still show that there is no effect to remove.
        can_retry = call.tool.undo is not None or call.tool.lookup is not None
        undo_decision = call.undo_decision  # None if this replica began to track the call after that decision
        if call.is_undo_refused or not can_retry or undo_decision is None:
            self.open_calls.leave_to_operator(call)
        elif not self.shutdown.has_started:
            self.compensator.reopen(undo_decision)  # queue it again locally, as the processor will not

    def backoff_ms(self, open_dispatch: OpenDispatch, head_start_ms: int, default_backoff_ms: int) -> int:
        """Return the delay before an undo attempt. `head_start_ms` lets the process that made the call go first."""
        call = self.open_calls.calls.get(open_dispatch.call_id)
        if call is None or call.is_undo_refused:
            return 0  # a refused undo should use up its attempts and escalate quickly
        return head_start_ms + self.remaining_backoff_ms(call)

    # ---- hooks: warnings and alerts ----------------------------------------------------------------------------------

    def on_start(self, unhandled: list[OpenDispatch]) -> None:
        undos_without_tool = [dispatch for dispatch in unhandled if belongs_to_agent(dispatch.tool, self._agent)]
        if undos_without_tool:
            log.warning(
                "calls of this agent wait for their undo, and it has no tool with their name",
                calls=dict(Counter(dispatch.tool for dispatch in undos_without_tool)),
                first=undos_without_tool[0].call_id,
                what_to_do="give the fence that tool, or add @fenced(was=…) to the tool that has replaced it",
            )

    def is_responsible_for(self, tool: str) -> bool:
        """Warn about a missing undo function only for this agent's tools, since agents can share a log."""
        return belongs_to_agent(tool, self._agent)

    def also_alerts_for(self, tool: str) -> bool:
        """Alert for an unregistered tool too, if a rollback here has escalated a call for lack of it."""
        return tool in self.open_calls.missing_tools

    # ---- hooks: shutdown ---------------------------------------------------------------------------------------------

    async def before_stopping(self) -> None:
        """Sweep once more, so that even a short-lived program recovers the calls of its predecessors."""
        await self._sweeper.sweep()

    def on_stopping(self) -> None:
        self.shutdown.start()

    def can_leave_pending(self, call_id: str) -> bool:
        """Whether to exit without this undo, because it cannot end in time. Another process will run it."""
        return call_id in self.shutdown.deferred_ids

    async def close(self) -> None:
        await self._sweeper.close()
        await self.later_calls.close()
        self.shutdown.warn_about_deferred_undos()
