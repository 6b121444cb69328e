"""Recover an agent's unfinished calls, including those of replicas that have died.

Each replica has a `Compensator`, which consumes decisions and runs undos. `CallRecovery` is its policy. It:

- closes calls whose tool never started
- *fences* overdue calls: it sends a Timeout, which starts a new epoch and dispatches the undo. The processor's watchdog
  would do so too, but too late for a short-lived program
- keeps retrying the undo of an escalated call, with exponential backoff
- requests an extra epoch for a late result if none is left, unless an operator chose to keep the effect
- lets undos wait out the settle time, in which a request can still land, and cuts that wait short at shutdown.

Raising `NoAnswer` ends an undo attempt without reporting success or failure. A *finishing* call (`in_doubt="finish"`)
is completed by lookup or retry instead of being undone.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any, NoReturn

from epochfence.calls.alert_deduplication import SharedAlerts
from epochfence.calls.call_log import NOBODY, CallLog
from epochfence.calls.finishing.rules import deadline_ms, lease_end_ms, quiet_ms
from epochfence.calls.finishing.tries_ledger import TriesLedger, first_try
from epochfence.calls.labels import is_of_agent
from epochfence.calls.never_started import close_if_never_started
from epochfence.calls.open_calls import OpenCalls, Target, UnfinishedCall
from epochfence.calls.run_state import HEARTBEATS_APART_MS
from epochfence.calls.skipped_calls import SkippedCalls
from epochfence.calls.undoing.rules import retry_delay_ms
from epochfence.clients.attention import AttentionFunction
from epochfence.clients.closing_lookup import may_be_kept_by_operator
from epochfence.clients.cluster_retries import retry
from epochfence.clients.compensator import OTHERS_FIRST_MS, CompensationRun, Compensator, NoAnswer
from epochfence.clients.journal.interfaces import CompensatorJournal
from epochfence.clients.open_dispatches import OpenDispatch
from epochfence.clients.planner_call import may_have_unused_right
from epochfence.clients.recovery_policy import RecoveryPolicy
from epochfence.clients.round_trip import ask, end_tasks, new_id
from epochfence.compat.calls.older_replicas import OlderReplicas
from epochfence.compat.calls.undo_barrier import bar_older_replicas
from epochfence.errors import ClusterError, EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.conventions.tries import Tries
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause, EventType, Status, Verdict
from epochfence.system.abandoned_tasks import inherit_abandonment
from epochfence.system.asyncio_compat import timeout

log = Log()

OVERDUE_AFTER_MS = 2_000
"""How long after a deadline the call's own process has to act before other replicas do."""
CLOSING_MS = 60_000
"""The maximum time spent on undos at shutdown."""
_CLOSING_FOR_OTHERS_MS = 12_000
"""How long shutdown waits for the final undo of another process's call."""
_LOOK_EVERY_S = 0.5
_TIMER_SLACK_MS = 100
_UNDOS_AT_ONCE = 100_000
"""High because most undos are idle, waiting for the settle time or for nested undos."""


