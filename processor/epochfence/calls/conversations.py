"""Find what a model has not yet been told about the calls of its conversation.

The conversation's ledger (an append-only list in the log) records every request. The framework's message *history* can
fall behind it: if an agent books a flight and crashes before saving the result, the model would book again.
`fetch_updates` compares the two, starting at the history's `Bookmark`, and reports each change once:

1. A call that is missing from the history is reported in its current state.
2. A call reported as in progress or unknown (a `CallAwaited` entry) is reported again on completion, and on escalation
   unless the first message mentioned that. A call reported as not done is reported again only if its undo fails.
3. A rollback of a successful call is reported when the undo starts and when it completes.
4. A call that left no effect may be retried, unless the conversation has already retried it.
5. A conversation that receives the result of another conversation's keyed call is also notified of its undo.
6. A keyed call can have several requests. If the history has any of them, rules 2 and 3 apply even if another is
   missing.

`Permit` is the state of an open call. A *finishing* call is completed instead of undone after a timeout.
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
"""Given a request's ledger fields, return whether its result is missing from the history. None: check next time."""
IS_AWAITED = "is_awaited"
"""An extra field passed to `IsMissing`: the caller got no final outcome, so rule 2 will report it anyway."""

_CLOCKS_DIFFER_MS = 60_000
_OPENS_WITHIN_MS = 60_000
_ASK_AGAIN_S = 30
_IN_DOUBT = (None, Ending.KEPT)
"""The stored attempt outcomes with which a timed-out finishing call still counts as in progress."""


class Seen(NamedTuple):
    """A call in a conversation: its ledger entry, opening event and current state."""

    entry: dict[str, Any]
    call: ToolCall
    state: Opened
    undo: Opened | None
    """For a rolled-back success: the state of its undo call, or of an aborted parent whose undo will reach it."""
    number: int = 0
    """The position of `entry` in the conversation ledger."""
    facts: CallFacts = CallFacts()
    """Set by `Calls.add_facts`."""

    @property
    def may_stand(self) -> bool:
        """Whether the call's effect exists or may exist."""
        return not is_absent(self.state) and not is_absent(self.undo)


@dataclass
class Unseen:
    """The changes since a bookmark, oldest first, and the new bookmark."""

    bookmark: str | None
    lost: list[Seen] = field(default_factory=list)
    """Calls missing from the history whose effect may exist."""
    lost_and_undone: list[Seen] = field(default_factory=list)
    """Calls missing from the history that succeeded and were rolled back. An earlier notice may mention them."""
    taken_back: list[Seen] = field(default_factory=list)
    """Successful calls whose rollback has started or completed."""
    ends: list[Seen] = field(default_factory=list)
    """Calls that the history shows in an interim state, and that have since completed or been escalated."""
    made_again: set[str] = field(default_factory=set)
    """The ids in `ends` that left no effect, but have a later duplicate whose effect may exist (rule 4)."""

    def add_lost(self, lost: Seen, outer: Opened | None) -> None:
        """Add a call that is missing from the history. `outer` is the state of a parent being undone, if any."""
        has_succeeded = isinstance(lost.state, Committed)
        if lost.may_stand:
            self.lost.append(lost._replace(undo=lost.undo or outer) if has_succeeded else lost)
        elif has_succeeded:
            self.lost_and_undone.append(lost)


