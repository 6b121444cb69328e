"""All that a request writes before its tool may start.

1. Its entries in its conversation and in its outer call. They travel with the ToolCall. A rollback and the undo of the
   outer call find the call by them. During an upgrade, a finishing call also bars the older replicas.
   A keyed call records that its key is used. The call of a superseded run is refused.
2. Its claims on its resources.
3. The old state, in its `start` ledger.

The tool does not start if any of these is refused.
"""

import asyncio
import json
from collections.abc import Awaitable
from typing import Any

from epochfence.calls import used_keys
from epochfence.calls.call_log import TRANSACTION, kind_of
from epochfence.calls.earlier_call_wait import EarlierCallWait
from epochfence.calls.exclusive_runs import OPENING_WAIT_S, SupersededError
from epochfence.calls.finishing.duplicate_calls import target_digest
from epochfence.calls.identity import Identity, newest_run
from epochfence.calls.open_calls import target_of
from epochfence.calls.request import OuterCallEndedError, Request, Services
from epochfence.calls.resources import Free
from epochfence.calls.run_state import Phase, Run, RunEvent
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.ledgers import LedgerHead
from epochfence.compat.calls.undo_barrier import bar_older_replicas
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import (
    CallRef,
    CallRequested,
    CallWaits,
    EqualCall,
    InnerCallEntry,
    RollbackBegun,
    StartEntry,
)
from epochfence.protocol.conventions.no_effect import NOT_STARTED_PAYLOAD, SAME_AS


