"""Finds the earlier call of a conversation whose answer an equal call gets, in place of a second effect.

A model that has no answer often asks again, under a new tool_call_id. The rules for a finishing tool without a key:

1. An equal call gets the end of an earlier one, if no caller waits for that call any more and its effect may stay. It
   tries the newest earlier call, and then each whose caller has left, because equal calls may have run side by side.
2. Once the conversation has been told that end, an equal call is a new call.
3. A repeated step does not run a call anew if the conversation has made an equal call after it left the first one.

The entries of the conversation say which calls are equal, which have lost their caller, and which were told. A process
reads each entry once. So a call costs no further request if it has no earlier equal one, or if this process has seen
that one succeed in time.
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
"""The number of conversations whose entries a process remembers."""
_MAX_IDLE_MS = 24 * 3600 * 1000
"""The entries of a conversation are dropped when it has been idle for this time, or for `retention_ms`."""


def target_digest(target: bytes | None) -> str | None:
    """A short text for a value of `Tool.target`. None if the tool says that the call equals no other."""
    return None if target is None else sha256(target).hexdigest()[:32]


_Likeness = tuple[str, str | None, str | None]
"""The tool, the target and the outer call. Equal calls have them in common."""


@dataclass(slots=True)
class Index:
    """The finishing calls of one conversation, as a fold of its entries."""

    incarnation: int | None
    entries: int = 0
    used_ms: int = 0
    requests: dict[_Likeness, list[Numbered[CallRequested]]] = field(default_factory=dict)
    """The equal requests, the oldest first."""
    left_at: dict[str, int] = field(default_factory=dict)
    """call_id -> number of the first entry that says that its caller has left without its end."""
    told: set[str] = field(default_factory=set)
    first_places: dict[tuple[_Likeness, str], int] = field(default_factory=dict)
    """For the first call_id of each call: the place of its first request in its list of `requests`."""
    succeeded: set[str] = field(default_factory=set)
    """The calls that this process has seen succeed without a fence, since their newest request."""
    likenesses: dict[str, _Likeness | None] = field(default_factory=dict)
    """By call_id. None if different requests have named it: an entry is sent before its id is known to be free."""

    def take(self, numbered: Numbered[ConversationEntry]) -> None:
        """Take the next entry. An entry that was taken before changes nothing."""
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
            self.succeeded.discard(entry.call_id)  # the log may have forgotten the call, and open it anew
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
        """The equal calls that were requested before the first request for this one, the newest first."""
        likeness = own.tool, own.target, own.outer
        equal = self.requests.get(likeness, [])
        end = self.first_places.get((likeness, own.first_id), len(equal))
        return map(equal.__getitem__, reversed(range(end)))

    def left_before(self, own: CallRequested) -> list[Numbered[CallRequested]]:
        """The untold equal calls whose callers had left before the first request for this one, the newest first."""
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
        """Whether the equal call just before `own` is `first_id`, and its caller left before `own` was requested."""
        earlier = next(self.before(own), None)
        likeness = own.tool, own.target, own.outer
        place = self.first_places.get((likeness, own.first_id))
        if earlier is None or place is None or earlier.entry.first_id != first_id:
            return False
        left_at = self.left_at.get(earlier.entry.call_id)
        return left_at is not None and left_at < self.requests[likeness][place].number

    def since_left(self, own: CallRequested, left_call_id: str) -> list[Numbered[CallRequested]]:
        """The equal calls that were requested after the caller of the run `left_call_id` had left, the newest first."""
        left_at = self.left_at.get(left_call_id, self.entries)
        equal = self.requests.get((own.tool, own.target, own.outer), [])
        return [later for later in equal[::-1] if later.number > left_at and later.entry.first_id != own.first_id]


class DuplicateCalls:
    """The indexes of the conversations of one process."""

    def __init__(self, calls: CallLog, unfinished: OpenCalls) -> None:
        self._calls = calls
        self._unfinished = unfinished
        self._indexes: BoundedDict[str, Index] = BoundedDict(_CONVERSATIONS)

    async def to_follow(
        self, conversation: str, head: LedgerHead, own: CallRequested, tool: Tool, replaces: str | None
    ) -> str | None:
        """The first call_id of the call whose answer `own` gets, or None if `own` is a call of its own.

        `head`: the conversation's state, after the entry of `own` if that is written.
        `replaces`: the run that `own` is to replace, because that run was given up without an effect (rule 3).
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
                break  # its caller has got the answer (rule 2)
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
        """Whether the call with the entry's id is not the one that the entry has requested."""
        if index.likenesses[entry.call_id] is not None:
            return False
        state = await self._calls.state(entry.call_id)
        if state is None or isinstance(state, Cancelled):
            return False
        call = await self._calls.tool_call(state.call_id, state.incarnation)
        is_other_tool = self._scope_of(call.tool) != self._scope_of(entry.tool)
        return is_other_tool or target_digest(tool.target(call.arguments or b"")) != entry.target

    def _scope_of(self, name: str) -> str:
        """Equal for the present and the earlier names of a tool."""
        tool = self._unfinished.tools.get(name)
        return name if tool is None else tool.target_scope or name

    def has_every_request_followed(self, conversation: str, own: CallRequested, followed: str) -> bool:
        """Whether earlier requests for `own` must also have found `followed`, which `to_follow` has just returned.

        A call that is untold now has been untold ever since its caller left. So none of them has started the tool.
        """
        index = self._indexes.get(conversation)
        return index is not None and index.comes_after_leaving(own, followed)

    def note_success(self, conversation: str, success: Committed) -> None:
        """Remember the end of a call that this process has run, so that the next equal call need not ask for it."""
        index = self._indexes.get(conversation)
        if index is not None and not isinstance(success, KeptAnswer):
            index.succeeded.add(success.call_id)

    def _index_of(self, conversation: str, incarnation: int | None) -> Index:
        """The index of a conversation.

        It is new if its ledger was created again, and the least recently used one is dropped.
        """
        index = self._indexes.pop(conversation, None)
        if index is None or index.incarnation != incarnation:
            index = Index(incarnation)
        self._indexes[conversation] = index
        return index

    def _drop_idle_indexes(self, now_ms: int) -> None:
        """Free the indexes of idle conversations. The next call of one reads its ledger again."""
        idle_ms = min(self._calls.retention_ms or _MAX_IDLE_MS, _MAX_IDLE_MS)
        while next(iter(self._indexes.values())).used_ms < now_ms - idle_ms:
            self._indexes.popitem(last=False)

    async def _state_after_its_caller(
        self, earlier: Numbered[CallRequested], index: Index, tool: Tool
    ) -> Standing | None:
        """The state of a call, or None while a caller is known to wait for it.

        The process of an open call may have died. Such a call has lost its caller if it does not end in time.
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
        """Whether the call may have an effect that stays, and the conversation does not know its end."""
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
