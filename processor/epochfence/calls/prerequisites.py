"""The writes that must succeed before a tool starts, so that any replica can later find and undo the call.

Suppose a tool changes a seat from 12 to 14, and its process dies. Another replica can roll the conversation back only
if the log says that the call belongs to it, and that the seat was 12. Such facts go into *ledgers*, named append-only
lists in the log. If a write is rejected, the tool does not start.

`lifecycle.Call` creates one `Prerequisites` per request. It and the tool's runner call, in this order:

1. `check_for_duplicate` and `record_waiting`, only if the request has to wait for other calls.
2. `start_registration`. To *register* a call is to list it in the ledgers of its conversation and its parent call
   (`request.parent`). To save a round trip, this runs concurrently with the ToolCall event that opens the call.
3. `complete`, once the call is open. It awaits the registration, locks the data that the tool will change, and stores
   the old value. Then the tool starts.
4. `prepare_retry`, before each further attempt.

A *business key* is an id that the user derives from the arguments, so that repeated requests count as one call.

A call that was undone can be requested again. Each such *run* has its own call_id, and `identity.base_id` is that of
run 0. When the request moves on to another run, `reset_for_run` is called and the steps repeat.

Entries are retained for at least `Tool.effect_window_ms`. A ledger
operation returns None during an upgrade, until the processor has ledgers enabled.
"""

import asyncio
import json
from collections.abc import Awaitable
from typing import Any

from epochfence.calls import used_keys
from epochfence.calls.admission import EarlierCallWait
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.exclusive_runs import CALL_OPEN_TIMEOUT_S, SupersededError
from epochfence.calls.finishing.duplicate_calls import target_digest
from epochfence.calls.identity import Identity
from epochfence.calls.legacy.undo_barrier import set_undo_barrier
from epochfence.calls.open_calls import compute_target
from epochfence.calls.request import OuterCallEndedError, Request, Services
from epochfence.calls.resources import FreeResource
from epochfence.calls.run_numbers import fetch_newest_run
from epochfence.calls.run_state import ExecutionEvent, ExecutionPhase, ToolExecution
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.ledgers import LedgerHead
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import (
    CallRequested,
    CallWaiting,
    EqualCall,
    NestedCallEntry,
    RollbackStarted,
    StartEntry,
)
from epochfence.protocol.conventions.no_effect import NOT_STARTED_PAYLOAD, SAME_AS_FIELD
from epochfence.protocol.conventions.relations import TRANSACTION


