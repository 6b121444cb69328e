"""The writes that must succeed before a tool starts, so that any replica can later find and undo the call.

Suppose a tool changes a seat from 12 to 14, and its process dies. Another replica can roll the conversation back only
if the log says that the call belongs to it, and that the seat was 12. Such facts go into *ledgers*, named append-only
lists in the log. If a write is rejected, the tool does not start. A ledger's retention is extended by the tool's
`quiet_ms`: how long after its start a call may still take effect.
"""

from epochfence.calls import used_keys
from epochfence.calls.admission import Admission
from epochfence.calls.legacy.undo_barrier import set_undo_barrier
from epochfence.calls.open_calls import compute_target
from epochfence.calls.registration import Registration
from epochfence.calls.request import Request, Services
from epochfence.calls.resources import FreeResource
from epochfence.calls.run_sequence import RunSequence
from epochfence.calls.run_state import ExecutionEvent, ExecutionPhase, ToolExecution
from epochfence.clients.function_runner import NoEffect
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import EqualCall, StartEntry
from epochfence.protocol.conventions.no_effect import NOT_STARTED_PAYLOAD


class Prerequisites:
    """Call `complete` before a request's first attempt, and `prepare_retry` before each further one."""

    def __init__(
        self, services: Services, request: Request, runs: RunSequence, admission: Admission, registration: Registration
    ) -> None:
        self._services = services
        self._call_log = services.call_log
        self._request = request
        self._tool = request.tool
        self._runs = runs  # this call and its predecessors under the same key or id
        self.admission = admission  # has waited for conflicting calls
        self.registration = registration  # lists the call under its conversation and its parent
        self.error: BaseException | None = None
        """The error that `complete` caught, to be raised to the caller."""

    async def complete(self, execution: ToolExecution, resources_to_lock: list[FreeResource]) -> bytes | None:
        """Make all writes, and return the old value if the request has a `before` callback to read it.

        Each `FreeResource` was unlocked when `admission` checked it. Raise NoEffect if the tool must not start.
        """
        start_entry = None
        try:
            start_entry = await self._prepare_start(execution, resources_to_lock)
        except Exception as error:  # noqa: BLE001 - `before` is the user's
            self.error = error
        # Advance the execution's state machine. The tool may start only if that reaches RUNNING.
        if execution.is_late:  # aborted, or past its deadline
            execution.apply(ExecutionEvent.ABORTED)
        elif start_entry is None:
            execution.apply(ExecutionEvent.REFUSED)
        else:
            execution.apply(ExecutionEvent.PREPARED)
        if start_entry is not None and execution.phase is ExecutionPhase.RUNNING:
            return start_entry.before
        if self.registration.original_id is not None:
            # A duplicate. This NoEffect closes it and names the original call, whose result the request then fetches.
            raise self.registration.build_redirect()
        raise NoEffect(NOT_STARTED_PAYLOAD)

    async def prepare_retry(self, execution: ToolExecution) -> bool:
        """Return whether another attempt may start."""
        # A rollback cancels this call only after undoing newer ones, so the call may still look live. But it closes the
        # call's list of nested calls first.
        nested_ledger_id = str(execution.lineage)  # identifies this call, or the one that it resumes after user input
        is_in_rollback = await self._call_log.ledger(ledgers.nested_calls(nested_ledger_id)).is_closed()
        if is_in_rollback or not await self.registration.try_register(execution.call_id):
            return False
        # The process that opened the call may have died before recording this.
        await self._record_key_use(execution)
        return True

    async def _prepare_start(
        self, execution: ToolExecution, resources_to_lock: list[FreeResource]
    ) -> StartEntry | None:
        """Return the locks (`claims`) and the old value once they are stored, or None if the tool must not start."""
        if not await self.registration.complete(execution.call_id):
            return None
        await self._record_key_use(execution)
        if not await self._legacy_block_undo(execution):
            return None
        if resources_to_lock:
            return await self._lock_and_store_old_value(execution, resources_to_lock)
        await self._protect_from_late_undo(execution)  # with locks, an undo finds later writers by their claims instead
        return StartEntry(claims={})

    async def _lock_and_store_old_value(
        self, execution: ToolExecution, resources_to_lock: list[FreeResource]
    ) -> StartEntry | None:
        """Return None if a lock is refused, or if an undo has closed the ledger to keep the tool from starting."""
        claims = await self._services.resources.claim(execution, resources_to_lock)
        if claims is None:
            return None
        before = None if self._request.before is None else await self._request.before()
        start_entry = StartEntry(claims, before)
        start_ledger = self._call_log.ledger(ledgers.tool_start(execution.ref))
        keep_ms = max(call.tool.quiet_ms for call in execution.chain)  # this call and its ancestors may need the entry
        response = await start_ledger.append(start_entry, keep_ms=keep_ms)
        return start_entry if response is not None and response.accepted else None

    async def _record_key_use(self, execution: ToolExecution) -> None:
        """Record the use of a key such as `order-42`, and learn whether an expired call has used it before.

        Both would send the backend the same idempotency key, so undoing this call could remove the older effect.
        """
        if self._runs.has_business_key and execution.key_has_earlier_effect is None:  # None: not recorded yet
            execution.key_has_earlier_effect = await used_keys.record_start(self._call_log, execution.ref)

    async def _protect_from_late_undo(self, execution: ToolExecution) -> None:
        """Keep the undo of an earlier, equal call from removing this call's effect.

        Suppose "book seat 12" timed out and was undone, and this call books it again. A late result of the first call
        triggers another undo, possibly in a process that has not seen this call yet. So list this call under its
        *target*, a digest of what the undo acts on. The undo finds the entry and escalates to an operator instead.
        """
        arguments = self._request.arguments
        follows_undo = self.admission.has_waited_for_undo or self._runs.undone_run_id is not None
        if not follows_undo and not self._services.open_calls.targets.may_get_late_result(self._tool, arguments):
            return  # this process knows of no equal call whose undo could run again
        target = compute_target(self._tool, arguments)
        if target is not None:
            target_ledger = self._call_log.ledger(ledgers.equal_calls(*target))  # never closed, so it rejects no append
            await target_ledger.append(EqualCall(execution.call_id), keep_ms=self._tool.quiet_ms)

    async def _legacy_block_undo(self, execution: ToolExecution) -> bool:
        """Keep 0.3.0 replicas from undoing a timed-out call that is still being retried (`in_doubt="finish"`).

        Return False if an undo has already started. If no such replica seems to be running, the write is deferred until
        the call is left without a result.
        """
        if not self._tool.finishes:  # its timed-out calls are meant to be undone
            return True
        if not self._services.open_calls.older_replicas.may_be_running(self._tool.name, self._call_log.now_ms()):
            return True
        return await set_undo_barrier(self._call_log, execution.ref)
