"""Map requests to call ids, so that a repeated request finds its earlier call instead of running the tool again.

An agent calls `book(seat=12)`, crashes, restarts and calls it again. The log admits one call per call_id, so the seat
is booked once if both requests arrive at the same id. Each class here is one way to get there:

- `Identity`: the caller supplies the id.
- `Key`: the id comes from a business key, such as an order number.
- `StepIdentity`: the calls of a *step*, a unit of work that is retried as a whole, get numbered ids.

`lifecycle.Call` drives all three with the same loop, holding the `choosing` lock during each pass:

1. `choose` puts a candidate id in `base_id`, and `Call` tries to open a call with it.
2. If the id is taken, `is_ours` compares that call with the request. If it is another one, the loop starts over.
3. `opened` confirms the id.

A call that left no effect, or a keyed call that was undone, may be executed again. Each such *run* needs its own
call_id: `base_id` is that of run 0, and `run_id` derives the others.
"""

import asyncio
from collections.abc import Callable, Hashable, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect
from epochfence.clients import call_ids
from epochfence.clients.outcomes import Cancelled
from epochfence.clients.round_trip import CallConflictError
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import NewestRun
from epochfence.protocol.conventions.relations import CONVERSATION_LABEL
from epochfence.protocol.events import ToolCall
from epochfence.system.attribute_alias import Alias

log = Logger()

KEY_RETENTION_MS = 400 * 24 * 3600 * 1000
"""How long a key's newest run number is retained. See `advance_newest_run`."""

IsSame = Callable[[ToolCall], bool]
"""Return whether a stored ToolCall is this call, even though its bytes differ."""
AmbiguityCheck = Callable[[ToolCall], Exception | None]
"""Return an error if it is unclear whether a stored ToolCall is this call, otherwise None.

For example, the tool's parameters changed between a crash and the retry. Running the tool could then book twice, and
reusing the stored result could skip a booking, so the request must fail.
"""


def build_run_id(base_id: str, number: int) -> str:
    return call_ids.for_business_key("again", base_id, str(number)) if number else base_id


class Identity:
    """Identifies a call by its call_id. Without one, a random id is used and the call cannot be repeated.

    If the log already has a call with this id but different bytes, the first matching case applies:

    1. `is_same` accepts that call: the request is a repeat of it.
    2. There is no `changed_id`: CallConflictError is raised.
    3. `doubt_about` returns an error, and that call may have an effect: the error is raised.
    4. The request is a different call, and falls back on `changed_id`.

    `earlier` lists the ids that older releases may have given this call. The first that exists replaces `call_id`.
    """

    is_key = False
    refuses_conflicts = False
    step = ""
    """The name of the call's step, stored in its conversation entry."""

    def __init__(
        self,
        call_id: str | None = None,
        *,
        is_same: IsSame = lambda _: False,
        changed_id: str | None = None,
        earlier: Iterable[str] = (),
        doubt_about: AmbiguityCheck = lambda _: None,
    ) -> None:
        self.base_id = call_id or call_ids.mint()
        self.is_random = not call_id
        self._is_same = is_same
        self._check_ambiguity = doubt_about
        self._fallback_id = changed_id
        self._former_ids = [former_id for former_id in earlier if former_id != call_id]

    def run_id(self, number: int) -> str:
        """Return the call_id of run `number`, counting from 0."""
        return build_run_id(self.base_id, number)

    def choosing(self) -> AbstractAsyncContextManager[object]:
        """Return the lock to hold from `choose` until `opened` or `is_ours`."""
        return nullcontext()

    async def choose(self, calls: CallLog) -> None:
        """Set `base_id` to the call_id that is tried next."""
        while self._former_ids:
            former_id = self._former_ids.pop(0)
            if await calls.fetch_state(former_id) is not None:
                self.base_id = former_id
                self._former_ids = []

    def opened(self, tool: str, *, is_new: bool) -> None:
        """Confirm `base_id` as this call's id. `is_new` is True if this request opened the call."""

    async def is_ours(self, calls: CallLog, state: CallState) -> bool:
        """Return whether the call at `base_id` is this call. If not, move on to the fallback id for the next pass."""
        if isinstance(state, Cancelled):  # cancelled before it opened, so there is no ToolCall to compare
            return True
        call = await calls.fetch_tool_call(self.base_id, state.incarnation)
        if self._is_same(call):
            return True
        if self._fallback_id is None:
            message = f"call {self.base_id!r} already exists with another tool or other arguments"
            raise CallConflictError(message, state)
        error = await self._find_ambiguity_error(calls, [call])
        if error is not None:
            raise error
        self.base_id = self._fallback_id
        self._fallback_id = None
        return False

    async def _find_ambiguity_error(self, call_log: CallLog, candidates: Iterable[ToolCall]) -> Exception | None:
        """Return the error for the first candidate that may be this call and may have an effect."""
        for call in candidates:
            error = self._check_ambiguity(call)
            if error is not None and await _has_run_with_effect(call_log, call.call_id):
                return error
        return None

    @property
    def next_in_step(self) -> str | None:
        """The call_id of the step's next call."""
        return None

    # Released names.
    first_id = Alias[str]("base_id")
    is_minted = Alias[bool]("is_random")


