"""Recover an agent's unfinished calls, including those of replicas that have died.

Replica A dies during a booking with a 30 s timeout. At 32 s, replica B finds no heartbeat and *fences* the call: it
sends a Timeout. The processor then starts a new *epoch*, in which it rejects A's result and requests the undo. Its own
watchdog would do so too, but too late for a short-lived program.

In each replica, a `Compensator` reads the processor's decisions and runs the undos. `CallRecovery` supplies its hooks:

1. `apply` gets every decision, and keeps the table of open calls current.
2. `on_caught_up` starts `_sweep_loop`, which fences overdue calls, and closes those whose tool never started.
3. `backoff_ms` delays each undo attempt. The attempt itself (`calls.undoing`) then uses `wait_for_change` and the
   `require_*` checks. They raise `NoAnswer` to end it without reporting success or failure.
4. `before_stopping`, `on_stopping` and `close` shut down. Undos that are due too late are left to another process.

Each failed undo uses up one of the call's limited epochs. After the last, the processor *escalates* to an operator, and
requests no more undos. A result that arrives after that is *unhandled*, and the sweep asks for an extra epoch for it.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any, NoReturn

from epochfence.calls.alert_deduplication import AlertDeduplicator
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import NO_RUNNER
from epochfence.calls.labels import belongs_to_agent
from epochfence.calls.legacy.replicas import LegacyReplicaMonitor
from epochfence.calls.liveness import fetch_alive_until_ms
from epochfence.calls.never_started import close_if_never_started
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.skipped_calls import SkippedCalls
from epochfence.calls.targets import Target
from epochfence.calls.undoing.rules import retry_delay_ms
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients.attention import AttentionFunction
from epochfence.clients.closing_search import may_be_kept_by_operator
from epochfence.clients.cluster_retries import retry
from epochfence.clients.compensator import OWNER_HEAD_START_MS, CompensationRun, Compensator, NoAnswer
from epochfence.clients.journal.interfaces import CompensatorJournal
from epochfence.clients.open_dispatches import OpenDispatch
from epochfence.clients.planner_call import may_have_unused_start_right
from epochfence.clients.recovery_policy import RecoveryPolicy
from epochfence.clients.round_trip import cancel_and_wait, new_id, submit_event
from epochfence.errors import ClusterError, EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Logger
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause, EventType, Status, Verdict
from epochfence.system.abandoned_tasks import inherit_abandonment
from epochfence.system.asyncio_compat import timeout

log = Logger()

OVERDUE_GRACE_MS = 2_000
"""How long after a deadline the call's own process has to act before other replicas do."""
SHUTDOWN_GRACE_MS = 60_000
"""The maximum time spent on undos at shutdown."""
# An undo runs a last time once the tool's request can no longer take effect. Shutdown waits this long for that moment:
_LOCAL_SHUTDOWN_GRACE_MS = SHUTDOWN_GRACE_MS - 5_000  # leaves time to run it
_REMOTE_SHUTDOWN_GRACE_MS = 12_000
SLOW_CLOSE_S = 10
"""A close that waits this long looks like a hang, so a warning explains it."""
_MIN_LOGGED_WAIT_S = 2
_SWEEP_INTERVAL_S = 0.5
_TIMER_SLACK_MS = 100
_UNDO_CONCURRENCY = 100_000
"""High because most undos are idle, waiting for a slow request to take effect or for nested undos."""


