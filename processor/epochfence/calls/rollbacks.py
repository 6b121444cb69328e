"""Takes back the calls of a conversation, newest first.

A rollback is a call that is opened and cancelled at once. Its compensation does the work, so any replica finishes it.
"""

import asyncio
import json
from collections.abc import Iterable, Mapping
from typing import Any

from epochfence.calls.call_log import ROLLBACK, CallLog, Numbered, as_label, read
from epochfence.calls.sharing import Sharing
from epochfence.calls.taking_back import Entered, Group, TakenBack, TakingBack
from epochfence.calls.unfinished import Unfinished
from epochfence.clients import call_ids
from epochfence.clients.call_state import CallHistory
from epochfence.clients.outcomes import Compensating
from epochfence.clients.round_trip import again_and_again
from epochfence.errors import UsageError
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import (
    CallRequested,
    CallTakenBack,
    CallWaits,
    ConversationEntry,
    RollbackBegun,
)
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Orphans, Policy
from epochfence.stories.relations import CONVERSATION

log = Log()

_ROLLBACK_EPOCH_MS = 3_600_000
_NO_CALL = "\0"


class UnknownConversationError(UsageError):
    """The log knows no call of the conversation. Its name may be wrong, or the log has forgotten it."""


def first_entries(entries: Iterable[Numbered[ConversationEntry]], agent: str) -> list[Numbered[CallRequested]]:
    """The first entry of each call of an agent. A repeated call makes another entry."""
    first: dict[str, Numbered[CallRequested]] = {}
    for numbered in entries:
        entry = numbered.entry
        if isinstance(entry, CallRequested) and entry.agent == agent:
            first.setdefault(entry.call_id, Numbered(numbered.number, numbered.at_ms, entry))
    return list(first.values())


def of_conversation(requested: Numbered[CallRequested], conversation: str) -> Entered:
    """The call of an entry in a conversation. A call of version 0.2.0 has no labels."""
    label, entry = as_label(conversation), requested.entry

    def belongs(call: ToolCall) -> bool:
        unlabelled = label if call.call_id.startswith("step") else _NO_CALL
        return call.tool == entry.tool and call.labels.get(CONVERSATION, unlabelled) == label

    return Entered(entry.call_id, entry.tool, requested.at_ms, belongs, requested.number, entry.outer)