class Prerequisites:
    """The entries of one request. Call `begin_run` before each run that the request may open."""

    def __init__(self, services: Services, request: Request, waiting: EarlierCallWait) -> None:
        self._services = services
        self._calls = services.calls
        self._request = request
        self._tool = request.tool
        self.waiting = waiting
        self._identity = request.identity
        self._number = 0
        self._replaces: str | None = None
        self._entries: asyncio.Task[bool] | None = None
        self._has_sent_entries = False
        self._entry_sent_s = 0.0
        self._waits_since: int | None = None
        """The number of the conversation's entry which says that this request waits."""
        self.equal_call: str | None = None
        """The first call_id of an earlier call whose answer this request gets, in place of starting its tool."""
        self.newest_run = 0
        """For a key: the log has the runs before this one as without an effect."""
        self.error: BaseException | None = None
        """The reason why the tool did not start, if another run cannot help."""

    def begin_run(self, identity: Identity, number: int, replaces: str | None) -> None:
        """Prepare for the run `number` of a call.

        `replaces` is the call_id of the run before this one, if that run was given up and is undone.
        """
        self._identity = identity
        self._number = number
        self._replaces = replaces
        self._entries = None
        self.equal_call = None

    # ---- while the request waits ------------------------------------------------------------------------------------

    async def record_waiting(self) -> None:
        """Enter once into the conversation that this request waits.

        A waiting call is not in the log yet. By this entry it sees a rollback that begins while it waits.
        """
        if self._request.conversation is None or self._waits_since is not None:
            return
        conversation = self._calls.ledger(ledgers.conversation(self._request.conversation))
        waits = CallWaits(self._tool.name, self._services.agent)
        head = await conversation.append(waits, keep_ms=self._tool.quiet_ms)
        self._waits_since = None if head is None else head.count
        await self._check_exclusive_run(head)

    async def look_for_equal_call(self, call_id: str) -> None:
        """Set `equal_call` before the call opens. A request that follows an equal call waits for no resource."""
        requested = self._requested(call_id)
        if self._request.conversation is not None and requested.target is not None:
            head = await self._calls.ledger(ledgers.conversation(self._request.conversation)).head()
            await self._find_equal_call(requested, head)

    # ---- 1. the entries ---------------------------------------------------------------------------------------------

    def send_entries(self, call_id: str) -> None:
        """Send the entries beside the request's first ToolCall. A later ToolCall often finds another call's id."""
        self._entries = None
        if not self._has_sent_entries:
            self._entries = self._services.spawn(self._write_entries(call_id))
        self._has_sent_entries = True

    async def enter_repetition(self, call_id: str) -> None:
        """Write the entries of a request that has held them back until it knew the call with its key."""
        if not self._has_sent_entries:
            self.send_entries(call_id)
            await self._may_take_over(call_id)

    @property
    def has_business_key(self) -> bool:
        """Whether the call has a key of its author. A transaction's name is a key too, but it sends no request."""
        return self._identity.is_key and kind_of(self._identity.first_id) != TRANSACTION

    async def _record_key_use(self, run: Run) -> None:
        if self.has_business_key and run.shares_uuid is None:
            run.shares_uuid = await used_keys.record_start(self._calls, CallRef(run.call_id, run.incarnation))

    async def may_try_again(self, run: Run) -> bool:
        """Whether the request may begin a further try. A rollback, or a later call in the way, forbids it."""
        # A rollback closes this ledger when it begins, and cancels the call only after the undos of later calls.
        is_in_rollback = await self._calls.ledger(ledgers.inner(str(run.lineage))).is_closed()
        if is_in_rollback or not await self._may_take_over(run.call_id):
            return False
        await self._record_key_use(run)  # the opener may have died before it could
        return True

    async def _may_take_over(self, call_id: str) -> bool:
        """Wait for the entries of a request that repeats a call. Returns whether it may start the tool."""
        if self._entries is None:
            self._entries = self._services.spawn(self._write_entries(call_id))
        try:
            return await self._entries
        except (OuterCallEndedError, SupersededError):
            return False

    async def refusal_of_opener(self, call_id: str) -> NoEffect | None:
        """For a request that repeats a call: the refusal that its opener owes if the call only stands for an equal one.

        Returns None if the opener may have started the tool.
        """
        conversation = self._request.conversation
        is_own_first_run = self._identity is self._request.identity and not self._number
        if conversation is None or not is_own_first_run:
            return None
        if await self._may_take_over(call_id) or self.equal_call is None:
            return None
        equal_calls = self._services.equal_calls
        if not equal_calls.has_every_request_followed(conversation, self._requested(call_id), self.equal_call):
            return None
        return _same_as(self.equal_call)

    async def _write_entries(self, call_id: str) -> bool:
        """Enter the call into its outer call and its conversation. Returns whether the tool may start.

        It may not if the key has a later run, or if the request gets the answer of an equal call.
        """
        writes: list[Awaitable[Any]] = []
        if self._request.outer is not None:
            writes.append(self._enter_outer_call(call_id, self._request.outer))
        if self._request.conversation is not None:
            writes.append(self._enter_conversation(call_id, self._request.conversation))
        if self._identity.is_key and not self._number:
            writes.append(self._read_newest_run())
        if len(writes) == 1:
            await writes[0]  # this saves a task
        elif writes:
            await asyncio.gather(*writes)
        return self.newest_run <= self._number and self.equal_call is None

    async def _enter_outer_call(self, call_id: str, outer: Run) -> None:
        """Append the call to its outer call's ledger. Raises OuterCallEndedError if that ledger is closed."""
        inner = self._calls.ledger(ledgers.inner(str(outer.lineage)))
        keep_ms = max(run.tool.quiet_ms for run in outer.chain)
        entered = await inner.append(InnerCallEntry(call_id, self._tool.name, outer.lineage.call_id), keep_ms=keep_ms)
        if entered is not None and not entered.accepted:
            raise OuterCallEndedError

    async def _enter_conversation(self, call_id: str, name: str) -> None:
        """Append the call to its conversation's ledger, so that a rollback and a history find it.

        Raises OuterCallEndedError if this agent has begun a rollback of the conversation while the call waited.
        Raises SupersededError.
        """
        conversation = self._calls.ledger(ledgers.conversation(name))
        requested = self._requested(call_id)
        self._entry_sent_s = asyncio.get_running_loop().time()
        head = await conversation.append(requested, keep_ms=self._tool.quiet_ms)
        await self._check_exclusive_run(head)
        if self._waits_since is not None:
            for later in await conversation.entries(head, self._waits_since):
                if isinstance(later.entry, RollbackBegun) and later.entry.agent == self._services.agent:
                    raise OuterCallEndedError("its conversation was rolled back while it waited")
        if requested.target is not None and self.equal_call is None:
            await self._find_equal_call(requested, head)

    async def _check_exclusive_run(self, head: LedgerHead | None) -> None:
        if self._request.exclusive_run is not None:
            await self._request.exclusive_run.check(head)

    def _requested(self, call_id: str) -> CallRequested:
        """The entry for this call in its conversation's ledger. A finishing call without a key names its target."""
        request, identity = self._request, self._identity
        digest = None
        if self._tool.finishes and not identity.is_key:
            digest = target_digest(request.target or self._tool.target(request.arguments))
        return CallRequested(
            call_id,
            self._tool.name,
            self._services.agent,
            outer=None if request.outer is None else request.outer.lineage.call_id,
            step=identity.step or None,
            first_run=identity.first_id if self._number else None,
            note=request.note,
            target=digest,
        )

    async def _find_equal_call(self, requested: CallRequested, head: LedgerHead | None) -> None:
        """Set `equal_call` to the earlier call of the conversation whose answer this request gets, if there is one."""
        conversation = self._request.conversation
        if conversation is None or head is None:
            return
        equal_calls = self._services.equal_calls
        equal_call = await equal_calls.to_follow(conversation, head, requested, self._tool, self._replaces)
        # The entries travel beside the ToolCall, so the request may have gone on to another call meanwhile.
        if requested.first_id == self._identity.first_id:
            self.equal_call = equal_call

    async def _read_newest_run(self) -> None:
        """Set `newest_run` from the key's ledger. The log may have forgotten the first run, and know a later one."""
        self.newest_run = await newest_run(self._calls, self._identity.first_id)

    # ---- 2. and 3. the claims and the old state ---------------------------------------------------------------------

    async def enter(self, run: Run, free: list[Free]) -> bytes | None:
        """Finish the steps for a run that this request has opened. Returns the old state, if the request reads one.

        Raises NoEffect if the tool must not start.
        """
        start = None
        try:
            start = await self._write_start(run, free)
        except Exception as error:  # noqa: BLE001 - `before` is the user's
            self.error = error
        if run.is_late:
            run.apply(RunEvent.GIVEN_UP)
        else:
            run.apply(RunEvent.REFUSED if start is None else RunEvent.ENTERED)
        if start is not None and run.phase is Phase.RUNNING:
            return start.before
        if self.equal_call is not None:
            raise _same_as(self.equal_call)
        raise NoEffect(NOT_STARTED_PAYLOAD)

    async def _write_start(self, run: Run, free: list[Free]) -> StartEntry | None:
        """Wait for the entries, claim the resources, and store the old state. None if any of these is refused."""
        if not await (self._entries or self._write_entries(run.call_id)):
            return None
        if asyncio.get_running_loop().time() - self._entry_sent_s > OPENING_WAIT_S / 2:
            await self._check_exclusive_run(None)  # a newer run may have stopped waiting for this call to open
        await self._record_key_use(run)
        if self._needs_bar() and not await bar_older_replicas(self._calls, CallRef(run.call_id, run.incarnation)):
            return None
        if not free:
            await self._warn_later_undos(run)
            return StartEntry({})
        claims = await self._services.resources.claim(run, free)
        if claims is None:
            return None
        before = None if self._request.before is None else await self._request.before()
        start = StartEntry(claims, before)
        starts = self._calls.ledger(ledgers.start(CallRef(run.call_id, run.incarnation)))
        entered = await starts.append(start, keep_ms=max(around.tool.quiet_ms for around in run.chain))
        return start if entered is not None and entered.accepted else None

    def _needs_bar(self) -> bool:
        """The bar costs a request. So outside of an upgrade, a call gets it only when it is in doubt."""
        if not self._tool.finishes:
            return False
        return self._services.unfinished.older_replicas.may_run(self._tool.name, self._calls.now_ms())

    async def _warn_later_undos(self, run: Run) -> None:
        """Enter this call into the ledger of its target, if an equal, earlier call may still answer.

        A late answer causes another undo, perhaps in a process that has not read of this call yet. That undo finds the
        entry, and escalates in place of removing this call's effect.
        """
        arguments = self._request.arguments
        follows_an_undo = self.waiting.follows_an_undo or self._replaces is not None
        if not follows_an_undo and not self._services.unfinished.awaits_late_answer(self._tool, arguments):
            return
        target = target_of(self._tool, arguments)
        if target is not None:
            equal_calls = self._calls.ledger(ledgers.equal(*target))
            await equal_calls.append(EqualCall(run.call_id), keep_ms=self._tool.quiet_ms)


def _same_as(equal_call: str) -> NoEffect:
    """The refusal of a call whose caller gets the answer of `equal_call`."""
    return NoEffect(json.dumps({SAME_AS: equal_call}))
