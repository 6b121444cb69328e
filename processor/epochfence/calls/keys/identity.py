"""Map requests to call ids, so that a repeated request finds its earlier call instead of running the tool again.

An agent calls `book(seat=12)`, crashes, restarts and calls it again. The log admits one call per call_id, so the seat
is booked once if both requests arrive at the same id. The caller either supplies that id (`Identity`), or derives it
from a deduplication key, such as an order number (`Key`).

A call that left no effect may *run* again, under a call_id that derives from `first_id`, that of run 0. For example,
the booking "order-42" times out and is undone. The next request for "order-42" opens run 1.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect, parse_call_kind
from epochfence.calls.keys import used_keys
from epochfence.calls.ledgers import NewestRun
from epochfence.clients import call_ids
from epochfence.clients.outcomes import Cancelled
from epochfence.clients.round_trip import CallConflictError
from epochfence.protocol.events import ToolCall
from epochfence.wire.call_names import TRANSACTION

KEY_RETENTION_MS = 400 * 24 * 3600 * 1000

IsSame = Callable[[ToolCall], bool]
"""Return whether a stored ToolCall is this call, even though its bytes differ."""
AmbiguityCheck = Callable[[ToolCall], Exception | None]
"""Return an error if it is ambiguous whether a stored ToolCall is this call, otherwise None.

