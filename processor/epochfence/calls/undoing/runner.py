"""The entry point for undos: `CompensationRunner.undo` handles each *dispatch*, the processor's order to undo a call.

It loads the call, runs a `CompensationAttempt`, and starts over if the log is unavailable. An attempt that raises
`PersonNeeded` has *refused*: retries cannot help. The refusal is logged, so that once the processor has escalated the
call to an operator, no replica tries again. `NoAnswer` abandons an obsolete attempt without reporting an outcome.
"""

from collections import defaultdict
from functools import partial

from epochfence.calls import undo_refusals
from epochfence.calls.recovery import CallRecovery
from epochfence.calls.request import Services
from epochfence.calls.rollback import Rollbacks
from epochfence.calls.tools import PersonNeeded, Tool, UndoFailedError
from epochfence.calls.undoing.compensation import CompensationAttempt
from epochfence.calls.undoing.guard import UndoGuard
from epochfence.calls.undoing.undo_target import load_aborted_target, load_successful_target
from epochfence.clients.cluster_retries import retry
from epochfence.clients.compensator import CompensationRun
from epochfence.clients.outcomes import Escalated
from epochfence.clients.undo_slots import UndoSlots
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.conventions.relations import is_undo

_MAX_CONCURRENT_UNDOS_PER_TOOL = 64


class CompensationRunner:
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
