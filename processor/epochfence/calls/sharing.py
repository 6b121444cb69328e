"""Finds out whether the effect of a keyed call must stay, because another outer call has got its answer."""

from collections.abc import Collection
from typing import Any, NamedTuple

from epochfence.calls.call_log import CallLog, Opened, as_label, read
from epochfence.calls.identity import again_id
from epochfence.calls.labels import KEY, KEY_RUN, LINEAGE
from epochfence.clients.outcomes import Cancelled, Committed, Failed
from epochfence.errors import LogError
from epochfence.protocol.events import ToolCall
from epochfence.stories.relations import OUTER

RELIED_ON = "another call or transaction has got its answer by its key"
OUTER_RELIED_ON = "another call or transaction has got the answer of its outer call by a key"


class _Outer(NamedTuple):
    """An outer call. If a tool has asked a question, this is the run that asked first."""

    call: ToolCall
    lineage: str


async def sharers(calls: CallLog, call: ToolCall, incarnation: int) -> list[dict[str, Any]]:
    """The conversations and outer calls that have got the answer of a keyed call."""
    head = await calls.head(f"shared/{call.call_id}@{incarnation}") if KEY in call.labels else None
    return [entry.fields for entry in await calls.entries(head)]


class Sharing:
    """For one list of calls to take back, which is `chosen`. The undo of the call `forced` is asked for by its id."""

    def __init__(self, calls: CallLog, chosen: Collection[str], forced: str | None = None) -> None:
        self._calls, self._chosen, self._forced = calls, chosen, forced
        self._known: dict[str, list[_Outer]] = {}

    async def why_it_stays(self, state: Opened, call: ToolCall, going: Collection[str] = ()) -> str | None:
        """The reason if an outer call relies on this effect. The calls `going` will be undone before this one."""
        if await self._is_relied_on(state, call, going):
            return RELIED_ON
        for outer in await self._outers(call.labels.get(OUTER)):
            success = await self._keyed_success(outer)
            if success is None:
                continue
            if success[1].call_id == self._forced or await self._is_closed(outer.lineage):
                return None
            if await self._is_relied_on(*success, going) and await self._calls.has_effect(call.call_id) is not False:
                return OUTER_RELIED_ON
        return None

    async def may_be_shared(self, call: ToolCall) -> bool:
        """Whether the call, or a call around it, has a key."""
        around = (outer.call for outer in await self._outers(call.labels.get(OUTER)))
        return any(KEY in one.labels for one in (call, *around))

    async def _is_relied_on(self, state: Opened, call: ToolCall, going: Collection[str]) -> bool:
        """A call around this one does not count if its own inner calls are being taken back.

        Any other outer call counts until its effect is gone, because its undo may fail. Nothing relies on an effect
        that is gone.
        """
        found = {sharer["outer"] for sharer in await sharers(self._calls, call, state.incarnation)}
        others = {outer for outer in found - {None, call.labels.get(OUTER)} if outer not in going}
        for outer in await self._outers(call.labels.get(OUTER)) if others else ():
            call_id = outer.call.call_id
            if call_id in others and (call_id in self._chosen or await self._is_closed(outer.lineage)):
                others.remove(call_id)
        is_needed = any([await self._stands(outer) for outer in others])
        return is_needed and await self._calls.has_effect(call.call_id) is not False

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

    async def _keyed_success(self, outer: _Outer) -> tuple[Committed, ToolCall] | None:
        """The succeeded run of a keyed outer call, which owns the inner calls."""
        labels = outer.call.labels
        if KEY not in labels:
            return None
        state, number = await self._calls.state(outer.call.call_id), int(labels[KEY_RUN])
        while isinstance(state, Failed):
            number += 1
            state = await self._calls.state(again_id(labels[KEY], number))
        if not isinstance(state, Committed):
            return None
        call = await self._calls.tool_call(state.call_id, state.incarnation)
        is_its_run = call.call_id == outer.call.call_id or call.labels.get(LINEAGE) == as_label(outer.lineage)
        return (state, call) if is_its_run else None
