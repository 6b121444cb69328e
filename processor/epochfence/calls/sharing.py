"""Decides between the undo of a keyed call and a repetition that wants its answer.

Both write to the call's ledger `shared/`, and the order of their entries decides:

- A repetition enters it. Its outer call then keeps the effect.
- An undo of the call or of an inner call adds a mark, but only if no entry has come since it looked. No repetition
  after the mark gets the answer.

The undo closes the ledger `withheld/` before it adds the mark. A repetition looks for a mark only if that is closed.
"""

from collections.abc import Collection
from itertools import takewhile
from typing import Any, NamedTuple

from epochfence.calls.call_log import TRANSACTION, CallLog, Opened, as_label, kind_of, read
from epochfence.calls.identity import again_id
from epochfence.calls.labels import KEY, KEY_RUN, LINEAGE
from epochfence.calls.resources import BusyError
from epochfence.clients.ledgers import Head
from epochfence.clients.outcomes import Cancelled, Committed, Failed, Permit
from epochfence.errors import EpochfenceError, LogError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.events import ToolCall
from epochfence.stories.relations import OUTER

RELIED_ON = "another call or transaction has got its answer by its key"
OUTER_RELIED_ON = "another call or transaction has got the answer of its outer call by a key"
_STAYS_TAKEN = "Its tool has no undo, so the key stays taken"
_MARK = {"withheld": True}


class TakenBackInPartError(BusyError):
    """A keyed call gives no answer any more, and it was not undone within the time that a call may wait."""

    def __init__(self, earlier: str, *, has_undo: bool) -> None:
        then = "The key is free after the undo of the whole call" if has_undo else _STAYS_TAKEN
        why = f"an earlier call has this key ({earlier}), and an undo of it or of an inner call was asked for"
        EpochfenceError.__init__(self, f"{why}. {then}")


class _Outer(NamedTuple):
    """An outer call. If a tool has asked a question, this is the run that asked first."""

    call: ToolCall
    lineage: str


async def may_share(calls: CallLog, success: Committed, conversation: str | None, outer: str | None) -> bool:
    """Enter a repetition of a keyed call. Returns whether it gets the answer."""
    name, entry = _name(success), {"conversation": conversation and as_label(conversation), "outer": outer}
    head = await calls.append(f"shared/{name}", entry) if conversation is not None or outer is not None else None
    if not await calls.is_closed(f"withheld/{name}"):
        return True
    return not await _is_marked(calls, head or await calls.head(f"shared/{name}"))


async def sharers(calls: CallLog, call: ToolCall, incarnation: int) -> list[dict[str, Any]]:
    """The conversations and outer calls that have got the answer of a keyed call."""
    head = await calls.head(f"shared/{call.call_id}@{incarnation}") if KEY in call.labels else None
    return list(takewhile(lambda fields: "withheld" not in fields, (one.fields for one in await calls.entries(head))))


async def _is_marked(calls: CallLog, head: Head | None) -> bool:
    return any("withheld" in entry.fields for entry in await calls.entries(head))


def _name(state: Opened) -> str:
    return f"{state.call_id}@{state.incarnation}"


class Sharing:
    """Decides for the calls `chosen`, which are taken back together. If there are none, a shared call is undone too.

    `owner`: the outer call whose undo takes them back. `asking`: the running tools that have asked for the undo.
    """

    def __init__(
        self, calls: CallLog, chosen: Collection[str] = (), owner: str | None = None, asking: Collection[str] = ()
    ) -> None:
        self._calls, self._chosen, self._owner, self._asking = calls, chosen, owner, asking
        self._known: dict[str, list[_Outer]] = {}
        self._kept: set[str] = set()
        """Calls that the list has passed. Their inner calls stay too, even if the sharer has gone since."""

    async def why_it_stays(self, state: Opened, call: ToolCall, going: Collection[str] = ()) -> str | None:
        """The reason if an outer call relies on this effect. The calls `going` will be undone before this one."""
        reason = RELIED_ON if await self._is_relied_on(state, call, going) else None
        for outer in await self._keyed_around(call) if reason is None else ():
            if outer[1].call_id in self._kept or await self._is_relied_on(*outer, going):
                reason = OUTER_RELIED_ON
        if reason is None or await self._calls.with_undo(state) != (state, None):
            return None  # nothing can rely on an effect whose undo has begun
        self._kept.add(call.call_id)
        return reason

    async def release(self, state: Committed, call: ToolCall) -> str | None:
        """Let no further repetition get an answer that needs this effect, or return the reason why it stays."""
        keyed = [one for one, _ in reversed(await self._keyed_around(call))]  # the outermost first
        keyed += [state] if _answers_by_key(call) else []
        if keyed and await self._calls.with_undo(state) != (state, None):
            return None  # this was decided when its undo began
        while True:
            heads = [await self._calls.head(f"shared/{_name(one)}") for one in keyed]
            if self._chosen and (reason := await self.why_it_stays(state, call)):
                return reason
            for one, head in zip(keyed, heads, strict=True):
                if not await self._mark(one, head):
                    break
            else:
                return None

    async def _mark(self, keyed: Opened, seen: Head | None) -> bool:
        """Returns False if a repetition has come since `seen`."""
        if seen is None or await _is_marked(self._calls, seen):
            return True
        await self._calls.close(f"withheld/{_name(keyed)}")
        head = await self._calls.append(f"shared/{_name(keyed)}", _MARK, expect=seen.count if self._chosen else None)
        return head is None or head.accepted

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
                if run[1].call_id == self._owner or await self._is_being_undone(outer.lineage):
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
            if call_id in others and (call_id in self._chosen or await self._is_being_undone(outer.lineage)):
                others.remove(call_id)
        return any([await self._stands(outer) for outer in others])

    async def _stands(self, outer: str) -> bool:
        """A run that has asked a question leaves its inner calls to the next run, until that one is undone."""
        state = await self._calls.state(outer)
        if not isinstance(state, Failed):
            return bool(await self._calls.has_effect(outer))
        if outer in self._chosen or "asks" not in read(state.payload):
            return False
        return not await self._is_being_undone(f"{outer}@{state.incarnation}")

    async def _is_being_undone(self, lineage: str) -> bool:
        """Whether the undo of an outer call has begun."""
        return await self._calls.ledger(ledgers.inner(lineage)).is_closed()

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
        """The run of a keyed outer call that owns the inner calls, if its answer may rest on them."""
        labels = outer.call.labels
        state, number = await self._calls.state(outer.call.call_id), int(labels[KEY_RUN])
        while isinstance(state, Failed):
            number += 1
            state = await self._calls.state(again_id(labels[KEY], number))
        if not (isinstance(state, Committed) or (isinstance(state, Permit) and state.call_id not in self._asking)):
            return None
        call = await self._calls.tool_call(state.call_id, state.incarnation)
        is_its_run = call.call_id == outer.call.call_id or call.labels.get(LINEAGE) == as_label(outer.lineage)
        return (state, call) if is_its_run else None


def _answers_by_key(call: ToolCall) -> bool:
    """A transaction has a key too. But its repetition runs the block, and each inner call answers for itself."""
    return KEY in call.labels and kind_of(call.call_id) != TRANSACTION
