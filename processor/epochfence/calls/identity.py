"""Decides which calls are one call. An identity gives the call_id of a call's first run and of its later runs.

A call gets another run only after a run without an effect, or after the undo of a keyed call.
"""

import asyncio
from collections.abc import Callable, Hashable, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

from epochfence.calls.call_log import CallLog, Standing, is_absent
from epochfence.clients import call_ids
from epochfence.clients.outcomes import Cancelled
from epochfence.clients.round_trip import CallConflictError
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import NewestRun
from epochfence.protocol.conventions.relations import CONVERSATION
from epochfence.protocol.events import ToolCall

log = Log()

KEEP_KEY_MS = 400 * 24 * 3600 * 1000
"""A key that was free again is remembered for this long, so that it does not return to an older idempotency key."""

IsSame = Callable[[ToolCall], bool]
"""Says whether a ToolCall with other bytes is this call."""
DoubtAbout = Callable[[ToolCall], Exception | None]
"""Gives an error for a ToolCall that may or may not be this call, and None for any other."""


def again_id(first_id: str, number: int) -> str:
    """The call_id of a call's run. The first run has the number 0."""
    if number:
        return call_ids.for_business_key("again", first_id, str(number))
    return first_id


class Identity:
    """A call with a given call_id. Without one, the call is new and cannot be repeated.

    - `is_same`: asked if the call_id exists with other bytes.
    - `changed_id`: the call_id if that is another call. None: CallConflictError is raised.
    - `earlier`: call_ids that a released version may have given the call. The first that exists is used.
    - `doubt_about`: asked if `is_same` says no. Its error is raised, unless the other call had no effect.
    """

    is_key = False
    refuses_conflicts = False
    step = ""
    """Names the step of the call, for its entry in the conversation."""

    def __init__(
        self,
        call_id: str | None = None,
        *,
        is_same: IsSame = lambda _: False,
        changed_id: str | None = None,
        earlier: Iterable[str] = (),
        doubt_about: DoubtAbout = lambda _: None,
    ) -> None:
        self.first_id = call_id or call_ids.mint()
        self.is_minted = not call_id
        self._is_same = is_same
        self._doubt_about = doubt_about
        self._changed_id = changed_id
        self._earlier = [one for one in earlier if one != call_id]

    def run_id(self, number: int) -> str:
        """The call_id of a run."""
        return again_id(self.first_id, number)

    def choosing(self) -> AbstractAsyncContextManager[object]:
        """Held from `choose` until `opened` or `is_ours`."""
        return nullcontext()

    async def choose(self, calls: CallLog) -> None:
        """Set `first_id` to the call_id that is tried next."""
        while self._earlier:
            earlier = self._earlier.pop(0)
            if await calls.state(earlier) is not None:
                self.first_id = earlier
                self._earlier = []

    def opened(self, tool: str, *, is_new: bool) -> None:
        """`first_id` is this call's. `is_new`: this request has opened it."""

    async def is_ours(self, calls: CallLog, state: Standing) -> bool:
        """Whether the existing call `first_id` is this call. If it is not, `choose` is called again."""
        if isinstance(state, Cancelled):
            return True
        call = await calls.tool_call(self.first_id, state.incarnation)
        if self._is_same(call):
            return True
        if self._changed_id is None:
            raise CallConflictError(
                f"call {self.first_id!r} already exists with another tool or other arguments", state
            )
        doubt = await self._first_doubt(calls, [call])
        if doubt is not None:
            raise doubt
        self.first_id = self._changed_id
        self._changed_id = None
        return False

    async def _first_doubt(self, calls: CallLog, others: Iterable[ToolCall]) -> Exception | None:
        """The error for the first call that may be this one, and that may have had an effect."""
        for call in others:
            doubt = self._doubt_about(call)
            if doubt is not None and await standing_run(calls, partial(again_id, call.call_id)) is not None:
                return doubt
        return None

    @property
    def next_in_step(self) -> str | None:
        """The call_id of the step's next call."""
        return None


class Key(Identity):
    """A call with a key. Every call with this key is the same call, whatever its arguments are.

    `run_id` gives the call_id of each run, if it is not `again_id`. `earlier`: the key's call_ids under earlier
    versions of its tool. `legacy`: its call_ids in the formats of earlier releases. Today such an id may belong to
    another key, so it counts only if `is_legacy` says that such a release has opened it.

    `differences` names the parameters in which a stored call differs from this one. With `refuses_conflicts`, such a
    call's outcome is not this request's: see `key_conflicts`.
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
        self._legacy = list(legacy)
        self._is_legacy = is_legacy
        super().__init__(call_id, earlier=[*earlier, *self._legacy])
        self._run_id = run_id
        self.step = step

    def run_id(self, number: int) -> str:
        """The call_id of a run."""
        return (self._run_id or partial(again_id, self.first_id))(number)

    async def choose(self, calls: CallLog) -> None:
        """Take the first earlier call_id of which a run may have an effect."""
        earlier_ids = self._earlier
        self._earlier = []
        if not earlier_ids:
            return
        runs = await asyncio.gather(*(standing_run(calls, partial(again_id, each)) for each in earlier_ids))
        standing = [call_id for call_id, run in zip(earlier_ids, runs, strict=True) if run is not None]
        for call_id in standing:
            if call_id not in self._legacy or await self._has_legacy_opening(calls, call_id):
                self.first_id = call_id
                return

    async def _has_legacy_opening(self, calls: CallLog, call_id: str) -> bool:
        state = await calls.state(call_id)
        if state is None or isinstance(state, Cancelled):
            return False
        return self._is_legacy(await calls.tool_call(call_id, state.incarnation))

    async def is_ours(self, calls: CallLog, state: Standing) -> bool:
        """A key is the same call, whatever its arguments are."""
        return True


async def standing_run(calls: CallLog, run_id: Callable[[int], str], number: int = 0) -> Standing | None:
    """The state of a key's first run from `number` on that may have had an effect. None if there is no such run."""
    while is_absent(state := await calls.state(run_id(number))):
        number += 1
    return state