class Key(Identity):
    """Identifies a call by a business key. All requests with the key share one call, whatever their arguments.

    - `run_id`: maps a run number to its call_id, overriding the default format.
    - `earlier`: the key's ids under earlier versions of the tool.
    - `legacy`: its ids in the formats of earlier releases. Such an id may now belong to a different key, so it is used
      only if `is_legacy` confirms that an earlier release opened the call.
    - `differences`: returns the parameters in which a stored call differs from this request.
    - `refuses_conflicts`: if any differ, do not reuse the stored call's outcome (see `key_conflicts`).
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
        differences: Callable[[ToolCall], list[str]] = lambda _: [],
        refuses_conflicts: bool = False,
    ) -> None:
        self.differences = differences
        self.refuses_conflicts = refuses_conflicts
        self._legacy_ids = list(legacy)
        self._is_legacy = is_legacy
        super().__init__(call_id, earlier=[*earlier, *self._legacy_ids])
        self._run_id = run_id
        self.step = step

    def run_id(self, number: int) -> str:
        """Return the call_id of run `number`, counting from 0."""
        return (self._run_id or partial(build_run_id, self.base_id))(number)

    async def choose(self, calls: CallLog) -> None:
        """Switch to the first `earlier` or `legacy` id that may have an effect, which a new id would duplicate."""
        former_ids = self._former_ids
        self._former_ids = []
        if not former_ids:
            return
        effects = await asyncio.gather(*(_has_run_with_effect(calls, call_id) for call_id in former_ids))
        for call_id, has_effect in zip(former_ids, effects, strict=True):
            if has_effect and (call_id not in self._legacy_ids or await self._is_legacy_call(calls, call_id)):
                self.base_id = call_id
                return

    async def _is_legacy_call(self, call_log: CallLog, call_id: str) -> bool:
        state = await call_log.fetch_state(call_id)
        if state is None or isinstance(state, Cancelled):
            return False
        return self._is_legacy(await call_log.fetch_tool_call(call_id, state.incarnation))

    async def is_ours(self, calls: CallLog, state: CallState) -> bool:
        """Return True: the key alone identifies the call."""
        return True


async def find_run_with_effect(call_log: CallLog, run_id: Callable[[int], str], number: int = 0) -> CallState | None:
    """Return the state of the first run, from `number` on, that may have had an effect, or None."""
    while has_no_effect(state := await call_log.fetch_state(run_id(number))):
        number += 1
    return state


async def _has_run_with_effect(call_log: CallLog, base_id: str) -> bool:
    return await find_run_with_effect(call_log, partial(build_run_id, base_id)) is not None


async def fetch_newest_run(call_log: CallLog, base_id: str) -> int:
    """Return a key's newest run number. No earlier run has an effect."""
    newest = await call_log.ledger(ledgers.key_runs(base_id)).fetch_newest_entry()
    return 0 if newest is None else newest.number


async def advance_newest_run(call_log: CallLog, base_id: str, number: int) -> int:
    """Raise a key's stored run number to at least `number`, and return the resulting value.

    Calls expire from the log. Once an undone run 0 has expired, its id looks unused, so a request would overlook run 1
    and send run 0's idempotency key to the backend again. The number is therefore kept in a ledger, an append-only list
    in the log with its own retention. A processor held at an older rules version has no ledgers: their methods then
    return None, and nothing is stored.
    """
    ledger = call_log.ledger(ledgers.key_runs(base_id))
    while (head := await ledger.fetch_head(keep_ms=KEY_RETENTION_MS)) is not None:
        newest = await ledger.read_newest_record(head)
        if newest is not None and newest.entry.number >= number:
            return newest.entry.number
        response = await ledger.append(NewestRun(number), expect=head.count, keep_ms=KEY_RETENTION_MS)
        # The append is a compare-and-set. If another writer was first, read its number.
        if response is None or response.accepted:
            break
    return number


# ---- the calls of a step --------------------------------------------------------------------------------------------


