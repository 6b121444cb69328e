"""Reads the news of a conversation for a history. Each call is told until its end, and each fact once:

1. A call that the history lacks is told as it stands.
2. A call that was told as under way or not known is told again at its end. If it needs an operator before that, and
   its text did not say so, it is also told then. A call that was told as not done is told again only if its undo fails.
3. A success that is rolled back is told when its undo begins, and again at the end of the undo.
4. A call that has ended without an effect may be made again, unless the conversation has done that already.
5. A conversation that is told the success of another one's keyed call is also told its undo.
6. A keyed call may have several requests. If the history knows one, a lost one does not keep the call's end from it.

The bookmark of the history says which entries are new, and which calls still owe their ends.
"""

import asyncio
import math
from collections.abc import Callable, Container, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from epochfence.calls.advice.rules import NOT_DONE, CallFacts, EffectStatus, GivenUp, classify_effect
from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import (
    CallLog,
    Numbered,
    Opened,
    Standing,
    TypedLedger,
    as_label,
    is_absent,
    is_over,
    ref_of,
)
from epochfence.calls.exclusive_runs import OPENING_WAIT_S, RUN_ID, ExclusiveRun, read_valid_entries
from epochfence.calls.finishing.tries_ledger import stored_ending
from epochfence.calls.identity import Identity
from epochfence.calls.repetition_rules import is_final
from epochfence.calls.rollback import first_entries, of_conversation
from epochfence.calls.rollback.holding import enter_repetition
from epochfence.calls.rollback.reused_ids import read_openings
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    Permit,
    UnderWay,
)
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.finishing import is_finishing
from epochfence.protocol.conventions.ledgers import (
    CallAwaited,
    CallRequested,
    CallTakenBack,
    CallTold,
    ConversationEntry,
)
from epochfence.protocol.conventions.no_effect import NoEffectKind, no_effect_reason
from epochfence.protocol.conventions.relations import CONVERSATION, KEY, OUTER
from epochfence.protocol.conventions.tries import Ending
from epochfence.protocol.events import ToolCall

IsLost = Callable[[dict[str, Any]], bool | None]
"""Gets the fields of a request, and says whether the history lacks its answer. None: ask again at the next reading."""
IS_AWAITED = "is_awaited"
"""A further field for `IsLost`: the caller has left without the call's end, which rule 2 tells in any case."""

_CLOCKS_DIFFER_MS = 60_000
_OPENS_WITHIN_MS = 60_000
_ASK_AGAIN_S = 30
_IN_DOUBT = (None, Ending.KEPT)
"""The endings with which a fenced finishing call is still under way."""


class Seen(NamedTuple):
    """A call of a conversation. `undo` is the state of the call that rolls back its success, or None.

    That is its undo, or a given-up call around it whose undo has not reached it yet.
    """

    entry: dict[str, Any]
    call: ToolCall
    state: Opened
    undo: Opened | None
    number: int = 0
    """The number of `entry` in the conversation."""
    facts: CallFacts = CallFacts()
    """Set by `Calls.add_facts`."""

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
    """Calls that the history lacks, and whose success was rolled back. An earlier note may have told of them."""
    taken_back: list[Seen] = field(default_factory=list)
    ends: list[Seen] = field(default_factory=list)
    """Calls that the history has as under way, being undone or not known, and that have ended or need an operator."""
    made_again: set[str] = field(default_factory=set)
    """The call_ids of the `ends` without an effect for which a later, equal call stands or may stand."""

    def add_lost(self, lost: Seen, outer: Opened | None) -> None:
        """Add a call that the history lacks. `outer` is the state of a given-up call around it, or None."""
        has_succeeded = isinstance(lost.state, Committed)
        if lost.may_stand:
            self.lost.append(lost._replace(undo=lost.undo or outer) if has_succeeded else lost)
        elif has_succeeded:
            self.lost_and_undone.append(lost)


def entries_before(bookmark: str | None, head: LedgerHead) -> int:
    """The number of entries that a bookmark has seen."""
    return Bookmark.of(bookmark, head).seen


