"""Finds the earlier call of a conversation whose answer an equal call gets, in place of a second effect.

A model that has no answer often asks again, under a new tool_call_id. The rules for a finishing tool without a key:

1. An equal call gets the answer of the newest earlier one, if no caller waits for that call any more and its effect is
   still wanted.
2. Once the conversation has been told that answer, an equal call is a new call.
3. A repeated step does not run a call anew if the conversation has made an equal call after it left the first one.

The entries of the conversation say which calls are equal, which have lost their caller, and which were told. A process
reads each entry once, so a call without an earlier equal one costs no further request.
"""

import asyncio
from collections import OrderedDict
from contextlib import aclosing
from dataclasses import dataclass, field
from hashlib import sha256

from epochfence.calls.call_log import CallLog, Numbered, Standing, is_absent, ref_of
from epochfence.calls.finishing.ledger import stored_ending
from epochfence.calls.finishing.rules import LEASE_MARGIN_MS
from epochfence.calls.tools import Tool
from epochfence.calls.unfinished import Unfinished
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Compensating, Escalated, Failed, Kept, KeptAnswer, Permit
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallAwaited, CallRequested, CallTold, ConversationEntry
from epochfence.protocol.conventions.no_effect import NoEffectKind, no_effect_reason
from epochfence.protocol.conventions.tries import Ending

_CONVERSATIONS = 10_000
"""The number of conversations whose entries a process remembers."""


def target_digest(tool: Tool, arguments: bytes) -> str | None:
    """A text that is equal for equal calls of a tool. None if the tool says that the call equals no other."""
    target = tool.target(arguments)
    return None if target is None else sha256(target).hexdigest()[:32]


@dataclass(slots=True)
class Index:
    """The finishing calls of one conversation, as a fold of its entries."""

    incarnation: int | None
    entries: int = 0
    requests: dict[tuple[str, str | None, str | None], list[Numbered[CallRequested]]] = field(default_factory=dict)
    """By tool, target and outer call, the oldest first."""
    left_at: dict[str, int] = field(default_factory=dict)
    """call_id -> number of the first entry that says that its caller has left without its end."""
    told: set[str] = field(default_factory=set)

    def take(self, numbered: Numbered[ConversationEntry]) -> None:
        """Take the next entry. An entry that was taken before changes nothing."""
        if numbered.number <= self.entries:
            return
        self.entries = numbered.number
        entry = numbered.entry
        if isinstance(entry, CallRequested) and entry.target is not None:
            equal = self.requests.setdefault((entry.tool, entry.target, entry.outer), [])
            equal.append(Numbered(numbered.number, numbered.at_ms, entry))
        elif isinstance(entry, CallAwaited):
            self.left_at.setdefault(entry.call_id, numbered.number)
        elif isinstance(entry, CallTold):
            self.told.add(entry.call_id)

    def before(self, own: CallRequested) -> list[Numbered[CallRequested]]:
        """The equal calls that were requested before the first request for this one, the newest first."""
        earlier = []
        for equal in self.requests.get((own.tool, own.target, own.outer), ()):
            if equal.entry.first_id == own.first_id:
                break
            earlier.append(equal)
        return earlier[::-1]

    def since_left(self, own: CallRequested, left_call_id: str) -> list[Numbered[CallRequested]]:
        """The equal calls that were requested after the caller of the run `left_call_id` had left, the newest first."""
        left_at = self.left_at.get(left_call_id, self.entries)
        equal = self.requests.get((own.tool, own.target, own.outer), [])
        return [later for later in equal[::-1] if later.number > left_at and later.entry.first_id != own.first_id]


class EqualCalls:
    """The indexes of the conversations of one process."""

    def __init__(self, calls: CallLog, unfinished: Unfinished) -> None:
        self._calls = calls
        self._unfinished = unfinished
        self._indexes: OrderedDict[str, Index] = OrderedDict()

    async def to_follow(
        self, conversation: str, head: LedgerHead, own: CallRequested, tool: Tool, replaces: str | None
    ) -> str | None:
        """The first call_id of the call whose answer `own` gets, or None if `own` is a call of its own.

        `replaces`: the run that `own` is to replace, because that run was given up without an effect (rule 3).
        """
        index = await self._index(conversation, head)
        if replaces is not None:
            for later in index.since_left(own, replaces):
                if await self._calls.has_effect(later.entry.call_id):
                    return later.entry.first_id
        for earlier in index.before(own):
            state = await self._state_after_its_caller(earlier, index, tool)
            if _has_not_started(state):
                continue
            return earlier.entry.first_id if await self._is_untold(state, index) else None
        return None

    async def _index(self, conversation: str, head: LedgerHead) -> Index:
        index = self._indexes.pop(conversation, None)
        if index is None or index.incarnation != head.incarnation:
            index = Index(head.incarnation)
        self._indexes[conversation] = index
        if len(self._indexes) > _CONVERSATIONS:
            self._indexes.popitem(last=False)
        for numbered in await self._calls.ledger(ledgers.conversation(conversation)).entries(head, index.entries):
            index.take(numbered)
        return index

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

    async def _is_untold(self, state: Standing | None, index: Index) -> bool:
        """Whether the call has or may get an answer that is wanted, and that the conversation does not have."""
        if state is None or state.call_id in index.told or is_absent(state) or isinstance(state, Kept):
            return False
        if isinstance(state, Committed):
            has_lost_caller = isinstance(state, KeptAnswer) or state.call_id in index.left_at
            return has_lost_caller and await self._calls.with_undo(state) == (state, None)
        if isinstance(state, Compensating | Escalated):
            return await stored_ending(self._calls, ref_of(state)) in (None, Ending.KEPT)
        return isinstance(state, Permit)


def _has_not_started(state: Standing | None) -> bool:
    kind = no_effect_reason(state.payload).kind if isinstance(state, Failed) else None
    return kind in (NoEffectKind.SAME_AS, NoEffectKind.NOT_STARTED)