class CallRecovery(RecoveryPolicy):
    """The recovery policy of one replica. It is active inside `async with self.compensator`."""

    positions_suffix = " 4"
    """Avoids the offsets that version 0.2.0 stored without a suffix, which skip escalated undos."""
    has_dependent_undos = True

    def __init__(
        self,
        call_log: CallLog,
        open_calls: OpenCalls,
        journal: CompensatorJournal,
        on_attention: AttentionFunction | None,
        agent: str = "",
    ) -> None:
        self.compensator = Compensator(
            call_log.connection,
            {},
            journal=journal,
            name=call_log.source,
            concurrency=_UNDO_CONCURRENCY,
            is_ours=self.is_local,
            on_attention=on_attention,
            policy=self,
            grace_ms=SHUTDOWN_GRACE_MS,
        )
        self._call_log = call_log
        self._open_calls = open_calls
        self._older_replicas = LegacyReplicaMonitor(call_log, open_calls)
        self._connection = call_log.connection
        self._alerts = AlertDeduplicator(call_log, on_attention)
        self._skipped_calls = SkippedCalls(call_log.connection, open_calls.tools)
        self._agent = agent
        self.observers: list[Callable[[Decision], None]] = []

        # The sweep.
        self._first_caught_up_ms = 0
        self.caught_up = asyncio.Event()
        self._sweep_task: asyncio.Task[None] | None = None
        self._adopted_ids: set[str] = set()
        """Calls of other processes that this process has fenced."""

        # Shutdown.
        self._shutdown_started_ms: int | None = None
        self._shutdown_deadline_ms = math.inf
        self._deferred_ids: set[str] = set()
        self._has_logged_shutdown_wait = False

    def is_responsible_for(self, tool: str) -> bool:
        return belongs_to_agent(tool, self._agent)

    def also_alerts_for(self, tool: str) -> bool:
        """Return whether this process has escalated a call because this tool is not registered."""
        return tool in self._open_calls.missing_tools

    async def deliver_alert(self, cause: CommittedDecision, send: Callable[[], Awaitable[None]]) -> bool:
        return await self._alerts.deliver(cause, send)

    def is_local(self, call_id: str) -> bool:
        """Return whether this process runs the call, has a task waiting on it, or has adopted it."""
        return (
            call_id in self._open_calls.executions
            or call_id in self._open_calls.local_task_counts
            or call_id in self._adopted_ids
        )

    def head_start_ms(self, call: UnfinishedCall) -> int:
        """Return how long to delay an undo attempt, so that the call's own process gets to run it first."""
        return 0 if self.is_local(call.call_id) else min(OWNER_HEAD_START_MS, call.timeout_in_log_ms // 2)

    # ---- consuming decisions -----------------------------------------------------------------------------------------

    def tool_prefix(self) -> str:
        """Return the prefix of this agent's tool names. The reader may skip decisions about other tools."""
        return self._agent if all(name.startswith(self._agent) for name in self._open_calls.tools) else ""

    async def wait_until_current(self) -> None:
        """Wait until the open calls reflect every decision committed so far. Raise ClusterError on timeout."""
        try:
            async with timeout(self._call_log.answer_timeout_ms / 1000):
                await retry(self.compensator.until_current)
        except TimeoutError:
            within = f"within {self._call_log.answer_timeout_ms:,} ms"
            message = f"the log could not be read to its end {within}: it is unavailable, or this replica lags"
            raise ClusterError(message) from None

    async def fetch_duplicates_since(self, attempt: CompensationRun, target: Target, since_ms: int) -> list[str]:
        """Return the calls on the same backend object since `since_ms`, whose effects this undo could remove."""
        await self.wait_until_current()
        call = self.require_live_call(attempt)
        # A late result can reopen a call from before this replica's start offset. Its duplicates are then not in memory
        # either, so search the skipped part of the log.
        may_be_skipped = _was_reopened(call) and self.compensator.has_skipped and since_ms < self._first_caught_up_ms
        skipped = await self._skipped_calls.find_duplicates(target, since_ms) if may_be_skipped else []
        skipped_duplicates = [call_id for call_id in skipped if call_id != call.call_id]
        return self._open_calls.targets.find_duplicates_since(call.call_id, target, since_ms) + skipped_duplicates

    def on_caught_up(self) -> None:
        self._first_caught_up_ms = self._first_caught_up_ms or self._call_log.now_ms()
        self.caught_up.set()
        if self._open_calls.calls and self._sweep_task is None:
            self._sweep_task = self.compensator.spawn(self._sweep_loop(), delays_end=False)

    def apply(self, committed: CommittedDecision) -> None:
        for observe in self.observers:
            observe(committed.decision)
        self._skipped_calls.apply(committed)
        work = self._older_replicas.check_decision(committed)
        if work is not None:
            self.spawn(work)
        call = self._open_calls.apply(committed)
        decision = committed.decision
        is_last_failure = decision.verdict is Verdict.ESCALATE and decision.event is EventType.COMPENSATION
        if call is not None and is_last_failure and not call.wants_extra_epoch:
            self._retry_or_drop_escalated(call)
        if self._adopted_ids and decision.call_id not in self._open_calls.calls:
            self._adopted_ids.discard(decision.call_id)

    def _retry_or_drop_escalated(self, call: UnfinishedCall) -> None:
        """The backend may only be down, so retry, unless the undo has refused (reported that retries cannot help)."""
        has_nothing_to_retry = call.tool.undo is None and call.tool.lookup is None
        if call.is_undo_refused or has_nothing_to_retry or call.undo_decision is None:
            self._open_calls.drop(call)
        elif self._shutdown_started_ms is None:
            self.compensator.reopen(call.undo_decision)

    def on_start(self, unhandled: list[OpenDispatch]) -> None:
        unhandled_undos = [dispatch for dispatch in unhandled if belongs_to_agent(dispatch.tool, self._agent)]
        if unhandled_undos:
            log.warning(
                "calls of this agent wait for their undo, and it has no tool with their name",
                calls=dict(Counter(dispatch.tool for dispatch in unhandled_undos)),
                first=unhandled_undos[0].call_id,
                what_to_do="give the fence that tool, or add @fenced(was=…) to the tool that has replaced it",
            )

    def hold_back_positions(self, positions: Mapping[int, int]) -> Mapping[int, int]:
        """Hold back the stored offsets, so that a restart reads each unfinished call from its first decision."""
        safe_positions = dict(positions)
        for partition, offset in (call.first_position for call in self._open_calls):
            safe_positions[partition] = min(offset, safe_positions.get(partition, offset))
        return safe_positions

    # ---- overdue calls ----------------------------------------------------------------------------------------------

    async def _sweep_loop(self) -> None:
        try:
            while self._open_calls.calls:
                await self._close_never_started_calls()
                await self._fence_overdue_calls()
                await asyncio.sleep(_SWEEP_INTERVAL_S)
        finally:
            self._sweep_task = None

    async def _close_never_started_calls(self) -> None:
        if not self.compensator.is_caught_up:
            return
        candidates = [call for call in self._open_calls if self._may_never_have_started(call)]
        for call in candidates:
            call.opening = None  # drop its opening decision, so that each call is checked only once
        await _gather_best_effort([close_if_never_started(self._call_log, call) for call in candidates])

    def _may_never_have_started(self, call: UnfinishedCall) -> bool:
        """Whether the call may have opened only after its caller stopped waiting, as in a processor outage."""
        if call.opening is None or call.aborted_at_ms is not None or call.runner != self._call_log.source:
            return False
        if self.is_local(call.call_id) or not may_have_unused_start_right(call.opening):
            return False
        # Leave the first half of the timeout for a repeated request to start the tool.
        return self._call_log.now_ms() >= (call.opened_at_ms or 0) + call.timeout_ms // 2

    async def _fence_overdue_calls(self) -> None:
        if self.compensator.is_caught_up:
            await _gather_best_effort([self._fence(call) for call in self._open_calls if self._should_fence(call)])

    def _should_fence(self, call: UnfinishedCall) -> bool:
        return call.wants_extra_epoch if call.has_unhandled_result else self._is_overdue(call)

    def _is_overdue(self, call: UnfinishedCall) -> bool:
        if call.aborted_at_ms is not None or call.call_id in self._open_calls.local_task_counts:
            return False
        if call.runner not in (self._call_log.source, NO_RUNNER):  # the call names another program as its runner
            return False
        timeout_ms = 0 if call.runner == NO_RUNNER else call.timeout_ms  # undo calls and rollbacks run no tool
        overdue_at_ms = (call.opened_at_ms or 0) + timeout_ms + OVERDUE_GRACE_MS
        return self._call_log.now_ms() >= max(overdue_at_ms, call.next_check_ms)

    async def _fence(self, call: UnfinishedCall) -> None:
        await (self._request_extra_epoch(call) if call.has_unhandled_result else self._fence_unless_alive(call))

    async def _fence_unless_alive(self, call: UnfinishedCall) -> None:
        # Fetching also syncs the log's clock, so local clock skew cannot abort another process's call.
        call.next_check_ms = await fetch_alive_until_ms(self._call_log, call) + OVERDUE_GRACE_MS
        # Check again: the deadline may have moved, and decisions may have arrived during the fetch.
        if not call.has_unhandled_result and self._is_overdue(call):
            await self._send_timeout(call, Cause.WATCHDOG)

    async def _request_extra_epoch(self, call: UnfinishedCall) -> None:
        """Send an operator Timeout, the only event that can raise the epoch beyond `max_epochs`.

        Send none if an operator chose to keep the effect, since the late result probably reports that same effect.
        """
        late_decision = call.reopened_by if call.undo_decision is None else None  # the decision on the late result
        may_be_kept = late_decision is not None and await may_be_kept_by_operator(self._connection, late_decision)
        if not call.has_unhandled_result or self._open_calls.calls.get(call.call_id) is not call:
            return  # another replica or an operator was first
        if may_be_kept:
            self._open_calls.drop(call)
            return
        token = call.token
        await self._send_timeout(call, Cause.OPERATOR, ReasonCode.LATE_RESULT.value if call.recovers_forward else "")
        if call.token == token:  # still the same (incarnation, epoch)
            call.has_unhandled_result = False  # only now, so that an outage merely delays the request

    async def _send_timeout(self, call: UnfinishedCall, cause: Cause, reason_code: str = "") -> None:
        self._adopted_ids.add(call.call_id)
        incarnation, epoch = call.token
        source = self._call_log.source
        event = Timeout(new_id(reason_code), call.call_id, epoch, incarnation, cause, source, self._connection.now_ms())
        with self._connection.watch(call.call_id) as watch:
            await submit_event(self._connection, watch, event, self._call_log.answer_timeout_ms)

    # ---- undo attempts -----------------------------------------------------------------------------------------------

    def backoff_ms(self, open_dispatch: OpenDispatch, head_start_ms: int, default_backoff_ms: int) -> int:
        """Return the delay before an undo attempt. A refused undo has none, so that it escalates quickly."""
        call = self._open_calls.calls.get(open_dispatch.call_id)
        if call is None or call.is_undo_refused:
            return 0
        return head_start_ms + self._remaining_backoff_ms(call)

    def _remaining_backoff_ms(self, call: UnfinishedCall) -> int:
        delay_ms = retry_delay_ms(call, call.timeout_in_log_ms)
        return max(0, min(delay_ms, call.last_failed_at_ms + delay_ms - self._connection.now_ms()))

    def require_due(self, attempt: CompensationRun) -> UnfinishedCall:
        """Like `require_live_call`, but postpone and raise NoAnswer during a backoff started by any replica."""
        call = self.require_live_call(attempt)
        is_retried = call.is_escalated and not call.is_undo_refused and self._shutdown_started_ms is None
        if is_retried and self._remaining_backoff_ms(call) > _TIMER_SLACK_MS:
            self.compensator.postpone(attempt)
            raise NoAnswer
        return call

    def spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a background task that shutdown waits for."""
        task = self.compensator.spawn(work)
        inherit_abandonment(task)
        return task

    def require_live_call(self, attempt: CompensationRun) -> UnfinishedCall:
        """Return the undo attempt's call. Raise NoAnswer if it has finished or moved to a newer epoch."""
        call = self._open_calls.calls.get(attempt.call_id)
        if call is None or call.token != attempt.token:
            raise NoAnswer
        return call

    def require_undo_needed(self, attempt: CompensationRun) -> None:
        """Like `require_live_call`, but accept a newer epoch from the watchdog, which requests the same undo."""
        call = self._open_calls.calls.get(attempt.call_id)
        undo_decision = None if call is None else call.undo_decision
        if undo_decision is None or undo_decision.decision.incarnation != attempt.token.incarnation:
            raise NoAnswer
        if undo_decision.decision.cause is not Cause.WATCHDOG:
            self.require_live_call(attempt)

    def leave_to_operator(self, attempt: CompensationRun) -> NoReturn:
        """Stop retrying a refused undo. Callers may now rely on the effect, so a retry needs an explicit request."""
        call = self.require_live_call(attempt)
        if not call.wants_extra_epoch:
            self._open_calls.drop(call)
        self.compensator.abandon(attempt)
        raise NoAnswer

    async def wait_for_change(self, attempt: CompensationRun, until_ms: float, needed_until_ms: float = 0) -> None:
        """Wait until `until_ms` (log time) or the next decision about the call.

        Raise NoAnswer if the attempt is stale, or if shutdown cannot wait for both `until_ms` and `needed_until_ms`.
        """
        call = self.require_live_call(attempt)
        self._defer_if_after_shutdown(attempt.call_id, max(until_ms, needed_until_ms))
        call.changed.clear()
        with suppress(TimeoutError):
            async with timeout(None if until_ms == math.inf else (until_ms - self._call_log.now_ms() + 1) / 1000):
                await call.changed.wait()
        self.require_live_call(attempt)

    def _defer_if_after_shutdown(self, call_id: str, due_ms: float) -> None:
        if self._shutdown_started_ms is None:
            return
        grace_ms = _LOCAL_SHUTDOWN_GRACE_MS if self.is_local(call_id) else _REMOTE_SHUTDOWN_GRACE_MS
        if due_ms > min(self._shutdown_started_ms + grace_ms, self._shutdown_deadline_ms):
            self._deferred_ids.add(call_id)
            raise NoAnswer
        remaining_s = round((due_ms - self._call_log.now_ms()) / 1000)
        if not self._has_logged_shutdown_wait and remaining_s >= _MIN_LOGGED_WAIT_S:
            self._has_logged_shutdown_wait = True
            message = "the fence waits before it closes: a request of a given-up call may still land"
            emit = log.warning if remaining_s >= SLOW_CLOSE_S else log.info
            emit(message, call_id=call_id, seconds=remaining_s)

    # ---- shutdown ----------------------------------------------------------------------------------------------------

    def set_close_timeout(self, within_ms: int) -> None:
        self._shutdown_deadline_ms = self._call_log.now_ms() + within_ms

    async def before_stopping(self) -> None:
        """Sweep once more, so that even a short-lived program recovers the calls of its predecessors."""
        await self._close_never_started_calls()
        await self._fence_overdue_calls()

    def on_stopping(self) -> None:
        """Wake the waiting undos, so that each checks whether it can finish before shutdown."""
        self._shutdown_started_ms = self._call_log.now_ms()
        for call in self._open_calls:
            call.changed.set()

    def can_leave_pending(self, call_id: str) -> bool:
        return call_id in self._deferred_ids

    async def close(self) -> None:
        await cancel_and_wait([] if self._sweep_task is None else [self._sweep_task])
        await self._skipped_calls.close()
        deferred_ids = [call.call_id for call in self._open_calls if call.call_id in self._deferred_ids]
        if deferred_ids:
            log.warning(
                "the fence closes before the last undo of some calls is due: another replica or the next start runs it",
                calls=len(deferred_ids),
                first=deferred_ids[0],
            )


def _was_reopened(call: UnfinishedCall) -> bool:
    is_undo_after_commit = call.undo_decision is not None and call.undo_decision.decision.status is Status.COMMITTED
    return is_undo_after_commit or call.reopened_by is not None


async def _gather_best_effort(coroutines: list[Coroutine[Any, Any, None]]) -> None:
    """Run the coroutines concurrently, ignoring log errors: the watchdog eventually times out every call."""
    for result in await asyncio.gather(*coroutines, return_exceptions=True):
        if isinstance(result, BaseException) and not isinstance(result, EpochfenceError):
            raise result
