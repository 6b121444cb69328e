"""List a call under its conversation and its parent call, so that a rollback of either finds it.

These lists are *ledgers*: named append-only lists in the log. Reading or appending returns a *head*, with the ledger's
length, or None during an upgrade in which the log has no ledgers yet.

Registering also reveals whether the tool must not start, because:

- the parent has ended, or the conversation was rolled back (OuterCallEndedError);
- a newer agent turn has taken over the conversation (SupersededError);
- the call repeats an earlier one, and is redirected to that one's result;
- a later run of the call exists.

The log accepts each call_id once, so a call that is made again, say after an undo, gets a new one. These are its
*runs*, numbered from 0. The call_id of run 0 is `first_id`, or `base_id` in a ledger entry.

With forward recovery, a `book(12)` that times out is still completed in the background. If the model repeats it under a
new call_id, the seat would be booked twice. So the new call is *redirected*: it fails with a NoEffect error that names
the original, and its request then waits for that call.
"""

import asyncio
import json
from collections.abc import Awaitable
from typing import Any

from epochfence.calls.exclusive_runs import CALL_OPEN_TIMEOUT_S, SupersededError
from epochfence.calls.finishing.duplicate_calls import target_digest
from epochfence.calls.request import OuterCallEndedError, Request, Services
from epochfence.calls.run_sequence import RunSequence
from epochfence.calls.run_state import ToolExecution
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.ledgers import LedgerHead
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, CallWaiting, NestedCallEntry, RollbackStarted
from epochfence.protocol.conventions.no_effect import SAME_AS_FIELD