class CallRecovery(RecoveryPolicy):
    """The recovery policy of one replica. It is active inside `async with self.compensator`."""

    positions_suffix = " 4"
    """Avoids the offsets that version 0.2.0 stored without a suffix, which skip escalated undos."""
    has_dependent_undos = True

    def __init__(
        self,
        calls: CallLog,
        unfinished: OpenCalls,
        journal: CompensatorJournal,
        on_attention: AttentionFunction | None,
        agent: str = "",
    ) -> None:
        self.compensator = Compensator(
            calls.connection,
            {},
            journal=journal,
            name=calls.source,
            concurrency=_UNDOS_AT_ONCE,
            is_ours=self.is_made_here,
            on_attention=on_attention,
            policy=self,
            grace_ms=CLOSING_MS,
        )
        self._calls = calls
        self._unfinished = unfinished
        self._older_replicas = OlderReplicas(calls, unfinished)
        self._connection = calls.connection
        self._alerts = SharedAlerts(calls, on_attention)
        self._skipped_calls = SkippedCalls(calls.connection, unfinished.tools)
        self._agent = agent
        self._began_ms = 0
        """When this replica first caught up with the log. Earlier decisions may have been skipped."""
        self.has_read_the_log = asyncio.Event()
        self._looking_after: asyncio.Task[None] | None = None
        self._adopted: set[str] = set()
        """Calls of other processes that this process has fenced."""
        self._closing_ms: int | None = None
        self._waits_until_ms = math.inf
        self.observers: list[Callable[[Decision], None]] = []
        """Callbacks that receive each decision before it is applied to the open calls."""
        self._left: set[str] = set()
        """Calls whose final undo is due after shutdown, and is left to another replica or the next start."""
        self._has_told_of_waiting = False

    def also_alerts_for(self, tool: str) -> bool:
        """Return whether this process has escalated a call because this tool is not registered."""
        return tool in self._unfinished.lacking_tools

    async def deliver_alert(self, cause: CommittedDecision, send: Callable[[], Awaitable[None]]) -> bool:
        return await self._alerts.deliver(cause, send)

    def is_made_here(self, call_id: str) -> bool:
        """Return whether this process made the call or has adopted it."""
        return call_id in self._unfinished.runs or call_id in self._unfinished.followed or call_id in self._adopted

    def head_start_ms(self, call: UnfinishedCall) -> int:
        """Return how long to delay an undo attempt, so that the call's own process gets to run it first."""
        if self.is_made_here(call.call_id):
            return 0
        return min(OTHERS_FIRST_MS, call.timeout_in_log_ms // 2)

    # ---- consuming decisions -----------------------------------------------------------------------------------------

    def tool_prefix(self) -> str:
        return self._agent if all(name.startswith(self._agent) for name in self._unfinished.tools) else ""

    async def until_current(self) -> None:
        """Wait until the open calls reflect every decision committed so far. Raise ClusterError on timeout."""
        try:
            async with timeout(self._calls.answer_timeout_ms / 1000):
                await retry(self.compensator.until_current)
        except TimeoutError:
            within = f"within {self._calls.answer_timeout_ms:,} ms"
            raise ClusterError(
                f"the log could not be read to its end {within}: it is away, or this replica lags"
            ) from None

    async def equal_calls_since(self, run: CompensationRun, target: Target, since_ms: int) -> list[str]:
        """Return the calls with this target opened after `since_ms`, whose effects this undo could remove."""
        await self.until_current()
        call = self.live(run)
        was_closed = call.released is not None and call.released.decision.status is Status.COMMITTED
        was_released = was_closed or call.reopened_by is not None
        # A late result can reopen a call from before this replica's start offset. Its duplicates are then not in memory
        # either, so search the skipped part of the log.
        may_be_skipped = was_released and self.compensator.has_skipped and since_ms < self._began_ms
        skipped = await self._skipped_calls.find_equal_calls(target, since_ms) if may_be_skipped else []
        others = [call_id for call_id in skipped if call_id != call.call_id]
        return self._unfinished.equal_calls_since(call.call_id, target, since_ms) + others

    def on_caught_up(self) -> None:
        """Start the sweep for abandoned calls, which runs while any call is unfinished."""
        self._began_ms = self._began_ms or self._calls.now_ms()
        self.has_read_the_log.set()
        if self._unfinished.calls and self._looking_after is None:
            self._looking_after = self.compensator.spawn(self._look_after_calls(), delays_end=False)

    def take(self, found: CommittedDecision) -> None:
        """Apply a decision to the open calls.

        If a failed undo has used up the call's epochs, keep retrying it locally, unless retrying cannot help.
        """
        for observe in self.observers:
            observe(found.decision)
        self._skipped_calls.take(found)
        work = self._older_replicas.work_after(found)
        if work is not None:
            self.beside_the_undos(work)
        call = self._unfinished.take(found)
        decision = found.decision
        is_last_failure = decision.verdict is Verdict.ESCALATE and decision.event is EventType.COMPENSATION
        if call is not None and is_last_failure and not call.awaits_epoch:
            if call.is_refused or (call.tool.undo is None and call.tool.lookup is None) or call.released is None:
                self._unfinished.drop(call)
            elif self._closing_ms is None:
                self.compensator.reopen(call.released)
        if self._adopted and decision.call_id not in self._unfinished.calls:
            self._adopted.discard(decision.call_id)

    def on_start(self, without_function: list[OpenDispatch]) -> None:
        """Warn about this agent's pending undos that have no registered tool."""
        debts = [opened for opened in without_function if is_of_agent(opened.tool, self._agent)]
        if debts:
            log.warning(
                "calls of this agent wait for their undo, and it has no tool with their name",
                calls=dict(Counter(opened.tool for opened in debts)),
                first=debts[0].call_id,
                what_to_do="give the fence that tool, or add @fenced(was=…) to the tool that has replaced it",
            )

    def held(self, positions: Mapping[int, int]) -> Mapping[int, int]:
        """Hold back the stored offsets, so that a restart reads each unfinished call from its first decision."""
        held = dict(positions)
        for partition, offset in (call.place for call in self._unfinished):
            held[partition] = min(offset, held.get(partition, offset))
        return held

    # ---- overdue calls ----------------------------------------------------------------------------------------------

    async def _look_after_calls(self) -> None:
        try:
            while self._unfinished.calls:
                await self._close_never_started_calls()
                await self._fence_overdue_calls()
                await asyncio.sleep(_LOOK_EVERY_S)
        finally:
            self._looking_after = None

    async def _close_never_started_calls(self) -> None:
        if not self.compensator.is_caught_up:
            return
        idle = [call for call in self._unfinished if self._may_never_have_started(call)]
        for call in idle:
            # Check each call only once.
            call.opening = None
        await _run_all([close_if_never_started(self._calls, call) for call in idle])

    def _may_never_have_started(self, call: UnfinishedCall) -> bool:
        if call.opening is None or call.given_up_ms is not None or call.runner != self._calls.source:
            return False
        if self.is_made_here(call.call_id) or not may_have_unused_right(call.opening):
            return False
        timeout_ms, _ = call.timeouts_ms
        # Leave the first half of the timeout for a repeated request to start the tool.
        return self._calls.now_ms() >= (call.opened_ms or 0) + timeout_ms // 2

    async def _fence_overdue_calls(self) -> None:
        if self.compensator.is_caught_up:
            await _run_all([self._fence(call) for call in self._unfinished if self._is_due(call)])

    def _is_due(self, call: UnfinishedCall) -> bool:
        if call.needs_epoch:
            return call.awaits_epoch
        if call.given_up_ms is not None or call.call_id in self._unfinished.followed:
            return False
        return call.runner in (self._calls.source, NOBODY) and self._calls.now_ms() >= max(
            _overdue_ms(call), call.look_again_ms
        )

    async def _fence(self, call: UnfinishedCall) -> None:
        """Request a new epoch, either for a late result or because the call's process shows no sign of life."""
        if call.needs_epoch:
            await self._fence_for_late_answer(call)
            return
        # The ledger response also syncs the log clock, so local clock skew cannot abort another process's call.
        alive_until_ms = await (self._in_doubt_until_ms(call) if call.finishes else self._beats_until_ms(call))
        if call.tool.idempotent and not call.finishes:
            alive_until_ms = max(alive_until_ms, await self._newest_try_until_ms(call))
        call.look_again_ms = alive_until_ms + OVERDUE_AFTER_MS
        if self._is_due(call) and not call.needs_epoch:
            await self._send_timeout(call, Cause.WATCHDOG)

    async def _fence_for_late_answer(self, call: UnfinishedCall) -> None:
        """Send an operator Timeout, the only event that can raise the epoch beyond `max_epochs`.

        A call that an operator kept stays escalated, since the late result probably reports that same effect.
        `needs_epoch` is cleared only after the log responds, so an outage merely delays the request.
        """
        late = call.reopened_by if call.released is None else None
        is_left_to_operator = late is not None and await may_be_kept_by_operator(self._connection, late)
        if not call.needs_epoch or self._unfinished.calls.get(call.call_id) is not call:
            return  # another replica or an operator was first
        if is_left_to_operator:
            self._unfinished.drop(call)
            return
        token = call.token
        await self._send_timeout(call, Cause.OPERATOR, Why.LATE_ANSWER.value if call.finishes else "")
        if call.token == token:
            call.needs_epoch = False

    async def _send_timeout(self, call: UnfinishedCall, cause: Cause, remark: str = "") -> None:
        self._adopted.add(call.call_id)
        incarnation, epoch = call.token
        event = Timeout(
            new_id(remark), call.call_id, epoch, incarnation, cause, self._calls.source, self._connection.now_ms()
        )
        with self._connection.watch(call.call_id) as watch:
            await ask(self._connection, watch, event, self._calls.answer_timeout_ms)

    async def _beats_until_ms(self, call: UnfinishedCall) -> int:
        """Return the deadline set by the last heartbeat, or 0 if none. Without ledgers, assume the maximum."""
        timeout_ms, longest_ms = call.timeouts_ms
        heartbeats = self._calls.ledger(ledgers.heartbeats(CallRef(call.call_id, call.token.incarnation)))
        head = await heartbeats.head()
        if head is None:
            return (call.opened_ms or 0) + longest_ms
        beat = await heartbeats.newest(head)
        if beat is None:
            return 0
        return beat.at_ms + HEARTBEATS_APART_MS + timeout_ms

    async def _newest_try_until_ms(self, call: UnfinishedCall) -> int:
        """Return the deadline of the attempt that replaced the first one, or 0."""
        ledger = TriesLedger(self._calls, CallRef(call.call_id, call.token.incarnation), Tries(), finishes=False)
        return deadline_ms((await ledger.read()).tries, call.tool.settle_ms)

    async def _in_doubt_until_ms(self, call: UnfinishedCall) -> int:
        """Return the time until which a finishing call's caller may still be waiting on an attempt or lookup."""
        timeout_ms, longest_ms = call.timeouts_ms
        opened_ms = call.opened_ms or 0
        ref = CallRef(call.call_id, call.token.incarnation)
        tries, entries = await TriesLedger(self._calls, ref, first_try(opened_ms, timeout_ms)).read()
        # An empty ledger means that the process died during the first attempt.
        if not entries:
            await bar_older_replicas(self._calls, ref)
        if tries.ending is not None:
            return 0
        return min(max(lease_end_ms(tries), quiet_ms(tries, call.tool.settle_ms)), opened_ms + longest_ms)

    # ---- undo attempts -----------------------------------------------------------------------------------------------

    def backoff_ms(self, opened: OpenDispatch, head_start_ms: int, usual_ms: int) -> int:
        """Return the delay before an undo attempt. A refused undo has none, so that it escalates quickly."""
        call = self._unfinished.calls.get(opened.call_id)
        if call is None or call.is_refused:
            return 0
        return head_start_ms + self._backoff_left_ms(call)

    def _backoff_left_ms(self, call: UnfinishedCall) -> int:
        whole_ms = retry_delay_ms(call, call.timeout_in_log_ms)
        return max(0, min(whole_ms, call.failed_ms + whole_ms - self._connection.now_ms()))

    def require_due(self, run: CompensationRun) -> UnfinishedCall:
        """Like `require_live_call`, but postpone and raise NoAnswer during a backoff started by any replica."""
        call = self.live(run)
        is_retried = call.is_escalated and not call.is_refused and self._closing_ms is None
        if is_retried and self._backoff_left_ms(call) > _TIMER_SLACK_MS:
            self.compensator.postpone(run)
            raise NoAnswer
        return call

    def beside_the_undos(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a background task that shutdown waits for."""
        task = self.compensator.spawn(work)
        inherit_abandonment(task)
        return task

    def live(self, run: CompensationRun) -> UnfinishedCall:
        """Return the undo attempt's call. Raise NoAnswer if it has finished or moved to a newer epoch."""
        call = self._unfinished.calls.get(run.call_id)
        if call is None or call.token != run.token:
            raise NoAnswer
        return call

    def require_wanted(self, run: CompensationRun) -> None:
        """Like `require_live_call`, but accept a newer epoch from the watchdog, which requests the same undo."""
        call = self._unfinished.calls.get(run.call_id)
        released = None if call is None else call.released
        if released is None or released.decision.incarnation != run.token.incarnation:
            raise NoAnswer
        if released.decision.cause is not Cause.WATCHDOG:
            self.live(run)

    def leave_to_a_person(self, run: CompensationRun) -> NoReturn:
        """Stop retrying a refused undo. Callers may now rely on the effect, so a retry needs an explicit request."""
        call = self.live(run)
        if not call.awaits_epoch:
            self._unfinished.drop(call)
        self.compensator.abandon(run)
        raise NoAnswer

    async def pause(self, run: CompensationRun, until_ms: float, needed_until_ms: float = 0) -> None:
        """Wait until `until_ms` (log time) or the next decision about the call.

        Raise NoAnswer if the attempt is stale, or if shutdown cannot wait for both `until_ms` and `needed_until_ms`.
        """
        call = self.live(run)
        if self._closing_ms is not None:
            patience_ms = CLOSING_MS - 5000 if self.is_made_here(run.call_id) else _CLOSING_FOR_OTHERS_MS
            if max(until_ms, needed_until_ms) > min(self._closing_ms + patience_ms, self._waits_until_ms):
                self._left.add(run.call_id)
                raise NoAnswer
            left_s = round((max(until_ms, needed_until_ms) - self._calls.now_ms()) / 1000)
            if not self._has_told_of_waiting and left_s >= 2:
                self._has_told_of_waiting = True
                said = "the fence waits before it closes: a request of a given-up call may still land"
                log.warning(said, call_id=run.call_id, seconds=left_s)
        call.changed.clear()
        with suppress(TimeoutError):
            async with timeout(None if until_ms == math.inf else (until_ms - self._calls.now_ms() + 1) / 1000):
                await call.changed.wait()
        self.live(run)

    # ---- shutdown ----------------------------------------------------------------------------------------------------

    def plan_close(self, within_ms: int) -> None:
        """Set the shutdown deadline. Undos due after it are left to other processes."""
        self._waits_until_ms = self._calls.now_ms() + within_ms

    async def before_stopping(self) -> None:
        """Sweep once more, so that even a short-lived program recovers the calls of its predecessors."""
        await self._close_never_started_calls()
        await self._fence_overdue_calls()

    def on_stopping(self) -> None:
        """Wake the waiting undos, so that each checks whether it can finish before shutdown."""
        self._closing_ms = self._calls.now_ms()
        for call in self._unfinished:
            call.changed.set()

    def leaves_to_others(self, call_id: str) -> bool:
        return call_id in self._left

    async def close(self) -> None:
        """Stop the sweep, and warn about deferred undos."""
        await end_tasks([] if self._looking_after is None else [self._looking_after])
        await self._skipped_calls.close()
        left = [call.call_id for call in self._unfinished if call.call_id in self._left]
        if left:
            log.warning(
                "the fence closes before the last undo of some calls is due: another replica or the next start runs it",
                calls=len(left),
                first=left[0],
            )


async def _run_all(steps: list[Coroutine[Any, Any, None]]) -> None:
    """Run the coroutines concurrently, ignoring log errors: the watchdog eventually times out every call."""
    for ended in await asyncio.gather(*steps, return_exceptions=True):
        if isinstance(ended, BaseException) and not isinstance(ended, EpochfenceError):
            raise ended


def _overdue_ms(call: UnfinishedCall) -> int:
    return (call.opened_ms or 0) + (0 if call.runner == NOBODY else call.timeouts_ms[0]) + OVERDUE_AFTER_MS