class StepSlots:
    """What one attempt of a step knows about the step's numbered ids (slots). Its `StepIdentity` objects share this.

    A retry may make its calls in another order, so they are matched by content. Suppose that the first attempt put
    `book_flight` in slot 0 and `book_hotel` in slot 1. The retry starts out knowing nothing:

    1. `book_hotel` tries slot 0 and finds the flight, which goes into `unmatched_calls`. Then slot 1 matches.
    2. `book_flight` finds itself in `unmatched_calls`, and takes slot 0.
    3. `book_car` tries slot 2, which is empty, so it runs as a new call.

    An empty slot ends the search, so there must be no gaps. That is why calls choose one at a time, under `lock`.

    `slot_id` maps a slot to its call_id. With `merges_duplicates`, identical calls within one attempt share a slot.
    """

    def __init__(self, slot_id: Callable[[int], str], name: str, *, merges_duplicates: bool) -> None:
        self.slot_id = slot_id
        self.name = name
        self.merges_duplicates = merges_duplicates
        self.lock = asyncio.Lock()
        self.used: set[int] = set()
        self.first_free = 0
        """The lowest slot that is not known to be used. The log may still have a call there."""
        self.slot_by_fingerprint: dict[Hashable, int] = {}
        """The slots assigned in this attempt."""
        self.unmatched_calls: dict[int, ToolCall] = {}
        """By slot, the calls from earlier attempts that this attempt has read but not requested."""
        self.keyed_call_count = 0
        """Incremented by whoever builds a `Key` in this step. This and `has_no_gaps` serve `_legacy_scan_past_gap`."""
        self.has_no_gaps = False

    def mark_used(self, slot: int) -> None:
        self.used.add(slot)
        while self.first_free in self.used:
            self.first_free += 1


class StepIdentity(Identity):
    """Identifies a call by its slot in a step. Identical calls have the same `fingerprint`."""

    def __init__(
        self, slots: StepSlots, fingerprint: Hashable, is_same: IsSame, check_ambiguity: AmbiguityCheck = lambda _: None
    ) -> None:
        super().__init__(slots.slot_id(0), is_same=is_same, doubt_about=check_ambiguity)
        self._slots = slots
        self._fingerprint = fingerprint
        self._slot = 0
        self._is_known_match = False
        self.step = slots.name

    def choosing(self) -> AbstractAsyncContextManager[object]:
        return self._slots.lock

    async def choose(self, calls: CallLog) -> None:
        """Choose a slot known to hold this call, or else `first_free`, which `is_ours` checks if it proves taken."""
        slots = self._slots
        await self._legacy_scan_past_gap(calls)
        while (slot := self._find_matching_slot()) is None:
            error = await self._find_ambiguity_error(calls, list(slots.unmatched_calls.values()))
            if error is None:
                break
            # An unmatched call may be this one, so trying an empty slot could run the tool twice. Only read the next
            # slot: an exact match there removes the doubt.
            if await self._load_slot(calls, slots.first_free) is None:
                raise error
        self._is_known_match = slot is not None
        self._slot = slots.first_free if slot is None else slot
        self.base_id = slots.slot_id(self._slot)

    def _find_matching_slot(self) -> int | None:
        slots = self._slots
        if slots.merges_duplicates and self._fingerprint in slots.slot_by_fingerprint:
            return slots.slot_by_fingerprint[self._fingerprint]
        return next((slot for slot, call in sorted(slots.unmatched_calls.items()) if self._is_same(call)), None)

    async def _load_slot(self, call_log: CallLog, slot: int) -> ToolCall | None:
        """Add the slot's existing call to `unmatched_calls` and return it. Return None if there is none."""
        state = await call_log.fetch_state(self._slots.slot_id(slot))
        if state is None or isinstance(state, Cancelled):
            return None
        self._slots.unmatched_calls[slot] = call = await call_log.fetch_tool_call(state.call_id, state.incarnation)
        self._slots.mark_used(slot)
        return call

    def opened(self, tool: str, *, is_new: bool) -> None:
        slots = self._slots
        slots.mark_used(self._slot)
        slots.unmatched_calls.pop(self._slot, None)
        if is_new and (earlier := next((call for call in slots.unmatched_calls.values() if call.tool == tool), None)):
            message = "a repeated step calls a tool with new arguments. This is another call, and it runs"
            log.warning(message, call_id=self.base_id, earlier=earlier.call_id)
        slots.slot_by_fingerprint[self._fingerprint] = self._slot

    async def is_ours(self, calls: CallLog, state: CallState) -> bool:
        """Return whether the slot holds this call. If it holds another, cache that for later requests in the step."""
        if not self._is_known_match and not isinstance(state, Cancelled):
            call = await calls.fetch_tool_call(self.base_id, state.incarnation)
            if not self._is_same(call):
                self._slots.unmatched_calls[self._slot] = call
                self._slots.mark_used(self._slot)
                return False
        return True

    @property
    def next_in_step(self) -> str:
        return self._slots.slot_id(self._slot + 1)

    async def _legacy_scan_past_gap(self, call_log: CallLog) -> None:
        """Load the next used slot beyond a gap, in case version 0.2.0 made the step's earlier attempt.

        That version skipped one slot per keyed call. Its calls are recognized by their lack of a conversation label.
        """
        slots = self._slots
        if not slots.keyed_call_count or slots.has_no_gaps:
            return
        first_slot = max(slots.used, default=-1) + 1
        for slot in range(first_slot, first_slot + slots.keyed_call_count + 1):
            if (call := await self._load_slot(call_log, slot)) is not None:
                slots.has_no_gaps = CONVERSATION_LABEL in call.labels
                return
        slots.has_no_gaps = True
