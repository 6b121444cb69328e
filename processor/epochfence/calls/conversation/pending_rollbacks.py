"""Find the successes that an unfinished rollback has yet to reach.

A rollback undoes the hotel and then the flight. While the hotel's undo runs, or waits for a restart, the flight has no
undo and looks like any other success. But a stored rollback runs to completion, so it must not be restored as one.
"""

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import OpenedState
from epochfence.calls.conversation.logged_calls import LoggedCall
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import select_calls_to_undo
from epochfence.calls.rollback.ranges import RollbackRange, load_scope
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Compensating, Permit
from epochfence.conventions.endings import has_no_undo


class PendingRollbacks:
    """The rollbacks in a conversation's ledger up to `head`. Nothing is read before the first question."""

    def __init__(self, call_log: CallLog, agent: str, conversation: str, head: LedgerHead) -> None:
        self._call_log = call_log
        self._agent = agent
        self._ledger = call_log.ledger(ledgers.conversation(conversation))
        self._head = head
        self._unread_count = head.count
        self._rollback_by_call_id: dict[str, OpenedState] = {}

    async def attach(self, logged: LoggedCall) -> LoggedCall:
        """If a rollback is going to undo this success, set `undo` to the rollback's state."""
        if not isinstance(logged.state, Committed) or logged.undo is not None:
            return logged
        if logged.number < self._unread_count:  # a rollback follows the requests that it covers
            for record in await self._ledger.read_records(self._head, logged.number):
                entry = record.entry
                is_new = record.number <= self._unread_count
                if is_new and isinstance(entry, ledgers.RollbackStarted) and entry.agent == self._agent:
                    await self._load_plan(entry.call_id)
            self._unread_count = logged.number
        return logged._replace(undo=self._rollback_by_call_id.get(logged.call.call_id))

    async def _load_plan(self, rollback_id: str) -> None:
        """Leave out what stays, such as a call that others still hold, or one without an undo."""
        state = await self._call_log.fetch_state(rollback_id)
        if not isinstance(state, Permit | Compensating):
            return
        rollback = await self._call_log.fetch_tool_call(rollback_id, state.incarnation)
        scope = await load_scope(self._call_log, self._agent, RollbackRange.from_json(rollback.arguments), rollback_id)
        if scope is None:  # the conversation has expired
            return
        steps = await PlanLoader(self._call_log, scope, is_preview=True).load_steps()
        for loaded in select_calls_to_undo(steps):
            if not has_no_undo(loaded.call):
                self._rollback_by_call_id[loaded.call.call_id] = state
