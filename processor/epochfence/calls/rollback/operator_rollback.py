"""Implements `epochfence undo`: previews a rollback, submits it, and reports its progress.

Suppose an agent booked a flight and then a hotel, and an operator wants both undone. The CLI process does not have the
tools' undo functions. It can only store the request in the log, and watch while a running agent or proxy undoes the
hotel and then the flight. The command calls these methods of `OperatorRollback`, in order:

1. `select_call` or `select_conversation` chooses the calls (`RollbackScope`).
2. `preview` plans their undos, newest call first, and predicts from the log how each will go.
3. `apply` stores the request, and then polls one undo after the other.

For each call, the plan has a *step*. A *row* is that step plus its predicted outcome (`Forecast`), and a *line* is what
the operator reads about it.
"""

from collections.abc import AsyncIterator, Collection
from datetime import datetime

from epochfence.calls.call_log import CallLog
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.resource_conflicts import RESOURCE_CHANGED_REASON
from epochfence.calls.rollback.call_reader import fetch_latest_call_id
from epochfence.calls.rollback.execution import RollbackExecutor
from epochfence.calls.rollback.expired_calls import build_reused_id_steps, fetch_history_cutoff
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import CallListing, MissingCall, PlanInputs, RollbackScope, ScopeKind
from epochfence.calls.rollback.range_selection import select_after_call
from epochfence.calls.rollback.ranges import RollbackRange, load_scope
from epochfence.calls.rollback.rollbacks import Rollbacks, new_rollback_id
from epochfence.calls.rollback.undo_forecast import Forecast, PreviewRow, UndoForecaster
from epochfence.calls.rollback.undo_status import (
    CANNOT_UNDO,
    NO_PROCESS,
    UNFINISHED,
    UndoProgress,
    UndoStatusLine,
    build_line,
    describe_forecast,
    describe_single_call,
)
from epochfence.calls.rollback.undo_watcher import UndoWatcher
from epochfence.errors import UsageError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested
from epochfence.protocol.conventions.relations import is_undo


