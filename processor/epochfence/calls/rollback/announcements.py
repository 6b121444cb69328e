"""Tell conversations that a successful call is being undone, so that their models stop relying on its result.

If a model was told that its flight is booked, the undo is announced in that conversation's ledger (its list of calls in
the log). The announcement comes before the undo, or a crash could leave an undo that is never reported.
"""

import asyncio
from collections.abc import Mapping, Sequence

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog
from epochfence.calls.ledgers import CallRolledBack
from epochfence.calls.ledgers.holds import HoldState
from epochfence.calls.rollback.batches import run_in_batches
from epochfence.calls.rollback.plan_types import (
    UndoStep,
    select_calls_to_undo,
)
from epochfence.clients.outcomes import Committed
from epochfence.conventions.relations import CONVERSATION_LABEL
from epochfence.protocol.events import ToolCall

_ANNOUNCEMENT_TTL_S = 10.0
"""An older announcement is repeated, because a conversation looks for the undo for only a minute after it."""


class UndoAnnouncer:
    """`holds_by_id` says which other conversations share each deduplicated call. They are told too."""

    def __init__(self, call_log: CallLog, agent_prefix: str, holds_by_id: Mapping[str, HoldState]) -> None:
        self._call_log = call_log
        self._agent_prefix = agent_prefix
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
        agent_prefix = f"{call.runner}/" if call.tool.startswith(f"{call.runner}/") else self._agent_prefix
        conversations = {call.labels[CONVERSATION_LABEL]} if CONVERSATION_LABEL in call.labels else set()
        if (holds := self._holds_by_id.get(call.call_id)) is not None:
            conversations |= holds.conversations
        entry = CallRolledBack(call.call_id, call.tool, agent_prefix)
        for conversation in sorted(conversations):
            await self._call_log.ledger(ledgers.conversation(conversation)).append(entry)
