"""Decides between the undo of a keyed call and a repetition that wants its answer.

A repetition enters the call's ledger `shared/`, and its outer call then keeps the effect. An undo of the call or of an
inner call closes that ledger first, and no later repetition gets the answer.
"""

from collections.abc import Collection
from itertools import takewhile
from typing import Any, NamedTuple

from epochfence.calls.call_log import TRANSACTION, CallLog, Opened, as_label, kind_of, read
from epochfence.calls.identity import again_id
from epochfence.calls.labels import KEY, KEY_RUN, LINEAGE
from epochfence.calls.resources import BusyError
from epochfence.clients.outcomes import Cancelled, Committed, Failed, Permit
from epochfence.errors import EpochfenceError, LogError
from epochfence.protocol.events import ToolCall
from epochfence.stories.relations import OUTER

RELIED_ON = "another call or transaction has got its answer by its key"
OUTER_RELIED_ON = "another call or transaction has got the answer of its outer call by a key"


class TakenBackInPartError(BusyError):
    """A keyed call gives no answer any more, and it was not undone within the time that a call may wait."""

    def __init__(self, earlier: str) -> None:
        EpochfenceError.__init__(
            self,
            f"an earlier call has this key ({earlier}), and an undo of it or of an inner call was asked for. The key "
            "is free after the undo of the whole call",
        )


class _Outer(NamedTuple):
    """An outer call. If a tool has asked a question, this is the run that asked first."""

    call: ToolCall
    lineage: str


def shared_ledger(call_id: str, incarnation: int) -> str:
    """The ledger of the repetitions of a keyed call."""
    return f"shared/{call_id}@{incarnation}"


async def sharers(calls: CallLog, call: ToolCall, incarnation: int) -> list[dict[str, Any]]:
    """The conversations and outer calls that have got the answer of a keyed call."""
    head = await calls.head(shared_ledger(call.call_id, incarnation)) if KEY in call.labels else None
    return [entry.fields for entry in await calls.entries(head)]


class Sharing:
    """For one list of calls to take back, which is `chosen`. `owner`: the outer call that goes with them."""

    def __init__(self, calls: CallLog, chosen: Collection[str], owner: str | None = None) -> None:
        self._calls, self._chosen, self._owner = calls, chosen, owner
        self._known: dict[str, list[_Outer]] = {}

    async def why_it_stays(self, state: Opened, call: ToolCall, going: Collection[str] = ()) -> str | None:
        """The reason if an outer call relies on this effect. The calls `going` will be undone before this one."""
        reason = RELIED_ON if await self._is_relied_on(state, call, going) else None
        if reason is None and any([await self._is_relied_on(*one, going) for one in await self._keyed_around(call)]):
            reason = OUTER_RELIED_ON
        # Nothing can rely on an effect whose undo has begun.
        return reason if reason is not None and await self._calls.with_undo(state) == (state, None) else None

    async def withhold(self, state: Opened, call: ToolCall) -> bool:
        """Let no further repetition get an answer that needs this effect. Returns whether there is such an answer."""
        keyed = await self._keyed_around(call) + ([(state, call)] if _answers_by_key(call) else [])
        for one, _ in keyed:
            await self._calls.close(shared_ledger(one.call_id, one.incarnation))
        return bool(keyed)

    async def may_be_shared(self, call: ToolCall) -> bool:
        """Whether the call, or a tool around it, has a key."""
        return KEY in call.labels or bool(await self._keyed_outers(call))

    async def _keyed_outers(self, call: ToolCall) -> list[_Outer]:
        """The keyed tools around a call, up to the owner. The others were considered when the owner's undo began."""
        if call.labels.get(OUTER) == self._owner:
            return []
        outers = takewhile(lambda one: one.call.call_id != self._owner, await self._outers(call.labels.get(OUTER)))
        return [outer for outer in outers if _answers_by_key(outer.call)]

    async def _keyed_around(self, call: ToolCall) -> list[tuple[Opened, ToolCall]]:
        """The keyed calls whose answers need this effect, up to one that is being undone."""
        found = []
        for outer in await self._keyed_outers(call):
            if (run := await self._keyed_run(outer)) is not None:
                if run[1].call_id == self._owner or await self._is_closed(outer.lineage):
                    break
                found.append(run)
        return found

    async def _is_relied_on(self, state: Opened, call: ToolCall, going: Collection[str]) -> bool:
        """A call around this one does not count if its own inner calls are being taken back.

        Any other outer call counts until its effect is gone, because its undo may fail.
        """
        found = {sharer["outer"] for sharer in await sharers(self._calls, call, state.incarnation)}
        others = {outer for outer in found - {None, call.labels.get(OUTER)} if outer not in going}
        for outer in await self._outers(call.labels.get(OUTER)) if others else ():
            call_id = outer.call.call_id
            if call_id in others and (call_id in self._chosen or await self._is_closed(outer.lineage)):
                others.remove(call_id)
        return any([await self._stands(outer) for outer in others])

    async def _stands(self, outer: str) -> bool:
        """A run that has asked a question leaves its inner calls to the next run, until that one is undone."""
        state = await self._calls.state(outer)
        if not isinstance(state, Failed):
            return bool(await self._calls.has_effect(outer))
        if outer in self._chosen or "asks" not in read(state.payload):
            return False
        return not await self._is_closed(f"{outer}@{state.incarnation}")

    async def _is_closed(self, lineage: str) -> bool:
        """Whether the undo of an outer call has begun."""
        head = await self._calls.head(f"inner/{as_label(lineage)}")
        return head is not None and head.closed

    async def _outers(self, call_id: str | None, below: Collection[str] = ()) -> list[_Outer]:
        """An outer call and the calls around it, the innermost first, as far as the log remembers them."""
        if call_id is None or call_id in below:  # a sender's labels may form a circle
            return []
        if call_id not in self._known:
            state = await self._calls.state(call_id)
            if state is None or isinstance(state, Cancelled):
                return []
            try:
                call = await self._calls.tool_call(call_id, state.incarnation)
            except LogError:  # a retention has deleted the event
                return []
            outer = _Outer(call, f"{call_id}@{state.incarnation}")
            self._known[call_id] = [outer, *await self._outers(call.labels.get(OUTER), {*below, call_id})]
        return self._known[call_id]

    async def _keyed_run(self, outer: _Outer) -> tuple[Opened, ToolCall] | None:
        """The run of a keyed outer call that owns the inner calls, if it has succeeded or is chosen while it runs.

        Any other running tool may undo its inner calls itself.
        """
        labels = outer.call.labels
        state, number = await self._calls.state(outer.call.call_id), int(labels[KEY_RUN])
        while isinstance(state, Failed):
            number += 1
            state = await self._calls.state(again_id(labels[KEY], number))
        if not (isinstance(state, Committed) or (isinstance(state, Permit) and state.call_id in self._chosen)):
            return None
        call = await self._calls.tool_call(state.call_id, state.incarnation)
        is_its_run = call.call_id == outer.call.call_id or call.labels.get(LINEAGE) == as_label(outer.lineage)
        return (state, call) if is_its_run else None


def _answers_by_key(call: ToolCall) -> bool:
    """A transaction has a key too. But its repetition runs the block, and each inner call answers for itself."""
    return KEY in call.labels and kind_of(call.call_id) != TRANSACTION
