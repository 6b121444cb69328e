"""Give numbered call ids (*slots*) to the tool calls of a *step*, a unit of an agent's work that is retried as a whole.

A retry must find the calls that are already in the log, or their tools would run twice. It may make its calls in
another order, so they are matched by content. Suppose that the first attempt put `book_flight` in slot 0 and
`book_hotel` in slot 1. The retry starts out knowing nothing:

1. `book_hotel` tries slot 0 and finds the flight, which goes into `unmatched_calls`. Then slot 1 matches.
2. `book_flight` finds itself in `unmatched_calls`, and takes slot 0.
3. `book_car` tries slot 2, which is empty, so it runs as a new call.

Had the retry begun with a flight to another city, that could be the first attempt's flight with a changed argument. It
is refused, unless another call of the retry has asked for that flight already, or the flight has no effect any more.

An empty slot ends the search, so there must be no gaps. That is why calls choose one at a time, under a lock.
"""

import asyncio
from collections.abc import Callable, Hashable
from contextlib import AbstractAsyncContextManager
from functools import partial

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState
from epochfence.calls.keys.identity import (
    AmbiguityCheck,
    Identity,
    IsSame,
    build_run_id,
    find_ambiguity_error,
    find_run_with_effect,
)
from epochfence.clients.outcomes import Cancelled, Compensating
from epochfence.conventions.endings import uses_forward_recovery
from epochfence.conventions.relations import CONVERSATION_LABEL
from epochfence.protocol.events import ToolCall


class StepSlots:
    """What one attempt of a step knows about its slots. Its `StepIdentity` objects share this.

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
        self.waiting: set[StepIdentity] = set()
        """The calls of this attempt that have no slot yet. Concurrent calls may choose theirs in any order."""

        # Only for `_legacy_scan_past_gap`.
        self.keyed_call_count = 0
        """How many of the step's calls took their id from a business key instead of a slot. The caller counts them."""
        self.has_no_gaps = False

    def mark_used(self, slot: int) -> None:
        self.used.add(slot)
        while self.first_free in self.used:
            self.first_free += 1


class StepIdentity(Identity):
    """Identifies a call by its slot in a step. Identical calls have the same `fingerprint`. See `Identity` for use."""

    def __init__(
        self,
        slots: StepSlots,
        fingerprint: Hashable,
        is_same: IsSame,
        doubt_about: AmbiguityCheck = lambda _: None,
        doubt_if_unclaimed: AmbiguityCheck = lambda _: None,
    ) -> None:
        super().__init__(slots.slot_id(0), is_same=is_same, doubt_about=doubt_about)
        self._slots = slots
        self._fingerprint = fingerprint
        self._slot = 0
        self._is_known_match = False
        self._check_unclaimed = doubt_if_unclaimed
        self.step = slots.name
        slots.waiting.add(self)

    def choosing(self) -> AbstractAsyncContextManager[object]:
        return self._slots.lock

    async def choose(self, calls: CallLog) -> None:
        """Choose a slot known to hold this call, or else `first_free`, which `is_ours` checks if it proves taken."""
        await self._legacy_scan_past_gap(calls)
        slot = await self._find_match_or_raise_if_ambiguous(calls)
        self._is_known_match = slot is not None
        self._slot = self._slots.first_free if slot is None else slot
        self.first_id = self._slots.slot_id(self._slot)

    async def _find_match_or_raise_if_ambiguous(self, call_log: CallLog) -> int | None:
        """Return the slot that holds this call, or None if it is safe to try a free slot.

        That is unsafe if an unmatched call might be this one, say because the tool's parameters have changed since the
        earlier attempt. Then read further slots in search of an exact match, and raise if there is none.
        """
        while (slot := self._find_matching_slot()) is None:
            unmatched = list(self._slots.unmatched_calls.values())
            error = await find_ambiguity_error(call_log, self._check_ambiguity, unmatched)
            error = error or await self._find_unclaimed_call_error(call_log, unmatched)
            if error is None:
                return None
            if await self._load_slot(call_log, self._slots.first_free) is None:
                raise error
        return slot

    async def _find_unclaimed_call_error(self, call_log: CallLog, unmatched: list[ToolCall]) -> Exception | None:
        """Return the error for an earlier attempt's call whose effect may stay, and which this one may duplicate."""
        for call in unmatched:
            error = self._check_unclaimed(call)
            if error is None or not await _may_stay(call_log, call):
                continue
            if not any(other._is_same(call) for other in list(self._slots.waiting)):
                return error
        return None

    def _find_matching_slot(self) -> int | None:
        slots = self._slots
        if slots.merges_duplicates and self._fingerprint in slots.slot_by_fingerprint:
            return slots.slot_by_fingerprint[self._fingerprint]
        return next((slot for slot, call in sorted(slots.unmatched_calls.items()) if self._is_same(call)), None)

    async def _load_slot(self, call_log: CallLog, slot: int) -> ToolCall | None:
        """Add the slot's existing call to `unmatched_calls` and return it. Return None if there is none."""
        state = await call_log.fetch_state(self._slots.slot_id(slot))
        if state is None or isinstance(state, Cancelled):  # cancelled before it opened, so it has no ToolCall
            return None
        self._slots.unmatched_calls[slot] = call = await call_log.fetch_tool_call(state.call_id, state.incarnation)
        self._slots.mark_used(slot)
        return call

    def opened(self, tool: str, *, is_new: bool) -> None:
        slots = self._slots
        slots.mark_used(self._slot)
        slots.unmatched_calls.pop(self._slot, None)
        slots.waiting.discard(self)
        slots.slot_by_fingerprint[self._fingerprint] = self._slot

    async def is_ours(self, calls: CallLog, state: CallState) -> bool:
        """Return whether the slot holds this call. If it holds another, cache that for later requests in the step.

        A slot that was cancelled before it opened has no ToolCall to compare, so its cancellation applies to this call.
        """
        if not self._is_known_match and not isinstance(state, Cancelled):
            call = await calls.fetch_tool_call(self.first_id, state.incarnation)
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


async def _may_stay(call_log: CallLog, call: ToolCall) -> bool:
    """Whether the call may have an effect that is not being undone."""
    state = await find_run_with_effect(call_log, partial(build_run_id, call.call_id))
    if state is None or (isinstance(state, Compensating) and not uses_forward_recovery(call.labels)):
        return False
    return bool(await call_log.may_have_effect(state.call_id))