class Prerequisites:
    def __init__(self, services: Services, request: Request, admission: EarlierCallWait) -> None:
        self._services = services
        self._call_log = services.call_log
        self._request = request
        self._tool = request.tool
        self.admission = admission  # the request's wait for conflicting calls

        # The current run, replaced by `reset_for_run`.
        self._identity = request.identity
        self._run_number = 0
        self._undone_run_id: str | None = None

        # What has been written.
        self._registration_task: asyncio.Task[bool] | None = None
        self._has_started_registration = False  # unlike the task, this is never reset
        self._registration_sent_s = 0.0
        self._wait_entry_number: int | None = None

        # What kept the tool from starting. `lifecycle.Call` reads these to choose its next step.
        self.duplicate_id: str | None = None
        """The `base_id` of an earlier call whose result this request gets instead."""
        self.newest_run = 0
        """The newest run number in the log, if the call has a business key. No earlier run has an effect."""
        self.error: BaseException | None = None
        """The error that `complete` caught, to be raised to the caller."""

    def reset_for_run(self, identity: Identity, run_number: int, undone_run_id: str | None) -> None:
        """`undone_run_id` is the previous run, if it was aborted and undone."""
        self._identity = identity
        self._run_number = run_number
        self._undone_run_id = undone_run_id
        self._registration_task = None
        self.duplicate_id = None

    # ---- 1. while the request waits ----------------------------------------------------------------------------------

    async def record_waiting(self) -> None:
        """Mark in the conversation's ledger where this request started to wait, once.

        A rollback cannot find a call that has not opened yet. So after the wait, `_register_in_conversation` checks
        whether a rollback has started since this mark.
        """
        if self._request.conversation is None or self._wait_entry_number is not None:
            return
        conversation = self._call_log.ledger(ledgers.conversation(self._request.conversation))
        wait_entry = CallWaiting(self._tool.name, self._services.agent)
        head = await conversation.append(wait_entry, keep_ms=self._tool.effect_window_ms)
        self._wait_entry_number = None if head is None else head.count
        await self._raise_if_superseded(head)

    async def check_for_duplicate(self, call_id: str) -> None:
        """Set `duplicate_id` early: a request that gets an earlier call's result starts no tool, so need not wait."""
        request_entry = self._build_request_entry(call_id)
        if self._request.conversation is not None and request_entry.request_digest is not None:
            head = await self._call_log.ledger(ledgers.conversation(self._request.conversation)).fetch_head()
            await self._update_duplicate_id(request_entry, head)

    # ---- 2. registration ---------------------------------------------------------------------------------------------

    def start_registration(self, call_id: str) -> None:
        """Register the call in the background, if this is the request's first ToolCall.

        A request sends further ToolCalls when the id that it tried was taken, and the next id may be taken too. Those
        calls are registered only by `complete` or `prepare_retry`, when the tool is really about to start.
        """
        self._registration_task = None
        if not self._has_started_registration:
            self._registration_task = self._services.spawn(self._register_and_check(call_id))
        self._has_started_registration = True

    async def register_if_deferred(self, call_id: str) -> None:
        """Register the call now, if `start_registration` was skipped.

        The caller skips it for a request that must fail if its business key is in use with other arguments. Until
        that is ruled out, registering could list somebody else's call in this conversation.
        """
        if not self._has_started_registration:
            self.start_registration(call_id)
            await self._ensure_registered(call_id)

    async def _ensure_registered(self, call_id: str) -> bool:
        """Return whether the tool may start."""
        if self._registration_task is None:
            self._registration_task = self._services.spawn(self._register_and_check(call_id))
        try:
            return await self._registration_task
        except (OuterCallEndedError, SupersededError):
            return False

    async def _register_and_check(self, call_id: str) -> bool:
        """Register the call, and return whether the tool may start."""
        writes: list[Awaitable[Any]] = []
        if self._request.parent is not None:
            writes.append(self._register_with_parent(call_id, self._request.parent))
        if self._request.conversation is not None:
            writes.append(self._register_in_conversation(call_id, self._request.conversation))
        if self._identity.is_key and self._run_number == 0:
            writes.append(self._update_newest_run())
        if len(writes) == 1:
            await writes[0]  # this saves a task
        elif writes:
            await asyncio.gather(*writes)
        has_newer_run = self.newest_run > self._run_number
        return not has_newer_run and self.duplicate_id is None

    async def _register_with_parent(self, call_id: str, parent: ToolExecution) -> None:
        # A tool that asks for user input resumes as a new call. Both share a `lineage`, and so this ledger.
        nested_ledger = self._call_log.ledger(ledgers.nested_calls(str(parent.lineage)))
        keep_ms = max(run.tool.effect_window_ms for run in parent.chain)  # the parent and its ancestors
        entry = NestedCallEntry(call_id, self._tool.name, parent.lineage.call_id)
        response = await nested_ledger.append(entry, keep_ms=keep_ms)
        if response is not None and not response.accepted:  # the parent's ledger is closed
            raise OuterCallEndedError

    async def _register_in_conversation(self, call_id: str, name: str) -> None:
        conversation = self._call_log.ledger(ledgers.conversation(name))
        request_entry = self._build_request_entry(call_id)
        self._registration_sent_s = asyncio.get_running_loop().time()
        head = await conversation.append(request_entry, keep_ms=self._tool.effect_window_ms)
        await self._raise_if_superseded(head)
        if self._wait_entry_number is not None:
            for record in await conversation.read_records(head, self._wait_entry_number):
                if isinstance(record.entry, RollbackStarted) and record.entry.agent == self._services.agent:
                    raise OuterCallEndedError("its conversation was rolled back while it waited")
        if request_entry.request_digest is not None and self.duplicate_id is None:
            await self._update_duplicate_id(request_entry, head)

    async def _raise_if_superseded(self, head: LedgerHead | None) -> None:
        """Raise SupersededError if the agent had the conversation to itself, and a newer turn or rollback took over.

        `head` is the latest response of the conversation's ledger, with its length. With None, it is fetched.
        """
        if self._request.exclusive_run is not None:
            await self._request.exclusive_run.check(head)

    @property
    def _needs_duplicate_check(self) -> bool:
        """Whether a model that repeats the call after a timeout could cause its effect twice.

        That is so if the tool is completed instead of undone (`in_doubt="finish"`), and has no business key.
        """
        return self._tool.recovers_forward and not self._identity.is_key

    def _build_request_entry(self, call_id: str) -> CallRequested:
        request, identity = self._request, self._identity
        digest = None
        if self._needs_duplicate_check:
            digest = target_digest(request.target or self._tool.target(request.arguments))
        return CallRequested(
            call_id,
            self._tool.name,
            self._services.agent,
            parent_id=None if request.parent is None else request.parent.lineage.call_id,
            step=identity.step or None,
            rerun_of=identity.base_id if self._run_number else None,
            metadata=request.metadata,
            request_digest=digest,
        )

    async def _update_duplicate_id(self, entry: CallRequested, head: LedgerHead | None) -> None:
        """Set `duplicate_id` if this request should reuse the result of an earlier call in the conversation.

        The new call is then *redirected*: it fails with a NoEffect that names the earlier call.
        """
        conversation = self._request.conversation
        if conversation is None or head is None:
            return
        detector = self._services.duplicate_calls
        duplicate_id = await detector.find_original(conversation, head, entry, self._tool, self._undone_run_id)
        # This runs concurrently with the ToolCall, so the request may have moved to another call id meanwhile.
        if entry.base_id == self._identity.base_id:
            self.duplicate_id = duplicate_id

    async def _update_newest_run(self) -> None:
        """Load `newest_run` from the key's ledger: run 0 may have expired while a later run still exists."""
        self.newest_run = await fetch_newest_run(self._call_log, self._identity.base_id)

    # ---- 3. just before the tool starts ------------------------------------------------------------------------------

    async def complete(self, run: ToolExecution, resources_to_lock: list[FreeResource]) -> bytes | None:
        """Finish all writes for an open run, and return the old value, if the request reads one (`request.before`).

        `resources_to_lock` name the data to lock. Raise NoEffect if the tool must not start.
        """
        start_entry = None
        try:
            start_entry = await self._prepare_start(run, resources_to_lock)
        except Exception as error:  # noqa: BLE001 - `before` is the user's
            self.error = error
        if run.is_late:  # aborted, or past its deadline
            run.apply(ExecutionEvent.ABORTED)
        elif start_entry is None:
            run.apply(ExecutionEvent.REFUSED)
        else:
            run.apply(ExecutionEvent.PREPARED)  # moves the run to RUNNING
        if start_entry is not None and run.phase is ExecutionPhase.RUNNING:
            return start_entry.before
        if self.duplicate_id is not None:
            raise _build_redirect(self.duplicate_id)
        raise NoEffect(NOT_STARTED_PAYLOAD)

    async def _prepare_start(self, run: ToolExecution, resources_to_lock: list[FreeResource]) -> StartEntry | None:
        """Return the locks (`claims`) and the old value once they are stored, or None if the tool must not start."""
        may_start = await (self._registration_task or self._register_and_check(run.call_id))
        if not may_start:
            return None
        if asyncio.get_running_loop().time() - self._registration_sent_s > CALL_OPEN_TIMEOUT_S / 2:
            # A newer turn that sees the entry waits only CALL_OPEN_TIMEOUT_S for the call to open. It may have gone on
            # without this call, so check again.
            await self._raise_if_superseded(head=None)
        await self._record_key_use(run)
        if not await self._legacy_block_undo(run):
            return None
        if resources_to_lock:
            return await self._lock_and_store_old_value(run, resources_to_lock)
        await self._protect_from_late_undo(run)
        return StartEntry(claims={})

    async def _lock_and_store_old_value(
        self, run: ToolExecution, resources_to_lock: list[FreeResource]
    ) -> StartEntry | None:
        """Return None if a lock is refused, or if an undo has closed the ledger to keep the tool from starting."""
        claims = await self._services.resources.claim(run, resources_to_lock)
        if claims is None:
            return None
        before = None if self._request.before is None else await self._request.before()
        start_entry = StartEntry(claims, before)
        start_ledger = self._call_log.ledger(ledgers.tool_start(run.ref))
        response = await start_ledger.append(
            start_entry, keep_ms=max(ancestor.tool.effect_window_ms for ancestor in run.chain)
        )
        return start_entry if response is not None and response.accepted else None

    @property
    def has_business_key(self) -> bool:
        """Whether the user gave the call a business key. Transactions have keys too, but call no backend."""
        return self._identity.is_key and parse_call_kind(self._identity.base_id) != TRANSACTION

    async def _record_key_use(self, run: ToolExecution) -> None:
        """Record that the key is used, and learn whether an expired call has used it before.

        Both would send the same UUID to the backend, so undoing this call could remove the expired call's effect.
        """
        if self.has_business_key and run.key_has_earlier_effect is None:  # None: not recorded yet
            run.key_has_earlier_effect = await used_keys.record_start(self._call_log, run.ref)

    async def _protect_from_late_undo(self, run: ToolExecution) -> None:
        """Keep the undo of an earlier, equal call from removing this call's effect.

        Suppose "book seat 12" timed out and was undone, and this call books it again. A late result of the first call
        triggers another undo, possibly in a process that has not seen this call yet. So list this call under its
        *target*, a digest of what the undo acts on. The undo finds the entry and escalates to an operator instead.
        """
        arguments = self._request.arguments
        follows_undo = self.admission.follows_undo or self._undone_run_id is not None
        if not follows_undo and not self._services.open_calls.may_get_late_result(self._tool, arguments):
            return
        target = compute_target(self._tool, arguments)
        if target is not None:
            target_ledger = self._call_log.ledger(ledgers.equal_calls(*target))
            await target_ledger.append(EqualCall(run.call_id), keep_ms=self._tool.effect_window_ms)

    # ---- 4. retries, and calls that another request opened -----------------------------------------------------------

    async def prepare_retry(self, run: ToolExecution) -> bool:
        """Return whether another attempt may start."""
        # A rollback cancels this call only after undoing newer ones, so the call may still look live. But it closes the
        # call's list of nested calls first.
        is_in_rollback = await self._call_log.ledger(ledgers.nested_calls(str(run.lineage))).is_closed()
        if is_in_rollback or not await self._ensure_registered(run.call_id):
            return False
        # The process that opened the call may have died before recording this.
        await self._record_key_use(run)
        return True

    async def infer_opener_redirect(self, call_id: str) -> NoEffect | None:
        """Return the failure with which to close a duplicate call that another request opened, or None.

        That request should have redirected its caller to the earlier call, but may have died first. Reporting "no
        effect" for it is safe only if it cannot have started the tool, so it must have found the same duplicate.
        """
        conversation = self._request.conversation
        was_redirected = self._identity is not self._request.identity  # `reset_for_run` got an earlier call's identity
        if conversation is None or was_redirected or self._run_number > 0:
            return None
        may_start = await self._ensure_registered(call_id)
        if may_start or self.duplicate_id is None:
            return None
        entry = self._build_request_entry(call_id)
        if not self._services.duplicate_calls.was_always_duplicate(conversation, entry, self.duplicate_id):
            return None
        return _build_redirect(self.duplicate_id)

    # ---- compatibility -----------------------------------------------------------------------------------------------

    async def _legacy_block_undo(self, run: ToolExecution) -> bool:
        """Keep 0.3.0 replicas from undoing a call with `in_doubt="finish"`, an option that they do not know.

        Return False if an undo has already started. If no such replica seems to be running, the write is deferred until
        the call is in doubt.
        """
        if not self._tool.recovers_forward:
            return True
        if not self._services.open_calls.older_replicas.may_be_running(self._tool.name, self._call_log.now_ms()):
            return True
        return await set_undo_barrier(self._call_log, run.ref)


def _build_redirect(duplicate_id: str) -> NoEffect:
    return NoEffect(json.dumps({SAME_AS_FIELD: duplicate_id}))