For example, the tool's parameters changed between a crash and the retry. Running the tool could then book twice, and
reusing the stored result could skip a booking, so the request must fail.
"""
ChangedIdSource = Callable[[CallLog, ToolCall], Awaitable[str]]
"""Choose another id for a request, given the different call that has its own."""


class Identity:
    """Identifies a call by its call_id. Without one, a random id is minted, and the call cannot be repeated.

    The log may have the call under an earlier id, from before an upgrade. Or the id may be taken, because the request
    has changed since the crash, say to `book(seat=14)`. So the runtime chooses in a loop:

        identity = Identity("msg-7", earlier=["old/msg-7"], changed_id="msg-7/b")
        while True:
            async with identity.choosing():
                await identity.choose(log)  # "old/msg-7" if the log has it, else "msg-7"
                state, is_new = ...  # try to open the call under identity.first_id
                if is_new or await identity.is_ours(log, state):  # if not, "msg-7/b" is next
                    identity.opened("book", is_new=is_new)
                    break

    `StepIdentity`, which numbers the calls of one model message, overrides the methods that do nothing here.
    """

    is_key = False
    """Whether this is a `Key`."""
    has_arguments = False
    """Whether this is the `Key` of a tool, whose requests must all have the same arguments."""
    step = ""
    """The agent's step, such as one model message, that made the call. When a step is replayed after a crash, a failed
    call does not run again if a later call of the step had an effect."""

    def __init__(
        self,
        call_id: str | None = None,
        *,
        is_same: IsSame = lambda _: False,
        changed_id: str | ChangedIdSource | None = None,
        earlier: Iterable[str] = (),
        doubt_about: AmbiguityCheck = lambda _: None,
    ) -> None:
        self.first_id = call_id or call_ids.mint()
        self.is_minted = not call_id
        self._is_same = is_same
        self._check_ambiguity = doubt_about
        self._id_if_request_changed = changed_id
        self._ids_before_upgrade = [earlier_id for earlier_id in earlier if earlier_id != call_id]

    def run_id(self, number: int) -> str:
        """Return the call_id of run `number`, counting from 0."""
        return build_run_id(self.first_id, number)

    def choosing(self) -> AbstractAsyncContextManager[object]:
        """Keep concurrent requests from choosing the same id."""
        return nullcontext()

    async def choose(self, calls: CallLog) -> None:
        """Switch to an earlier id if the log has a call under it."""
        while self._ids_before_upgrade:
            earlier_id = self._ids_before_upgrade.pop(0)
            if await calls.fetch_state(earlier_id) is not None:
                self.first_id = earlier_id
                self._ids_before_upgrade = []

    def opened(self, tool: str, *, is_new: bool) -> None:
        """Note that the call has opened under `first_id`, either just now (`is_new`) or for another request."""

    async def is_ours(self, calls: CallLog, state: CallState) -> bool:
        """Return whether the call at `first_id` is ours. If not, set `first_id` to the changed id, or raise."""
        if isinstance(state, Cancelled):  # cancelled before it opened, so there is no ToolCall to compare
            return True
        call = await calls.fetch_tool_call(self.first_id, state.incarnation)
        if self._is_same(call):
            return True
        if self._id_if_request_changed is None:
            message = f"call {self.first_id!r} already exists with another tool or other arguments"
            raise CallConflictError(message, state)
        error = await find_ambiguity_error(calls, self._check_ambiguity, [call])
        if error is not None:
            raise error
        changed_id = self._id_if_request_changed
        self.first_id = changed_id if isinstance(changed_id, str) else await changed_id(calls, call)
        self._id_if_request_changed = None
        return False

    @property
    def next_in_step(self) -> str | None:
        """The call_id of the next call in `step`, if predictable. A replay looks there for a later effect."""
        return None


class Key(Identity):
    """Identifies a call by a deduplication key. All requests with the key and the same arguments share one call.

    Say `charge(order=42, amount=20)` follows `charge(order=42, amount=10)`. Their `differences` are `["amount"]`, or
    None if they cannot be compared. The second request gets KeyConflictError. A transaction has nothing to compare.

    The key may be in the log under an `earlier` id, from before the tool was renamed, or under a `legacy` id, in a
    format of an old release. A legacy id may now belong to a different key, so `is_legacy` must confirm the call.

    A tenant's key may also be there under one of `former_ids`, from before there were tenants.

    `run_id` maps a run number to its call_id. It overrides the default format, and also any `earlier` or `legacy` id.
    """

    is_key = True

    def __init__(
        self,
        call_id: str,
        *,
        run_id: Callable[[int], str] | None = None,
        earlier: Iterable[str] = (),
        step: str = "",
        legacy: Iterable[str] = (),
        is_legacy: Callable[[ToolCall], bool] = lambda _: False,
        differences: Callable[[ToolCall], list[str] | None] | None = None,
        former_ids: Iterable[str] = (),
    ) -> None:
        self.former_ids = list(former_ids)
        self.differences = differences
        self.has_arguments = differences is not None
        self._legacy_ids = list(legacy)
        self._legacy_call_has_our_key = is_legacy
        super().__init__(call_id, earlier=[*earlier, *self._legacy_ids])
        self._run_id = run_id
        self.step = step

    def run_id(self, number: int) -> str:
        """Return the call_id of run `number`, counting from 0."""
        return self._run_id(number) if self._run_id else build_run_id(self.first_id, number)

    async def choose(self, calls: CallLog) -> None:
        """Switch to the first `earlier` or `legacy` id that may have an effect, which a new id would duplicate."""
        earlier_ids = self._ids_before_upgrade
        self._ids_before_upgrade = []
        if not earlier_ids:
            return
        effects = await asyncio.gather(*(self._may_have_effect(calls, call_id) for call_id in earlier_ids))
        for call_id, has_effect in zip(earlier_ids, effects, strict=True):
            if has_effect and (call_id not in self._legacy_ids or await self._legacy_id_belongs_to_key(calls, call_id)):
                self.first_id = call_id
                return

    async def _may_have_effect(self, calls: CallLog, first_id: str) -> bool:
        if await has_run_with_effect(calls, first_id):
            return True
        return first_id not in self._legacy_ids and await _has_expired_run_with_effect(calls, first_id)

    async def _legacy_id_belongs_to_key(self, calls: CallLog, call_id: str) -> bool:
        state = await calls.fetch_state(call_id)
        if state is None or isinstance(state, Cancelled):
            return False
        return self._legacy_call_has_our_key(await calls.fetch_tool_call(call_id, state.incarnation))

    async def is_ours(self, calls: CallLog, state: CallState) -> bool:
        """Return True: the key alone identifies the call."""
        return True


async def find_ambiguity_error(
    calls: CallLog, check: AmbiguityCheck, candidates: Iterable[ToolCall]
) -> Exception | None:
    """Return the error for the first candidate that may be this call and may have an effect."""
    for call in candidates:
        error = check(call)
        if error is not None and await has_run_with_effect(calls, call.call_id):
            return error
    return None


def build_run_id(first_id: str, number: int) -> str:
    return call_ids.for_business_key("again", first_id, str(number)) if number else first_id


async def find_run_with_effect(call_log: CallLog, run_id: Callable[[int], str], number: int = 0) -> CallState | None:
    """Return the state of the first run, from `number` on, that may have had an effect, or None."""
    while has_no_effect(state := await call_log.fetch_state(run_id(number))):
        number += 1
    return state


async def has_run_with_effect(call_log: CallLog, first_id: str) -> bool:
    return await find_run_with_effect(call_log, partial(build_run_id, first_id)) is not None


async def _has_expired_run_with_effect(call_log: CallLog, first_id: str) -> bool:
    call_id = first_id
    key_use = await used_keys.fetch_lasting_use(call_log, call_id)
    if key_use is not None and key_use.next_run:
        call_id = build_run_id(first_id, key_use.next_run)
        key_use = await used_keys.fetch_lasting_use(call_log, call_id)
    return key_use is not None and key_use.may_have_effect and await call_log.may_have_effect(call_id) is not False


async def fetch_newest_run(call_log: CallLog, first_id: str) -> int:
    """Return a key's newest run number. No earlier run has an effect."""
    newest = await call_log.ledger(ledgers.key_runs(first_id)).fetch_newest_entry()
    return 0 if newest is None else newest.number


async def advance_newest_run(call_log: CallLog, first_id: str, number: int) -> int:
    """Raise a key's stored run number to at least `number`, and return the resulting value.

    Calls expire from the log. Once an undone run 0 has expired, its id looks unused, so a request would overlook run 1
    and send run 0's idempotency key to the backend again. The number is therefore kept in a ledger, an append-only list
    in the log with its own retention.
    """
    if parse_call_kind(first_id) != TRANSACTION:  # that has no effect of its own to remember
        number = await used_keys.record_next_run(call_log, first_id, number)
    ledger = call_log.ledger(ledgers.key_runs(first_id))
    while True:
        head = await ledger.fetch_head(keep_ms=KEY_RETENTION_MS)
        newest = await ledger.read_newest_record(head)
        if newest is not None and newest.entry.number >= number:
            return newest.entry.number
        response = await ledger.append(NewestRun(number), expect=head.count, keep_ms=KEY_RETENTION_MS)
        # The append is a compare-and-set. If another writer was first, read its number.
        if response.accepted:
            return number