async def unseen(
    calls: CallLog,
    agent: str,
    conversation: str,
    bookmark: str | None,
    is_lost: IsLost,
    within: Container[str],
    wait_timeout_ms: int,
    head: LedgerHead | None = None,
    reader: ExclusiveRun | None = None,
) -> Unseen:
    """The news after a bookmark. `is_lost` gets the entry of each request. `within`: the calls around the reader.

    This waits for a lost call that is open or under way, and for an open transaction around a lost call.
    `head`: the conversation's, if the caller has just read it. `reader`: the caller's run, if it is exclusive.
    """
    head = head or await calls.ledger(ledgers.conversation(conversation)).head()
    if head is None or head.incarnation is None:
        return Unseen(bookmark)
    old = Bookmark.of(bookmark, head)
    entries = await unseen_entries(calls, agent, conversation, head, bookmark, reader)
    until_s = asyncio.get_running_loop().time() + wait_timeout_ms / 1000
    reading = _ConversationReading(calls, conversation, head, old, within, until_s, reader)
    return await reading.read(entries, agent, is_lost)


async def unseen_entries(
    calls: CallLog,
    agent: str,
    conversation: str,
    head: LedgerHead,
    bookmark: str | None,
    reader: ExclusiveRun | None = None,
) -> list[Numbered[ConversationEntry]]:
    """An agent's entries after a bookmark, and the earlier ones whose calls still owe their ends."""
    old = Bookmark.of(bookmark, head)
    pending = {*old.untold, *old.without_end}
    first_number = min([old.seen + 1, *pending])
    ledger = calls.ledger(ledgers.conversation(conversation))
    return [
        numbered
        for numbered in await read_valid_entries(ledger, head, max(first_number - 1, 0), agent, reader)
        if numbered.entry.agent == agent and (numbered.number > old.seen or numbered.number in pending)
    ]


