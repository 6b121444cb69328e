"""Detects that a model is repeating an earlier call, so that it gets that call's result instead of a second effect.

A model whose `charge_card` timed out often calls it again under a new tool_call_id. A call is *abandoned* if its caller
left without the outcome. For an `in_doubt="finish"` tool without a key:

1. A duplicate gets the outcome of an earlier call that is abandoned and whose effect may remain. The latest earlier
   call is checked first and then every abandoned one, because identical calls may have run concurrently.
2. Once that outcome has been reported to the conversation, an identical call counts as a new one.
3. A replayed model step does not rerun an abandoned call if the conversation has made an identical call since.

Each process indexes the conversation's ledger incrementally. A call needs no extra log query if it has no earlier
duplicate, or if this process saw that duplicate succeed on time.
"""

import asyncio
from collections.abc import Iterator
from contextlib import aclosing
from dataclasses import dataclass, field
from hashlib import sha256

from epochfence.calls.call_log import CallLog, Numbered, Standing, is_absent, ref_of
from epochfence.calls.finishing.opened_call import finish_options
from epochfence.calls.finishing.rules import LEASE_MARGIN_MS, may_stay
from epochfence.calls.finishing.tries_ledger import stored_ending
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.tools import Tool
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Failed, KeptAnswer, Permit
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallAwaited, CallRequested, CallTold, ConversationEntry
from epochfence.protocol.conventions.no_effect import NoEffectKind, no_effect_reason
from epochfence.system.bounded_dict import BoundedDict

_CONVERSATIONS = 10_000
_MAX_IDLE_MS = 24 * 3600 * 1000
"""An index is evicted after being idle for this long or for `retention_ms`, whichever is shorter."""


def target_digest(target: bytes | None) -> str | None:
    """Hash a `Tool.target` value, which identifies duplicate calls. None means that the call has no duplicates."""
    return None if target is None else sha256(target).hexdigest()[:32]


_Likeness = tuple[str, str | None, str | None]
"""(tool, target digest, parent call_id)"""


@dataclass(slots=True)
class Index:
    """The calls of one conversation, grouped by deduplication key."""

    incarnation: int | None
    entries: int = 0
    used_ms: int = 0
    requests: dict[_Likeness, list[Numbered[CallRequested]]] = field(default_factory=dict)
    """Oldest first."""
    left_at: dict[str, int] = field(default_factory=dict)
    """call_id -> number of the first ledger entry that marks the call as abandoned."""
    told: set[str] = field(default_factory=set)
    first_places: dict[tuple[_Likeness, str], int] = field(default_factory=dict)
    """(key, original call_id) -> index of that call's first request in `requests_by_key[key]`."""
    succeeded: set[str] = field(default_factory=set)
    """Calls that this process has seen succeed on time since their latest request."""
    likenesses: dict[str, _Likeness | None] = field(default_factory=dict)
    """None if different requests used the id. That can happen because the entry is written before the id is checked."""

    def take(self, numbered: Numbered[ConversationEntry]) -> None:
        """Apply the next ledger record. Records that were already applied are ignored."""
        if numbered.number <= self.entries:
            return
        self.entries = numbered.number
        entry = numbered.entry
        if isinstance(entry, CallRequested):
            self._note_likeness(entry)
        if isinstance(entry, CallRequested) and entry.target is not None:
            likeness = entry.tool, entry.target, entry.outer
            equal = self.requests.setdefault(likeness, [])
            self.first_places.setdefault((likeness, entry.first_id), len(equal))
            # If the call has expired from the log, this request reopens it.
            self.succeeded.discard(entry.call_id)
            equal.append(Numbered(numbered.number, numbered.at_ms, entry))
        elif isinstance(entry, CallAwaited):
            self.left_at.setdefault(entry.call_id, numbered.number)
        elif isinstance(entry, CallTold):
            self.told.add(entry.call_id)

    def _note_likeness(self, entry: CallRequested) -> None:
        likeness = entry.tool, entry.target, entry.outer
        if self.likenesses.setdefault(entry.call_id, likeness) != likeness:
            self.likenesses[entry.call_id] = None

    def before(self, own: CallRequested) -> Iterator[Numbered[CallRequested]]:
        """Yield the duplicates that precede this call's first request, newest first."""
        likeness = own.tool, own.target, own.outer
        equal = self.requests.get(likeness, [])
        end = self.first_places.get((likeness, own.first_id), len(equal))
        return map(equal.__getitem__, reversed(range(end)))

    def left_before(self, own: CallRequested) -> list[Numbered[CallRequested]]:
        """Return the unreported duplicates that were abandoned before this call's first request, newest first."""
        untold = self.left_at.keys() - self.told
        if not untold:
            return []
        likeness = own.tool, own.target, own.outer
        place = self.first_places.get((likeness, own.first_id))
        if place is not None:
            own_number = self.requests[likeness][place].number
            untold = {call_id for call_id in untold if self.left_at[call_id] < own_number}
        return [earlier for earlier in self.before(own) if earlier.entry.call_id in untold]

    def comes_after_leaving(self, own: CallRequested, first_id: str) -> bool:
        """Whether the duplicate just before `request` is `first_id`, and was already abandoned at that point."""
        earlier = next(self.before(own), None)
        likeness = own.tool, own.target, own.outer
        place = self.first_places.get((likeness, own.first_id))
        if earlier is None or place is None or earlier.entry.first_id != first_id:
            return False
        left_at = self.left_at.get(earlier.entry.call_id)
        return left_at is not None and left_at < self.requests[likeness][place].number

    def since_left(self, own: CallRequested, left_call_id: str) -> list[Numbered[CallRequested]]:
        """Return the duplicates that were requested after `abandoned_id` was abandoned, newest first."""
        left_at = self.left_at.get(left_call_id, self.entries)
        equal = self.requests.get((own.tool, own.target, own.outer), [])
        return [later for later in equal[::-1] if later.number > left_at and later.entry.first_id != own.first_id]