class Registration:
    """Registers one request. The usual order is:

    1. `check_for_duplicate` and `record_waiting`, only if other calls block the request.
    2. `start_early`, while the call is being opened in the log, or else `register_if_deferred` afterwards.
    3. `complete` before the tool's first attempt, or `try_register` before a retry.
    """

    def __init__(self, services: Services, request: Request, runs: RunSequence) -> None:
        self._services = services
        self._call_log = services.call_log
        self._request = request
        self._tool = request.tool
        self._runs = runs
        self.original_id: str | None = None
        """The call_id to which this call is redirected: that of a separate, identical call."""
        self._task: asyncio.Task[bool] | None = None
        self._has_started_early = False
        self._entry_sent_s = 0.0
        self._wait_entry_number: int | None = None

    def reset(self) -> None:
        """Prepare to register the request's next run."""
        self._task = None
        self.original_id = None

    async def record_waiting(self) -> None:
        """Mark in the conversation's ledger where this request started to wait, once.

        A rollback cannot find a call that has not opened yet. So after the wait, `_register_in_conversation` checks
        whether a rollback has started since this mark.
        """
        if self._request.conversation is None or self._wait_entry_number is not None:
            return
        conversation = self._call_log.ledger(ledgers.conversation(self._request.conversation))
        wait_entry = CallWaiting(self._tool.name, self._services.agent)
        head = await conversation.append(wait_entry, keep_ms=self._tool.quiet_ms)
        self._wait_entry_number = None if head is None else head.count
        await self._raise_if_superseded(head)

    async def check_for_duplicate(self, call_id: str) -> bool:
        """Return whether the call will be redirected, without registering it."""
        request_entry = self._build_request_entry(call_id)
        if self._request.conversation is not None and request_entry.request_digest is not None:
            head = await self._call_log.ledger(ledgers.conversation(self._request.conversation)).fetch_head()
            await self._find_original(request_entry, head)
        return self.original_id is not None

    def start_early(self, call_id: str) -> None:
        """Register in the background while the call is being opened, which saves a round trip.

        Only the first run that the request tries is registered this early. If the log already had that run, it may have
        the next ones too, so those are registered only when the tool is about to start.
        """
        self._task = None
        if not self._has_started_early:
            self._task = self._services.spawn(self._register_and_check(call_id))
        self._has_started_early = True

    async def register_if_deferred(self, call_id: str) -> None:
        """Register now, if `start_early` was skipped to compare arguments with an existing call first."""
        if not self._has_started_early:
            self.start_early(call_id)
            await self.try_register(call_id)

    async def complete(self, call_id: str) -> bool:
        """Return whether the tool may start. Raises OuterCallEndedError or SupersededError."""
        may_start = await (self._task or self._register_and_check(call_id))
        if may_start and asyncio.get_running_loop().time() - self._entry_sent_s > CALL_OPEN_TIMEOUT_S / 2:
            # A newer turn that sees the entry waits only CALL_OPEN_TIMEOUT_S for the call to open. It may have gone on
            # without this call, so check again.
            await self._raise_if_superseded(head=None)
        return may_start

    async def try_register(self, call_id: str) -> bool:
        """Register at most once, and return whether the tool may start. Both errors of `complete` count as False."""
        if self._task is None:
            self._task = self._services.spawn(self._register_and_check(call_id))
        try:
            return await self._task
        except (OuterCallEndedError, SupersededError):
            return False

    async def infer_opener_redirect(self, call_id: str) -> NoEffect | None:
        """Return the redirect with which to close a call that another process opened, or None if that is unsafe.

        Process A opens a repeat of `book(12)`, and dies before redirecting it. Process B may do so instead, but only if
        the call was already a duplicate when A checked. Otherwise A may have started the tool.
        """
        conversation = self._request.conversation
        was_redirected = self._runs.identity is not self._request.identity
        if conversation is None or was_redirected or self._runs.number > 0:
            return None
        may_start = await self.try_register(call_id)
        if may_start or self.original_id is None:
            return None
        entry = self._build_request_entry(call_id)
        if not self._services.duplicate_calls.was_always_duplicate(conversation, entry, self.original_id):
            return None
        return self.build_redirect()

    async def _register_and_check(self, call_id: str) -> bool:
        """Register the call, and return whether the tool may start."""
        round_trips: list[Awaitable[Any]] = []
        if self._request.outer is not None:
            round_trips.append(self._register_with_parent(call_id, self._request.outer))
        if self._request.conversation is not None:
            round_trips.append(self._register_in_conversation(call_id, self._request.conversation))
        if self._runs.identity.is_key and self._runs.number == 0:
            # Run 0 of a key such as `order-42` looks unused once it has expired, although later runs may exist.
            round_trips.append(self._runs.load_newest_number())
        if len(round_trips) == 1:
            await round_trips[0]  # this saves a task
        elif round_trips:
            await asyncio.gather(*round_trips)
        has_newer_run = self._runs.newest_stored_number > self._runs.number
        return not has_newer_run and self.original_id is None

    async def _register_with_parent(self, call_id: str, parent: ToolExecution) -> None:
        # A tool that asks for user input resumes as a new call. Both share a `lineage`, and so this ledger.
        nested_ledger = self._call_log.ledger(ledgers.nested_calls(str(parent.lineage)))
        keep_ms = max(execution.tool.quiet_ms for execution in parent.chain)  # the parent and its ancestors
        entry = NestedCallEntry(call_id, self._tool.name, parent.lineage.call_id)
        response = await nested_ledger.append(entry, keep_ms=keep_ms)
        if response is not None and not response.accepted:  # the parent's ledger is closed
            raise OuterCallEndedError

    async def _register_in_conversation(self, call_id: str, name: str) -> None:
        conversation = self._call_log.ledger(ledgers.conversation(name))
        request_entry = self._build_request_entry(call_id)
        self._entry_sent_s = asyncio.get_running_loop().time()
        head = await conversation.append(request_entry, keep_ms=self._tool.quiet_ms)
        await self._raise_if_superseded(head)
        if self._wait_entry_number is not None:
            for record in await conversation.read_records(head, self._wait_entry_number):
                if isinstance(record.entry, RollbackStarted) and record.entry.agent == self._services.agent:
                    raise OuterCallEndedError("its conversation was rolled back while it waited")
        if request_entry.request_digest is not None and self.original_id is None:
            await self._find_original(request_entry, head)

    async def _raise_if_superseded(self, head: LedgerHead | None) -> None:
        """Raise SupersededError if a newer turn or rollback took over the conversation. A missing head is fetched."""
        if self._request.exclusive_run is not None:  # the agent's turn, unrelated to the runs of a call
            await self._request.exclusive_run.check(head)

    def _build_request_entry(self, call_id: str) -> CallRequested:
        request, identity = self._request, self._runs.identity
        return CallRequested(
            call_id,
            self._tool.name,
            self._services.agent,
            parent_id=None if request.outer is None else request.outer.lineage.call_id,
            step=identity.step or None,
            rerun_of=identity.first_id if self._runs.number else None,
            metadata=request.note,
            request_digest=self._compute_digest(),
        )

    def _compute_digest(self) -> str | None:
        """Return the value that identical requests share, or None if an undo or a key already prevents duplicates."""
        request = self._request
        if not request.tool.finishes or self._runs.identity.is_key:
            return None
        return target_digest(request.target or request.tool.target(request.arguments))

    async def _find_original(self, entry: CallRequested, head: LedgerHead | None) -> None:
        """Set `original_id` by searching the conversation's list of calls, which ends at `head`."""
        conversation = self._request.conversation
        if conversation is None or head is None:
            return
        original_id = await self._services.duplicate_calls.find_original(
            conversation, head, entry, self._request.tool, self._runs.undone_run_id
        )
        # The request may have moved on to another call_id during the search.
        if entry.base_id == self._runs.identity.first_id:
            self.original_id = original_id

    def build_redirect(self) -> NoEffect:
        return NoEffect(json.dumps({SAME_AS_FIELD: self.original_id}))
