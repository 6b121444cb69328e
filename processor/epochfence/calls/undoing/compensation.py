"""Undo one tool call, the *target*, together with the calls that its tool made.

The target either was aborted, or has succeeded and is now being rolled back. Say `book_trip` calls `book_hotel`, sends
a request of its own, and times out. Every replica then runs a `CompensationAttempt`:

1. `_stop_tool_retries`, or for a tool with `in_doubt="finish"`, `_try_to_keep_effect`: recover the result instead.
2. `_prevent_tool_start`: a stalled process must not start the tool after its undo.
3. `_roll_back_nested_calls`: undo the hotel.
4. `StageRunner.run`: run `book_trip`'s own undo in *stages*: at once, and again when its request can no longer arrive.
5. `_prepare_to_close`: once this returns, the compensator sends the OK that closes the call.

Replicas coordinate through *ledgers*, append-only lists in the log. `PersonNeeded` hands the call to an operator.
The `guard` raises `NoAnswer` to abandon an obsolete attempt, e.g. because another replica has closed the call.
"""

from collections import defaultdict
from dataclasses import replace
from functools import partial

from epochfence.calls import undo_refusals
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.finishing.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.finishing.reconciler import Reconciler
from epochfence.calls.recovery import CallRecovery
from epochfence.calls.request import Services
from epochfence.calls.resource_conflicts import ResourceConflicts
from epochfence.calls.rollback import Rollbacks
from epochfence.calls.rollback.wait_limits import RollbackParent
from epochfence.calls.run_numbers import advance_newest_run
from epochfence.calls.run_state import ExecutionEvent, ExecutionPhase, ToolExecution
from epochfence.calls.tools import PersonNeeded, Tool, UndoFailedError
from epochfence.calls.undoing.guard import UndoGuard
from epochfence.calls.undoing.rules import UndoStage
from epochfence.calls.undoing.stage_runner import StageRunner
from epochfence.calls.undoing.tool_progress import ToolProgress
from epochfence.calls.undoing.undo_lease import StageCoordinator
from epochfence.calls.undoing.undo_target import UndoTarget, load_aborted_target, load_successful_target
from epochfence.clients.cluster_retries import retry
from epochfence.clients.compensator import CompensationRun
from epochfence.clients.outcomes import Escalated
from epochfence.clients.undo_slots import UndoSlots
from epochfence.protocol.conventions import ledgers, relations
from epochfence.protocol.conventions.attempts import AttemptOutcome, Attempts
from epochfence.protocol.conventions.ledgers import UNDO_KEEP_MS, StartEntry
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.conventions.relations import KEY_LABEL, KEY_RUN_LABEL, is_undo

_MAX_CONCURRENT_UNDOS_PER_TOOL = 64

_PEER_OK_GRACE_MS = 3_000
"""How long to wait for the OK of the process that ran the final undo. A second OK would be flagged as a violation."""


class CompensationRunner:
    """Handles each *dispatch*, the processor's order to undo a call, and starts over if the log is unavailable.

    A refusal (`PersonNeeded`) is logged, so that no replica tries again once the call is escalated.
    """

    def __init__(
        self, services: Services, tools: dict[str, Tool], recovery: CallRecovery, rollbacks: Rollbacks
    ) -> None:
        self._services = services
        self._call_log = services.call_log
        self._tools = tools
        self._recovery = recovery
        self._rollbacks = rollbacks
        self._slots_by_tool = defaultdict[str, UndoSlots](partial(UndoSlots, _MAX_CONCURRENT_UNDOS_PER_TOOL))

    async def undo(self, dispatch: CompensationRun) -> None:
        """Return once the effect is removed. Raises the undo function's own error, PersonNeeded or NoAnswer."""
        guard = UndoGuard(self._recovery, dispatch)
        try:
            await retry(partial(self._compensate, guard))
        except UndoFailedError as failure:
            raise failure.args[0] from None  # it was wrapped so that `retry` cannot mistake it for a log outage
        except PersonNeeded as error:
            call = guard.require_live_call()
            if error.reason != ReasonCode.NO_UNDO:  # a tool without an undo function has not refused anything
                ref = guard.call_ref
                await retry(
                    partial(undo_refusals.record_reason, self._call_log, ref, dispatch.token.epoch, error.reason)
                )
            call.is_undo_refused = True
            raise

    async def _compensate(self, guard: UndoGuard) -> None:
        dispatch = guard.dispatch
        if guard.require_backoff_elapsed().is_escalated:
            refusal = await undo_refusals.fetch_reason(self._call_log, Escalated(dispatch.call_id, *dispatch.token))
            if refusal is not None:  # an earlier attempt raised PersonNeeded
                guard.leave_to_operator()  # raises NoAnswer
        if is_undo(dispatch.call_id):  # a rollback opened this call only to undo another, successful one
            target = await load_successful_target(self._services, dispatch)
        else:
            target = await load_aborted_target(self._call_log, dispatch)
        tool = self._tools[dispatch.tool]
        slots = self._slots_by_tool[dispatch.tool]
        await CompensationAttempt(self._services, self._rollbacks, slots, guard, tool, target).run()


