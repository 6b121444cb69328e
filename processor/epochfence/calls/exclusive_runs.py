"""One exclusive run at a time in a conversation. Here a *run* is one execution of an agent for one chat turn.

1. A run begins with its turn's mark, which has the run's random id.
2. It is superseded by a later mark of another run, or by a later rollback after a turn.
3. A call that is entered before that point goes on. A later call does not start.

The answer to each append has the ledger's head, so a check needs no request of its own.

A call's entry travels beside its ToolCall, so a newer run may find the entry and no call. It waits OPENING_WAIT_S for
the call. A call that has taken half of that time to open checks its run again before it starts.
"""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import aclosing
from dataclasses import replace
from typing import Any, Final

from epochfence.calls.call_log import CallLog, Numbered, TypedLedger
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.round_trip import new_id
from epochfence.errors import EpochfenceError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry, RollbackBegun, TurnMark

RUN_ID: Final = "run"
"""The field of a call's entry that names its exclusive run."""
OPENING_WAIT_S: Final = 10.0

_SUPERSEDED = "this run is superseded: a newer exclusive run of its conversation, or a rollback after a turn, has begun"


class SupersededError(EpochfenceError):
    """A newer exclusive run of the conversation, or a `rollback(after_turn=…)` of it, has begun.

    Discard this run and its messages. Do not retry it, because the retry would supersede the newer run.
    """


def find_new_owner(entry: ConversationEntry, agent: str) -> str | None:
    """Rule 2: the id of the run or rollback that takes over the agent's conversation with this entry, if any does."""
    if entry.agent != agent:
        return None
    if isinstance(entry, RollbackBegun) and entry.supersedes:
        return entry.call_id
    return entry.run if isinstance(entry, TurnMark) else None


def drop_refused_requests(
    entries: Iterable[Numbered[ConversationEntry]], agent: str, owner: str | None = None
) -> Iterator[Numbered[ConversationEntry]]:
    """Leave out the requests that rule 3 has refused. `owner` is the one before these entries, if it is known."""
    for numbered in entries:
        owner = find_new_owner(numbered.entry, agent) or owner
        if owner is None or _find_requester(numbered.entry, agent) in (None, owner):
            yield numbered


def _find_requester(entry: ConversationEntry, agent: str) -> str | None:
    return entry.note.get(RUN_ID) if isinstance(entry, CallRequested) and entry.agent == agent else None


async def read_valid_entries(
    ledger: TypedLedger[ConversationEntry], head: LedgerHead, after: int, agent: str, reader: "ExclusiveRun | None"
) -> list[Numbered[ConversationEntry]]:
    """The entries after a number, without refused requests. Those could claim the answer to a call with an equal id."""
    entries = await ledger.entries(head, after)
    if all(_find_requester(numbered.entry, agent) in (None, reader and reader.id) for numbered in entries):
        return entries
    owner = None
    older: Any = ledger.newest_first(head)
    async with aclosing(older):
        async for numbered in older:
            if numbered.number <= after and (owner := find_new_owner(numbered.entry, agent)):
                break
    return list(drop_refused_requests(entries, agent, owner))


class ExclusiveRun:
    """The state of one exclusive run. An adapter makes one for each run, and only passes it on."""

    def __init__(self) -> None:
        self.id = new_id()
        self.conversation: str | None = None
        """None until the run has begun."""
        self._calls: CallLog | None = None
        self._agent = ""
        self._checked: LedgerHead | None = None
        """The newest head at which the run was not superseded."""
        self._is_superseded = False
        self._beginning = asyncio.Lock()

    @property
    def _ledger(self) -> TypedLedger[ConversationEntry]:
        assert self._calls is not None, "the run has begun"
        assert self.conversation is not None
        return self._calls.ledger(ledgers.conversation(self.conversation))

    def has_begun_in(self, calls: CallLog) -> bool:
        """Whether the run has begun with the fence that has this log."""
        return self._calls is calls

    async def begin(self, calls: CallLog, conversation: str, mark: TurnMark) -> LedgerHead | None:
        """Append the run's mark, and return the head. Returns None if the run has begun before."""
        async with self._beginning:
            if self._checked is not None:
                return None
            ledger = calls.ledger(ledgers.conversation(conversation))
            head = await ledger.append(replace(mark, run=self.id)) or await ledger.require_head("exclusive=True")
            self._agent = mark.agent
            self._checked = head
            self._calls = calls
            self.conversation = conversation
            return head

    def raise_if_superseded(self) -> None:
        """Raise SupersededError if an earlier check has. It needs no I/O, and works in any thread."""
        if self._is_superseded:
            raise SupersededError(_SUPERSEDED)

    async def check(self, head: LedgerHead | None = None) -> LedgerHead:
        """Raise SupersededError if the run is superseded at `head`. Asks for the head if this is not its ledger's."""
        assert self._checked is not None, "the run has begun"
        if head is None or head.name != self._checked.name:
            head = await self._ledger.require_head("exclusive=True")
        is_same_ledger = head.incarnation == self._checked.incarnation
        for numbered in await self._ledger.entries(head, self._checked.count if is_same_ledger else 0):
            if find_new_owner(numbered.entry, self._agent) not in (None, self.id):
                self._is_superseded = True
                raise SupersededError(_SUPERSEDED)
        if head.count > self._checked.count or not is_same_ledger:
            self._checked = head
        return head

    async def append_if_current(self, mark: TurnMark) -> LedgerHead:
        """Append a mark that would misstate the newer run's turn if it came late. Raises SupersededError."""
        assert self._checked is not None, "the run has begun"
        while True:
            head = await self.check(await self._ledger.append(mark, expect=self._checked.count))
            if head.accepted or head.closed:
                return head