class _ConversationReading:
    """One reading of a conversation. `old` is the history's bookmark, and `until_s` ends the waits for open calls."""

    def __init__(
        self,
        calls: CallLog,
        conversation: str,
        head: LedgerHead,
        old: Bookmark,
        within: Container[str],
        until_s: float,
        reader: ExclusiveRun | None,
    ) -> None:
        self._calls = calls
        self._conversation = conversation
        self._head = head
        self._old = old
        self._within = within
        self._until_s = until_s
        self._reader = reader
        self._new = Bookmark(head.count)
        self._unseen = Unseen(None)
        self._undos_of_lost: dict[str, Opened | None] = {}
        """Each call that the history lacks -> the state of the call that rolls back its success."""

    async def read(self, entries: list[Numbered[ConversationEntry]], agent: str, is_lost: IsLost) -> Unseen:
        """Sort the calls of these entries into the lists of `Unseen`."""
        delivered = _delivered([numbered.entry for numbered in entries], is_lost)
        requests = first_entries(entries, agent)
        left_ids = {numbered.entry.call_id for numbered in entries if isinstance(numbered.entry, CallAwaited)}
        lost = []

        def lacks(request: CallRequested) -> bool | None:
            return is_lost(request.to_fields() | {IS_AWAITED: request.call_id in left_ids})

        for request in requests:
            verdict = lacks(request.entry)
            if verdict is None:
                self._new.untold.append(request.number)
            elif verdict and request.entry.call_id not in delivered:
                await self._read_lost(request)
                lost.append(request)
        await self._keep_ends_of_known_keys(lost, lacks)
        await self._read_ends(entries, requests, delivered)
        self._unseen.bookmark = self._new.text(self._head)
        return self._unseen

    async def _keep_ends_of_known_keys(
        self, lost: list[Numbered[CallRequested]], lacks: Callable[[CallRequested], bool | None]
    ) -> None:
        """Rule 6: leave to the rules 2 and 3 each such call that this reading does not restore."""
        restored = {seen.call.call_id for seen in self._unseen.lost}
        keyed = {one.entry.call_id: one for one in lost if one.entry.call_id.startswith(ledgers.KEY_PREFIX)}
        if keyed.keys() <= restored:
            return
        for other in await self._calls.ledger(ledgers.conversation(self._conversation)).entries(self._head):
            entry = other.entry
            if not isinstance(entry, CallRequested) or entry.call_id not in keyed or entry.call_id in restored:
                continue
            is_seen = other.number <= self._old.seen and other.number not in self._old.untold
            if other.number != keyed[entry.call_id].number and (is_seen or lacks(entry) is False):
                self._undos_of_lost.pop(entry.call_id, None)
        undone = self._unseen.lost_and_undone
        undone[:] = [seen for seen in undone if seen.call.call_id in self._undos_of_lost]

    async def _read_ends(
        self, entries: list[Numbered[ConversationEntry]], requests: list[Numbered[CallRequested]], delivered: set[str]
    ) -> None:
        """Apply the rules 2 to 5. `delivered`: the calls whose ends the history has as answers."""
        awaited: dict[str, Numbered[CallAwaited]] = {}
        expecting_person: set[str] = set()
        taken_back: dict[str, Numbered[CallTakenBack | CallAwaited]] = {}
        for numbered in entries:
            number = numbered.number
            at_ms = numbered.at_ms
            entry = numbered.entry
            if isinstance(entry, CallTakenBack):
                taken_back[entry.call_id] = Numbered(number, at_ms, entry)
            elif isinstance(entry, CallAwaited):
                awaited[entry.call_id] = _entry_to_keep(awaited.get(entry.call_id), Numbered(number, at_ms, entry))
                if entry.expects_person or number in self._old.without_end:
                    expecting_person.add(entry.call_id)
        for call_id, left in awaited.items():
            if call_id in delivered or self._is_told_as_lost(left):
                continue
            state = await self._calls.state(call_id)
            if left.entry.expects_undo and call_id not in expecting_person and is_absent(state):
                continue
            if await self._subscribe_to_undo(state):
                await self._read_awaited(left, state, expects_person=call_id in expecting_person)
            else:
                taken_back.setdefault(call_id, Numbered(left.number, self._head.now_ms, left.entry))
        for end in self._unseen.ends:
            later = [request for request in requests if request.number > awaited[end.call.call_id].number]
            if not end.may_stand and await self._has_equal_call(end.call, later):
                self._unseen.made_again.add(end.call.call_id)
        for told in taken_back.values():
            await self._read_taken_back(told)

    async def _subscribe_to_undo(self, state: Standing | None) -> bool:
        """Rule 5. Returns False if it is too late: the call is being undone, and no entry here will say so."""
        if not isinstance(state, Committed):
            return True
        labels = (await self._calls.tool_call(state.call_id, state.incarnation)).labels
        if KEY not in labels or labels.get(CONVERSATION) == as_label(self._conversation):
            return True
        holds = await enter_repetition(self._calls, state, self._conversation, None)
        return not holds.is_withheld

    def _may_still_open(self, entry_ms: int) -> bool:
        """Whether the call of an entry may be on its way. Later the process that wrote the entry counts as dead."""
        return self._head.now_ms - entry_ms < _OPENS_WITHIN_MS

    async def _read_lost(self, request: Numbered[CallRequested]) -> None:
        """Read how a call has ended that the history lacks, and add it to the news.

        A call that is still open, or may still open, is noted as untold, so that the next reading looks again.
        """
        calls = self._calls
        call_id = request.entry.call_id
        self._undos_of_lost[call_id] = None
        if self._reader is not None and request.entry.note.get(RUN_ID) not in (None, self._reader.id):
            await self._wait_for_superseded_call(request)
        outer = await _unfinished_outer(calls, request.entry.outer, self._within, self._until_s)
        if isinstance(outer, Permit):  # a call around it is still open
            self._new.untold.append(request.number)
            return
        state: Standing | None = await _ended(calls, call_id, self._until_s)
        if isinstance(state, Compensating | Compensated | Escalated) and not is_absent(state):
            state = await self._state_after_doubt(state)
        if isinstance(state, Permit) or (state is None and self._may_still_open(request.at_ms)):
            self._new.untold.append(request.number)
            return
        lost = await _seen(calls, request, self._conversation, state)
        if lost is None:
            del self._undos_of_lost[call_id]  # the keyed call of another conversation is told by rules 2 and 3
            return
        self._undos_of_lost[call_id] = lost.undo
        self._unseen.add_lost(lost, outer)

    async def _wait_for_superseded_call(self, request: Numbered[CallRequested]) -> None:
        """Wait until an older run's call has opened and ended. A model that is asked earlier would make it again.

        Only the call's own deadline limits this. Each round asks the log anew, and so notices an outage.
        """
        calls = self._calls
        entry = request.entry
        now_s = asyncio.get_running_loop().time
        age_s = (self._head.now_ms - request.at_ms) / 1000
        state = None
        async with aclosing(calls.states(entry.call_id, now_s() + OPENING_WAIT_S - age_s)) as states:
            async for state in states:
                if state is not None:
                    break
        while True:
            until_s = now_s() + _ASK_AGAIN_S
            state = await _ended(calls, entry.call_id, until_s)
            outer = await _unfinished_outer(calls, entry.outer, self._within, until_s)
            if not isinstance(state, Permit) and not isinstance(outer, Permit):
                return

    async def _state_after_doubt(self, given_up: Compensating | Compensated | Escalated) -> Standing | None:
        """The state of a given-up call, with its reason. A finishing call is waited for, and may be UnderWay."""
        calls = self._calls
        opening = await calls.tool_call(given_up.call_id, given_up.incarnation)
        if not is_finishing(opening.labels):
            return await calls.state(given_up.call_id, with_reason=True)
        state = None
        async with aclosing(calls.states(given_up.call_id, self._until_s, with_reason=True)) as states:
            async for state in states:
                if not isinstance(state, Compensating) or await stored_ending(calls, ref_of(state)) not in _IN_DOUBT:
                    return state
        assert isinstance(state, Compensating), "the wait has ended"
        return UnderWay(state.call_id, state.incarnation, state.epoch, state.reason)

    def _is_told_as_lost(self, left: Numbered[CallAwaited]) -> bool:
        """Whether this reading restores the call, or the history never had the text that its caller got."""
        call_id = left.entry.call_id
        if left.number > self._old.seen:
            return call_id in self._undos_of_lost
        return any(lost.call.call_id == call_id for lost in self._unseen.lost)

    async def _read_awaited(self, left: Numbered[CallAwaited], state: Standing | None, *, expects_person: bool) -> None:
        """Add the end of a call to the news, if the model has only read that the call is not over.

        A call that has still not ended is noted for the next reading.
        """
        state, undo = await self._calls.with_undo(state)
        if state is None or isinstance(state, Cancelled) or undo is not None:
            return  # the undo of a success has an entry of its own
        if isinstance(state, Failed) and no_effect_reason(state.payload).kind is NoEffectKind.SAME_AS:
            return  # the call only stood for an earlier, equal call, whose effect may stand
        has_ended = not isinstance(state, Permit) and is_final(state)
        is_person_news = isinstance(state, Escalated) and not expects_person
        if has_ended or is_person_news:
            call = await self._calls.tool_call(state.call_id, state.incarnation)
            self._unseen.ends.append(Seen(left.entry.to_fields(), call, state, None, left.number))
        if has_ended:
            return
        if expects_person or is_person_news:
            self._new.without_end.append(left.number)
        else:
            self._new.untold.append(left.number)

    async def _has_equal_call(self, call: ToolCall, requests: list[Numbered[CallRequested]]) -> bool:
        """Whether one of these requests has the tool and the arguments of `call`, and an effect that may stand."""
        for request in requests:
            if request.entry.tool != call.tool:
                continue
            other = await _seen(
                self._calls, request, self._conversation, await self._calls.state(request.entry.call_id)
            )
            if other is not None and other.may_stand and other.call.arguments == call.arguments:
                return True
        return False

    async def _read_taken_back(self, told: Numbered[CallTakenBack | CallAwaited]) -> None:
        """Add to the news that a success was rolled back. If its undo is not over, the next reading tells its end."""
        call_id = told.entry.call_id
        if call_id in self._undos_of_lost:
            undo = self._undos_of_lost[call_id]
        else:
            state, undo = await self._calls.with_undo(await self._calls.state(call_id))
            if not isinstance(state, Committed) or undo is None:
                if state is not None and self._may_still_open(told.at_ms):
                    self._new.untold.append(told.number)
            elif is_over(undo) or told.number not in self._old.without_end:
                call = await self._calls.tool_call(call_id, state.incarnation)
                self._unseen.taken_back.append(Seen(told.entry.to_fields(), call, state, undo))
        if not is_over(undo):
            self._new.without_end.append(told.number)