class CompensationAttempt:
    def __init__(
        self,
        services: Services,
        rollbacks: Rollbacks,
        slots: UndoSlots,
        guard: UndoGuard,
        tool: Tool,
        target: UndoTarget,
    ) -> None:
        self._services = services
        self._call_log = services.call_log
        self._rollbacks = rollbacks
        self._slots = slots
        self._guard = guard
        self._dispatch = guard.dispatch
        """The processor's order to undo. It names an aborted target, or the dummy call that rolls back a success."""
        self._tool = tool
        self._target = target
        self._effect = replace(target.effect, check_last=guard.catch_up_and_require_live_call)
        """The argument for the tool's undo function."""
        self._start_entry: StartEntry | None = None
        """What a tool that locks resources logs as it starts: its locks (`claims`) and the old value (`before`)."""

    async def run(self) -> None:
        attempts = await (self._try_to_keep_effect() if self._target.finishes else self._stop_tool_retries())
        progress = ToolProgress(self._guard, self._tool, self._target, attempts)
        local_execution = self._services.open_calls.executions.get(self._dispatch.call_id)
        await self._prevent_tool_start(local_execution)
        may_have_started = self._may_have_started(progress)
        coordinator = self._create_coordinator()
        kind = parse_call_kind(self._effect.call_id)
        # A call that resumes another after user input inherits its nested calls, even if its own tool never starts.
        may_have_nested_calls = self._target.may_have_nested_calls and (may_have_started or self._target.is_resumed)

        nested_error = None
        # Rollbacks and transactions are logged as calls too. They only group others, and have no effect of their own.
        if kind == relations.ROLLBACK:
            await self._rollbacks.compensate(self._dispatch.call_id, self._dispatch.arguments)
        elif may_have_nested_calls:
            local_call_ids = [] if local_execution is None else local_execution.nested_call_ids
            nested_error = await self._roll_back_nested_calls(local_call_ids, progress)
        if may_have_started and kind not in (relations.ROLLBACK, relations.TRANSACTION):
            await StageRunner(self._guard, coordinator, self._tool, self._target, self._effect, progress).run()
        if nested_error is not None:
            # The error will be recorded in the same ledger as the undo's lease, so the release must come first.
            await coordinator.wait_for_release()
            raise nested_error
        await self._prepare_to_close(coordinator)

    async def _stop_tool_retries(self) -> Attempts | None:
        """Return the record of the tool's starts, or None for a tool that is never retried."""
        if not self._tool.idempotent:
            return None
        ledger = AttemptLedger(self._call_log, self._target.ref, Attempts(), finishes=False)
        return await ledger.set_outcome(AttemptOutcome.UNKNOWN)  # no retry can start after this

    async def _try_to_keep_effect(self) -> Attempts:
        """Run forward recovery. If it keeps the effect, there is nothing to undo, and it raises NoAnswer."""
        call = self._guard.require_live_call()
        timeout_ms, _ = call.timeouts_ms
        ledger = AttemptLedger(
            self._call_log, self._target.ref, initial_attempts(self._target.get_opened_ms(call), timeout_ms)
        )
        if self._target.has_succeeded:
            return (await ledger.read()).attempts  # a rollback wants the effect removed
        opened = OpenedCall(self._call_log, self._tool, self._target.ref, ledger, self._target.locks_resources)
        open_calls = self._services.open_calls
        reconciler = Reconciler(self._guard, open_calls, opened, self._target.nested_ledger_id)
        return await reconciler.reconcile(self._effect)

    async def _prevent_tool_start(self, local_execution: ToolExecution | None) -> None:
        if local_execution is not None:
            local_execution.apply(ExecutionEvent.ABORTED)
        if self._target.locks_resources:
            self._start_entry = await self._close_start_ledger()
        if self._start_entry is not None:
            self._effect = replace(self._effect, before=self._start_entry.before)

    async def _close_start_ledger(self) -> StartEntry | None:
        """Keep the tool from starting, and return its entry if it already has.

        A tool that locks resources must append to this ledger before it starts, which fails once it is closed.
        """
        start_ledger = self._call_log.ledger(ledgers.tool_start(self._target.ref))
        start = await start_ledger.read_newest_record(await start_ledger.close(keep_ms=UNDO_KEEP_MS))
        if start is not None:
            return start.entry
        if self._effect.answer is not None or self._may_ledgers_have_expired():  # an expired ledger is empty too
            raise PersonNeeded("the log has forgotten the state before the call")
        return None

    def _may_have_started(self, progress: ToolProgress) -> bool:
        if self._target.locks_resources and self._start_entry is None:
            return False
        return progress.local_phase is not ExecutionPhase.NOT_STARTED

    def _may_ledgers_have_expired(self) -> bool:
        """Ledgers last for the log's retention plus `quiet_ms`."""
        age_ms = self._call_log.now_ms() - self._target.occurred_ms
        return age_ms > self._call_log.info.guaranteed_retention_ms + self._tool.quiet_ms

    async def _roll_back_nested_calls(self, local_call_ids: list[str], progress: ToolProgress) -> PersonNeeded | None:
        """Undo the nested calls. Return the error to escalate with if one of them cannot be undone."""
        call = self._services.open_calls.calls.get(self._dispatch.call_id)
        # A nested undo that raised PersonNeeded is retried after this call's first failure, because
        # step 4 may since have removed what blocked it. Further retries would only repeat the alerts.
        retry_escalated = call is None or not call.is_undo_refused or call.undo_failures <= 1
        parent = RollbackParent(self._target.ref, self._target.nested_ledger_id, is_resumed=self._target.is_resumed)
        executor = self._services.rollback
        nested = await executor.roll_back_nested_calls(parent, local_call_ids, retry_escalated=retry_escalated)
        is_transaction = parse_call_kind(self._effect.call_id) == relations.TRANSACTION
        if nested.is_empty and is_transaction and self._may_ledgers_have_expired():
            return PersonNeeded("the log has forgotten its calls")
        if not nested.is_empty and not self._target.has_succeeded:
            # The tool's timeout was paused while it awaited nested undos, so step 4 must allow for later requests.
            heartbeat = await self._call_log.ledger(ledgers.heartbeats(self._target.ref)).fetch_newest_entry()
            progress.deadline_extension_ms = 0 if heartbeat is None else heartbeat.paused_ms
        return nested.error

    def _create_coordinator(self) -> StageCoordinator:
        """Create the coordinator, whose lease lets one replica at a time run a stage."""
        claim_resources = None
        if self._start_entry is not None and self._start_entry.claims:
            claim_resources = partial(self._claim_resources, self._start_entry)
        return StageCoordinator(self._guard, self._slots, self._tool, claim_resources)

    async def _claim_resources(self, start: StartEntry) -> None:
        """Lock the target's resources again, so that no other call writes to them during a stage."""
        await ResourceConflicts(self._call_log).claim_for_undo(
            self._services.resources, self._guard.call_ref, self._target.ref, start.claims, self._tool.quiet_ms
        )
        await self._guard.catch_up_and_require_live_call()

    async def _prepare_to_close(self, coordinator: StageCoordinator) -> None:
        """Free the target's locks and key for later calls. The process that ran the final stage returns first."""
        await coordinator.complete_stage(UndoStage.FINAL, undo=None)  # if no undo had to run, this elects that process
        if self._start_entry is not None:
            await coordinator.wait_for_release()  # the next call on the resource would wait for an unreleased lease
            # A request from a failed undo attempt may still take effect.
            await self._sleep_until(coordinator.failed_undo_lands_until_ms)
        labels = self._target.labels
        # Calls with the same deduplication key are numbered. Advance the number, so that the next one runs the tool.
        if KEY_LABEL in labels:
            await advance_newest_run(self._call_log, labels[KEY_LABEL], int(labels[KEY_RUN_LABEL]) + 1)
        if not coordinator.ran_final_stage:
            await self._sleep_until(self._call_log.now_ms() + _PEER_OK_GRACE_MS)
        self._guard.require_live_call()

    async def _sleep_until(self, until_ms: int) -> None:
        while self._call_log.now_ms() < until_ms:
            await self._guard.wait_for_change(until_ms)