class DuplicateCalls:
    """Finds duplicates, using a per-process LRU cache of conversation indexes."""

    def __init__(self, calls: CallLog, unfinished: OpenCalls) -> None:
        self._calls = calls
        self._unfinished = unfinished
        self._indexes: BoundedDict[str, Index] = BoundedDict(_CONVERSATIONS)

    async def to_follow(
        self, conversation: str, head: LedgerHead, own: CallRequested, tool: Tool, replaces: str | None
    ) -> str | None:
        """Return the original call_id of the call that `request` duplicates, or None if it is a new call.

        `head` is the head of the conversation's ledger, including the entry for `request` if that has been written.
        `replaces` is the id of a run that was aborted without an effect and that `request` would rerun (rule 3).
        """
        index = await self._updated_index(conversation, head, own)
        for later in [] if replaces is None else index.since_left(own, replaces):
            if await self._names_another_call(later.entry, index, tool):
                continue
            if await self._calls.has_effect(later.entry.call_id):
                return later.entry.first_id
        for earlier in index.before(own):
            if await self._names_another_call(earlier.entry, index, tool):
                continue
            if earlier.entry.call_id in index.succeeded and earlier.entry.call_id not in index.left_at:
                # Its caller received the result (rule 2).
                break
            state = await self._state_after_its_caller(earlier, index, tool)
            if await self._is_untold(state, index, tool):
                return earlier.entry.first_id
            if not _has_not_started(state):
                break
        for earlier in index.left_before(own):
            if await self._names_another_call(earlier.entry, index, tool):
                continue
            if await self._is_untold(await self._calls.state(earlier.entry.call_id), index, tool):
                return earlier.entry.first_id
        return None

    async def _updated_index(self, conversation: str, head: LedgerHead, own: CallRequested) -> Index:
        index = self._index_of(conversation, head.incarnation)
        index.used_ms = head.now_ms
        self._drop_idle_indexes(head.now_ms)
        if head.accepted and head.count == index.entries + 1:
            index.take(Numbered(head.count, head.now_ms, own))  # the only new entry is that of this request
        else:
            for numbered in await self._calls.ledger(ledgers.conversation(conversation)).entries(head, index.entries):
                index.take(numbered)
        return index

    async def _names_another_call(self, entry: CallRequested, index: Index, tool: Tool) -> bool:
        """Whether the entry's call_id actually belongs to a call with a different tool or target."""
        if index.likenesses[entry.call_id] is not None:
            return False
        state = await self._calls.state(entry.call_id)
        if state is None or isinstance(state, Cancelled):
            return False
        call = await self._calls.tool_call(state.call_id, state.incarnation)
        is_other_tool = self._scope_of(call.tool) != self._scope_of(entry.tool)
        return is_other_tool or target_digest(tool.target(call.arguments or b"")) != entry.target

    def _scope_of(self, name: str) -> str:
        """Return an identifier that stays the same when a tool is renamed."""
        tool = self._unfinished.tools.get(name)
        return name if tool is None else tool.target_scope or name

    def has_every_request_followed(self, conversation: str, own: CallRequested, followed: str) -> bool:
        """Whether `find_original` must also have returned `original_id` for all earlier requests of this call.

        If so, none of them started the tool. This relies on the fact that a call that is unreported now has been
        unreported ever since it was abandoned.
        """
        index = self._indexes.get(conversation)
        return index is not None and index.comes_after_leaving(own, followed)

    def note_success(self, conversation: str, success: Committed) -> None:
        """Cache an on-time success, which saves the next identical call a log query."""
        index = self._indexes.get(conversation)
        if index is not None and not isinstance(success, KeptAnswer):
            index.succeeded.add(success.call_id)

    def _index_of(self, conversation: str, incarnation: int | None) -> Index:
        """Return the conversation's index and mark it as recently used. Reset it if the ledger was recreated."""
        index = self._indexes.pop(conversation, None)
        if index is None or index.incarnation != incarnation:
            index = Index(incarnation)
        self._indexes[conversation] = index
        return index

    def _drop_idle_indexes(self, now_ms: int) -> None:
        idle_ms = min(self._calls.retention_ms or _MAX_IDLE_MS, _MAX_IDLE_MS)
        while next(iter(self._indexes.values())).used_ms < now_ms - idle_ms:
            self._indexes.popitem(last=False)

    async def _state_after_its_caller(
        self, earlier: Numbered[CallRequested], index: Index, tool: Tool
    ) -> Standing | None:
        """Return the call's state, or None if a caller in this process is still waiting for it.

        An open call may belong to a process that has died, so wait until its deadline before treating it as abandoned.
        """
        call_id = earlier.entry.call_id
        if call_id in index.left_at:
            return await self._calls.state(call_id)
        if self._unfinished.is_awaited(call_id):
            return None
        in_time_ms = earlier.at_ms + tool.timeout_ms + LEASE_MARGIN_MS - self._calls.now_ms()
        until_s = asyncio.get_running_loop().time() + in_time_ms / 1000
        state = None
        async with aclosing(self._calls.states(call_id, until_s)) as states:
            async for state in states:
                if not isinstance(state, Permit) or call_id in self._unfinished.runs:
                    break
        return state

    async def _is_untold(self, state: Standing | None, index: Index, tool: Tool) -> bool:
        """Whether the call may have a lasting effect whose outcome the conversation has not received."""
        if state is None or state.call_id in index.told or is_absent(state):
            return False
        if isinstance(state, Committed):
            has_lost_caller = isinstance(state, KeptAnswer) or state.call_id in index.left_at
            return has_lost_caller and await self._calls.with_undo(state) == (state, None)
        if isinstance(state, Compensating | Escalated):
            return may_stay(finish_options(tool), await stored_ending(self._calls, ref_of(state)))
        return isinstance(state, Permit)


def _has_not_started(state: Standing | None) -> bool:
    kind = no_effect_reason(state.payload).kind if isinstance(state, Failed) else None
    return kind in (NoEffectKind.SAME_AS, NoEffectKind.NOT_STARTED)