class Rollbacks:
    """See the module. `agent` begins the names of the agent's tools."""

    def __init__(self, calls: CallLog, agent: str, unfinished: Unfinished, taking_back: TakingBack) -> None:
        self._calls, self._agent, self._unfinished, self._taking_back = calls, agent, unfinished, taking_back
        self._walks: dict[str, asyncio.Task[TakenBack]] = {}

    async def plan(self, conversation: str, after: str | None, after_entry: int = 0) -> dict[str, Any]:
        """The arguments of a rollback: the range of the conversation's entries. Raises UnknownConversationError."""
        ledger = self._calls.ledger(ledgers.conversation(conversation))
        head = await ledger.require_head("a rollback")
        every = await ledger.entries(head)
        entries = first_entries(every, self._agent)
        if not entries and not any(
            isinstance(one.entry, CallWaits) and one.entry.agent == self._agent for one in every
        ):
            raise UnknownConversationError(
                f"the log knows no call of the conversation {conversation!r:.300}: its name is wrong, another agent "
                "has made its calls, or they are forgotten. Nothing was undone"
            )
        if after is not None:
            after_entry = next((entry.number for entry in entries if entry.entry.call_id == after), 0)
            if not after_entry:
                raise UsageError(f"{after!r:.300} is no call of the conversation {conversation!r:.300}")
        place = {"incarnation": head.incarnation, "after_entry": after_entry, "until_entry": head.count}
        return {"conversation": conversation, "after": after, **place}

    async def calls_in(self, plan: Mapping[str, Any]) -> list[Entered]:
        """The calls of a rollback, newest first. The call `after` keeps its later runs and its inner calls."""
        conversation = plan["conversation"]
        ledger = self._calls.ledger(ledgers.conversation(conversation))
        head = await ledger.require_head("a rollback")
        if head.incarnation != plan["incarnation"]:
            return [Entered(f"conversation {conversation}")]
        spared, asking, chosen = {plan["after"]}, plan.get("asking", ()), []
        for entry in first_entries(await ledger.entries(head), self._agent):
            requested = entry.entry
            if (requested.outer or _NO_CALL) in spared or (requested.first_run or _NO_CALL) in spared:
                spared.add(requested.call_id)
            elif plan["after_entry"] < entry.number <= plan["until_entry"] and requested.call_id not in asking:
                chosen.append(of_conversation(entry, conversation))
        return chosen[::-1]

    async def open(self, plan: Mapping[str, Any], call_id: str) -> bytes:
        """Make a rollback durable. Returns its arguments."""
        labels = {CONVERSATION: as_label(plan["conversation"])}
        # Calls that entered before this entry are taken back. A call that still waits sees it, and does not start.
        mark = await self._calls.ledger(ledgers.conversation(plan["conversation"])).append(
            RollbackBegun(call_id, self._agent)
        )
        arguments = json.dumps({**plan, "until_entry": plan["until_entry"] if mark is None else mark.count}).encode()
        terms = Policy.COMPENSATE, Orphans.COMPENSATE, 0
        call = ToolCall(
            "", call_id, self._agent + ROLLBACK, arguments, "", _ROLLBACK_EPOCH_MS, *terms, "", "", 0, labels
        )
        with CallHistory(self._calls.connection, call_id) as history:
            await self._taking_back.open_to_undo(call, history)
        return arguments

    async def run(self, plan: Mapping[str, Any]) -> TakenBack:
        """Take back the calls of a conversation. If this is cancelled, the rollback goes on."""
        same = await self.open_one_like(plan)
        call_id = rollback_id() if same is None else same.call_id
        self._unfinished.follow(call_id)
        try:
            arguments = await self.open(plan, call_id) if same is None else same.arguments
            joins_late = same is not None and call_id in self._walks
            report = await self.finish(call_id, arguments)
            # The walk may have left a call before this request came. Its reason may be gone now.
            return await self.finish(call_id, arguments) if joins_late and report.not_undone else report
        finally:
            self._unfinished.leave(call_id)

    async def open_one_like(self, plan: Mapping[str, Any]) -> ToolCall | None:
        """An open rollback of the same calls. Callers ask again after a crash, and each rollback would read all."""
        ledger = self._calls.ledger(ledgers.conversation(plan["conversation"]))
        async for entry in ledger.newest_first(await ledger.head()):
            if isinstance(entry.entry, CallTakenBack) or entry.entry.agent != self._agent:
                continue
            state = await self._calls.state(entry.entry.call_id) if isinstance(entry.entry, RollbackBegun) else None
            if not isinstance(state, Compensating):
                return None
            call = await self._calls.tool_call(state.call_id, state.incarnation)
            return call if read(call.arguments) == {**plan, "until_entry": entry.number} else None
        return None

    async def finish(self, call_id: str, arguments: bytes | None) -> TakenBack:
        """Do the work of a rollback. Its caller and its compensation share one task."""
        if call_id not in self._walks:
            self._walks[call_id] = task = asyncio.create_task(self._walk(call_id, read(arguments)))
            task.add_done_callback(lambda _: self._walks.pop(call_id))
        return await asyncio.shield(self._walks[call_id])

    async def _walk(self, call_id: str, plan: Mapping[str, Any]) -> TakenBack:
        chosen = await again_and_again(lambda: self.calls_in(plan))
        sharing = Sharing(self._calls, {entered.call_id for entered in chosen}, asking=plan.get("asking", ()))
        report = await self._taking_back.all(chosen, Group(call_id, sharing))
        for left in report.not_undone:
            log.warning("a rollback has left an effect", rollback=call_id, call_id=left.call_id, why=left.reason)
        return report

    @property
    def tasks(self) -> list["asyncio.Task[TakenBack]"]:
        """The rollbacks that run."""
        return list(self._walks.values())


def rollback_id() -> str:
    """The call_id of a new rollback."""
    return f"{ROLLBACK}/{call_ids.mint()}"