async def newest_run(calls: CallLog, first_id: str) -> int:
    """The number of a key's newest run. All runs before it are without an effect."""
    newest = await calls.ledger(ledgers.key(first_id)).read_newest()
    if newest is None:
        return 0
    return newest.number


async def raise_newest_run(calls: CallLog, first_id: str, number: int) -> int:
    """Record that the runs of a key before `number` are without an effect. Returns the number of the newest run."""
    runs = calls.ledger(ledgers.key(first_id))
    while (head := await runs.head(keep_ms=KEEP_KEY_MS)) is not None:
        newest = await runs.newest(head)
        if newest is not None and newest.entry.number >= number:
            return newest.entry.number
        entered = await runs.append(NewestRun(number), expect=head.count, keep_ms=KEEP_KEY_MS)
        if entered is None or entered.accepted:
            break
    return number


# ---- the calls of a step --------------------------------------------------------------------------------------------


class Slots:
    """The calls of one try of a step. The log numbers a step's calls in the order in which they were first opened.

    1. A call takes the first slot that holds an equal call which this try has not asked for, or the first free one.
    2. One call at a time looks for its slot. So no free slot lies before a used one, and a later try finds every call.

    `slot_id` gives the call_id of a slot. With `repeats`, an equal call in this try is a repetition.
    """

    def __init__(self, slot_id: Callable[[int], str], name: str, *, repeats: bool) -> None:
        self.slot_id = slot_id
        self.name = name
        self.repeats = repeats
        self.lock = asyncio.Lock()
        self.used: set[int] = set()
        self.first_free = 0
        self.asked: dict[Hashable, int] = {}
        """The slots that this try has asked for, by their calls."""
        self.others: dict[int, ToolCall] = {}
        """Slots of earlier tries that this try has seen and not asked for."""
        self.keyed_calls = 0
        """Version 0.2.0 left a slot free for each call with a key."""
        self.is_new = False

    def use(self, slot: int) -> None:
        """Note that a slot is not free."""
        self.used.add(slot)
        while self.first_free in self.used:
            self.first_free += 1


class InStep(Identity):
    """A call that is known by its tool, its arguments and its occurrence in a step.

    `what` is equal for equal calls. `doubt_about` gives an error for a call of an earlier try that may be this call.
    """

    def __init__(
        self,
        slots: Slots,
        what: Hashable,
        is_same: IsSame,
        doubt_about: DoubtAbout = lambda _: None,
    ) -> None:
        super().__init__(slots.slot_id(0), is_same=is_same, doubt_about=doubt_about)
        self._slots = slots
        self._what = what
        self._slot = 0
        self._is_found = False
        self.step = slots.name

    def choosing(self) -> AbstractAsyncContextManager[object]:
        """The lock of the step, because one call at a time looks for its slot."""
        return self._slots.lock

    async def choose(self, calls: CallLog) -> None:
        """Take the slot of an equal call of an earlier try, or else the first free one."""
        slots = self._slots
        if slots.keyed_calls and not slots.is_new:
            await self._look_past_free_slots(calls)
        while (slot := self._known_slot()) is None:
            doubt = await self._first_doubt(calls, list(slots.others.values()))
            if doubt is None:
                break
            if await self._read(calls, slots.first_free) is None:
                raise doubt
        self._is_found = slot is not None
        self._slot = slots.first_free if slot is None else slot
        self.first_id = slots.slot_id(self._slot)

    def _known_slot(self) -> int | None:
        slots = self._slots
        if slots.repeats and self._what in slots.asked:
            return slots.asked[self._what]
        return next((slot for slot, call in sorted(slots.others.items()) if self._is_same(call)), None)

    async def _read(self, calls: CallLog, slot: int) -> ToolCall | None:
        """Read the call of an earlier try in a slot, without opening one."""
        state = await calls.state(self._slots.slot_id(slot))
        if state is None or isinstance(state, Cancelled):
            return None
        self._slots.others[slot] = call = await calls.tool_call(state.call_id, state.incarnation)
        self._slots.use(slot)
        return call

    async def _look_past_free_slots(self, calls: CallLog) -> None:
        slots = self._slots
        begin = max(slots.used, default=-1) + 1
        for slot in range(begin, begin + slots.keyed_calls + 1):
            if (call := await self._read(calls, slot)) is not None:
                slots.is_new = CONVERSATION in call.labels
                return
        slots.is_new = True

    def opened(self, tool: str, *, is_new: bool) -> None:
        """Note that this call has its slot."""
        slots = self._slots
        slots.use(self._slot)
        slots.others.pop(self._slot, None)
        if is_new and (earlier := next((call for call in slots.others.values() if call.tool == tool), None)):
            said = "a repeated step calls a tool with new arguments. This is another call, and it runs"
            log.warning(said, call_id=self.first_id, earlier=earlier.call_id)
        slots.asked[self._what] = self._slot

    async def is_ours(self, calls: CallLog, state: Standing) -> bool:
        """Whether the slot holds this call. Another call in it is remembered for the rest of the step."""
        if not self._is_found and not isinstance(state, Cancelled):
            call = await calls.tool_call(self.first_id, state.incarnation)
            if not self._is_same(call):
                self._slots.others[self._slot] = call
                self._slots.use(self._slot)
                return False
        return True

    @property
    def next_in_step(self) -> str:
        """The call_id of the next slot."""
        return self._slots.slot_id(self._slot + 1)
