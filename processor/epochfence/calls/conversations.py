"""Reads the calls of a conversation: those that a history lacks, and those that came after a failure."""

import asyncio
import re
import zlib
from collections.abc import Callable, Container
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from epochfence.calls.call_log import CallLog, Numbered, Opened, as_label, is_absent, is_over
from epochfence.calls.identity import Identity
from epochfence.calls.taking_back import first_entries, of_conversation
from epochfence.clients.ledgers import Head
from epochfence.clients.outcomes import Cancelled, Committed, Compensated, Compensating, Escalated, Kept, Permit
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, CallTakenBack
from epochfence.protocol.events import ToolCall
from epochfence.stories.relations import CONVERSATION, OUTER

_CLOCKS_DIFFER_MS = 60_000
_OPENS_WITHIN_MS = 60_000
"""After this time, an entry without a call is taken for that of a process which died."""


class Seen(NamedTuple):
    """A call of a conversation. `undo` is the state of the call that takes back its success, or None.

    That is its undo, or a given-up call around it whose undo has not reached it yet.
    """

    entry: dict[str, Any]
    call: ToolCall
    state: Opened
    undo: Opened | None

    @property
    def may_stand(self) -> bool:
        """Whether its effect stands, or is not known to be gone."""
        return not is_absent(self.state) and not is_absent(self.undo)


@dataclass
class Unseen:
    """The part of a conversation after a bookmark, oldest first."""

    bookmark: str | None
    lost: list[Seen] = field(default_factory=list)
    """Calls whose effect may stand, and that the history lacks."""
    lost_and_undone: list[Seen] = field(default_factory=list)
    """Calls that the history lacks, and whose success was taken back. An earlier note may have told of them."""
    taken_back: list[Seen] = field(default_factory=list)

    def add_lost(self, lost: Seen, outer: Opened | None) -> None:
        """Add a call that the history lacks. `outer` is the state of a given-up call around it, or None."""
        has_succeeded = isinstance(lost.state, Committed)
        if lost.may_stand:
            self.lost.append(lost._replace(undo=lost.undo or outer) if has_succeeded else lost)
        elif has_succeeded:
            self.lost_and_undone.append(lost)


@dataclass
class _Bookmark:
    """How far a history has seen a conversation. `unended` and `with_a_person` have numbers of entries."""

    seen: int = 0
    unended: list[int] = field(default_factory=list)
    """Their calls had no end yet, and were not told."""
    with_a_person: list[int] = field(default_factory=list)
    """Their undos were told as left to a person. They are told again at their end."""

    @classmethod
    def of(cls, text: str | None, head: Head) -> "_Bookmark":
        ledger, _, numbers = str(text).partition("/")
        if ledger != _ledger_of(head) or not re.fullmatch("[0-9]{1,18}(/p?[0-9]{1,18})*", numbers):
            return cls()
        seen, *more = numbers.split("/")
        found = cls(min(int(seen), head.count))
        for one in more:
            (found.with_a_person if one[0] == "p" else found.unended).append(min(int(one.lstrip("p")), head.count))
        return found

    def text(self, head: Head) -> str:
        parts = [_ledger_of(head), self.seen, *self.unended, *(f"p{number}" for number in self.with_a_person)]
        return "/".join(map(str, parts))


def entries_before(bookmark: str | None, head: Head) -> int:
    """The number of entries that a bookmark has seen."""
    return _Bookmark.of(bookmark, head).seen


def _ledger_of(head: Head) -> str:
    """A ledger that was forgotten counts from 0 again, and a history may be copied to another conversation."""
    return f"{zlib.crc32(head.name.encode()):08x}-{head.incarnation}"