def entries_before(bookmark: str | None, head: LedgerHead) -> int:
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
    """Return the changes since `bookmark`, waiting for missing calls and their parents if still in progress.

    `parent_ids` are the calls that enclose the caller, and are not waited for. Pass the ledger's `head` if it was just
    fetched, and `exclusive_run` if the caller is in one.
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
    """Return the agent's records after the bookmark, plus the earlier ones that the bookmark lists as pending."""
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
    """One pass of `fetch_updates`, which builds the updates and the next bookmark."""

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
        """The calls handled under rule 1, each with the state of its undo call, if any."""

    async def read(self, entries: list[Numbered[ConversationEntry]], agent: str, is_lost: IsLost) -> Unseen:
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
        """Rule 6: stop treating a keyed call as missing if the history has another request for it.

        Calls already in `Unseen.lost` stay there, since they are about to be restored to the history.
        """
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
        """Apply rules 2 to 5. `delivered_ids` are calls whose outcome is already in the history as a tool result."""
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
        """Rule 5: subscribe to the rollback of another conversation's keyed call.

        Return False if that rollback has already started, so this ledger will get no entry for it.
        """
        if not isinstance(state, Committed):
            return True
        labels = (await self._calls.tool_call(state.call_id, state.incarnation)).labels
        if KEY not in labels or labels.get(CONVERSATION) == as_label(self._conversation):
            return True
        holds = await enter_repetition(self._calls, state, self._conversation, None)
        return not holds.is_withheld

    def _may_still_open(self, entry_ms: int) -> bool:
        """Return whether an entry's ToolCall may still be in transit. After that, its writer is presumed dead."""
        return self._head.now_ms - entry_ms < _OPENS_WITHIN_MS

    async def _read_lost(self, request: Numbered[CallRequested]) -> None:
        """Rule 1: add a missing call to the updates, or bookmark it as unreported if it is open or may yet open."""
        calls = self._calls
        call_id = request.entry.call_id
        self._undos_of_lost[call_id] = None
        if self._reader is not None and request.entry.note.get(RUN_ID) not in (None, self._reader.id):
            await self._wait_for_superseded_call(request)
        outer = await _unfinished_outer(calls, request.entry.outer, self._within, self._until_s)
        if isinstance(outer, Permit):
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
            # It may be another conversation's keyed call, which rules 2 and 3 cover.
            del self._undos_of_lost[call_id]
            return
        self._undos_of_lost[call_id] = lost.undo
        self._unseen.add_lost(lost, outer)

    async def _wait_for_superseded_call(self, request: Numbered[CallRequested]) -> None:
        """Wait for a superseded agent run's call to open and complete, so that the model does not repeat it.

        Only the call's own deadline bounds the wait. The periodic query detects a log outage.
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
        """Return the state with its abort reason. Wait for a finishing call, and return `UnderWay` on timeout."""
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
        """Return whether rule 1 covers the call: it is being restored, or the history never had its interim result."""
        call_id = left.entry.call_id
        if left.number > self._old.seen:
            return call_id in self._undos_of_lost
        return any(lost.call.call_id == call_id for lost in self._unseen.lost)

    async def _read_awaited(self, left: Numbered[CallAwaited], state: Standing | None, *, expects_person: bool) -> None:
        """Rule 2: report a final outcome or a new escalation, and bookmark the call if it is still incomplete."""
        state, undo = await self._calls.with_undo(state)
        if state is None or isinstance(state, Cancelled) or undo is not None:
            # A rollback has its own entry (rule 3).
            return
        if isinstance(state, Failed) and no_effect_reason(state.payload).kind is NoEffectKind.SAME_AS:
            # Not a real failure: the call was redirected to an earlier duplicate, which may have an effect.
            return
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
        """Rule 3: report a rollback, and bookmark it if its undo is still incomplete."""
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
    """Pick the one record to bookmark for a call, preferring one whose caller needs the final outcome."""
    if first is None or (first.entry.expects_undo and not later.entry.expects_undo):
        return later
    return first


def _delivered(entries: list[ConversationEntry], is_lost: IsLost) -> set[str]:
    """Return the calls whose final outcome is in the history as a tool result.

    A result returned inside a fenced tool does not count for a caller waiting at a shallower nesting depth.
    """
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
    """Return how many fenced tools enclose a request. One made inside a step's tool has no metadata: infinity."""
    return float(note.get("inside", 0)) if note else math.inf


def _as_request(told: CallTold) -> dict[str, Any]:
    return {**(told.note or {}), "call": told.call_id}


async def record_told(calls: CallLog, agent: str, conversation: str, told: Iterable[Seen]) -> None:
    """Record what the model was told: a finishing call's success, or an interim state to follow up on."""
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
    """Return the conversation's unexpired calls, oldest first."""
    ledger = calls.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("the list of a conversation's calls")
    entries = (await read_openings(calls, await ledger.entries(head), agent, head.now_ms)).current
    entries = [numbered for numbered in entries if only(numbered.entry)]
    found = [await _seen(calls, entry, conversation, await calls.state(entry.entry.call_id)) for entry in entries]
    return [seen for seen in found if seen is not None]


async def opened_before(calls: CallLog, agent: str, conversation: str, bookmark: str) -> set[str]:
    """Return the ids of the calls first requested before the bookmark."""
    ledger = calls.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("a receipt")
    openings = await read_openings(calls, await ledger.entries(head), agent, head.now_ms)
    seen = Bookmark.of(bookmark, head).seen
    return {request.entry.call_id for request in openings.current if request.number <= seen}


async def with_undo_around(calls: CallLog, seen: Seen) -> Seen:
    """If a parent's undo will roll back this successful call, return a copy with the parent's state as `undo`."""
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
    """Walk up the parents, starting at `call_id`, and return the first state that is open or being undone."""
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
    """Load the requested call, or return None unless this conversation opened it."""
    state, undo = await calls.with_undo(state)
    if state is None or isinstance(state, Cancelled):
        return None
    call = await calls.tool_call(state.call_id, state.incarnation)
    if not of_conversation(entry, conversation).belongs(call):
        return None
    return Seen(entry.entry.to_fields(), call, state, undo, entry.number)


async def has_later_effect(calls: CallLog, failed: Opened, identity: Identity, conversation: str | None) -> bool:
    """Return whether a call made after `failed` in the same step may have an effect."""
    if not identity.step or conversation is None:
        return False
    failure = await calls.tool_call(failed.call_id, failed.incarnation)
    if failure.labels.get(CONVERSATION, as_label(conversation)) != as_label(conversation):
        # The step only repeated another conversation's keyed call.
        return False
    ledger = calls.ledger(ledgers.conversation(conversation))
    head = None
    if CONVERSATION in failure.labels:
        head = await ledger.head()
    # Without a ledger, fall back to checking whether the step's next call exists.
    if head is None:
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
    """Return the ids of the calls that `step` first requested after `failed_call`.

    The list is empty if another step opened `failed_call` and this one only repeated its key.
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
