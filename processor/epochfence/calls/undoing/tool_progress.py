"""Work out how far a tool got, and when its requests have *settled*: they have taken effect, or never will.

That determines when the tool's undo runs. For a tool that has not returned, typically:

    aborted                  the tool gets `linger_ms` (default 0) to return
    aborted + linger_ms      first undo, for an effect that already exists
    deadline                 the latest time at which the tool can send a request
    deadline + settle_ms     that request has settled: final undo, in case it took effect after the first

An idempotent tool may have been started several times. So may a tool with *forward recovery*, which is retried after a
timeout. An *attempt* here is one such start. Times use the log's clock.
"""

from dataclasses import replace

from epochfence.calls.attempts.attempt_state import settled_at_ms
from epochfence.calls.ledgers.attempts import AttemptOutcome, Attempts
from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.calls.run_state import ExecutionPhase
from epochfence.calls.start_limit import MAX_START_DELAY_MS, max_lost_ms
from epochfence.calls.tools import Tool
from epochfence.calls.undoing.guard import UndoGuard
from epochfence.calls.undoing.rules import UndoInputs
from epochfence.calls.undoing.undo_target import UndoTarget
from epochfence.clients.compensator import OWNER_HEAD_START_MS

_ALREADY_PASSED_MS = 0


class ToolProgress:
    """Combines what is known about one call's tool. `build_undo_inputs` is called before each step of its undo.

    `target` has the facts that were fixed when the undo began, including the tool's result, if any. `guard` supplies
    what the log has said since. `attempts` is None if the tool is never retried.
    """

    def __init__(self, guard: UndoGuard, tool: Tool, target: UndoTarget, attempts: Attempts | None) -> None:
        self._guard = guard
        self._call_log = guard.call_log
        self._open_calls = guard.open_calls
        self._tool = tool
        self._target = target
        self._attempts = attempts
        self.deadline_extension_ms = 0
        """How long the tool waited for undos of its nested calls. The caller sets it before `build_undo_inputs`."""

    @property
    def has_several_attempts(self) -> bool:
        return self._attempts is not None and self._attempts.started_count > 1

    @property
    def local_phase(self) -> ExecutionPhase | None:
        """The tool's phase if this process ran its only attempt, otherwise None."""
        execution = self._open_calls.executions.get(self._guard.dispatch.call_id)
        return None if execution is None or self.has_several_attempts else execution.phase

    def build_undo_inputs(self) -> UndoInputs:
        """The caller adds what its own stages and lookups have achieved."""
        call = self._guard.get_call_or_raise_if_obsolete()
        tool = self._tool
        aborted_ms = call.aborted_at_ms or 0
        deadline_ms = self._get_deadline_ms(call)
        inputs = UndoInputs(
            now_ms=self._call_log.now_ms(),
            has_undo=tool.undo is not None,
            has_lookup=tool.lookup is not None,
            settle_ms=tool.settle_ms,
            deadline_ms=deadline_ms,
            linger_until_ms=min(deadline_ms, aborted_ms) + tool.linger_ms if tool.linger_ms else _ALREADY_PASSED_MS,
            tool_ended_ms=call.last_result_at_ms,  # also set if it raised
            has_result=self._target.effect.answer is not None,
            settles_after_result=tool.settles_after_answer,
            # The tool raised NoEffect after the abort. Its own process knows that before the log does.
            had_no_effect=call.had_no_effect or self.local_phase is ExecutionPhase.NO_EFFECT,
            head_start_ms=self._get_head_start_ms(call),
        )
        if (accepted_at_ms := self._target.accepted_at_ms) is not None:  # `call` is only the placeholder
            inputs = replace(inputs, deadline_ms=accepted_at_ms, tool_ended_ms=accepted_at_ms)
        return inputs if self._attempts is None else self._adjust_for_attempts(inputs, self._attempts)

    def _get_deadline_ms(self, call: UnfinishedCall) -> int:
        """Count from the tool's start. Only its own process knows that, and the others assume the latest one."""
        execution = self._open_calls.executions.get(call.call_id)
        if execution is not None and execution.start_delay_s is not None:
            start_delay_ms = round((execution.start_delay_s + execution.lost_s) * 1000)
            timeout_ms, max_timeout_ms = execution.tool.timeout_ms, execution.tool.longest_ms
        else:
            timeout_ms, max_timeout_ms = call.timeout_limits_ms
            lost_ms = max(max_lost_ms(timeout_ms) - self._get_head_start_ms(call), 0)  # the head start is added later
            start_delay_ms = MAX_START_DELAY_MS + lost_ms
        # This errs on the late side if this replica missed the opening.
        started_ms = self._target.estimate_opened_ms(call) + start_delay_ms
        hard_deadline_ms = started_ms + max_timeout_ms + self.deadline_extension_ms
        # Until the abort, each heartbeat restarted the timeout, up to `max_timeout_ms` in total.
        return min(hard_deadline_ms, max(call.aborted_at_ms or 0, started_ms) + timeout_ms)

    def _get_head_start_ms(self, call: UnfinishedCall) -> int:
        """Return how long to delay the undo, so that the call's own process gets to run it first."""
        # The log's server counts the undo as overdue after this timeout, so leave half of it for running the undo.
        max_delay_ms = call.timeout_in_log_ms // 2
        return 0 if self._open_calls.is_local(call.call_id) else min(OWNER_HEAD_START_MS, max_delay_ms)

    def _adjust_for_attempts(self, inputs: UndoInputs, attempts: Attempts) -> UndoInputs:
        """Allow for retries: one attempt's result or failure does not stop another's request from taking effect."""
        if self._have_all_attempts_failed(attempts):
            inputs = replace(inputs, had_no_effect=True)
        if self._target.uses_forward_recovery:
            inputs = replace(inputs, deadline_ms=_ALREADY_PASSED_MS)  # each attempt has its own deadline
        all_settled_at_ms = self._get_all_settled_at_ms(attempts, inputs.settle_ms)
        # Only an idempotent tool is retried before an earlier request has settled.
        may_have_overlapped = attempts.started_count > 1 and self._tool.idempotent
        must_wait = not inputs.has_result or may_have_overlapped
        return replace(inputs, other_attempts_settled_at_ms=all_settled_at_ms if must_wait else _ALREADY_PASSED_MS)

    def _get_all_settled_at_ms(self, attempts: Attempts, settle_ms: int) -> int:
        """Each attempt stores its `deadline + settle_ms` in `lands_until_ms`, which keeps the latest."""
        if self._target.uses_forward_recovery:
            # Stored when an attempt ends. This also covers a running one, whose deadline is the end of its lease.
            return settled_at_ms(attempts, settle_ms)
        return attempts.lands_until_ms  # without forward recovery, it is stored before the attempt starts

    def _have_all_attempts_failed(self, attempts: Attempts) -> bool:
        is_one_failure_enough = not self._target.uses_forward_recovery and attempts.started_count == 1
        if is_one_failure_enough and self._guard.get_call_or_raise_if_obsolete().has_failed_late:
            return True  # after the abort, the only attempt reported that it had no effect
        # Forward recovery stores NO_EFFECT once it has ruled out an effect of any attempt. A late result disproves it.
        return attempts.outcome is AttemptOutcome.NO_EFFECT and not self._guard.is_caused_by_late_result