async def unseen(  # noqa: C901
    calls: CallLog,
    agent: str,
    conversation: str,
    bookmark: str | None,
    is_lost: Callable[[dict[str, Any]], bool],
    within: Container[str],
    wait_timeout_ms: int,
) -> Unseen:
    """The calls after a bookmark. `is_lost` gets the entry of each. `within`: the calls around the reader.

    This waits for a lost call that is open, and for an open transaction around a lost call.
    """
    ledger = calls.ledger(ledgers.conversation(conversation))
    head = await ledger.head()
    if head is None or head.incarnation is None:
        return Unseen(bookmark)
    old, new, found = _Bookmark.of(bookmark, head), _Bookmark(head.count), Unseen(None)
    again = {*old.unended, *old.with_a_person}
    entries = await ledger.entries(head, max(0, min([old.seen, *(number - 1 for number in again)])))
    entries = [entry for entry in entries if entry.number > old.seen or entry.number in again]
    undos_of_lost: dict[str, Opened | None] = {}
    until_s = asyncio.get_running_loop().time() + wait_timeout_ms / 1000
    for entry in first_entries(entries, agent):
        if not is_lost(entry.entry.to_fields()):
            continue
        undos_of_lost[entry.entry.call_id] = None
        outer = await _unfinished_outer(calls, entry.entry.outer, within, until_s)
        state = outer if isinstance(outer, Permit) else await _ended(calls, entry.entry.call_id, until_s)
        if isinstance(state, Compensating | Compensated | Escalated) and not is_absent(state):
            state = await calls.state(state.call_id, with_reason=True)
        if state is None or isinstance(state, Permit):
            if state is not None or head.now_ms - entry.at_ms < _OPENS_WITHIN_MS:
                new.unended.append(entry.number)
        elif (lost := await _seen(calls, entry, conversation, state)) is not None:
            undos_of_lost[lost.call.call_id] = lost.undo
            found.add_lost(lost, outer)
    ours = (one for one in entries if one.entry.agent == agent)
    for call_id, told in {one.entry.call_id: one for one in ours if isinstance(one.entry, CallTakenBack)}.items():
        if call_id in undos_of_lost:
            undo = undos_of_lost[call_id]
        else:
            state, undo = await calls.with_undo(await calls.state(call_id))
            if not isinstance(state, Committed) or undo is None:
                if state is not None and head.now_ms - told.at_ms < _OPENS_WITHIN_MS:
                    new.unended.append(told.number)
            elif is_over(undo) or told.number not in old.with_a_person:
                call = await calls.tool_call(call_id, state.incarnation)
                found.taken_back.append(Seen(told.entry.to_fields(), call, state, undo))
        if not is_over(undo) and (isinstance(undo, Escalated) or told.number in old.with_a_person):
            new.with_a_person.append(told.number)
    found.bookmark = new.text(head)
    return found


async def calls_of(calls: CallLog, agent: str, conversation: str) -> list[Seen]:
    """The calls of a conversation that the log remembers, oldest first."""
    ledger = calls.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("the list of a conversation's calls")
    entries = first_entries(await ledger.entries(head), agent)
    found = [await _seen(calls, entry, conversation, await calls.state(entry.entry.call_id)) for entry in entries]
    return [seen for seen in found if seen is not None]


async def _ended(calls: CallLog, call_id: str, until_s: float) -> Opened | Cancelled | None:
    state = None
    async with aclosing(calls.states(call_id, until_s)) as states:
        async for state in states:
            if not isinstance(state, Permit):
                break
    return state


async def _unfinished_outer(
    calls: CallLog, call_id: str | None, within: Container[str], until_s: float
) -> Opened | None:
    """Go outwards from `call_id`. Returns the state of the first call that is open or is being undone."""
    while call_id is not None and call_id not in within:
        state, undo = await calls.with_undo(await _ended(calls, call_id, until_s))
        if state is None or isinstance(state, Cancelled) or isinstance(undo or state, Kept):
            break
        if not is_over(undo or state):
            return undo or state
        call_id = (await calls.tool_call(call_id, state.incarnation)).labels.get(OUTER)
    return None


async def _seen(
    calls: CallLog, entry: Numbered[CallRequested], conversation: str, state: Opened | Cancelled | None
) -> Seen | None:
    """The call of an entry, if this conversation has opened it."""
    state, undo = await calls.with_undo(state)
    if state is None or isinstance(state, Cancelled):
        return None
    call = await calls.tool_call(state.call_id, state.incarnation)
    if not of_conversation(entry, conversation).belongs(call):
        return None
    return Seen(entry.entry.to_fields(), call, state, undo)


async def has_later_effect(calls: CallLog, failed: Opened, identity: Identity, conversation: str | None) -> bool:
    """Whether a call of the same step that came after this failure has had an effect."""
    if not identity.step or conversation is None:
        return False
    failure = await calls.tool_call(failed.call_id, failed.incarnation)
    ledger = calls.ledger(ledgers.conversation(conversation))
    head = await ledger.head() if CONVERSATION in failure.labels else None
    if head is None:  # no ledger has the step's calls, so only their slots tell
        return identity.next_in_step is not None and await calls.state(identity.next_in_step) is not None
    of_step = list[str]()
    async for entry in ledger.newest_first(head):
        if entry.at_ms < failure.occurred_at_ms - _CLOCKS_DIFFER_MS:
            break
        if isinstance(entry.entry, CallRequested) and entry.entry.step == identity.step:
            of_step.append(entry.entry.call_id)
    in_order = list(dict.fromkeys(reversed(of_step)))
    for call_id in in_order[in_order.index(failed.call_id) + 1 :] if failed.call_id in in_order else ():
        state = await calls.state(call_id)
        if isinstance(state, Cancelled | None) or not await calls.has_effect(call_id):
            continue
        call = await calls.tool_call(call_id, state.incarnation)
        if call.occurred_at_ms >= failure.occurred_at_ms and call.labels.get(CONVERSATION) == as_label(conversation):
            return True
    return False
