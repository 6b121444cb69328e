"""The writes that must succeed before a tool starts, so that any replica can later find and undo the call.

All go to ledgers (append-only lists in the log). The tool does not start if any is rejected. Entries are retained
for at least `Tool.quiet_ms`, the time in which the tool's requests can still take effect.

1. Entries in the conversation and the parent call (`request.outer`), by which rollbacks find the call. They are sent
   concurrently with the ToolCall, and reveal whether the agent run has been superseded.
2. For a keyed call, a record that the key is used. For a finishing call (`in_doubt="finish"`) during an upgrade, a
   barrier that stops older replicas from undoing it.
3. Claims on the call's resources.
4. The prior state from `request.before`, which the undo restores.

A finishing call may turn out to duplicate an earlier call of its conversation. It is then *redirected*: it fails with a
NoEffect that names the earlier call, and the caller gets that call's result.

A request that is repeated after an undo starts the call's next *run*, under a new call_id. `first_id` is that of run 0.
An *exclusive run* is unrelated: it is a run of the agent, which a newer one can supersede.
"""

import asyncio
import json
from collections.abc import Awaitable
from typing import Any

from epochfence.calls import used_keys
from epochfence.calls.admission import EarlierCallWait
from epochfence.calls.call_log import TRANSACTION, parse_call_kind
from epochfence.calls.exclusive_runs import CALL_OPEN_TIMEOUT_S, SupersededError
from epochfence.calls.finishing.duplicate_calls import target_digest
from epochfence.calls.identity import Identity, fetch_newest_run
from epochfence.calls.legacy.undo_barrier import set_undo_barrier
from epochfence.calls.open_calls import compute_target
from epochfence.calls.request import OuterCallEndedError, Request, Services
from epochfence.calls.resources import FreeResource
from epochfence.calls.run_state import Run, RunEvent, RunPhase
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