def _entry_to_keep(first: Numbered[CallAwaited] | None, later: Numbered[CallAwaited]) -> Numbered[CallAwaited]:
    """A bookmark keeps one entry for each call. It must be one whose caller is owed the end, if there is any."""
    if first is None or (first.entry.expects_undo and not later.entry.expects_undo):
        return later
    return first


def _delivered(entries: list[ConversationEntry], is_lost: IsLost) -> set[str]:
    """The calls whose ends the history has as answers. An answer to a tool does not reach a caller outside of it."""
    awaited_at: dict[str, float] = {}
    for left in entries:
        if isinstance(left, CallAwaited):
            awaited_at[left.call_id] = min(_depth(left.note), awaited_at.get(left.call_id, math.inf))
    delivered = set()
    for told in entries:
        if not isinstance(told, CallTold) or told.note is None or is_lost(_as_request(told)):
            continue
        if _depth(told.note) <= awaited_at.get(told.call_id, math.inf):
            delivered.add(told.call_id)
    return delivered


def _depth(note: ledgers.Fields) -> float:
    """How deep within fenced tools a request was made. Within the tool of a step, a request has no note."""
    return float(note.get("inside", 0)) if note else math.inf


def _as_request(told: CallTold) -> dict[str, Any]:
    """The fields of the request that has got the end of a call as its answer."""
    return {**(told.note or {}), "call": told.call_id}