class OperatorRollback:
    def __init__(self, call_log: CallLog) -> None:
        self._call_log = call_log
        self._forecaster = UndoForecaster(call_log)
        self._set_agent("")
        # Set by `select_call` or `select_conversation`.
        self._scope = RollbackScope(ScopeKind.CONVERSATION)
        self._conversation_range: RollbackRange | None = None  # None if a single call is selected
        # Set by `preview`.
        self._row_by_id: dict[str, PreviewRow] = {}

    def _set_agent(self, agent: str) -> None:
        """Act on behalf of the agent whose tool names have this prefix."""
        self._agent = agent
        open_calls = OpenCalls({})
        # `has_tool` lets the executor store an undo for any tool. It never runs one in this process.
        self._executor = RollbackExecutor(self._call_log, agent, open_calls, has_tool=lambda tool: True)
        self._rollbacks = Rollbacks(self._call_log, agent, open_calls, self._executor)

    async def select_call(self, call_id: str) -> None:
        """Select one call, including its nested calls."""
        if is_undo(call_id):
            raise UsageError(f"{call_id!r} is itself the undo of a call. `epochfence resolve` tries it again")
        latest_id = await fetch_latest_call_id(self._call_log, call_id)  # a failed call may have been rerun
        self._scope = RollbackScope(ScopeKind.ONE_CALL, selected=[CallListing(latest_id)])

    async def select_conversation(self, conversation: str, after: str | None, agent: str | None) -> None:
        """Select a conversation's calls. `agent` is required if several agents use this conversation id."""
        ledger = self._call_log.ledger(ledgers.conversation(conversation))  # the list of its tool requests
        entries = await ledger.read_records(await ledger.require_head("a rollback"))
        prefixes = {record.entry.agent for record in entries if isinstance(record.entry, CallRequested)}
        if agent is not None:
            prefixes = {f"{agent}/" if agent else ""}
        if len(prefixes) > 1:
            names = ", ".join(repr(prefix.removesuffix("/")) for prefix in sorted(prefixes))
            raise UsageError(f"several agents have a conversation {conversation!r}: pass --agent with one of {names}")
        self._set_agent(next(iter(prefixes), ""))
        self._conversation_range = await select_after_call(self._call_log, self._agent, conversation, after)
        self._scope = await load_scope(self._call_log, self._agent, self._conversation_range) or self._scope

    async def fetch_history_cutoff(self) -> datetime | None:
        """Return when the conversation's known history starts, if earlier calls may have expired."""
        if self._conversation_range is None:
            return None
        return await fetch_history_cutoff(self._call_log, self._conversation_range)

    async def is_already_requested(self) -> bool:
        if self._conversation_range is None:
            return False
        return await self._rollbacks.find_matching_rollback(self._conversation_range) is not None

    async def preview(self) -> list[UndoStatusLine]:
        """List the selected calls that have or had an effect, newest first, without changing them."""
        loader = PlanLoader(self._call_log, self._scope, is_preview=True)
        steps = await loader.load_steps()
        rows = await self._forecaster.build_rows(steps)
        self._row_by_id = {row.step.call_id: row for row in rows}
        if self._conversation_range is None:
            selected = self._row_by_id.get(self._scope.selected[0].call_id)
            return [] if selected is None else describe_single_call(selected, rows, loader.inputs)
        # Also list the calls that have expired, and whose ids now belong to newer calls.
        rows += await self._forecaster.build_rows(build_reused_id_steps(self._scope, steps))
        return [describe_forecast(row) for row in rows]

    async def apply(self, lines: list[UndoStatusLine], wait_s: float) -> AsyncIterator[UndoStatusLine]:
        """Submit the previewed rollback and yield each call's status, waiting up to `wait_s` per call."""
        # An expired call whose id was reused has no row of its own.
        previewed = {line.call_id: self._row_by_id[line.call_id] for line in lines if line.call_id in self._row_by_id}
        rollback_id, rows = await self._submit(list(previewed.values()))
        newer_undo_progress = None  # set once an undo stays unfinished: the rest cannot start, so are not watched
        for row in rows:
            if row.forecast is Forecast.RESOURCE_CHANGED:
                hint = "The request is on record. It succeeds if that call is undone first, and else needs a person"
                yield build_line(row, CANNOT_UNDO, f"{RESOURCE_CHANGED_REASON}. {hint}")
            elif row.forecast in (Forecast.UNDONE, Forecast.BLOCKED, Forecast.NEEDS_RESOLVE):
                yield describe_forecast(row)
            elif newer_undo_progress is not None:
                reason = NO_PROCESS if newer_undo_progress is UndoProgress.WAITING else "a later call is first"
                yield build_line(row, UndoProgress.WAITING, reason)
            else:
                progress, reason = await UndoWatcher(self._call_log, self._forecaster, row, rollback_id).watch(wait_s)
                if progress in UNFINISHED:
                    newer_undo_progress = progress
                yield build_line(row, progress, reason)

    async def _submit(self, previewed: list[PreviewRow]) -> tuple[str | None, list[PreviewRow]]:
        """Store the request. Return the rollback's id (None for a single call) and the rows to watch.

        A conversation's rollback is itself logged as a call, which an agent picks up. No agent may start for a long
        time, so plan the rollback here and renew the retention of what it needs, which might otherwise expire.
        """
        if self._conversation_range is None:
            await self._executor.undo(self._scope.selected[0].call_id, wait=False)
            return None, previewed
        started = await self._rollbacks.find_matching_rollback(self._conversation_range)
        if started is None:
            started = await self._rollbacks.open(self._conversation_range, new_rollback_id())
        scope = await load_scope(self._call_log, self._agent, started.entry_range, started.call_id)
        if scope is None:  # the conversation has expired
            return started.call_id, previewed
        loader = PlanLoader(self._call_log, scope, is_preview=False)
        steps = await loader.load_steps()
        await loader.retention.renew(loader.inputs)
        rows = []
        for step in steps:
            row = self._row_by_id.get(step.call_id)
            if row is None or row.step.blocker != step.blocker:  # the log has changed since the preview
                row = await self._forecaster.build_row(step, self._row_by_id)
            rows.append(row)
        planned_ids = {step.call_id for step in steps}
        already_undone = [
            row._replace(forecast=Forecast.UNDONE)
            for row in previewed
            if _was_undone_since_preview(row, planned_ids, loader.inputs)
        ]
        expired = await self._forecaster.build_rows(build_reused_id_steps(scope, steps))
        return started.call_id, already_undone + rows + expired


def _was_undone_since_preview(previewed: PreviewRow, planned_ids: Collection[str], inputs: PlanInputs) -> bool:
    call_id = previewed.step.call_id
    return call_id not in planned_ids and inputs.calls.get(call_id) is MissingCall.NO_EFFECT