class Prerequisites:
    """The writes of one request. Call `reset_for_run` when the request moves to another run of its call."""

    def __init__(self, services: Services, request: Request, admission: EarlierCallWait) -> None:
        self._services = services
        self._call_log = services.call_log
        self._request = request
        self._tool = request.tool
        self.admission = admission
        self._identity = request.identity
        self._run_number = 0
        self._replaced_call_id: str | None = None
        self._entries_task: asyncio.Task[bool] | None = None
        self._has_sent_entries = False
        self._entry_sent_s = 0.0
        self._wait_entry_number: int | None = None
        """The position of the entry written by `record_waiting`."""
        self.duplicate_id: str | None = None
        """The first call_id of the earlier call to which this request is redirected."""
        self.newest_run = 0
        """For a keyed call, the newest run number in the log. No earlier run has an effect."""
        self.error: BaseException | None = None
        """The error that kept the tool from starting, if another run cannot help."""

    def reset_for_run(self, identity: Identity, run_number: int, replaced_call_id: str | None) -> None:
        """Reset the per-run state. `replaced_call_id` is the previous run, if it was aborted and undone."""
        self._identity = identity
        self._run_number = run_number
        self._replaced_call_id = replaced_call_id
        self._entries_task = None
        self.duplicate_id = None

    # ---- while the request waits ------------------------------------------------------------------------------------

    async def record_waiting(self) -> None:
        """Record the wait, once. A rollback cannot find an unopened call, so the request checks for one afterwards."""
        if self._request.conversation is None or self._wait_entry_number is not None:
            return
        conversation = self._call_log.ledger(ledgers.conversation(self._request.conversation))
        wait_entry = CallWaiting(self._tool.name, self._services.agent)
        head = await conversation.append(wait_entry, keep_ms=self._tool.quiet_ms)
        self._wait_entry_number = None if head is None else head.count  # None: the log does not support ledgers
        await self._check_exclusive_run(head)

    async def check_for_duplicate(self, call_id: str) -> None:
        """Set `duplicate_id` before the call opens, so that a redirected request need not wait for resources."""
        request_entry = self._build_request_entry(call_id)
        if self._request.conversation is not None and request_entry.request_digest is not None:
            head = await self._call_log.ledger(ledgers.conversation(self._request.conversation)).fetch_head()
            await self._find_duplicate(request_entry, head)

    # ---- conversation and parent entries -----------------------------------------------------------------------------

    def send_entries(self, call_id: str) -> None:
        """Start writing the entries in the background, for the request's first ToolCall only.

        Later ToolCalls often hit another call's id, so their entries are written only when needed.
        """
        self._entries_task = None
        if not self._has_sent_entries:
            self._entries_task = self._services.spawn(self._write_entries(call_id))
        self._has_sent_entries = True

    async def write_deferred_entries(self, call_id: str) -> None:
        """Write the entries that had to wait for the check that no call has this key with other arguments."""
        if not self._has_sent_entries:
            self.send_entries(call_id)
            await self._ensure_entries(call_id)

    @property
    def has_business_key(self) -> bool:
        """Whether the call has a user-defined key. Transactions use keys too, but send nothing to a backend."""
        return self._identity.is_key and parse_call_kind(self._identity.first_id) != TRANSACTION

    async def _record_key_use(self, run: Run) -> None:
        if self.has_business_key and run.shares_uuid is None:  # None: not recorded yet
            run.shares_uuid = await used_keys.record_start(self._call_log, run.ref)

    async def prepare_retry(self, run: Run) -> bool:
        """Complete the writes for another attempt. Return False if a rollback or a conflicting call forbids it."""
        # A rollback first closes this ledger (`lineage` is its id), and cancels the call only after undoing later ones.
        is_in_rollback = await self._call_log.ledger(ledgers.nested_calls(str(run.lineage))).is_closed()
        if is_in_rollback or not await self._ensure_entries(run.call_id):
            return False
        # The process that opened the call may have died before recording this.
        await self._record_key_use(run)
        return True

    async def _ensure_entries(self, call_id: str) -> bool:
        """Write or await the entries of a request that joins a call. Return whether it may start the tool."""
        if self._entries_task is None:
            self._entries_task = self._services.spawn(self._write_entries(call_id))
        try:
            return await self._entries_task
        except (OuterCallEndedError, SupersededError):
            return False

    async def infer_opener_redirect(self, call_id: str) -> NoEffect | None:
        """Return the redirect that the request which opened this call must have got, or None if it may have started."""
        conversation = self._request.conversation
        is_own_first_run = self._identity is self._request.identity and not self._run_number
        if conversation is None or not is_own_first_run:
            return None
        if await self._ensure_entries(call_id) or self.duplicate_id is None:
            return None
        entry = self._build_request_entry(call_id)
        if not self._services.duplicate_calls.was_always_duplicate(conversation, entry, self.duplicate_id):
            return None
        return _build_redirect(self.duplicate_id)

    async def _write_entries(self, call_id: str) -> bool:
        """Write step 1. Return False if the tool must not start: its key has a later run, or it is redirected."""
        writes: list[Awaitable[Any]] = []
        if self._request.outer is not None:
            writes.append(self._register_with_parent(call_id, self._request.outer))
        if self._request.conversation is not None:
            writes.append(self._register_in_conversation(call_id, self._request.conversation))
        if self._identity.is_key and not self._run_number:
            writes.append(self._read_newest_run())
        if len(writes) == 1:
            await writes[0]  # this saves a task
        elif writes:
            await asyncio.gather(*writes)
        return self.newest_run <= self._run_number and self.duplicate_id is None

    async def _register_with_parent(self, call_id: str, parent: Run) -> None:
        nested_ledger = self._call_log.ledger(ledgers.nested_calls(str(parent.lineage)))
        keep_ms = max(run.tool.quiet_ms for run in parent.chain)  # the parent and its ancestors
        entry = NestedCallEntry(call_id, self._tool.name, parent.lineage.call_id)
        response = await nested_ledger.append(entry, keep_ms=keep_ms)
        if response is not None and not response.accepted:  # the parent's ledger is closed
            raise OuterCallEndedError

    async def _register_in_conversation(self, call_id: str, name: str) -> None:
        """Append the call to its conversation's ledger.

        Raise OuterCallEndedError if this agent started a rollback while the call waited, or SupersededError if a newer
        exclusive run has taken over.
        """
        conversation = self._call_log.ledger(ledgers.conversation(name))
        request_entry = self._build_request_entry(call_id)
        self._entry_sent_s = asyncio.get_running_loop().time()
        head = await conversation.append(request_entry, keep_ms=self._tool.quiet_ms)
        await self._check_exclusive_run(head)
        if self._wait_entry_number is not None:
            for record in await conversation.read_records(head, self._wait_entry_number):
                if isinstance(record.entry, RollbackStarted) and record.entry.agent == self._services.agent:
                    raise OuterCallEndedError("its conversation was rolled back while it waited")
        if request_entry.request_digest is not None and self.duplicate_id is None:
            await self._find_duplicate(request_entry, head)

    async def _check_exclusive_run(self, head: LedgerHead | None) -> None:
        if self._request.exclusive_run is not None:
            await self._request.exclusive_run.check(head)

    def _build_request_entry(self, call_id: str) -> CallRequested:
        """Build the conversation entry. An unkeyed finishing call adds a target digest for duplicate detection."""
        request, identity = self._request, self._identity
        digest = None
        if self._tool.finishes and not identity.is_key:
            digest = target_digest(request.target or self._tool.target(request.arguments))
        return CallRequested(
            call_id,
            self._tool.name,
            self._services.agent,
            parent_id=None if request.outer is None else request.outer.lineage.call_id,
            step=identity.step or None,
            first_run=identity.first_id if self._run_number else None,
            metadata=request.note,
            request_digest=digest,
        )

    async def _find_duplicate(self, entry: CallRequested, head: LedgerHead | None) -> None:
        """Set `duplicate_id` if this request should reuse the result of an earlier call in the conversation."""
        conversation = self._request.conversation
        if conversation is None or head is None:
            return
        detector = self._services.duplicate_calls
        duplicate_id = await detector.find_original(conversation, head, entry, self._tool, self._replaced_call_id)
        # This runs concurrently with the ToolCall, so the request may have moved to another call id meanwhile.
        if entry.first_id == self._identity.first_id:
            self.duplicate_id = duplicate_id

    async def _read_newest_run(self) -> None:
        """Load `newest_run` from the key's ledger: run 0 may have expired while a later run still exists."""
        self.newest_run = await fetch_newest_run(self._call_log, self._identity.first_id)

    # ---- resource claims and prior state -----------------------------------------------------------------------------

    async def complete(self, run: Run, free_resources: list[FreeResource]) -> bytes | None:
        """Finish all writes for an open run, and return the prior state, if the request reads one.

        Raise NoEffect if the tool must not start.
        """
        start_entry = None
        try:
            start_entry = await self._write_start(run, free_resources)
        except Exception as error:  # noqa: BLE001 - `before` is the user's
            self.error = error
        if run.is_late:  # aborted, or past its deadline
            run.apply(RunEvent.ABORTED)
        else:
            run.apply(RunEvent.REFUSED if start_entry is None else RunEvent.PREPARED)
        if start_entry is not None and run.phase is RunPhase.RUNNING:
            return start_entry.before
        if self.duplicate_id is not None:
            raise _build_redirect(self.duplicate_id)
        raise NoEffect(NOT_STARTED_PAYLOAD)

    async def _write_start(self, run: Run, free_resources: list[FreeResource]) -> StartEntry | None:
        """Await the entries, claim the resources and store the prior state. Return None if any is rejected."""
        if not await (self._entries_task or self._write_entries(run.call_id)):
            return None
        if asyncio.get_running_loop().time() - self._entry_sent_s > CALL_OPEN_TIMEOUT_S / 2:
            # Opening took so long that a newer exclusive run may have stopped waiting for this call.
            await self._check_exclusive_run(head=None)  # fetches the current head
        await self._record_key_use(run)
        if self._needs_legacy_barrier() and not await set_undo_barrier(self._call_log, run.ref):
            return None
        if not free_resources:  # the call needs none
            await self._protect_from_late_undo(run)
            return StartEntry(claims={})
        claims = await self._services.resources.claim(run, free_resources)
        if claims is None:
            return None
        before = None if self._request.before is None else await self._request.before()
        start_entry = StartEntry(claims, before)
        start_ledger = self._call_log.ledger(ledgers.tool_start(run.ref))
        response = await start_ledger.append(start_entry, keep_ms=max(ancestor.tool.quiet_ms for ancestor in run.chain))
        return start_entry if response is not None and response.accepted else None

    def _needs_legacy_barrier(self) -> bool:
        """Return whether older replicas may be running. If not, the barrier is deferred until the call is in doubt."""
        if not self._tool.finishes:
            return False
        return self._services.open_calls.older_replicas.may_be_running(self._tool.name, self._call_log.now_ms())

    async def _protect_from_late_undo(self, run: Run) -> None:
        """Record this call under its target if an undone duplicate may still return a late result.

        That result triggers another undo, possibly in a process that has not seen this call yet. The undo finds the
        entry and escalates instead of removing this call's effect.
        """
        arguments = self._request.arguments
        follows_undo = self.admission.follows_undo or self._replaced_call_id is not None
        if not follows_undo and not self._services.open_calls.may_get_late_result(self._tool, arguments):
            return
        target = compute_target(self._tool, arguments)
        if target is not None:
            target_ledger = self._call_log.ledger(ledgers.equal_calls(*target))
            await target_ledger.append(EqualCall(run.call_id), keep_ms=self._tool.quiet_ms)


def _build_redirect(duplicate_id: str) -> NoEffect:
    return NoEffect(json.dumps({SAME_AS_FIELD: duplicate_id}))
