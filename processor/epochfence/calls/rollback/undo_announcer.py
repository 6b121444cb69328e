"""Announce an upcoming undo to every conversation that made the call or reused its result.

The announcement is an entry in the conversation's *ledger*, an append-only list in the log, from which the model later
learns that the result no longer holds. It must precede the undo, or a crash could leave an undo that is never reported.
"""

import asyncio
from collections.abc import Mapping, Sequence

from epochfence.calls.call_log import CallLog
from epochfence.calls.rollback.batches import run_in_batches
from epochfence.calls.rollback.plan_types import UndoStep, select_calls_to_undo
from epochfence.clients.outcomes import Committed
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.holds import HoldState
from epochfence.protocol.conventions.ledgers import CallRolledBack
from epochfence.protocol.conventions.relations import CONVERSATION_LABEL
from epochfence.protocol.events import ToolCall

_ANNOUNCEMENT_TTL_S = 10.0
"""An older announcement is repeated, because a conversation looks for the undo for only a minute after it."""


class UndoAnnouncer:
    """`agent` is the prefix of this agent's tool names. `holds_by_id` says who shares each deduplicated call."""

    def __init__(self, call_log: CallLog, agent: str, holds_by_id: Mapping[str, HoldState]) -> None:
        self._call_log = call_log
        self._agent = agent
        self._holds_by_id = holds_by_id
        self._expiry_s_by_id: dict[str, float] = {}

    async def announce_batch(self, steps: Sequence[UndoStep]) -> None:
        """Announce the undos of the successful calls concurrently, which is faster than doing so one by one."""
        expiry_s = asyncio.get_running_loop().time() + _ANNOUNCEMENT_TTL_S
        succeeded = [loaded.call for loaded in select_calls_to_undo(steps) if isinstance(loaded.state, Committed)]
        await run_in_batches(succeeded, self._announce)
        self._expiry_s_by_id = dict.fromkeys((call.call_id for call in succeeded), expiry_s)

    async def ensure_announced(self, call: ToolCall) -> None:
        if asyncio.get_running_loop().time() >= self._expiry_s_by_id.pop(call.call_id, 0):
            await self._announce(call)

    async def _announce(self, call: ToolCall) -> None:
        # The call may belong to another agent, whose name is then both its runner and the prefix of its tool.
        agent = f"{call.runner}/" if call.tool.startswith(f"{call.runner}/") else self._agent
        conversations = set()
        if CONVERSATION_LABEL in call.labels:
            conversations.add(call.labels[CONVERSATION_LABEL])
        if (holds := self._holds_by_id.get(call.call_id)) is not None:
            conversations |= holds.conversations
        entry = CallRolledBack(call.call_id, call.tool, agent)
        for conversation in sorted(conversations):
            await self._call_log.ledger(ledgers.conversation(conversation)).append(entry)