async def record_told(calls: CallLog, agent: str, conversation: str, told: Iterable[Seen]) -> None:
    """Record what a model gets of these calls: that a finishing call stands, or a state that is not the end."""
    ledger = calls.ledger(ledgers.conversation(conversation))
    for seen in told:
        if isinstance(seen.state, Committed | Kept) and is_finishing(seen.call.labels):
            await ledger.append(CallTold(seen.call.call_id, agent, None))
        elif not isinstance(seen.state, Permit) and not is_final(seen.state):
            request = ledgers.conversation(conversation).parse(seen.entry)
            assert isinstance(request, CallRequested), "only a lost call is told before its end"
            awaited = CallAwaited(request.call_id, request.tool, agent, request.outer, request.note)
            effect = classify_effect(seen.state, seen.facts) if isinstance(seen.state, GivenUp) else None
            is_escalated = effect is EffectStatus.ESCALATED
            await ledger.append(replace(awaited, expects_person=is_escalated, expects_undo=effect in NOT_DONE))


async def calls_of(
    calls: CallLog, agent: str, conversation: str, only: Callable[[CallRequested], bool] = lambda request: True
) -> list[Seen]:
    """The calls of a conversation that the log remembers, oldest first."""
    ledger = calls.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("the list of a conversation's calls")
    entries = (await read_openings(calls, await ledger.entries(head), agent, head.now_ms)).current
    entries = [numbered for numbered in entries if only(numbered.entry)]
    found = [await _seen(calls, entry, conversation, await calls.state(entry.entry.call_id)) for entry in entries]
    return [seen for seen in found if seen is not None]


async def opened_before(calls: CallLog, agent: str, conversation: str, bookmark: str) -> set[str]:
    """The call_ids of the calls that were first requested before a bookmark."""
    ledger = calls.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("a receipt")
    openings = await read_openings(calls, await ledger.entries(head), agent, head.now_ms)
    seen = Bookmark.of(bookmark, head).seen
    return {request.entry.call_id for request in openings.current if request.number <= seen}


async def with_undo_around(calls: CallLog, seen: Seen) -> Seen:
    """The same call. If it is a success that the undo of a call around it will reach, `undo` is that call's state."""
    if not isinstance(seen.state, Committed) or seen.undo is not None:
        return seen
    outer = await _unfinished_outer(calls, seen.call.labels.get(OUTER), within=(), until_s=0)
    if isinstance(outer, Permit):
        return seen
    return seen._replace(undo=outer)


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
    return Seen(entry.entry.to_fields(), call, state, undo, entry.number)


async def has_later_effect(calls: CallLog, failed: Opened, identity: Identity, conversation: str | None) -> bool:
    """Whether a call of the same step that came after this failure has had an effect."""
    if not identity.step or conversation is None:
        return False
    failure = await calls.tool_call(failed.call_id, failed.incarnation)
    if failure.labels.get(CONVERSATION, as_label(conversation)) != as_label(conversation):
        return False  # the step has only repeated a keyed call of another conversation
    ledger = calls.ledger(ledgers.conversation(conversation))
    head = None
    if CONVERSATION in failure.labels:
        head = await ledger.head()
    if head is None:  # no ledger has the step's calls, so only their slots tell
        return identity.next_in_step is not None and await calls.state(identity.next_in_step) is not None
    for call_id in await _later_calls_of_step(ledger, head, failure, identity.step):
        state = await calls.state(call_id)
        if isinstance(state, Cancelled | None) or not await calls.has_effect(call_id):
            continue
        call = await calls.tool_call(call_id, state.incarnation)
        if call.occurred_at_ms >= failure.occurred_at_ms and call.labels.get(CONVERSATION) == as_label(conversation):
            return True
    return False


async def _later_calls_of_step(
    ledger: TypedLedger[ConversationEntry], head: LedgerHead, failure: ToolCall, step: str
) -> list[str]:
    """The ids of the calls that a step has first requested after `failure`, from the conversation's ledger.

    The list is empty if another step has opened `failure`, and this step has only repeated it by its key.
    """
    requests: list[CallRequested] = []
    async for numbered in ledger.newest_first(head):
        if numbered.at_ms < failure.occurred_at_ms - _CLOCKS_DIFFER_MS:
            break
        if isinstance(numbered.entry, CallRequested):
            requests.append(numbered.entry)
    requests.reverse()
    opening_step = next((request.step for request in requests if request.call_id == failure.call_id), None)
    if opening_step != step:
        return []
    in_order = list(dict.fromkeys(request.call_id for request in requests if request.step == step))
    return in_order[in_order.index(failure.call_id) + 1 :]
